"""Fake peers: small HTTP servers on loopback that stand in for other mirrors, and can misbehave in many ways.

Each peer has a *behaviour*, a function that responds to one request, and returns whether the connection stays open:

    with fake_peers(silent, status(503), serving(b"layer")) as peers:
        ...  # let the code under test fetch `query_for(b"layer")` from `members(peers)`
        assert len(peers[0].requests) == 1

The peers use real sockets, and write HTTP by hand, so that they can also send what no HTTP library would. They speak
TLS with `KEY` if the client begins with it, and plain HTTP otherwise.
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

from app.access.tls import context_for
from app.net.tls_socket import AnySocket, TlsSocket
from app.oci.key import Digest, Key
from app.server.connection import TLS_HANDSHAKE
from app.source import Kind, Query
from app.transfer.sockets import shut_down
from gossip.membership import Member, MemberState
from lab.loopback.engines import fresh_host

REGISTRY = "registry.test"
REPOSITORY = "library/app"
#: The HTTP key of all fake peers.
KEY = bytes(range(32))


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
        if match is None:
            return None
        first, last = match.groups()
        stop = int(last) + 1 if last else None
        return int(first), stop


Behaviour = Callable[["FakePeer", AnySocket, Request], bool]


class FakePeer:
    """A server that runs from its creation until `stop`, or until the end of a `with` block."""

    def __init__(self, behave: Behaviour, name: str = "peer-a", zone: str = "") -> None:
        self.behave = behave
        self.requests: list[Request] = []
        #: The number of connections that it has ever accepted.
        self.connections = 0
        #: Set by `stop`. A behaviour that hangs waits for this.
        self.stopping = Event()
        #: Set when a request has arrived.
        self.asked = Event()
        self._open: set[AnySocket] = set()
        self._handlers = Pool()
        self._server = StreamServer(("127.0.0.1", 0), self._handle, spawn=self._handlers)
        self._server.start()
        tags = {"http": str(self._server.server_port), "node": name, "zone": zone}
        #: Its entry in the gossip's list of members, by which the code under test finds it.
        self.member = Member(name, "127.0.0.1", 7946, MemberState.ALIVE, tags)

    def __enter__(self) -> FakePeer:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Close the listener and all connections, as if the peer had crashed."""
        self.stopping.set()
        self._server.close()
        gevent.sleep(0)  # a handler that is killed before it starts would leave its connection open
        self._handlers.kill()

    def drop_connections(self) -> None:
        """End all open connections, as a server does with idle ones."""
        for connection in self._open:
            shut_down(connection)

    def asked_for(self, method: str) -> list[Request]:
        """Return the requests with this method."""
        return [request for request in self.requests if request.method == method]

    def _handle(self, tcp: socket.socket, _address: tuple[str, int]) -> None:
        self.connections += 1
        connection: AnySocket = tcp
        try:
            if tcp.recv(len(TLS_HANDSHAKE), socket.MSG_PEEK) == TLS_HANDSHAKE:
                connection = TlsSocket(tcp)
                connection.shake_hands(context_for(KEY, is_server=True))
            self._open.add(connection)
            for request in _read_requests(connection):
                self.requests.append(request)
                self.asked.set()
                if not self.behave(self, connection, request):
                    break
        except OSError:
            pass  # the client has closed the connection
        finally:
            self._open.discard(connection)
            connection.close()


def _read_requests(connection: AnySocket) -> Iterator[Request]:
    """Yield each request on this connection, until the client closes it."""
    buffered = b""
    while True:
        while b"\r\n\r\n" not in buffered:
            piece = connection.recv(65536)
            if not piece:
                return
            buffered += piece

        head, _, buffered = buffered.partition(b"\r\n\r\n")
        request_line, *header_lines = head.decode("ascii").split("\r\n")
        method, target, _ = request_line.split(" ")
        headers = {}
        for line in header_lines:
            name, _, value = line.partition(":")
            headers[name.lower()] = value.strip()

        body_length = int(headers.get("content-length", "0"))
        while len(buffered) < body_length:
            buffered += connection.recv(65536)
        body = buffered[:body_length]
        buffered = buffered[body_length:]
        yield Request(method, target, headers, body)


def write_head(status: int, headers: Mapping[str, object]) -> bytes:
    """Return a response head."""
    lines = [f"HTTP/1.1 {status} Whatever", *(f"{name}: {value}" for name, value in headers.items())]
    return ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1")


@dataclass(frozen=True)
class Served:
    """The content that a correct peer serves at every path."""

    content: bytes
    #: The digest that the peer claims. By default, it is the true one.
    digest: Digest | None = None
    media_type: str = "application/octet-stream"
    #: Further headers of each response.
    extra: Mapping[str, str] = field(default_factory=dict)

    def answer(self, request: Request) -> tuple[bytes, bytes]:
        """Return the head and the body of the response. Supports Range."""
        start = 0
        stop = len(self.content)
        status = 200
        headers: dict[str, object] = {
            "Content-Type": self.media_type,
            "Docker-Content-Digest": self.digest or Digest.of(self.content),
            **self.extra,
        }
        if request.span is not None:
            status = 206
            start, requested_stop = request.span
            stop = min(stop, requested_stop or stop)
            headers["Content-Range"] = f"bytes {start}-{stop - 1}/{len(self.content)}"
        headers["Content-Length"] = stop - start

        body = b"" if request.method == "HEAD" else self.content[start:stop]
        return write_head(status, headers), body


def serving(content: bytes, **details: object) -> Behaviour:
    """Return a behaviour that serves `content`. `details` are attributes of `Served`; a wrong `digest` makes a liar."""
    served = Served(content, **details)  # type: ignore[arg-type]  # passed through to the dataclass

    def behave(_peer: FakePeer, connection: AnySocket, request: Request) -> bool:
        head, body = served.answer(request)
        connection.sendall(head + body)
        return True

    return behave


def status(number: int) -> Behaviour:
    """Return a behaviour that responds to everything with this status and a small body."""

    def behave(_peer: FakePeer, connection: AnySocket, request: Request) -> bool:
        body = b"" if request.method == "HEAD" else b"no"
        connection.sendall(write_head(number, {"Content-Length": 2}) + body)
        return True

    return behave


def raw(answer: bytes, *, stays: bool = True) -> Behaviour:
    """Return a behaviour that responds to everything with these bytes. Unless it `stays`, it then disconnects."""

    def behave(_peer: FakePeer, connection: AnySocket, _request: Request) -> bool:
        connection.sendall(answer)
        return stays

    return behave


def silent(peer: FakePeer, _connection: AnySocket, _request: Request) -> bool:
    """Read the request and send nothing."""
    peer.stopping.wait()
    return False


def closing(_peer: FakePeer, _connection: AnySocket, _request: Request) -> bool:
    """Read the request and close the connection."""
    return False


def endless_head(peer: FakePeer, connection: AnySocket, _request: Request) -> bool:
    """Start a response whose head never ends."""
    connection.sendall(b"HTTP/1.1 200 OK\r\n")
    while not peer.stopping.is_set():
        connection.sendall(b"X-Filler: " + b"x" * 1000 + b"\r\n")
    return False


def slow_head(peer: FakePeer, connection: AnySocket, _request: Request) -> bool:
    """Send a head byte by byte, without an end."""
    connection.sendall(b"HTTP/1.1 200 OK\r\nX-Filler: ")
    while not peer.stopping.wait(0.002):
        connection.sendall(b"x")
    return False


class Breaking:
    """A behaviour that sends only the first `after` bytes of a body, and then goes on with the behaviour `end`.

    That can be `closing`, `reset`, `silent` or `trickle`. After `cuts` broken bodies, the later ones are whole.
    """

    def __init__(self, content: bytes, *, after: int, end: Behaviour, cuts: int = 1_000_000) -> None:
        self._content = content
        self._after = after
        self._end = end
        self._cuts_left = cuts

    def __call__(self, peer: FakePeer, connection: AnySocket, request: Request) -> bool:
        head, body = Served(self._content).answer(request)
        if request.method == "HEAD" or not self._cuts_left or len(body) <= self._after:
            connection.sendall(head + body)
            return True
        self._cuts_left -= 1
        connection.sendall(head + body[: self._after])
        return self._end(peer, connection, request)


def reset(_peer: FakePeer, connection: AnySocket, _request: Request) -> bool:
    """Reset the connection."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    return False


def trickle(peer: FakePeer, connection: AnySocket, _request: Request) -> bool:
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
