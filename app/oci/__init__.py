"""Parses the names of container images, and decides which of them the mirror may share. It does no I/O.

A name reaches the mirror as text: in a request, in containerd's list of images, or on the command line. `key.py` turns
that text into a `Key` once, so that other packages can trust it. `admission.py` then applies the operator's options,
which say whether the content of that key may be served.

The other files are independent of these. `media_types.py` lists the types of manifests, `platform.py` reads the
platforms of an index, and `entry.py` tells apart the places at which containerd's hosts.toml names the mirror.
`secret_hash.py` names a pull secret without revealing it.

| Term | Meaning, for the image `docker.io/library/redis:7` |
| --- | --- |
| registry | The host with an optional port: `docker.io`. containerd sends it to a mirror in the query parameter `ns` |
| repository | The path within the registry: `library/redis` |
| reference | A tag (`7`), which can move to other content, or a digest (`sha256:…`), which is the content's hash |
| key | A registry, a repository and a reference together |
| manifest | The list of an image's config and layers. An *index* lists a manifest for each platform |
| fingerprint | A 64-bit number that stands for a whole name in the Bloom filters that the nodes exchange |
| advertise | To tell the other nodes, by such a filter, that this node has some content |
| source label | containerd's note on a blob of where it was pulled from. It names the registry without its port |
"""
