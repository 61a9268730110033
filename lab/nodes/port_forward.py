"""Makes a node's web UI reachable from this machine, as `kubectl port-forward` does."""

import select
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread

from lab.loopback.mirrors import free_port
from lab.nodes.network import Namespace
from lab.nodes.rykte import METRICS_PORT


@contextmanager
def forwarded(namespace: Namespace, port: int) -> Iterator[str]:
    """Forward `port` of 127.0.0.1, or a free one if it is taken, to the namespace's metrics port. Yield the URL."""

    class Forwarder(BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), namespace.connect(METRICS_PORT) as node_connection:
                _relay(self.request, node_connection)

    class Server(ThreadingTCPServer):
        allow_reuse_address = daemon_threads = True
        request_queue_size = 64

    with Server(("127.0.0.1", free_port("127.0.0.1", port)), Forwarder) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}/"
        finally:
            server.shutdown()


def _relay(first: socket.socket, second: socket.socket) -> None:
    """Copy bytes in both directions, until one side closes its connection."""
    while True:
        readable, _, _ = select.select([first, second], [], [])
        source = readable[0]
        chunk = source.recv(1 << 16)
        if not chunk:
            return
        destination = second if source is first else first
        destination.sendall(chunk)
