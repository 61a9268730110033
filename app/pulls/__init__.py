"""Keeps a record of each image pull on this node: what it downloads, where the bytes come from, and how it ends.

Other packages decide by these records, for example whether a pull is so slow that it should leave the peers for the
registry. But containerd does not report its pulls. The mirror gets single HTTP requests, which don't say which pull
they belong to, and it gets none at all while containerd waits, unpacks, or downloads from the registry. So this package
pieces each pull together from four kinds of evidence: requests, containerd's leases, its files, and its images.

A pull of `shop/web:2.0` looks like this:

    containerd                              this package
    1. creates a lease
    2. asks which digest the tag has        creates a `ResolveRequest`, and notes which leases may belong to it
    3. requests the manifest by its digest  creates the `Pull`, and guesses its name from the `ResolveRequest`
    4. requests the config and the layers   finds the `Pull` whose manifest lists them, and counts their bytes
    5. unpacks, and stores the image        confirms the name, and ends the `Pull` as done
    6. deletes the lease                    ends the `Pull` as failed if step 5 has not happened

Read the files in this order:

- `record.py`: `Pull` and its `Part`s
- `table.py`: `Pulls`, the entry point. It finds the pull that each request, blob and image belongs to, and uses:
  - `manifests.py`: which parts a pull has
  - `counter.py`: how many bytes have come from where
  - `ends.py`: when a pull is over, and whether it has succeeded
  - `refusals.py`: whether a pull has failed after the cluster has refused its name
  - `names.py`: which image name a pull has
- `resolve.py` and `leases.py`: how steps 1 and 2 are matched, and what the leases then show
- `downloaders.py`: which lease belongs to the request for a manifest
- `turns.py`: when step 2 waits, because too many pulls have begun
- `monitor.py`: the background tasks that drive `Pulls`
- at the edges: `eviction.py` (a full table), `unseen.py` (pulls that bypass the mirror), `metrics.py`, `settings.py`

Terms:

- *part*: the index, the manifest, the config or a layer of a pull.
- *query* and *request*: as variables, any HTTP request, and a `ResolveRequest`.
- *name*: an image's name with a tag or a digest, as a `Key` or as text. Its *target* is the digest that it points to,
  which is an index or a manifest.
- *lease*: containerd's protection of a pull's content from garbage collection. It *holds* the digests that the pull has
  begun to download.
- *ingest*: containerd's file of an unfinished download.
- *store*: containerd's blobs and images, as `app/content` shows them. It covers one *namespace* of containerd (not of
  Kubernetes), normally the kubelet's.
- *download slot*: containerd downloads only a few blobs at a time, so a pull may wait for minutes without a request.
- *fall back*: the mirror declines a request, and containerd gets the content from the registry.
- *outage*: the registry is down, so the cluster resolves tags in its place (`app/outages`).
- *tenant*: a user of the cluster, who can pull any image and may be hostile.
- *tick* and *poll*: the periodic update of the pulls from containerd's files, and that from its leases.

All greenlets that use this package must run in one thread. They interleave only where a call blocks, such as a call of
containerd. Times are seconds of a monotonic clock. A file that is called *pure* does no I/O.
"""
