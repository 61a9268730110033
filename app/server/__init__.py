"""Runs a node, which is one instance of the image mirror, as a process, and serves its two HTTP ports.

containerd asks the mirror before the registry. If the mirror refuses the connection or closes it, containerd goes on to
its next host at once. But if the mirror accepts the connection and stays silent, the pull hangs. An ordinary web server
does just that while it starts, while it is full, and while its process is frozen. So we keep gunicorn's master, its
parser and the setup of its gevent worker, but accept connections ourselves, and either serve a client or refuse it
(docs/design/decisions.md#one-worker).

**One request.** A `Listener` accepts the connection, and checks it against the port's limits. A `Connection` then
parses each request, calls the node's WSGI app, and writes the response. Read the files in this order:

1. `master.py` starts gunicorn's master, which forks the worker, and replaces it if it ends.
2. `worker.py` starts the node, opens its ports, and stops both in the right order. It sees the node as a `Service`.
3. `listener.py` owns one port, and decides which connections may stay.
4. `connection.py` serves the requests of one connection. `plain_head.py` parses the most common ones quickly.
5. `watchdog.py` kills a frozen worker, and `memory.py` keeps the worker's heap small.
6. `losses.py` counts the workers that have ended, and `stacks.py` logs where a worker has crashed or hung.

That is our command `rykte serve`. These files log with the standard `logging` module, as gunicorn does.

The node is a WSGI application, so gunicorn's own command can run it too (docs/start/hosts.md). `adapter.py` and
`handover.py` serve only that case. They reuse the ports and the watchdog, but the master and the worker are gunicorn's.

**Terms.**

| Term | Meaning |
| --- | --- |
| registry port | Serves images to containerd, and to the mirrors of other nodes |
| metrics port | Serves the *admin app*: metrics, the kubelet's probes, the API and the web UI |
| head | The first line and the header fields of a request or response |
| environ | The dictionary in which WSGI passes a request to the app (PEP 3333) |
| admitted | The app has let a request in, normally for its credential, and has set `ADMITTED` in its environ |
| busy | A connection is busy from the moment at which a request is parsed until the response has ended |
| drain | To refuse new connections and close the idle ones, but let running responses finish |
| hub | gevent's event loop, which runs all connections in the worker's main thread |
"""
