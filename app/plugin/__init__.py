"""The operator's client: the commands of `kubectl rykte`, which `rykte` has too.

Each node of a cluster runs a *mirror*, which shares its images with the other nodes. A mirror has a JSON API on its
metrics port, and can collect the reports of all other mirrors. So one request to any mirror answers most questions. The
client's work is to reach a mirror, often from a laptop outside the cluster, to add what only Kubernetes knows, and to
print the result. It also runs on systems other than Linux, and the mirror never imports it.

**One command.** `kubectl rykte status` takes this way, which is also the order for reading:

1. `status.py` is the command. `options.py` turns its options into an `ApiClient`.
2. `api.py` sends the request, and turns each failure into a message that says what to do.
3. `tunnel.py` forwards a local port to a mirror's pod, which `discovery.py` has found. Both use `kubectl.py`.
4. `node_states.py` corrects the mirrors' list of nodes by the pods and Nodes of `kubernetes_objects.py`.
   `container_faults.py` says why a pod fails.
5. The command describes its output as blocks, with phrases from `wording.py` and `findings.py`.
6. `outcome.py` prints JSON, or has `terminal.py` lay out the blocks, and sets the exit code.

Each other command also has a module or folder of its name: `images`, `explain` (with `measure.py`), `pulls`, `doctor`,
`ui` and `version`. `pre_pull` stands apart, because it talks only to Kubernetes. It and `pulls` read names such as
`deploy/web` with `workloads.py`. `starts` judges workloads for an outage, for `doctor` and `explain_workload.py`.

**Terms.**

| Term | Meaning |
| --- | --- |
| peer | Another node's mirror. containerd gets an image's bytes either from peers or from the registry |
| document | A response of the API. `app/admin/documents.py` explains all their fields |
| report | What one mirror tells another about itself. A document about the cluster is made from the reports |
| gossip | The protocol (Serf's) by which the mirrors learn of each other, and notice when one fails |
| member | One run of a mirror in the gossip. Its name is new at each start, unlike that of its node |
| finding | One occurrence of a known fault, found by the doctor on a node. Its severity is error, warning or notice |
| part | A manifest, config or layer of an image |
| rollout | The pulls of one image by several nodes at about the same time |
| installation | One Helm release of Rykte, named `namespace/release` |
| start-up taint | An optional taint that keeps pods off a new node until its mirror is ready (`rykte untaint`) |
| block | A piece of output before its layout: a table, a list of fields, a paragraph or a bullet |
"""
