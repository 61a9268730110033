"""Decides who resolves a tag to a digest: its registry, or the cluster when that registry is down.

The registry should resolve each tag, since only it knows whether the tag has moved, and whether the pod's pull secret
is valid. If the cluster steps in too readily, a pod gets an old image, or a private one that it may not have. If it
never does, no pod starts during an outage. And containerd does not tell a mirror what the registry has responded.

containerd asks the hosts of its hosts.toml in order, and moves on only after an error. So we list the mirror twice:

    this mirror (Entry.PLAIN) ──► a cache, if any ──► the registry ──► this mirror (Entry.LAST) ──► the registry again

Suppose that a pod needs `shop/web:2.0`, which a peer has, while the registry responds 503 to everybody:

1. containerd's request arrives at PLAIN. The mirror declines it, so containerd asks the registry, and gets the 503.
2. The request arrives at LAST, which shows that something went wrong, but not what. The mirror keeps it waiting, and
   has containerd ask the registry again, in a way that shows the error to the mirror. That is a check.
3. It repeats the check until the failures have lasted for `MIN_OUTAGE_S`. That is an outage.
4. The cluster resolves the tag, to the digest that the registry has most recently given to any node.

Terms:

- *name*: an image's name with a tag or a digest, as a `Key`. A *holder* is a node that has this image.
- *entry*: one of the mirror's places in a hosts.toml. Bottlerocket can't have a last one, and has only `Entry.SINGLE`.
- *decline*: to respond with an error, so that containerd asks its next host.
- *check*: a request that containerd sends to a registry for us, only so that we see the result.
- *failure*: a check's result that counts towards an outage, such as a 503 or no connection, but not 401, 404 or 429.
- *outage*: failures that have lasted for `MIN_OUTAGE_S`, or one check that has hung for so long. In an outage *behind
  the login*, the registry fails requests that have a pull secret, and still responds 401 to the others.
- *unresolved pull*: a pull that has got no digest from the registry, or none in time.
- *attempt*: one of the kubelet's tries to pull an image. It retries after 10 s at first, and after 5 minutes at most.
- *immutable tag*: one that matches `--immutable-tags`. The cluster resolves it without asking the registry.
- *stale tag*: one that matches `--stale-tags`, and so may get an old image even after errors that are no outage.
- *confirmation*: the moment when the registry resolved a tag to a certain digest.

Read in this order:

1. `result.py`: what a check can find. `decision.py`: the rules that turn this into an action.
2. `rule.py`: `TagRule`, which `app/registry` calls for each request, and which carries out those actions.
3. `health.py`: what begins and ends an outage. `registries.py` starts and repeats the checks, and `watch.py` notices
   the unresolved pulls that never come back to the mirror.
4. `check.py`: how containerd makes a check. `error_texts.py` reads its error.

`stale.py` and `resolutions.py` remember earlier attempts, and `confirmations.py` dates each tag's digest. Two files
decide no tag: `lazy_caches.py` lets a cache see a manifest's request, and `used.py` lists the registries that need a
hosts.toml. "Pure" marks a module without I/O, and "Case:" names a test that shows why a rule exists.
"""
