"""A Kubernetes cluster that kubeadm sets up on one machine, without a container engine.

    with Cluster(("n1", "n2", "n3")) as cluster:
        cluster.helm("install", ...)
        cluster.add("n4", KUBEADM)
        cluster.join("n4")

In this package, "the machine" is the computer that runs the tests. A node is a set of namespaces on it (network,
mounts, processes, cgroups and more) with its own disk. The node's first process is systemd, which runs containerd and
the kubelet. A node starts without images, and pulls everything else from the cluster's registries. The first node also
runs the control plane.

Nothing listens on the machine's own addresses. The network and the clean-up come from `lab/nodes`, so the cluster
leaves nothing on the machine. The network plugin only routes, so nothing enforces a NetworkPolicy.

  cluster.py            the whole cluster: network, DNS, nodes, an operator's commands, start and clean-up
  kubeadm.py            kubeadm's configuration, and the add-ons
  network_plugin.py     the pods' addresses and routes
  registry.py           the registry of the system's images
  private_registry.py   a registry that can fail behind its login
  node.py               one node: its power, its commands, and pulls by its containerd
  disk.py               the files of a new node
  boot.py               the program that boots a node
  cgroups.py            a node's part of the machine's cgroups
  api.py                a client for the API server
  helm.py               renders the chart, without a cluster
  release.py            the installed chart and its mirrors
  images.py             images that can run
"""
