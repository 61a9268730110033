"""The tools with which a node sends large bodies, such as image layers. They know nothing about HTTP.

A mirror serves all its clients from one thread, and a layer can have gigabytes. Sent in the obvious way, one layer
would keep that thread from answering small requests, and a crowd of peers could fill the node's link. So bodies are
sent in slices that take turns, and what goes to peers has a limit.

**One body.** `app/registry` opens the body through `Uploads`, which may refuse a peer. The body's sender (in
`app/local`, `app/fetch` or `app/herd`) then writes it to the client's socket, slice by slice.

1. `uploads.py` decides whether a peer may have a body now, and `pacing.py` limits the speed of those that run.
2. `scheduler.py` says whose slice comes next.
3. `sockets.py` has the system calls that move the bytes, and those that open and close sockets.

**Terms.**

| Term | Meaning |
| --- | --- |
| body | The payload of one response. A `Body` (`app/source.py`) writes itself to the client's socket |
| peer | The mirror of another node |
| upload | A body that goes to a peer, unless the content is small |
| relayed | A relayed body comes from a peer, and we pass it on while it arrives |
| slice | The part of a body that is sent at a time |
| hub | gevent's event loop. It *polls* all sockets, runs the greenlets whose sockets are ready, and polls again |
"""
