# Values for k0s. Its containerd needs a `config_path`: write these lines to /etc/k0s/containerd.d/rykte.toml on each node,
# before k0s starts.
#
#   version = 3
#   [plugins."io.containerd.cri.v1.images".registry]
#   config_path = "/etc/containerd/certs.d"
#
# For containerd 1.x, the version is 2, and the plugin is "io.containerd.grpc.v1.cri".
containerd:
  # The pod can also see the other sockets of k0s, which are in the same directory.
  socket: /run/k0s/containerd.sock
  contentPath: /var/lib/k0s/containerd/io.containerd.content.v1.content
  configFile: /etc/k0s/containerd.toml
kubeletDir: /var/lib/k0s/kubelet
