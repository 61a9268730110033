"""The embedded engine: the contract suite on real sockets, a blocked web hub, and errors in its thread."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from random import Random

import gevent
import pytest
from gevent import socket
from gevent.monkey import get_original
from gevent.select import select

from gossip.engine import SwimEngine
from gossip.errors import UsageError
from gossip.swim.members import host_bytes
from gossip.swim.protocol import LocalNode
from gossip.wire import codec
from gossip.wire.codec import unpack
from gossip.wire.fields import pack
from gossip.wire.keyring import Keyring
from gossip.wire.messages import Ack, ErrorReply, NodeEntry, Ping, PushPull, WireState
from gossip.wire.security import Security
from lab.fakes.streams import encode_stream
from lab.loopback.engines import FAST, PORT, SETTLE_S, Harness, Notices, answer, connect, fresh_host, make_engine, wait
from tests.contracts.membership import MembershipSuite, Recorder
from tests.gossip.wire.compression import compressed
from tests.gossip.wire.encryption import KEYS

#: Blocks the whole thread, with its hub.
block = get_original("time", "sleep")


class TestSwimEngine(MembershipSuite):
    """Applies the tests of all engines to the embedded engine on loopback."""

    @pytest.fixture
    def harness(self) -> Iterator[Harness]:
        harness = Harness(make_engine)
        yield harness
        harness.stop()


@pytest.fixture
def node() -> Iterator[SwimEngine]:
    """Return a started node."""
    node = make_engine("node", fresh_host())
    node.start(Recorder())
    yield node
    node.stop()


def crowd(count: int) -> tuple[NodeEntry, ...]:
    """Return rows of a push/pull, for members that don't exist."""
    address = host_bytes("127.251.0.1")
    return tuple(
        NodeEntry(f"member-{number}", address, PORT, b"x" * 100, 1, WireState.ALIVE) for number in range(count)
    )


# -- what others send --


def test_ping_by_datagram(node: SwimEngine) -> None:
    """The response to a ping goes to its sender."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asker:
        asker.settimeout(10)
        asker.sendto(codec.encode(Ping(77, "node")), (node.local().host, PORT))
        assert codec.decode(asker.recv(65536)) == Ack(77)


@pytest.mark.parametrize("cut", [1, 1000])
def test_ping_by_stream(node: SwimEngine, cut: int) -> None:
    """A ping on a stream gets a response, however it was split. Then the stream is closed."""
    data = encode_stream(Ping(78, "node"))
    with connect(node) as stream:
        for at in range(0, len(data), cut):
            stream.sendall(data[at : at + cut])
            gevent.sleep(0)
        assert answer(stream) == Ack(78)
        assert stream.recv(1) == b""


def test_a_compressed_push_pull(node: SwimEngine) -> None:
    """A compressed push/pull gets a response, also if the sender has closed its half of the stream."""
    question = encode_stream(PushPull(False, crowd(3000)))
    with connect(node) as stream:
        stream.sendall(compressed(question))
        stream.shutdown(socket.SHUT_WR)
        reply = answer(stream)
    assert isinstance(reply, PushPull)
    assert [entry.name for entry in reply.nodes] == ["node"]


def test_nonsense_on_a_stream(node: SwimEngine) -> None:
    """Invalid data is refused with a reason, and the node keeps running."""
    with connect(node) as stream:
        stream.sendall(b"GET / HTTP/1.1\r\n\r\n")
        assert isinstance(answer(stream), ErrorReply)
    assert node.alive


def test_nonsense_in_a_datagram(node: SwimEngine) -> None:
    """After invalid datagrams, the node still responds."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asker:
        asker.settimeout(10)
        for junk in (b"", b"\xff", b"\x07\xff", b"\x0c\x00\x00\x00\x00junk", bytes(65000)):
            asker.sendto(junk, (node.local().host, PORT))
        asker.sendto(codec.encode(Ping(79, "node")), (node.local().host, PORT))
        assert codec.decode(asker.recv(65536)) == Ack(79)
    assert node.alive


def test_a_silent_stream_is_closed() -> None:
    """A connection without data is closed after the timeout."""
    node = make_engine("node", fresh_host(), settings=replace(FAST, stream_timeout_s=0.05))
    node.start(Recorder())
    with connect(node) as stream:
        assert stream.recv(1) == b""
    node.stop()


def test_all_streams_together_are_bounded() -> None:
    """If incomplete messages take too much memory together, the last stream is closed."""
    node = make_engine("node", fresh_host(), settings=replace(FAST, stream_timeout_s=60.0))
    node.start(Recorder())
    announced = 6 << 20
    opening = b"\x08" + pack({"UserMsgLen": announced}) + bytes(announced - 1)
    streams = []
    for _ in range(6):
        streams.append(connect(node))
        with suppress(ConnectionError):
            streams[-1].sendall(opening)

    def closed() -> list[socket.socket]:
        """The node sends nothing but an error message or a reset, so only a closed stream is readable."""
        return list(select(streams, [], [], 0)[0])

    wait(lambda: bool(closed()))
    gevent.sleep(SETTLE_S)
    assert len(closed()) == 1
    assert node.alive
    for stream in streams:
        stream.close()
    node.stop()


# -- clusters --


def test_keys() -> None:
    """Nodes with a common key form a cluster. Others can't join it."""
    one, two, stranger, plain = nodes = [
        make_engine("one", fresh_host(), keyring=Keyring(KEYS[:2])),
        make_engine("two", fresh_host(), keyring=Keyring([KEYS[1], KEYS[0]])),
        make_engine("stranger", fresh_host(), keyring=Keyring(KEYS[2:])),
        make_engine("plain", fresh_host()),
    ]
    recorder = Recorder()
    for node in nodes:
        node.start(recorder if node is two else Recorder())
    for node in nodes[1:]:
        assert node.join([(one.local().host, PORT)]) == (1 if node is two else 0)
    assert one.join([(other.local().host, PORT) for other in (stranger, plain)]) == 0
    one.broadcast("topic", b"payload")
    wait(lambda: recorder.payloads == [("topic", b"payload")])
    assert [len(node.members()) for node in nodes] == [2, 2, 1, 1]
    for node in nodes:
        node.stop()


@pytest.mark.parametrize("family", ["IPv4", pytest.param("IPv6", marks=pytest.mark.ipv6)])
def test_bind_and_advertise_differ(family: str) -> None:
    """A node that listens on all addresses announces only `local.host`, and is reachable there."""
    host, other_host = (fresh_host(), fresh_host()) if family == "IPv4" else ("::1", "::1")
    port = 17000 + Random().randrange(1000)
    bind = ("0.0.0.0" if family == "IPv4" else "::", port)
    wide = SwimEngine(
        FAST, LocalNode("wide", host, port), rng=Random(1), notify=Notices(), bind=bind, keyring=lambda: None
    )
    other = SwimEngine(
        FAST, LocalNode("other", other_host, port + 1000), rng=Random(2), notify=Notices(), keyring=lambda: None
    )
    wide.start(Recorder())
    other.start(Recorder())
    assert wide.join([(other_host, port + 1000)]) == 1
    assert [(m.host, m.port) for m in other.members() if m.name == "wide"] == [(host, port)]
    assert other.join([(host, port)]) == 1
    wide.stop()
    other.stop()


def test_join_failures_are_noticed() -> None:
    """A failed join is logged with its address and reason. The level is debug, since the caller tries again."""
    notices, host = Notices(), fresh_host()
    node = make_engine("node", host, notify=notices)
    node.start(Recorder())
    assert node.join([(host, PORT + 1)]) == 0
    node.stop()
    (notice,) = notices.kept
    assert (notice.level, notice.event) == ("debug", "join failed")
    assert dict(notice.fields) == {"host": host, "port": PORT + 1, "error": "Connection refused"}


# -- the thread and the web hub --


def test_pings_are_answered_while_the_web_hub_is_blocked() -> None:
    """The node responds to each ping, although the web hub is blocked for longer than a suspicion lasts."""
    observer, node = make_engine("observer", fresh_host()), make_engine("node", fresh_host())
    seen = Recorder()
    node.start(Recorder())
    observer.start(seen)
    observer.join([(node.local().host, PORT)])
    native_socket = get_original("socket", "socket")
    with native_socket(socket.AF_INET, socket.SOCK_DGRAM) as asker:
        asker.settimeout(10)  # a native socket, so `recv` blocks the hub
        for number in range(20):
            asker.sendto(codec.encode(Ping(number, "node")), (node.local().host, PORT))
            ack = codec.decode(unpack(asker.recv(65536))[0])
            assert isinstance(ack, Ack)
            assert ack.seq_no == number
            block(0.1)
    gevent.sleep(SETTLE_S)
    assert seen.count("failed", "node") == 0
    node.stop()
    observer.stop()


def test_before_the_start_and_after_the_end() -> None:
    """Before the start and after the end, calls do nothing. Only `local` raises an error before the start."""
    node = make_engine("node", fresh_host())
    node.stop()
    with pytest.raises(UsageError, match="not been started"):
        node.local()
    assert (list(node.members()), node.refused, node.by_stream_only) == ([], {}, frozenset())
    for _ in range(2):
        assert not node.alive
        node.broadcast("topic", b"")
        node.set_tags({})
        assert node.join([("127.0.0.1", 1)]) == 0
        assert not node.leave(1.0)
        if not node.members():
            node.start(Recorder())
            assert node.alive
            with pytest.raises(UsageError, match="already"):
                node.start(Recorder())
            node.stop()
    assert node.local().name == "node"


def test_stop_ends_waiting_calls() -> None:
    """`stop` ends a running `join` and `leave`. Two greenlets may call it at the same time."""
    node, other = make_engine("node", fresh_host()), make_engine("other", fresh_host())
    node.start(Recorder())
    other.start(Recorder())
    node.join([(other.local().host, PORT)])
    other.stop()
    with socket.create_server((fresh_host(), PORT)) as silent:
        joining = gevent.spawn(node.join, [silent.getsockname()])
        leaving = gevent.spawn(node.leave, 60.0)
        gevent.sleep(0.01)
        stopping = [gevent.spawn(node.stop) for _ in range(2)]
        gevent.joinall(stopping, timeout=10, raise_error=True)
        assert joining.get(timeout=10) == 0
        assert leaving.get(timeout=10) in (True, False)


class BrokenKeyring(Keyring):
    """Ends the engine's thread by an unexpected error."""

    def encrypt(self, message: bytes, associated: bytes = b"") -> bytes:
        raise SystemExit("broken")


def test_error_in_the_thread() -> None:
    """After an error in the thread, the engine is not alive, the error is logged, and waiting calls return."""
    notices = Notices()
    node = make_engine("node", fresh_host(), keyring=BrokenKeyring(KEYS[:1]), notify=notices)
    node.start(Recorder())
    with socket.create_server((fresh_host(), PORT)) as silent:
        assert node.join([silent.getsockname()]) == 0  # the thread fails when it encrypts the request
    assert not node.alive
    assert [(notice.level, notice.event) for notice in notices.kept] == [("error", "gossip engine failed")]
    node.stop()


def test_error_in_the_listener() -> None:
    """An error of the listener is logged. The next report arrives."""

    class Broken(Recorder):
        def received(self, topic: str, payload: bytes) -> None:
            raise RuntimeError("broken listener")

    notices, listener = Notices(), Broken()
    node, other = make_engine("node", fresh_host(), notify=notices), make_engine("other", fresh_host())
    node.start(listener)
    other.start(Recorder())
    other.join([(node.local().host, PORT)])
    other.broadcast("topic", b"payload")
    wait(lambda: notices.events() == ["membership listener failed"])
    other.set_tags({"zone": "b"})
    wait(lambda: listener.count("updated", "other") == 1)
    assert node.alive
    node.stop()
    other.stop()


@pytest.mark.parametrize("keyring", [None, Keyring(KEYS[:1])], ids=["plain", "encrypted"])
def test_large_push_pulls(keyring: Keyring | None) -> None:
    """A push/pull can contain thousands of members, in both directions."""
    security = Security(keyring)
    one, two = nodes = [make_engine(name, fresh_host(), keyring=keyring) for name in ("one", "two")]
    for node in nodes:
        node.start(Recorder())
    with connect(one) as stream:
        stream.sendall(security.wrap_stream(encode_stream(PushPull(False, crowd(3000)))))
        wait(lambda: len(one.members()) == 3001)
    assert two.join([(one.local().host, PORT)]) == 1
    assert len(two.members()) == 3002
    for node in nodes:
        node.stop()
