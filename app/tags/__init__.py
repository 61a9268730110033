"""Knows how recent this node's image for a tag is, and tells the other nodes when a tag has moved.

A tag can move, so in an outage its holders may have different images, and containerd's records don't say which is the
latest. Each node therefore dates its own image, and `app/fetch/search` compares these dates.

- *confirmation*: the moment when the registry resolved a tag to a certain digest (`confirmations.py`).
- *mark*: a holder's note that the registry has since confirmed another digest for its tag. `moves.py` sets it when it
  hears the *news* of a peer, a broadcast (`news.py`).
- *import*: a name that the operator has set. In an air gap, it counts as a confirmation (`imports.py`).
- *unconfirmed*: an image that the cluster has chosen for a tag in an outage. `unconfirmed.py` deletes the tag when it
  turns out to have moved, and finds the pods that run the image.
"""
