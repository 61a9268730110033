"""Decides who resolves an image's name: its registry, or the cluster when that is down, and then for which pods.

The registry should resolve each name, since only it knows whether a tag has moved, and whether the pod's pull secret is
valid. If the cluster steps in too readily, a pod gets an old image, or a private one that it may not have. If it never
does, no pod starts during an outage. And containerd does not tell a mirror what the registry has responded.

containerd asks the hosts of its hosts.toml in order, and moves on only after an error. So we list the mirror twice:

    this mirror (Entry.PLAIN) ──► a cache, if any ──► the registry ──► this mirror (Entry.LAST) ──► the registry again

Suppose that a pod needs `shop/web:2.0`, which a peer has, while the registry responds 503 to everybody:

1. containerd's request arrives at PLAIN. The mirror declines it, so containerd asks the registry, and gets the 503.
2. The request arrives at LAST, which shows that something went wrong, but not what. The mirror keeps it waiting, and
   has containerd ask the registry again, in a way that shows the error to the mirror. That is a check.
3. It repeats the check until the failures have lasted for `MIN_OUTAGE_S`. That is an outage.
4. The cluster chooses the digest that the registry has most recently given to any node, or refuses the tag if no
   node has that any more.
5. It responds with that digest only if the pod has a grant for it. Otherwise the pod gets the registry's error.

Terms:

- *name*: an image's name with a tag or a digest, as a `Key`. A *holder* is a node that has this image.
- *entry*: one of the mirror's places in a hosts.toml. Nodes that can't have a last one have only `Entry.SINGLE`.
- *decline*: to respond with an error, so that containerd asks its next host.
- *check*: a request that containerd sends to a registry for us, only so that we see the result.
- *failure*: a check's result that counts towards an outage, such as a 503 or no connection, but not 401, 404 or 429.
- *outage*: failures that have lasted for `MIN_OUTAGE_S`, or one check that has hung for so long. In an outage *behind
  the login*, the registry fails requests that have a pull secret, and still responds 401 to the others.
- *unresolved pull*: a pull that has got no digest from the registry, or none in time.
- *attempt*: one of the kubelet's tries to pull an image. It retries after 10 s at first, and after 5 minutes at most.
- *immutable tag*: one that matches `--immutable-tags`. The cluster resolves it for every pod, without the registry.
- *stale tag*: one that matches `--stale-tags`, and so may get an old image even after errors that are no outage.
- *confirmation*: the moment when the registry resolved a tag to a certain digest.
- *mark*: a holder's note that the registry has since confirmed another digest for its tag.
- *grant*: a holder's note that the registry has given an image to everybody, to a pool of nodes, or to one secret.

Read in this order:

1. `result.py`: what a check can find. `decision.py`: the rules that turn this into an action.
2. `rule.py`: `TagRule`, which `app/registry` calls for each request, and which carries out those actions.
3. `health.py`: what begins and ends an outage. `registries.py` starts and repeats the checks, and `watch.py` notices
   the unresolved pulls that never come back to the mirror.
4. `check.py`: how containerd makes a check. `error_texts.py` reads its error.
5. `grants.py`: who may have an image. `logins.py` and `public_images.py` earn grants, and `claims.py` finds a peer's.

`stale.py` and `resolutions.py` remember earlier attempts, and `confirmations.py` dates each tag's digest.
`moves.py` and `news.py` tell the peers when that has changed, and `imports.py` follows the imports in an air gap.
`approvals.py` leaves the manifests to a working registry, and `lazy_caches.py` lets a cache see a request for the
others. `used.py` lists the registries that need a hosts.toml, and `prediction.py` puts the rules into words for
`rykte explain`. "Pure" marks a module without I/O, and "Case:" names a test that shows why a rule exists.
"""
