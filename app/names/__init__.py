"""Decides who resolves an image's name, to which image, and for which pod.

The registry should resolve each name, since only it knows whether a tag has moved, and whether the pod's pull secret is
valid. If the cluster steps in too readily, a pod gets an old image, or a private one that it may not have. If it never
does, no pod starts during an outage. And containerd does not tell a mirror what the registry has responded.

containerd asks the hosts of its hosts.toml in order, and moves on only after an error. So we list the mirror twice:

    this mirror (Entry.PLAIN) ──► a cache, if any ──► the registry ──► this mirror (Entry.LAST) ──► the registry again

Suppose that a pod needs `shop/web:2.0`, which a peer has, while the registry responds 503 to everybody:

1. containerd's request arrives at PLAIN. The mirror declines it, so containerd asks the registry, and gets the 503.
2. The request arrives at LAST, which shows that something went wrong, but not what. The mirror keeps it waiting, and
   checks the registry until the failures are an outage (`app/outages`).
3. The cluster chooses the digest that the registry has most recently given to any node (`app/tags`), or refuses the tag
   if no node has that any more.
4. It responds with that digest only if the pod has a grant for it (`app/grants`). Otherwise the pod gets the registry's
   error.

Terms:

- *name*: an image's name with a tag or a digest, as a `Key`. A *holder* is a node that has this image.
- *entry*: one of the mirror's places in a hosts.toml. Nodes that can't have a last one have only `Entry.SINGLE`.
- *decline*: to respond with an error, so that containerd asks its next host.
- *policy*: what the options mean for a name. An *immutable* one skips the registry, and a *stale* one may get an old
  image even after errors that are no outage.

Begin with `resolver.py`, whose `resolve` is the whole rule. It uses the other files in this order:

| File | What it says |
| --- | --- |
| `policy.py` | what the options mean for the name |
| `decision.py` | whether the cluster may step in. `request.py` makes the checks that this asks for |
| `images.py` | which image the cluster has for the name. `builds.py` has the rule of an air gap |
| `recorder.py` | what became of the request. `resolutions.py` remembers the resolved names, and `refused.py` others |
| `withdrawals.py` | what follows on all nodes if the registry has refused the pod's secret |
| `manifests.py` | who sends the image's manifests, once its name is resolved |

"Pure" marks a module without I/O, and "Case:" names a test that shows why a rule exists.
"""
