"""Cluster membership and small broadcasts by SWIM gossip. Independent of HTTP, OCI and Bloom filters.

Each node needs to know which other nodes are alive, without a central server. In SWIM, each node pings one member per
interval, and gossips what it finds out. We speak the protocol of HashiCorp's memberlist and of Serf, which builds on
it, so our nodes and Serf agents can form one cluster.

**One datagram.** `loop.py` receives it and passes it to `swim/protocol.py`, which has `wire/` decode it. The protocol
does no I/O. It returns *effects*: `loop.py` sends the packets, and `engine.py` passes the changes to the listener.
Read the files in this order:

1. `membership.py` is the contract with the application. `engine.py` fulfils it with the built-in protocol, and
   `serf_agent/` with an external Serf agent.
2. `swim/protocol.py` joins the parts of the protocol: `probe.py` detects failures, `view.py` applies claims,
   `dissemination.py` spreads them, and `push_pull.py` repairs what gossip has missed.
3. `wire/` has the message formats and the encryption.

**Terms.**

| Term | Meaning |
| --- | --- |
| claim | A message that says that a member is alive, suspect or dead |
| incarnation | A member's counter, which orders the claims about it. The member raises it to *refute* an accusation |
| core, driver | The protocol without I/O (`Swim`), and what gives it sockets and a clock (`SocketLoop`) |
| stream | A TCP connection with one request and at most one reply |
| push/pull | Two nodes exchange their whole member tables on a stream |
| intent | Serf's announcement that a member joins or leaves on purpose |
| user event | A broadcast of the application, with a topic and a payload |
| Lifeguard | A paper's extensions to SWIM, which keep a slow node from accusing healthy ones |
| web hub | The gevent hub in which the application serves HTTP. The built-in protocol runs in another thread |
"""
