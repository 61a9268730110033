"""Keeps the layers that containerd would delete after unpacking them, so that this node can serve them to its peers.

containerd's garbage collector keeps a layer only while a label of its manifest refers to it. With
`discard_unpacked_layers`, as on EKS, GKE, Talos and kind, containerd sets such a label only for the image's config, and
so the layers vanish when the pull ends. The collector follows the labels of any client, so we add the missing ones.
The layers then live as long as their image. Since they could fill the disk, which fails pulls and evicts pods, we also
remove labels when space runs short.

One pull goes like this:

1. containerd downloads and stores the manifest, and then asks the mirror for the config or a layer.
2. The mirror holds that request back while we make room on the disk and link the layers. A pull can't end while it
   waits for a response, so the links come before the collector may take the layers. If that fails or takes more than
   a second, the pull goes on without them, and we keep trying in the background.
3. A background task measures the disk. It drops layers to keep the reserve free, and some room for running downloads.

Read the files in this order:

- `retention.py`: when we act, in a request and in the background. It is all that the node sees of this package.
- `linker.py`: which layers get links, and all writes to containerd. It *tracks* the manifests that need our links.
- `room.py`: the rules for how many bytes must go, and from which tiers of layers.
- `dropper.py`: collects the facts for those rules, and picks the layers from each tier.

Terms:

- *link*: a label of a manifest that protects one blob from the garbage collector. A layer with our link is *kept*.
- *drop* a layer: replace our links with labels that say "dropped", to free its space. containerd does not download an
  unpacked layer again, so we can't undo that.
- *forget* a layer: remove both kinds of label, because we don't want to keep it at all.
- *record*: containerd's database entry for a blob in one namespace, which has the labels. All namespaces share the
  blob's *file*, which can therefore exist without a record in ours.
- *lease*: protects a pull's blobs from the collector until the pull ends, even those that we have dropped.
- *reserve*: the disk space that we leave free. If less is free, the difference is the *shortage*.
- *latest image*: the one that was pulled last from its repository. An older one is *replaced* if no container
  uses it.
- *part* (from `app/pulls`): a manifest, config or layer of a pull.
- *store* (from `app/content`): our view of containerd's blobs (`contents`), and of its images (`inventory`). An image
  appears there when containerd *names* it, after its pull has succeeded.
- *holder*: a peer that has a layer, according to the cluster's *directory*.

docs/design/decisions.md#keeping-layers has the alternatives that we rejected.
"""
