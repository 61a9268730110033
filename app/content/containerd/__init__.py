"""The content store for containerd. It learns from containerd's API, events and files which content exists.

containerd keeps a blob in two places. Its bytes are a file in the *content root*. Its *record*, with its size and
labels, is in containerd's database, and belongs to a *namespace*, such as `k8s.io`. All namespaces share the files, but
we serve only one namespace. So a file alone does not say that we may serve a blob, and a record alone does not say that
we can.

Read the files in this order:

1. `store.py` connects the others, and follows containerd's events about images.
2. `root.py` finds the content root. If we can't read it, `remote.py` gets the bytes from containerd.
3. `root_watcher.py` sees files come and go. It passes running downloads to `downloads.py`, and complete blobs to
   `new_blobs.py`, which asks containerd for their records.
4. `listing.py` corrects what those have missed, at the times that `schedule.py` chooses.
5. `api.py` has our calls of containerd, `connection.py` sends them, and `records.py` converts the replies.
   `registry_check.py` lets containerd test a registry. `containerd_pb2.py` is generated.
"""
