"""A real registry port with the real access layer behind it, for the tests of its two kinds of TLS."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import gevent
from gevent import socket
from gevent.server import StreamServer

from app.access.access import Access
from app.access.layer import AccessLayer
from app.net.address import Address, host_port
from app.server.listener import Listener
from app.telemetry.metrics import Metrics, sum_series
from lab.waiting import strict_wait_until_equal
from tests.app.server.parser_config import parser_config
from tests.http_client import Client

KEY = bytes(range(32))
SECOND_KEY = bytes(range(1, 33))
FOREIGN_KEY = bytes(32)
NODE_NAME = "node-1"


class Mirror:
    """Serves `content` at any path. Peers know it by `address`, or by `advertised`."""

    def __init__(
        self,
        *keys: bytes,
        advertised: str = "192.0.2.1:7950",
        reached_at: Sequence[str] = (),
        bound_to: str = "127.0.0.1",
    ) -> None:
        self.served_paths: list[str] = []
        self.latest_environ: dict[str, Any] = {}
        self.access = Access(keys, clock=lambda: 0.0)
        self._metrics = Metrics()
        layer = AccessLayer(
            self.access,
            self._serve,
            self._metrics,
            lambda: 0.0,
            lambda: advertised,
            NODE_NAME,
            is_open=False,
            reached_at=reached_at,
        )
        self.listener = Listener(
            (bound_to, 0),
            layer,
            parser_config(),
            max_connections=1000,
            would_admit=lambda _head, _environ: False,
            admit_hello=layer.admit_hello,
            record_refusal=layer.record_refusal,
        )
        self.listener.open()
        self.address = host_port(*self.listener.address[:2])

    def _serve(self, environ: dict[str, Any], start_response: Any) -> list[bytes]:
        self.served_paths.append(environ["PATH_INFO"])
        self.latest_environ = environ
        start_response("200 OK", [("Content-Length", "7")])
        return [b"content"]

    def connect(self) -> Client:
        return Client(self.listener.address)

    def wait_for_refusals(self, count: int) -> None:
        strict_wait_until_equal(
            "the refusals", lambda: sum_series(self._metrics.access_refused, reason="wrong_credential"), count
        )

    def close(self) -> None:
        self.listener.close()


@contextmanager
def relay_to(
    mirror: Mirror,
    change_hello: Callable[[bytes], bytes],
    send_hello: Callable[[socket.socket, bytes], None] = socket.socket.sendall,
) -> Iterator[tuple[Address, bytearray]]:
    """Run a proxy without a key. Yield its address, and all that its clients have sent."""
    recorded = bytearray()

    def forward(source: socket.socket, target: socket.socket, record: bytearray) -> None:
        with suppress(OSError):
            while piece := source.recv(65536):
                record += piece
                target.sendall(piece)
            target.shutdown(socket.SHUT_WR)

    def handle(client: socket.socket, _address: object) -> None:
        with socket.create_connection(mirror.listener.address) as upstream:
            recorded.extend(change_hello(client.recv(65536)))
            send_hello(upstream, bytes(recorded))
            responding = gevent.spawn(forward, upstream, client, bytearray())
            forward(client, upstream, recorded)
            responding.join()

    server = StreamServer(("127.0.0.1", 0), handle, spawn=10)
    server.start()
    try:
        yield ("127.0.0.1", server.server_port), recorded
    finally:
        server.stop(timeout=5)


@contextmanager
def relay_in_pieces(mirror: Mirror, first_piece_bytes: int) -> Iterator[Address]:
    """Like `relay_to`, but the mirror gets time to read the beginning of the hello before its rest arrives."""

    def send_hello(upstream: socket.socket, hello: bytes) -> None:
        upstream.sendall(hello[:first_piece_bytes])
        gevent.sleep(0.02)
        upstream.sendall(hello[first_piece_bytes:])

    with relay_to(mirror, change_hello=bytes, send_hello=send_hello) as (address, _):
        yield address
