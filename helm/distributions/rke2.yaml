# Values for RKE2. Leave its own registry mirror (`embedded-registry`) off.
containerd:
  socket: /run/k3s/containerd/containerd.sock
  contentPath: /var/lib/rancher/rke2/agent/containerd/io.containerd.content.v1.content
  hosts:
    certsDir: /var/lib/rancher/rke2/agent/etc/containerd/certs.d
podSecurityContext:
  # RKE2's RPM packages turn SELinux on, which keeps ordinary pods from containerd's socket and files. Where SELinux is off,
  # containerd ignores this type.
  seLinuxOptions: {type: spc_t}
