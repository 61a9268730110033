# Values for Bottlerocket 1.56 and later. It writes the hosts.toml files itself, so name the mirror in the nodes' user data:
#
#   [[settings.container-registry.mirrors]]
#   registry = "*"
#   endpoint = ["http://127.0.0.1:7950/single/v2"]
#
# Bottlerocket sorts the endpoints by their text, so the mirror can't have its usual entry behind the registry. The path `/single`
# tells it so. In an outage, a pod then starts at its second attempt. It does not start if the registry fails only behind its login,
# or has another endpoint, such as a cache. `staleTags` has no effect. With containerd 1.x, pods survive hardly any outage.
#
# `*` does not apply to a registry that has its own entry in `mirrors` or `credentials`. Give each of these an entry in
# `mirrors`, with the endpoint above.
#
# Without the container `watch-hosts`, the mirrors know neither the kubelet's records nor the nodes' pools. So in an outage, images
# that need the node's token, as on ECR, start only if you list their registry in `sharedRegistries`. An image that
# needs a login from `credentials` starts on the nodes that have the same login.
podSecurityContext:
  # SELinux hides /etc/containerd from ordinary pods. Without the hosts.toml files, the mirror notices no outage.
  seLinuxOptions: {user: system_u, role: system_r, type: control_t, level: s0}
containerd:
  hosts:
    write: false
access:
  # Bottlerocket's files can't carry the mirror's credential, so the mirrors work only if they are open. `null` makes the install
  # fail until you accept that with `--set access.open=true`:
  #
  # - Every client that reaches the registry port can read all images of the cluster, also private ones. The NetworkPolicy keeps
  #   other pods off the port, if the network plugin enforces it, but not containerd: a pod gets any image whose digest it knows,
  #   by writing the mirror's address into the image's name.
  # - containerd can't verify the mirror, so a pod or Service that takes its port gets pull secrets, and chooses the node's images.
  #   Don't add Rykte's CA to `settings.pki`: each node has that CA's key, and could then pose as any registry.
  #
  # Bottlerocket has no setting for a header. A login in `credentials` is only a fallback for pulls without a secret or a
  # node's token, and a credential in the endpoint's path would appear in the events of any pod whose pull fails.
  open: null
