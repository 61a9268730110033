"""Requests to peers that misbehave, and the connections that are kept afterwards."""

import time
from collections.abc import Iterator
from dataclasses import replace

import gevent
import pytest
from gevent import socket
from gevent.event import Event
from gevent.monkey import get_original

from app.access.access import Access
from app.access.headers import CONTENT_DIGEST, FORWARDED_BY, content_digest
from app.peers.client import Peers
from app.peers.errors import Declined, PeerError
from gossip.membership import Member
from lab.fakes import peers as fake_peers
from lab.fakes.peers import Behaviour, Breaking, FakePeer

CONTENT = bytes(range(256)) * 40
#: Long enough for anything on loopback, also on a busy machine.
LONG = 20.0
SHORT = 0.05


@pytest.fixture
def peers() -> Iterator[Peers]:
    """A client that keeps connections for as long as a test runs."""
    client = Peers("node-x", Access((), float), connect_timeout_s=LONG, max_idle_s=LONG, demands_proof=False)
    yield client
    client.close()


def reason_of_head(peers: Peers, behave: Behaviour, timeout_s: float = LONG) -> str:
    """Send a HEAD request to a peer with this behaviour, and return the reason of the error."""
    with FakePeer(behave) as peer, pytest.raises(PeerError) as caught:
        peers.head(peer.member, "/v2/", {}, timeout_s)
    assert len(peers.pool.idle) == 0
    return caught.value.reason


def read_body(peers: Peers, member: Member) -> bytes:
    """Send a GET request, and return the whole body of the response."""
    stream = peers.get(member, "/v2/", {}, LONG)
    try:
        return stream.read(2 * len(CONTENT), time.monotonic() + LONG)
    finally:
        stream.close()


def test_body_is_read_in_batches(peers: Peers) -> None:
    """A reader waits for many bytes at once. The next response on the connection is noticed although it is smaller."""
    more = Event()

    def in_two_parts(_peer: FakePeer, connection: socket.socket, request: fake_peers.Request) -> bool:
        head, body = fake_peers.Served(CONTENT).answer(request)
        connection.sendall(head + body[:10])
        more.wait(LONG)
        connection.sendall(body[10:])
        return True

    with FakePeer(in_two_parts) as peer:
        stream = peers.get(peer.member, "/v2/", {}, LONG)
        assert stream.read(10, time.monotonic() + LONG) == CONTENT[:10]
        stream.wait_readable(SHORT)
        assert stream.connection.socket.getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT) == len(CONTENT) - 10
        more.set()
        assert stream.read(len(CONTENT), time.monotonic() + LONG) == CONTENT[10:]
        stream.close()
        assert peers.head(peer.member, "/v2/", {}, LONG).status == 200
        assert peers.pool.idle == [stream.connection]


def test_old_connections_are_forgotten(peers: Peers) -> None:
    """A caller can close only those connections to a peer that have been idle for some time."""
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        read_body(peers, peer.member)
        peers.close_idle_connections(peer.member, LONG)
        peers.pool.idle[0].idle_since -= LONG
        peers.close_idle_connections(peer.member, LONG)
        assert not peers.pool.idle


def test_head_request(peers: Peers) -> None:
    """The request carries the path, the headers and this node's name."""
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        head = peers.head(peer.member, "/v2/a/blobs/b?ns=c", {"Accept": "x/y"}, LONG)
    assert head.content_length == len(CONTENT)
    (request,) = peer.requests
    assert (request.method, request.target) == ("HEAD", "/v2/a/blobs/b?ns=c")
    assert request.headers[FORWARDED_BY.lower()] == "node-x"
    assert request.headers["accept"] == "x/y"
    assert request.headers["host"] == f"127.0.0.1:{peer.member.tags['http']}"


def test_response_without_a_proof() -> None:
    """A successful response is refused if it has no proof."""
    client = Peers("node-x", Access([b"key"], lambda: 1000.0), demands_proof=False)
    response = b"HTTP/1.1 200 X\r\nContent-Length: 2\r\n\r\n"
    with FakePeer(fake_peers.raw(response)) as peer, pytest.raises(PeerError, match="can't prove") as caught:
        client.head(peer.member, "/", {}, LONG)
    assert caught.value.reason == "denied"
    assert len(client.pool.idle) == 0
    client.close()


@pytest.mark.parametrize("status", [200, 404, 503])
def test_a_stranger_is_told_nothing(status: int) -> None:
    """If members may lack the key, one that does not prove it gets no path and no body."""
    client = Peers("node-x", Access([b"key"], lambda: 1000.0), demands_proof=True, connect_timeout_s=LONG)
    with FakePeer(fake_peers.status(status)) as peer:
        with pytest.raises(PeerError, match="prove"):
            client.post(peer.member, "/message", b"secret", 0, LONG)
        with pytest.raises(PeerError, match="prove"):
            client.get(peer.member, "/v2/secret", {}, LONG)
    client.close()
    assert [(each.target, each.body) for each in peer.requests] == [("/v2/", b"")] * 2


def test_one_proof_is_enough(peers: Peers) -> None:
    """A member that has passed the test gets the next requests at once, on the same connection."""
    peers.demands_proof = True
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        assert read_body(peers, peer.member) == read_body(peers, peer.member) == CONTENT
    assert ([each.method for each in peer.requests], peer.connections) == (["HEAD", "GET", "GET"], 1)


def test_busy_peer_needs_no_proof() -> None:
    """An error response needs no proof, since a peer with too many connections sends it before any access check."""
    client = Peers("node-x", Access([b"key"], lambda: 1000.0), demands_proof=False)
    with FakePeer(fake_peers.status(503)) as peer:
        assert client.head(peer.member, "/", {}, LONG).status == 503
    client.close()


def test_peer_refuses_the_credential(peers: Peers) -> None:
    """After a 401, the error tells the operator to compare key files and clocks."""
    with FakePeer(fake_peers.status(401)) as peer, pytest.raises(PeerError, match=r"--key-file.*clocks") as caught:
        peers.get(peer.member, "/", {}, LONG)
    assert caught.value.reason == "denied"


def test_changed_body(peers: Peers) -> None:
    """The response to POST is refused if its body does not match its hash."""
    head = f"HTTP/1.1 200 OK\r\nContent-Length: 1\r\n{CONTENT_DIGEST}: {content_digest(b'a')}\r\n\r\n"
    with FakePeer(fake_peers.raw(head.encode() + b"b")) as peer, pytest.raises(PeerError, match=CONTENT_DIGEST):
        peers.post(peer.member, "/x", b"", limit=10)


def test_connection_is_used_again(peers: Peers) -> None:
    """HEAD, GET and POST requests follow each other on one connection."""
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        peers.head(peer.member, "/", {}, LONG)
        assert read_body(peers, peer.member) == CONTENT
        assert peers.post(peer.member, "/x", b"question", limit=len(CONTENT)) == CONTENT
        peers.head(peer.member, "/", {}, LONG)
        assert peer.connections == 1
        assert peer.requests[2].body == b"question"


def test_peer_closes_an_idle_connection(peers: Peers) -> None:
    """An idle connection that the peer has closed is replaced by a new one."""
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        peers.head(peer.member, "/", {}, LONG)
        peer.drop_connections()
        assert peers.head(peer.member, "/", {}, LONG).status == 200
        assert peer.connections == 2


@pytest.mark.parametrize("behave", [fake_peers.closing, fake_peers.raw(b"HTTP/1.1 200", stays=False)])
def test_idle_connection_breaks_during_a_request(peers: Peers, behave: Behaviour) -> None:
    """If an idle connection ends during the request, the request is sent once more, on a new connection."""
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        peers.head(peer.member, "/", {}, LONG)
        peer.behave = behave
        with pytest.raises(PeerError) as caught:
            peers.head(peer.member, "/", {}, LONG)
        assert caught.value.reason == "closed"
        assert len(peer.requests) == 3
        assert peer.connections == 2


def test_refused_connection(peers: Peers) -> None:
    """If no program listens, the reason is `refused`, and the error is not `Declined`."""
    with pytest.raises(PeerError) as caught:
        peers.head(fake_peers.dead_member(), "/", {}, LONG)
    assert caught.value.reason == "refused"
    assert not isinstance(caught.value, Declined)


@pytest.mark.parametrize(
    ("behave", "reason"),
    [
        (fake_peers.closing, "closed"),
        (fake_peers.reset, "closed"),
        (fake_peers.endless_head, "protocol"),
        (fake_peers.raw(b"HTTP/1.1 200 OK\r\nA: " + b"a" * 70_000 + b"\r\n\r\n"), "protocol"),
        (fake_peers.raw(b"SSH-2.0-OpenSSH_9.2\r\n\r\n"), "protocol"),
        (fake_peers.raw(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"), "protocol"),
        (fake_peers.raw(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nbody"), "protocol"),
    ],
)
def test_a_bad_answer_to_head(peers: Peers, behave: Behaviour, reason: str) -> None:
    """Each invalid response has its own reason, and its connection is closed."""
    assert reason_of_head(peers, behave) == reason


@pytest.mark.parametrize("behave", [fake_peers.silent, fake_peers.slow_head])
def test_timeout_of_the_head(peers: Peers, behave: Behaviour) -> None:
    """The time limit covers the whole head, even if single bytes arrive in time."""
    assert reason_of_head(peers, behave, SHORT) == "timeout"


def test_this_process_stands_still(peers: Peers) -> None:
    """If this process stood still while a peer should have responded, the peer is asked again."""

    def behave(peer: FakePeer, connection: socket.socket, request: fake_peers.Request) -> bool:
        if len(peer.requests) > 1:
            return fake_peers.good(CONTENT)(peer, connection, request)
        get_original("time", "sleep")(2.0)  # blocks the hub too
        return fake_peers.silent(peer, connection, request)

    with FakePeer(behave) as peer:
        assert peers.head(peer.member, "/", {}, 1.0).status == 200
        assert len(peer.requests) == 2


def test_timeout_of_the_connection() -> None:
    """Connecting has a time limit of its own. The test simulates a dead machine by a full backlog."""
    with socket.socket() as full:
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        fillers = [socket.socket() for _ in range(3)]
        for filler in fillers:
            filler.setblocking(False)
            filler.connect_ex(full.getsockname())
        member = replace(fake_peers.dead_member(), host="127.0.0.1", tags={"http": str(full.getsockname()[1])})
        client = Peers("node-x", Access((), float), connect_timeout_s=SHORT, demands_proof=False)
        with pytest.raises(PeerError) as caught:
            client.head(member, "/", {}, LONG)
        for filler in fillers:
            filler.close()
    assert caught.value.reason == "timeout"


@pytest.mark.parametrize("port", ["", "0", "65536", "-1", "80a", "٣", "123456"])
def test_invalid_port(peers: Peers, port: str) -> None:
    """A request fails if the member's `http` tag is not a port number."""
    member = replace(fake_peers.dead_member(), tags={"http": port})
    with pytest.raises(PeerError, match="is not a port"):
        peers.head(member, "/", {}, LONG)


def test_a_member_can_not_name_another_host(peers: Peers) -> None:
    """A host in the `http` tag is refused, since a member could otherwise direct requests to a third machine."""
    with FakePeer(fake_peers.good(CONTENT)) as third:
        address = f"{third.member.host}:{third.member.tags['http']}"
        member = replace(third.member, host="127.0.0.2", tags={"http": address})
        with pytest.raises(PeerError):
            peers.head(member, "/v2/", {}, LONG)
        assert not third.connections


def test_path_with_a_line_break(peers: Peers) -> None:
    """A path with a line break is refused before anything is sent."""
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        with pytest.raises(PeerError, match="the request is not valid"):
            peers.head(peer.member, "/ HTTP/1.1\r\nX: y", {}, LONG)
        assert peer.connections == 0


def test_a_body_half_read_closes_the_connection(peers: Peers) -> None:
    """A connection is closed if the body on it was not read to its end."""
    with FakePeer(fake_peers.good(CONTENT * 100)) as peer:
        stream = peers.get(peer.member, "/", {}, LONG)
        stream.close()
        stream.close()
        assert len(peers.pool.idle) == 0


def test_refusal_with_a_small_body(peers: Peers) -> None:
    """A connection can be used again after an error response that was read to its end."""
    with FakePeer(fake_peers.status(404)) as peer:
        stream = peers.get(peer.member, "/", {}, LONG)
        stream.read(len(CONTENT), time.monotonic() + LONG)
        stream.close()
        assert stream.head.status == 404
        assert len(peers.pool.idle) == 1


@pytest.mark.parametrize(
    "answer",
    [b"HTTP/1.1 200 OK\r\n\r\n", b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nthree", b"HTTP/1.1 200 OK\r\nConten"],
)
def test_a_body_without_a_right_length(peers: Peers, answer: bytes) -> None:
    """A response to GET is refused if its length is missing or wrong."""
    with FakePeer(fake_peers.raw(answer, stays=False)) as peer, pytest.raises(PeerError):
        peers.get(peer.member, "/", {}, LONG)
    assert len(peers.pool.idle) == 0


def test_body_ends_early(peers: Peers) -> None:
    """A body that is shorter than announced is an error."""
    with FakePeer(Breaking(CONTENT, after=1000, end=fake_peers.closing)) as peer, pytest.raises(PeerError) as caught:
        read_body(peers, peer.member)
    assert caught.value.reason == "closed"


def test_post_refused(peers: Peers) -> None:
    """A POST whose response is not 200 raises `Declined` with the status."""
    with FakePeer(fake_peers.status(503)) as peer, pytest.raises(Declined) as caught:
        peers.post(peer.member, "/", b"x", limit=10)
    assert caught.value.status == 503


def test_response_to_post_is_too_long(peers: Peers) -> None:
    """A response that is larger than the caller's limit is refused."""
    with FakePeer(fake_peers.good(CONTENT)) as peer, pytest.raises(PeerError, match="the limit is 10"):
        peers.post(peer.member, "/", b"x", limit=10)


def test_timeout_of_post(peers: Peers) -> None:
    """The time limit of a POST covers the response's body too."""
    with FakePeer(Breaking(CONTENT, after=10, end=fake_peers.silent)) as peer, pytest.raises(PeerError) as caught:
        peers.post(peer.member, "/", b"x", limit=len(CONTENT), timeout_s=SHORT)
    assert caught.value.reason == "timeout"


def test_peer_announces_to_close(peers: Peers) -> None:
    """A connection is not kept if the response has `Connection: close`."""
    with FakePeer(fake_peers.good(CONTENT, extra={"Connection": "close"})) as peer:
        peers.head(peer.member, "/", {}, LONG)
        assert len(peers.pool.idle) == 0


def test_member_leaves(peers: Peers) -> None:
    """When a member leaves, only its own idle connections are closed."""
    with fake_peers.fake_peers(fake_peers.good(CONTENT), fake_peers.good(CONTENT)) as (gone, stays):
        peers.head(gone.member, "/", {}, LONG)
        peers.head(stays.member, "/", {}, LONG)
        peers.close_idle_connections(gone.member)
        assert len(peers.pool.idle) == 1
        peers.head(stays.member, "/", {}, LONG)
        assert stays.connections == 1


def test_idle_connections_are_closed() -> None:
    """After the idle time, the next request closes a connection, also if it goes to another peer."""
    client = Peers("node-x", Access((), float), max_idle_s=0.02, demands_proof=False)
    with fake_peers.fake_peers(fake_peers.good(CONTENT), fake_peers.good(CONTENT)) as (first, second):
        client.head(first.member, "/", {}, LONG)
        gevent.sleep(0.03)
        client.head(second.member, "/", {}, LONG)
        assert [connection.peer for connection in client.pool.idle] == [second.member.name]
    client.close()


def test_old_connection_is_not_used() -> None:
    """After the idle time, a request gets a new connection, although the peer has kept the old one open."""
    client = Peers("node-x", Access((), float), max_idle_s=0.02, demands_proof=False)
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        client.head(peer.member, "/", {}, LONG)
        gevent.sleep(0.03)
        client.head(peer.member, "/", {}, LONG)
        assert peer.connections == 2
    client.close()


@pytest.mark.parametrize(("limits", "kept"), [({"max_idle_connections": 2}, 2), ({}, 3)])
def test_idle_connections_are_limited(limits: dict[str, int], kept: int) -> None:
    """Above the limit, the connection that has been idle for the longest time is closed."""
    client = Peers("node-x", Access((), float), max_idle_s=LONG, **limits, demands_proof=False)
    with fake_peers.fake_peers(fake_peers.good(b""), fake_peers.good(b"")) as (first, second):
        streams = [client.get(each.member, "/", {}, LONG) for each in (first, first, second)]
        for stream in streams:
            stream.close()
        assert len(client.pool.idle) == kept
        client.head(second.member, "/", {}, LONG)
        client.head(first.member, "/", {}, LONG)
        assert (first.connections, second.connections) == (2, 1)
    client.close()


def test_latest_connection_is_used_first(peers: Peers) -> None:
    """The idle connection that was used last is used first, since the peer has probably kept it open."""
    with FakePeer(fake_peers.good(b"")) as peer:
        streams = [peers.get(peer.member, "/", {}, LONG) for _ in range(2)]
        for stream in streams:
            stream.close()
        last = peers.pool.idle[-1]
        peers.head(peer.member, "/", {}, LONG)
        assert peers.pool.idle[-1] is last


def test_no_connections_after_close() -> None:
    """After `close`, the connection of a request is not kept."""
    client = Peers("node-x", Access((), float), demands_proof=False)
    with FakePeer(fake_peers.good(CONTENT)) as peer:
        client.close()
        client.head(peer.member, "/", {}, LONG)
        assert len(client.pool.idle) == 0


def test_killed_request(peers: Peers) -> None:
    """If a request's greenlet is killed, its connection is closed, since the response may still arrive."""
    with FakePeer(fake_peers.silent) as peer:
        asking = gevent.spawn(peers.head, peer.member, "/", {}, LONG)
        peer.asked.wait()
        asking.kill()
        assert len(peers.pool.idle) == 0


@pytest.mark.ipv6
def test_a_peer_over_ipv6(peers: Peers) -> None:
    """In the `Host` header, an IPv6 address has brackets."""
    with socket.socket(socket.AF_INET6) as listener:
        listener.bind(("::1", 0))
        listener.listen(1)
        port = listener.getsockname()[1]
        member = replace(fake_peers.dead_member(), host="::1", tags={"http": str(port)})
        asking = gevent.spawn(peers.head, member, "/", {}, LONG)
        connection, _ = listener.accept()
        request = connection.recv(65536)
        connection.sendall(b"HTTP/1.1 404 Not Found\r\n\r\n")
        assert asking.get().status == 404
        connection.close()
    assert f"\r\nHost: [::1]:{port}\r\n".encode() in request
