"""Knows which images and blobs this node has, gives access to their bytes, and reports each change.

Rykte, the *mirror*, keeps no cache of its own, but serves what containerd has stored. Other nodes may be waiting
for a new blob, so we must learn of it within milliseconds, and we should not advertise a blob that we can't deliver.
containerd makes that hard: its events and its files can both miss changes, and it may list a blob whose file is gone.
So a store follows several sources, and merges them into an inventory in memory. Since anybody who may start a pod can
bring any image to the node, the inventory also limits the memory and the time that images can cost.

**One pull.** containerd finishes a layer, and moves its file into place. inotify tells `ContainerdStore`, which puts
the blob into the `Inventory`. That notifies the watcher, which advertises the blob to the peers. At the end of the
pull, an event brings the image's name. The inventory reads the manifests, and so learns which blobs belong to that
name. When a peer then requests the layer, `app/local` calls `stat` and `open`, which go straight to containerd's file.
The node serves the layer only in the repositories that it has it from (`Inventory.repositories`).

Read the files in this order:

1. `values.py` has the values and errors, and `store.py` the base class of all stores. `runtime.py` has its optional
   methods, which only containerd can answer.
2. `inventory.py` has the blobs and names. `trees.py` knows the parts of each image, which `walk.py` finds in the
   manifests. `manifest_cache.py` and `name_limit.py` save memory for them.
3. `layout.py` is the simplest store, for a directory. It reads files with `blob.py`, and watches them with `watch.py`.
4. `containerd/` is the store of a real node.

Apart from the stores, `growth.py` waits for the next bytes of a running download. It is for `app/herd`, which lets
nodes that pull the same image share one download.

A store runs in gevent's greenlets, on one thread. So its state needs no locks, but it can change whenever a greenlet
*switches*: during a sleep, or a call of containerd.

**Terms.**

| Term | Meaning |
| --- | --- |
| blob | A layer, config, manifest or index, named by its digest |
| image | A name, such as `reg.test/app:1`, and its *target*: the manifest or index that it points to |
| key | A parsed image name: registry, repository, and tag or digest (`app/oci/key.py`) |
| part | A blob that belongs to an image. It may be missing, like the manifests of other platforms |
| walk | Reading an image's manifests to find its parts. The result is its *tree* |
| weight | A bound for the memory and time that a manifest costs, in bytes. A *budget* limits a sum of weights |
| listing | A complete list of the blobs and names, which corrects what events have missed |
| watcher | The `StoreWatcher` that is told all changes. `RootWatcher` and `GrowthWatcher` instead watch files |
| content root | The directory that contains `blobs/` |
| ingest | containerd's word for a running download |
| quarantine | A damaged or unreadable blob is treated as absent |
"""
