"""A Kubernetes cluster that kubeadm sets up on one machine, without a container engine.

    with Cluster(("n1", "n2", "n3")) as cluster:
        cluster.helm("install", ...)
        cluster.add("n4")
        cluster.join("n4")

A node is a set of namespaces (network, mounts, processes, cgroups and more) with its own disk. Its first process is
systemd, which runs containerd and the kubelet. It starts without images, and pulls everything else from the cluster's
registries. The first node also runs the control plane. Nothing listens on the machine's own addresses. The cluster
uses `lab/nodes`. Like those nodes, it leaves nothing on the machine.

The network plugin only routes, so nothing enforces a NetworkPolicy.

  cluster.py     the whole cluster: network, DNS, nodes, an operator's commands, start and clean-up
  kubeadm.py     kubeadm's configuration, and the add-ons
  registry.py    the registry of the system's images; private_registry.py: one that can fail behind its login
  node.py        one node: its power, its commands, and pulls by its containerd
  disk.py        the files of a new node
  machine.py     boots a node; cgroups.py: its part of the machine's cgroups
  api.py         a client for the API server
  release.py     the installed chart and its mirrors
  images.py      images that can run
"""
