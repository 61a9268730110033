"""Finds the first members of the cluster, and later those that were lost.

Nodes learn about each other by gossip, but gossip reaches only the nodes that have joined it. So a new node must get
the address of one member from somewhere else: a fixed list, a DNS name, or a Lease in Kubernetes. The same search
reunites a cluster whose parts have forgotten each other during a long partition.

**One round.** `Bootstrap` asks the bootstrapper for addresses, and leaves out those of known members. It joins the
others, a few at a time, until one responds. Gossip then brings all other members. Read the files in this order:

1. `contract.py` says what a bootstrapper must do.
2. `loop.py` runs the rounds, and tells the readiness probe whether the node is still searching.
3. `schedule.py` decides which addresses a round tries, and when the next round begins.
4. `bootstrappers.py` has the bootstrapper for each value of `--bootstrap`.
5. `lease.py` is the one for Kubernetes. `election.py` decides which node writes its address into the Lease.

**Terms.**

| Term | Meaning |
| --- | --- |
| member | A node that takes part in the gossip. It is a *mirror* if it serves images; a bare Serf agent does not |
| bootstrapper | A source of addresses at which members may run |
| join | To exchange the lists of members with the node at an address |
| alone | The node knows no other member |
| settled | The node has known another member, or a round has made it count as the first of its cluster |
| Lease | A small Kubernetes object that names one *holder*. The nodes that may take it are the *candidates* |
"""
