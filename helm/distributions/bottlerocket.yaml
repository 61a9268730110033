# Values for Bottlerocket 1.56 and later. It writes the hosts.toml files itself, so name the mirror in the nodes' user data:
#
#   [[settings.container-registry.mirrors]]
#   registry = "*"
#   endpoint = ["http://127.0.0.1:7950/first/v2", "http://127.0.0.1:7950/second/v2"]
#
#   [settings.network]
#   hosts = [["127.0.0.2", ["check.rykte.invalid"]]]
#
# The first endpoint redirects a tag to the registry. containerd comes to the second one if that request has failed.
#
# The last two lines are for outages. containerd checks a registry for the mirror by a pull from `check.rykte.invalid`. After
# the mirror, it tries this name itself, which must fail at once, also while no name server responds. If you have set
# `https-proxy`, add the name to `no-proxy`. A check can't reach a registry that has a CA of its own, unless the node trusts
# this CA (`settings.pki`).
#
# `*` does not apply to a registry that has its own entry in `mirrors` or `credentials`. Give each of these an entry in
# `mirrors`, with the two endpoints above. For a registry without TLS, write `first-http` instead of `first`.
#
# If a registry has another endpoint, such as a cache, name the mirror only once there, as `http://127.0.0.1:7950`. The redirect
# would bypass the cache. `staleTags` then has no effect on this registry, and the first attempt in its outage fails.
podSecurityContext:
  # SELinux hides /etc/containerd from ordinary pods. Without the hosts.toml files, the mirror notices no outage.
  seLinuxOptions: {user: system_u, role: system_r, type: control_t, level: s0}
containerd:
  hosts:
    write: false
access:
  # Bottlerocket's files lack the mirror's credential. So every client that reaches the registry port can read all images of
  # the cluster. Only the NetworkPolicy keeps other pods out, if the network plugin enforces it.
  open: true
