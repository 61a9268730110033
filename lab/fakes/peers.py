"""Fake peers on loopback, which behave correctly or misbehave in one way.

They use real sockets with ephemeral ports. A behaviour is a function that responds to one request on a connection, and
returns whether the connection stays open. `FakePeer` counts the connections and keeps the requests. `stop` ends all
behaviours that still wait.
"""

import re
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

import gevent
from gevent import socket
from gevent.event import Event
from gevent.pool import Pool
from gevent.server import StreamServer

from app.access.headers import CONTENT_DIGEST, content_digest
from app.oci.key import Digest, Key
from app.source import Kind, Query
from gossip.membership import Member, MemberState
from lab.loopback.engines import fresh_host

REGISTRY = "registry.test"
REPOSITORY = "library/app"


@dataclass(frozen=True)
class Request:
    """One received request. Header names are in lower case."""

    method: str
    target: str
    headers: Mapping[str, str]
    body: bytes = b""

    @property
    def span(self) -> tuple[int, int | None] | None:
        """The start and the exclusive end of the Range header. The end is None if the header names none."""
        match = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("range", ""))
        return None if match is None else (int(match[1]), int(match[2]) + 1 if match[2] else None)


Behaviour = Callable[["FakePeer", socket.socket, Request], bool]


class FakePeer:
    """A server; use it as a context manager. `member` is its entry in the member list."""

    def __init__(self, behave: Behaviour, name: str = "peer-a", zone: str = "") -> None:
        self.behave = behave
        self.requests: list[Request] = []
        self.connections = 0
        self.stopping = Event()
        #: Set when a request has arrived.
        self.asked = Event()
        self._open: set[socket.socket] = set()
        self._handlers = Pool()
        self._server = StreamServer(("127.0.0.1", 0), self._handle, spawn=self._handlers)
        self._server.start()
        tags = {"http": str(self._server.server_port), "node": name, "zone": zone}
        self.member = Member(name, "127.0.0.1", 7946, MemberState.ALIVE, tags)

    def __enter__(self) -> "FakePeer":
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Close the listener and all connections, as if the peer had crashed."""
        self.stopping.set()
        self._server.close()
        gevent.sleep(0)  # a handler that is killed before it starts would leave its connection open
        self.drop_connections()
        self._handlers.kill()

    def drop_connections(self) -> None:
        """Close all open connections, as a server does with idle ones."""
        for connection in list(self._open):
            connection.close()

    def asked_for(self, method: str) -> list[Request]:
        """Return the requests with this method."""
        return [request for request in self.requests if request.method == method]

    def _handle(self, connection: socket.socket, _address: tuple[str, int]) -> None:
        self.connections += 1
        self._open.add(connection)
        try:
            for request in _requests(connection):
                self.requests.append(request)
                self.asked.set()
                if not self.behave(self, connection, request):
                    break
        except OSError:
            pass  # the client has closed the connection, or `stop` has
        finally:
            self._open.discard(connection)
            connection.close()


def _requests(connection: socket.socket) -> Iterator[Request]:
    buffered = b""
    while True:
        while b"\r\n\r\n" not in buffered:
            piece = connection.recv(65536)
            if not piece:
                return
            buffered += piece
        block, _, buffered = buffered.partition(b"\r\n\r\n")
        first, *lines = block.decode("ascii").split("\r\n")
        method, target, _ = first.split(" ")
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        length = int(headers.get("content-length", "0"))
        while len(buffered) < length:
            buffered += connection.recv(65536)
        body, buffered = buffered[:length], buffered[length:]
        yield Request(method, target, headers, body)


def write_head(status: int, headers: Mapping[str, object]) -> bytes:
    """Return a response head."""
    lines = [f"HTTP/1.1 {status} Whatever", *(f"{name}: {value}" for name, value in headers.items())]
    return ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1")


@dataclass(frozen=True)
class Served:
    """The content that a holder serves at every path, and how it responds."""

    content: bytes
    digest: Digest | None = None
    media_type: str = "application/octet-stream"
    extra: Mapping[str, str] = field(default_factory=dict)

    def answer(self, request: Request) -> tuple[bytes, bytes]:
        """Return the head and the body of the response. Supports Range."""
        start, stop = 0, len(self.content)
        status = 200
        headers: dict[str, object] = {
            "Content-Type": self.media_type,
            "Docker-Content-Digest": self.digest or Digest.of(self.content),
            **self.extra,
        }
        if request.span is not None:
            status, start = 206, request.span[0]
            stop = min(stop, request.span[1] or stop)
            headers["Content-Range"] = f"bytes {start}-{stop - 1}/{len(self.content)}"
        headers["Content-Length"] = stop - start
        if request.method == "POST":
            headers[CONTENT_DIGEST] = content_digest(self.content)
        return write_head(status, headers), b"" if request.method == "HEAD" else self.content[start:stop]


def good(content: bytes, **details: object) -> Behaviour:
    """Return a behaviour that serves `content` correctly. `details` are attributes of `Served`."""
    served = Served(content, **details)  # type: ignore[arg-type]  # passed through to the dataclass

    def behave(_peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        head, body = served.answer(request)
        connection.sendall(head + body)
        return True

    return behave


def status(number: int) -> Behaviour:
    """Return a behaviour that responds to everything with this status and a small body."""

    def behave(_peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        body = b"" if request.method == "HEAD" else b"no"
        connection.sendall(write_head(number, {"Content-Length": 2}) + body)
        return True

    return behave


def raw(answer: bytes, *, stays: bool = True) -> Behaviour:
    """Return a behaviour that responds to everything with these bytes."""

    def behave(_peer: FakePeer, connection: socket.socket, _request: Request) -> bool:
        connection.sendall(answer)
        return stays

    return behave


def silent(peer: FakePeer, _connection: socket.socket, _request: Request) -> bool:
    """Read the request and send nothing."""
    peer.stopping.wait()
    return False


def closing(_peer: FakePeer, _connection: socket.socket, _request: Request) -> bool:
    """Read the request and close the connection."""
    return False


def endless_head(peer: FakePeer, connection: socket.socket, _request: Request) -> bool:
    """Start a response whose head never ends."""
    connection.sendall(b"HTTP/1.1 200 OK\r\n")
    while not peer.stopping.is_set():
        connection.sendall(b"X-Filler: " + b"x" * 1000 + b"\r\n")
    return False


def slow_head(peer: FakePeer, connection: socket.socket, _request: Request) -> bool:
    """Send a head byte by byte, without an end."""
    connection.sendall(b"HTTP/1.1 200 OK\r\nX-Filler: ")
    while not peer.stopping.wait(0.002):
        connection.sendall(b"x")
    return False


class Breaking:
    """Break the first `cuts` bodies: send `after` bytes, then call `end`. Serve all later requests correctly."""

    def __init__(self, content: bytes, *, after: int, end: Behaviour, cuts: int = 1_000_000) -> None:
        self._content = content
        self._after = after
        self._end = end
        self._cuts = cuts

    def __call__(self, peer: FakePeer, connection: socket.socket, request: Request) -> bool:
        head, body = Served(self._content).answer(request)
        if request.method == "HEAD" or not self._cuts or len(body) <= self._after:
            connection.sendall(head + body)
            return True
        self._cuts -= 1
        connection.sendall(head + body[: self._after])
        return self._end(peer, connection, request)


def reset(_peer: FakePeer, connection: socket.socket, _request: Request) -> bool:
    """Reset the connection."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return False


def trickle(peer: FakePeer, connection: socket.socket, _request: Request) -> bool:
    """Continue the body very slowly, one byte at a time."""
    while not peer.stopping.wait(0.002):
        connection.sendall(b"\0")
    return False


def dead_member(name: str = "dead") -> Member:
    """Return a member on whose port nobody listens."""
    return Member(name, fresh_host(), 7946, MemberState.ALIVE, {"http": "7950"})


@contextmanager
def fake_peers(*behaviours: Behaviour) -> Iterator[list[FakePeer]]:
    """Yield the peers `peer-0`, `peer-1` and so on, with these behaviours."""
    peers: list[FakePeer] = []
    try:
        for number, behave in enumerate(behaviours):
            peers.append(FakePeer(behave, f"peer-{number}"))
        yield peers
    finally:
        for peer in peers:
            peer.stop()


def members(peers: Iterable[FakePeer]) -> list[Member]:
    """Return the members of these peers, in the same order."""
    return [peer.member for peer in peers]


def query_for(content: bytes, kind: Kind = Kind.BLOB) -> Query:
    """Return a query for this content by its digest."""
    return Query(kind, Key(REGISTRY, REPOSITORY, Digest.of(content)))


def tag_query(tag: str = "1.0") -> Query:
    """Return a query for a tag."""
    return Query(Kind.MANIFEST, Key.parse(REGISTRY, REPOSITORY, tag))
