# Values for GKE Standard 1.34.1 and later. Its containerd has a `config_path` only if the node pool has `registryHosts`.
# One entry is enough, since the chart adds the mirror for all registries. This one keeps Google's cache of Docker Hub:
#
#   registryHosts:
#     - server: docker.io
#       hosts:
#         - host: https://mirror.gcr.io
#           capabilities: [HOST_CAPABILITY_PULL, HOST_CAPABILITY_RESOLVE]
#
# `gcloud container node-pools update POOL --containerd-config-from-file FILE` applies it, and recreates the nodes.
containerd:
  hosts:
    certsDir: /etc/containerd/hosts.d
podSecurityContext:
  # containerd's socket belongs to the group `docker`, which is 412 on Container-Optimized OS. For nodes with Ubuntu, add
  # the number that `getent group docker` shows there.
  supplementalGroups: [0, 412]
# Outside of kube-system, GKE refuses pods with a critical priority, unless a ResourceQuota of the namespace allows it.
priorityQuota: true
