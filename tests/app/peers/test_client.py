"""`Peers` is the HTTP client for other mirrors. These tests drive `client.py` with `connection.py` and `pool.py`.

A `FakePeer` is a real server on loopback, with one *behaviour*, such as `serving` or `silent`. A failed request raises
a `PeerError`, whose `reason` is one word. After a complete response, the connection stays in `peers.pool.idle`.

Unless a test says otherwise, the client has the key of the fake peers, and so uses TLS.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from typing import Any

import gevent
import pytest
from gevent import socket
from gevent.event import Event
from gevent.monkey import get_original
from gevent.server import StreamServer

from app.access.access import Access
from app.access.headers import FORWARDED_BY
from app.net.tls_socket import RECORD_BYTES
from app.peers.client import Peers
from app.peers.errors import Declined, PeerError
from app.transfer.sockets import tcp_of
from gossip.membership import Member
from lab.fakes import peers as fake_peers
from lab.fakes.peers import Behaviour, Breaking, FakePeer
from lab.waiting import strict_wait_until_equal

CONTENT = bytes(range(256)) * 100
#: Long enough for anything on loopback, also on a busy machine.
LONG_S = 20.0
SHORT_S = 0.05


def make_client(*, keys: Sequence[bytes] = (fake_peers.KEY,), **limits: Any) -> Peers:
    return Peers("node-x", Access(keys, clock=lambda: 1000.0), **limits)


@pytest.fixture
def peers() -> Iterator[Peers]:
    """A client that keeps connections for as long as a test runs."""
    client = make_client(connect_timeout_s=LONG_S, max_idle_s=LONG_S)
    yield client
    client.close()


def reason_why_head_fails(peers: Peers, behaviour: Behaviour, timeout_s: float = LONG_S) -> str:
    """Send a HEAD request to a peer with this behaviour, and return the reason of the error."""
    with FakePeer(behaviour) as peer, pytest.raises(PeerError) as caught:
        peers.head(peer.member, "/v2/", {}, timeout_s)
    assert len(peers.pool.idle) == 0
    return caught.value.reason


def read_body(peers: Peers, member: Member) -> bytes:
    """Send a GET request, and return the whole body of the response."""
    stream = peers.get(member, "/v2/", {}, LONG_S)
    try:
        return stream.read(2 * len(CONTENT), time.monotonic() + LONG_S)
    finally:
        stream.close()


# -- requests --


def test_a_request_has_the_path_the_headers_and_this_nodes_name(peers: Peers) -> None:
    with FakePeer(fake_peers.serving(CONTENT)) as peer:
        head = peers.head(peer.member, "/v2/a/blobs/b?ns=c", {"Accept": "x/y"}, LONG_S)
    assert head.content_length == len(CONTENT)

    (request,) = peer.requests
    assert request.method == "HEAD"
    assert request.target == "/v2/a/blobs/b?ns=c"
    assert request.headers[FORWARDED_BY.lower()] == "node-x"
    assert request.headers["accept"] == "x/y"
    assert request.headers["host"] == f"127.0.0.1:{peer.member.tags['http']}"


@pytest.mark.ipv6
def test_an_ipv6_address_has_brackets_in_the_host_header() -> None:
    with socket.socket(socket.AF_INET6) as listener, closing(make_client(keys=())) as peers:
        listener.bind(("::1", 0))
        listener.listen(1)
        port = listener.getsockname()[1]
        member = replace(fake_peers.dead_member(), host="::1", tags={"http": str(port)})
        request_in_flight = gevent.spawn(peers.head, member, "/", {}, LONG_S)
        connection, _ = listener.accept()
        request = connection.recv(65536)
        connection.sendall(b"HTTP/1.1 404 Not Found\r\n\r\n")
        assert request_in_flight.get().status == 404
        connection.close()
    assert f"\r\nHost: [::1]:{port}\r\n".encode() in request


@pytest.mark.parametrize("port", ["", "0", "65536", "-1", "80a", "٣", "123456"])
def test_a_request_fails_if_the_members_http_tag_is_no_port(peers: Peers, port: str) -> None:
    member = replace(fake_peers.dead_member(), tags={"http": port})
    with pytest.raises(PeerError, match="is not a port"):
        peers.head(member, "/", {}, LONG_S)


def test_a_member_can_not_name_another_host(peers: Peers) -> None:
    """A host in the `http` tag would let a member direct our requests to a third machine."""
    with FakePeer(fake_peers.serving(CONTENT)) as third_machine:
        address = f"{third_machine.member.host}:{third_machine.member.tags['http']}"
        member = replace(third_machine.member, host="127.0.0.2", tags={"http": address})
        with pytest.raises(PeerError):
            peers.head(member, "/v2/", {}, LONG_S)

        assert not third_machine.connections


def test_a_path_with_a_line_break_is_refused_before_anything_is_sent(peers: Peers) -> None:
    with FakePeer(fake_peers.serving(CONTENT)) as peer:
        with pytest.raises(PeerError, match="the request is not valid"):
            peers.head(peer.member, "/ HTTP/1.1\r\nX: y", {}, LONG_S)
        assert peer.connections == 0


def test_a_reader_waits_for_many_bytes_at_once_but_only_during_that_body(peers: Peers) -> None:
    may_send_rest = Event()

    def in_two_parts(_peer: FakePeer, connection: socket.socket, request: fake_peers.Request) -> bool:
        head, body = fake_peers.Served(CONTENT).answer(request)
        connection.sendall(head + body[:10])
        may_send_rest.wait(LONG_S)
        connection.sendall(body[10:])
        return True

    with FakePeer(in_two_parts) as peer:
        stream = peers.get(peer.member, "/v2/", {}, LONG_S)
        assert stream.read(10, time.monotonic() + LONG_S) == CONTENT[:10]

        # The socket reports data only when it has `SO_RCVLOWAT` bytes, which is now the rest but for one record.
        stream.wait_readable(SHORT_S)
        threshold = tcp_of(stream.connection.socket).getsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT)
        assert threshold == len(CONTENT) - 10 - RECORD_BYTES
        may_send_rest.set()
        assert stream.read(len(CONTENT), time.monotonic() + LONG_S) == CONTENT[10:]
        stream.close()

        # That threshold must be gone, or the shorter response to HEAD would not be noticed.
        assert peers.head(peer.member, "/v2/", {}, LONG_S).status == 200
        assert peers.pool.idle == [stream.connection]


# -- keys --


def test_a_peer_with_another_key_is_denied_and_gets_no_request() -> None:
    with closing(make_client(keys=[b"other"])) as client, FakePeer(fake_peers.serving(CONTENT)) as peer:
        with pytest.raises(PeerError, match="compare --key-file") as caught:
            client.head(peer.member, "/", {}, LONG_S)

        assert caught.value.reason == "denied"
        assert peer.requests == client.pool.idle == []


@pytest.mark.parametrize("status", [200, 404, 503])
def test_a_stranger_is_told_nothing(peers: Peers, status: int) -> None:
    """It responds in plain HTTP, and gets no path and no body: there is no fallback."""
    received = bytearray()

    def respond(connection: socket.socket, _address: object) -> None:
        connection.sendall(fake_peers.write_head(status, {"Content-Length": 0}))
        with suppress(OSError):
            while piece := connection.recv(65536):
                received.extend(piece)

    with closing(StreamServer(("127.0.0.1", 0), respond)) as server:
        server.start()
        member = replace(fake_peers.dead_member(), host="127.0.0.1", tags={"http": str(server.server_port)})
        with pytest.raises(PeerError, match="another program"):
            peers.post(member, "/message", b"secret", limit=0, timeout_s=LONG_S)
        with pytest.raises(PeerError, match="another program"):
            peers.get(member, "/v2/secret", {}, LONG_S)
        strict_wait_until_equal("the number of hellos", lambda: received.count(b".rykte.invalid"), 2)

    assert b"secret" not in received
    assert b"node-x" not in received


def test_after_a_change_of_the_first_key_no_connection_of_the_old_one_is_used(peers: Peers) -> None:
    with FakePeer(fake_peers.serving(CONTENT)) as peer:
        peers.head(peer.member, "/", {}, LONG_S)

        peers.access.use([b"new", fake_peers.KEY])

        with pytest.raises(PeerError, match="compare --key-file"):
            peers.head(peer.member, "/", {}, LONG_S)
        assert len(peer.requests) == 1


def test_a_node_without_keys_speaks_plain_http() -> None:
    with closing(make_client(keys=())) as client, FakePeer(fake_peers.serving(CONTENT)) as peer:
        assert read_body(client, peer.member) == CONTENT
        assert isinstance(client.pool.idle[0].socket, socket.socket)


def test_after_a_401_the_error_says_to_compare_key_files(peers: Peers) -> None:
    with FakePeer(fake_peers.status(401)) as peer, pytest.raises(PeerError, match="--key-file") as caught:
        peers.get(peer.member, "/", {}, LONG_S)
    assert caught.value.reason == "denied"


# -- peers that misbehave --


def test_a_refused_connection_is_an_error_but_no_declined_request(peers: Peers) -> None:
    with pytest.raises(PeerError) as caught:
        peers.head(fake_peers.dead_member(), "/", {}, LONG_S)

    assert caught.value.reason == "refused"
    assert not isinstance(caught.value, Declined)


@pytest.mark.parametrize(
    ("behaviour", "reason"),
    [
        pytest.param(fake_peers.closing, "closed", id="closes"),
        pytest.param(fake_peers.reset, "closed", id="resets"),
        pytest.param(fake_peers.endless_head, "protocol", id="endless head"),
        pytest.param(
            fake_peers.raw(b"HTTP/1.1 200 OK\r\nA: " + b"a" * 70_000 + b"\r\n\r\n"), "protocol", id="large head"
        ),
        pytest.param(fake_peers.raw(b"SSH-2.0-OpenSSH_9.2\r\n\r\n"), "protocol", id="other protocol"),
        pytest.param(
            fake_peers.raw(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"), "protocol", id="chunked"
        ),
        pytest.param(
            fake_peers.raw(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nbody"), "protocol", id="body after HEAD"
        ),
    ],
)
def test_a_bad_response_fails_the_request_and_closes_its_connection(
    peers: Peers, behaviour: Behaviour, reason: str
) -> None:
    assert reason_why_head_fails(peers, behaviour) == reason


@pytest.mark.parametrize("behaviour", [fake_peers.silent, fake_peers.slow_head])
def test_the_timeout_covers_the_whole_head_even_if_single_bytes_arrive_in_time(
    peers: Peers, behaviour: Behaviour
) -> None:
    assert reason_why_head_fails(peers, behaviour, SHORT_S) == "timeout"


def test_a_peer_is_asked_again_if_our_own_process_was_frozen_during_the_timeout(peers: Peers) -> None:
    def freeze_us_during_first_request(peer: FakePeer, connection: socket.socket, request: fake_peers.Request) -> bool:
        if len(peer.requests) > 1:
            return fake_peers.serving(CONTENT)(peer, connection, request)
        get_original("time", "sleep")(2.0)  # blocks all greenlets for twice the timeout
        return fake_peers.silent(peer, connection, request)

    with FakePeer(freeze_us_during_first_request) as peer:
        assert peers.head(peer.member, "/", {}, timeout_s=1.0).status == 200
        assert len(peer.requests) == 2


def test_connecting_has_a_timeout_of_its_own() -> None:
    """A listener with a full backlog ignores new connections, as a dead machine does."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        fillers = [socket.socket() for _ in range(3)]
        for filler in fillers:
            filler.setblocking(False)
            filler.connect_ex(listener.getsockname())
        member = replace(fake_peers.dead_member(), host="127.0.0.1", tags={"http": str(listener.getsockname()[1])})
        client = make_client(connect_timeout_s=SHORT_S)
        with pytest.raises(PeerError) as caught:
            client.head(member, "/", {}, LONG_S)
        for filler in fillers:
            filler.close()
    assert caught.value.reason == "timeout"


@pytest.mark.parametrize(
    "response",
    [
        pytest.param(b"HTTP/1.1 200 OK\r\n\r\n", id="no length"),
        pytest.param(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nthree", id="longer body"),
        pytest.param(b"HTTP/1.1 200 OK\r\nConten", id="incomplete head"),
    ],
)
def test_a_response_to_get_is_refused_if_its_length_is_missing_or_wrong(peers: Peers, response: bytes) -> None:
    with FakePeer(fake_peers.raw(response, stays=False)) as peer, pytest.raises(PeerError):
        peers.get(peer.member, "/", {}, LONG_S)
    assert len(peers.pool.idle) == 0


def test_a_body_that_is_shorter_than_announced_is_an_error(peers: Peers) -> None:
    with FakePeer(Breaking(CONTENT, after=1000, end=fake_peers.closing)) as peer, pytest.raises(PeerError) as caught:
        read_body(peers, peer.member)
    assert caught.value.reason == "closed"


# -- messages, which are POST requests --


def test_a_refused_message_raises_declined_with_the_status(peers: Peers) -> None:
    with FakePeer(fake_peers.status(503)) as peer, pytest.raises(Declined) as caught:
        peers.post(peer.member, "/", b"x", limit=10)
    assert caught.value.status == 503


def test_the_response_to_a_message_must_fit_the_callers_limit(peers: Peers) -> None:
    with FakePeer(fake_peers.serving(CONTENT)) as peer, pytest.raises(PeerError, match="the limit is 10"):
        peers.post(peer.member, "/", b"x", limit=10)


def test_the_timeout_of_a_message_covers_the_body_of_the_response(peers: Peers) -> None:
    with FakePeer(Breaking(CONTENT, after=10, end=fake_peers.silent)) as peer, pytest.raises(PeerError) as caught:
        peers.post(peer.member, "/", b"x", limit=len(CONTENT), timeout_s=SHORT_S)
    assert caught.value.reason == "timeout"


# -- the pool of idle connections --


def test_head_get_and_post_follow_each_other_on_one_connection(peers: Peers) -> None:
    with FakePeer(fake_peers.serving(CONTENT)) as peer:
        peers.head(peer.member, "/", {}, LONG_S)
        assert read_body(peers, peer.member) == CONTENT
        assert peers.post(peer.member, "/x", b"question", limit=len(CONTENT)) == CONTENT

        peers.head(peer.member, "/", {}, LONG_S)
        assert peer.connections == 1
        assert peer.requests[2].body == b"question"


def test_an_idle_connection_that_the_peer_has_closed_is_replaced(peers: Peers) -> None:
    with FakePeer(fake_peers.serving(CONTENT)) as peer:
        peers.head(peer.member, "/", {}, LONG_S)
        peer.drop_connections()

        assert peers.head(peer.member, "/", {}, LONG_S).status == 200
        assert peer.connections == 2


@pytest.mark.parametrize(
    "behaviour",
    [
        pytest.param(fake_peers.closing, id="before the head"),
        pytest.param(fake_peers.raw(b"HTTP/1.1 200", stays=False), id="within the head"),
    ],
)
def test_a_request_is_repeated_once_if_its_reused_connection_ends(peers: Peers, behaviour: Behaviour) -> None:
    with FakePeer(fake_peers.serving(CONTENT)) as peer:
        peers.head(peer.member, "/", {}, LONG_S)
        peer.behave = behaviour
        with pytest.raises(PeerError) as caught:
            peers.head(peer.member, "/", {}, LONG_S)

        assert caught.value.reason == "closed"
        assert len(peer.requests) == 3  # the good request, and both attempts
        assert peer.connections == 2


def test_a_connection_is_closed_if_its_body_was_not_read_to_the_end(peers: Peers) -> None:
    with FakePeer(fake_peers.serving(CONTENT * 100)) as peer:
        stream = peers.get(peer.member, "/", {}, LONG_S)
        stream.close()
        stream.close()  # a second call does no harm

        assert len(peers.pool.idle) == 0


def test_a_connection_is_kept_after_an_error_response_that_was_read_to_the_end(peers: Peers) -> None:
    with FakePeer(fake_peers.status(404)) as peer:
        stream = peers.get(peer.member, "/", {}, LONG_S)
        stream.read(len(CONTENT), time.monotonic() + LONG_S)
        stream.close()

        assert stream.head.status == 404
        assert len(peers.pool.idle) == 1


def test_a_connection_is_not_kept_if_the_response_says_close(peers: Peers) -> None:
    with FakePeer(fake_peers.serving(CONTENT, extra={"Connection": "close"})) as peer:
        peers.head(peer.member, "/", {}, LONG_S)
        assert len(peers.pool.idle) == 0


def test_closing_one_members_connections_keeps_those_of_others(peers: Peers) -> None:
    with fake_peers.fake_peers(fake_peers.serving(CONTENT), fake_peers.serving(CONTENT)) as (leaving, staying):
        peers.head(leaving.member, "/", {}, LONG_S)
        peers.head(staying.member, "/", {}, LONG_S)
        peers.close_idle_connections(leaving.member)
        assert len(peers.pool.idle) == 1

        peers.head(staying.member, "/", {}, LONG_S)
        assert staying.connections == 1


def test_a_request_to_any_peer_closes_the_connections_that_were_idle_too_long() -> None:
    client = make_client(max_idle_s=0.02)
    with fake_peers.fake_peers(fake_peers.serving(CONTENT), fake_peers.serving(CONTENT)) as (first, second):
        client.head(first.member, "/", {}, LONG_S)
        gevent.sleep(0.03)  # longer than the idle time
        client.head(second.member, "/", {}, LONG_S)

        assert [connection.peer for connection in client.pool.idle] == [second.member.name]
    client.close()


def test_a_connection_that_was_idle_too_long_is_not_used_again() -> None:
    client = make_client(max_idle_s=0.02)
    with FakePeer(fake_peers.serving(CONTENT)) as peer:
        client.head(peer.member, "/", {}, LONG_S)
        gevent.sleep(0.03)  # longer than the idle time
        client.head(peer.member, "/", {}, LONG_S)

        assert peer.connections == 2
    client.close()


@pytest.mark.parametrize(
    ("limits", "kept"),
    [
        pytest.param({"max_idle_connections": 2}, 2, id="limit of two"),
        pytest.param({}, 3, id="default limit"),
    ],
)
def test_above_the_limit_the_connection_that_was_idle_longest_is_closed(limits: dict[str, int], kept: int) -> None:
    client = make_client(max_idle_s=LONG_S, **limits)
    with fake_peers.fake_peers(fake_peers.serving(b""), fake_peers.serving(b"")) as (first, second):
        streams = [client.get(each.member, "/", {}, LONG_S) for each in (first, first, second)]
        for stream in streams:
            stream.close()
        assert len(client.pool.idle) == kept

        # Only the oldest connection may be gone, so each peer still has one, and needs no new one.
        client.head(second.member, "/", {}, LONG_S)
        client.head(first.member, "/", {}, LONG_S)
        assert first.connections == 2
        assert second.connections == 1
    client.close()


def test_the_connection_that_was_used_last_is_used_first(peers: Peers) -> None:
    """The peer has most probably kept that one open."""
    with FakePeer(fake_peers.serving(b"")) as peer:
        streams = [peers.get(peer.member, "/", {}, LONG_S) for _ in range(2)]
        for stream in streams:
            stream.close()
        last = peers.pool.idle[-1]
        peers.head(peer.member, "/", {}, LONG_S)

        assert peers.pool.idle[-1] is last


def test_after_close_no_connection_is_kept() -> None:
    client = make_client()
    with FakePeer(fake_peers.serving(CONTENT)) as peer:
        client.close()
        client.head(peer.member, "/", {}, LONG_S)
        assert len(client.pool.idle) == 0


def test_a_killed_request_closes_its_connection(peers: Peers) -> None:
    """The response may still arrive, and would be taken for that of the next request."""
    with FakePeer(fake_peers.silent) as peer:
        request_in_flight = gevent.spawn(peers.head, peer.member, "/", {}, LONG_S)
        assert peer.asked.wait(LONG_S), "waited in vain for the peer to get the request"

        request_in_flight.kill()
        assert len(peers.pool.idle) == 0


def test_a_caller_can_close_the_connections_that_have_been_idle_for_some_time(peers: Peers) -> None:
    with FakePeer(fake_peers.serving(CONTENT)) as peer:
        read_body(peers, peer.member)

        peers.close_idle_connections(peer.member, LONG_S)
        (connection,) = peers.pool.idle

        connection.idle_since -= LONG_S
        peers.close_idle_connections(peer.member, LONG_S)
        assert not peers.pool.idle
