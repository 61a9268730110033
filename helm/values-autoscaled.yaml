# For clusters whose nodes come and go: the first pods of a new node get their images from peers.
# Your node pools also have to set the start-up taint. See docs/how-to/autoscaled-clusters.md.
access:
  # The mirror starts beside the network plugin instead of after it. Its ports must be free on the nodes and open between
  # them. If MetalLB runs there, also set `ports.gossip` to another port than 7946.
  kind: hostNetwork
startupTaint:
  enabled: true
