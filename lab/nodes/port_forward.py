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
    """Forward a port of 127.0.0.1 to the metrics port in the namespace. Yield the URL."""

    class Forwarder(BaseRequestHandler):
        def handle(self) -> None:
            with suppress(OSError), namespace.connect(METRICS_PORT) as inner:
                other: dict[socket.socket, socket.socket] = {inner: self.request, self.request: inner}
                while chunk := (ready := select.select(list(other), [], [])[0][0]).recv(1 << 16):
                    other[ready].sendall(chunk)

    class Server(ThreadingTCPServer):
        allow_reuse_address = daemon_threads = True
        request_queue_size = 64

    with Server(("127.0.0.1", free_port("127.0.0.1", port)), Forwarder) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}/"
        finally:
            server.shutdown()
