"""Puts a node together: the running mirror of one machine, with all its components.

Each machine of a cluster runs one node. It serves the images of the local containerd to the other nodes, and fetches
from them what containerd asks for. The other packages implement that, and this one connects them. `app/server` then
runs the result: it opens the ports, and calls `Node.start`, `leave` and `stop`.

Read the files in this order:

1. `node.py` builds the components, connects them, and starts and stops them.
2. `tracker.py` tells the other nodes what this node's store has.
3. `health.py` decides what Kubernetes' probes are told.
4. `engines.py` creates the component that gossips.

| Term | Meaning |
| --- | --- |
| store | The node's images, usually containerd's |
| member, peer | A node that takes part in the gossip is a member. A peer is the mirror of another member |
| engine | The implementation of the gossip: our own, or a Serf agent on the same machine |
| bootstrap | Finding the first members to gossip with, for example by DNS or by a Kubernetes Lease |
| key | The name of some content: a registry, a repository, and a digest or a tag. The *key file* has secrets instead |
| fingerprint | A 64-bit number that stands for a key |
| filter, directory | A node *advertises* its fingerprints in a Bloom filter. The directory holds all nodes' filters |
| admission | The operator's rules for what may be shared. Of a *strict* registry, only layers may |
| herd | The nodes that pull the same new image at once, and share one download from the registry |
| retention | Keeping the layers that containerd would discard after unpacking, so that peers can still get them |
| doctor | Inspects the node for known faults |
| registry port | Where containerd and the peers ask. The *metrics port* has the metrics, the probes and the API |
"""
