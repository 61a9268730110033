"""Talks to the Kubernetes API server from inside a pod.

Rykte's mirror shares images without the API server, and also runs outside of Kubernetes. So this package serves few
features: the Lease through which new mirrors find the cluster (`app/bootstrap`), the node's zone and pool, the
checks of `rykte doctor`, and the helper commands of the Helm chart (`app/commands`).

Read the files in this order:

1. `api.py` sends blocking requests, and turns a failure into an error that tells the operator what to do.
2. `zone.py` is a small user of it. It polls the Node for its zone, and announces that to the other mirrors.
   `pool.py` reads the Node once, for `rykte mirror add`.
3. `watch.py` follows all objects of one kind for `rykte untaint`, with the asyncio client of `async_api.py`.
4. `taints.py` decides from these objects when a new node loses its start-up taint. It does no I/O.
5. `daemon_sets.py` reads the documents that the chart's hooks wait for. `image_spread.py` decides from them when an
   upgrade in an air gap may begin. Neither does I/O.

**Terms.**

| Term | Meaning |
| --- | --- |
| mirror | Rykte's process on a node. It runs in a DaemonSet's pod |
| Node, Pod, Event | With a capital letter, the objects of Kubernetes |
| document | Such an object as a dict, in the JSON of the API server |
| account | The pod's ServiceAccount, whose token and CA certificate the kubelet puts into a directory |
| start-up taint | A taint that keeps workloads off a new node until its mirror is ready |
| gossip tag | A name and a value that a mirror announces to all others. It has nothing to do with an image's tag |
"""
