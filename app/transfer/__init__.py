"""The tools with which a node sends large bodies, such as image layers. They know nothing about HTTP.

A mirror serves all its clients from one thread, and a layer can have gigabytes. Sent in the obvious way, one layer
would keep that thread from answering small requests, and many peers could fill the node's link. So bodies are
sent in slices that take turns, and large uploads to peers can be given a limit.

**One body.** `app/registry`, which serves the request, opens the body through `Uploads`, and that may refuse a peer.
The body then sends itself. The loop of a relayed body (`app/fetch/bodies/unverified.py`) is in essence:

    scheduler.running_bodies += 1
    while bytes_are_left:
        count = read_arrived(peer, buffer)
        send_all(client, buffer[:count])
        scheduler.wait_for_turn()
    scheduler.running_bodies -= 1

A body from this node's store (`app/local/body.py`) does the same with `send_file`.

1. `uploads.py` decides whether a peer may have a body now, and `pacing.py` limits the speed of those that run.
2. `scheduler.py` says whose slice comes next.
3. `sockets.py` has the system calls that move the bytes, and those that open and close sockets.

If the cluster has a key, the sockets of containerd and of peers are encrypted (`app/net/tls_socket.py`).

**Terms.**

| Term | Meaning |
| --- | --- |
| content | A whole layer or manifest |
| body | The payload of one response: some content, or a range of it. A `Body` (`app/source.py`) sends itself |
| peer | The mirror of another node |
| upload | A body that goes to a peer, unless the content is small |
| relayed | A relayed body comes from a peer, and we pass it on while it arrives |
| slice | The part of a body that is sent at a time |
| hub | gevent's event loop. It *polls* all sockets, runs the greenlets whose sockets are ready, and polls again |
"""
