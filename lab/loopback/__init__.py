"""Real mirrors, gossip engines and Serf agents on loopback addresses. None of them needs root or a containerd."""
