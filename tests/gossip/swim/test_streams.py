"""Tests for exchanges on streams (TCP connections): one request, at most one reply, and then the stream is closed.

`Streams` does no I/O. It returns effects such as `OpenStream` and `WriteStream`, and its *driver*, which owns the
sockets, calls `opened`, `accepted`, `received` and `closed`. These tests play the driver. Streams that the node opens
have positive numbers, and those that it accepts have negative ones.
"""

from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest

from gossip.errors import WireError
from gossip.swim.context import Context
from gossip.swim.effects import Address, CloseStream, Effect, OpenStream, Outbox, WriteStream
from gossip.swim.members import MemberRecord, MemberTable, host_bytes
from gossip.swim.settings import LAN
from gossip.swim.streams import NoReply, Streams
from gossip.swim.timers import Timers
from gossip.wire.keyring import Keyring
from gossip.wire.messages import Ack, ErrorReply, Message, Ping, PushPull, UserMessage
from gossip.wire.security import PLAIN, Security
from gossip.wire.stream import StreamDecoder, StreamLimits
from lab.fakes.streams import encode_stream
from tests.gossip.swim.cores import closed_streams_in, message_written_to
from tests.gossip.wire.encryption import KEYS, encryption

PEER = ("10.0.1.2", 7946)
PING = Ping(seq_no=7, node="me")
ACK = Ack(seq_no=7)
PING_BYTES = encode_stream(PING)
ACK_BYTES = encode_stream(ACK)
#: The first byte of a message is its type, and there is no type 99.
UNKNOWN_TYPE = bytes([99])
TIMEOUT_S = 2.0
#: The limit for the incomplete messages of all streams together.
BUFFER_BYTES = 1500


def respond(request: Message, _now: float) -> bytes | None:
    """Ack a ping, accept an ack without a reply, and refuse everything else."""
    if isinstance(request, Ping):
        return encode_stream(Ack(request.seq_no))
    if isinstance(request, Ack):
        return None
    raise WireError("not wanted here")


class Node:
    """The `streams` of one node, which handles requests with `respond`."""

    def __init__(self, security: Security = PLAIN) -> None:
        self.timers = Timers()
        #: How each exchange that `send_ping` started has ended.
        self.outcomes: list[Message | NoReply] = []
        self._outbox = Outbox()
        context = Context(
            settings=replace(LAN, stream_buffer_bytes=BUFFER_BYTES),
            own=MemberRecord("me", host_bytes("10.0.0.1"), 7946),
            table=MemberTable(Random(1)),
            timers=self.timers,
            outbox=self._outbox,
            rng=Random(1),
            security=security,
        )
        self.streams = Streams(context, respond, is_known=lambda _row: False)

    def send_ping(self) -> int:
        """Start an exchange with `PEER`. Return the number of its stream."""
        return self.streams.exchange(PEER, lambda: PING_BYTES, TIMEOUT_S, self._record_outcome, now=0.0)

    def accept(self, stream: int, data: bytes, peer: Address = PEER) -> None:
        """Accept a stream, on which this data arrives."""
        self.streams.accepted(stream, peer, now=0.0)
        self.streams.received(stream, data, now=0.0)

    def receive_byte_by_byte(self, stream: int, data: bytes) -> None:
        for byte in data:
            self.streams.received(stream, bytes([byte]), now=0.1)

    def take_effects(self) -> list[Effect]:
        return self._outbox.drain()

    def _record_outcome(self, outcome: Message | NoReply, _now: float) -> None:
        self.outcomes.append(outcome)


@pytest.fixture
def node() -> Node:
    return Node()


# -- the node sends the request --


def test_an_exchange_opens_a_stream_sends_the_request_and_closes_after_the_reply(node: Node) -> None:
    stream = node.send_ping()
    assert stream > 0
    assert node.take_effects() == [OpenStream(stream, PEER)]

    node.streams.opened(stream)
    assert node.take_effects() == [WriteStream(stream, PING_BYTES)]

    node.receive_byte_by_byte(stream, ACK_BYTES)
    assert node.take_effects() == [CloseStream(stream)]
    assert node.outcomes == [ACK]
    assert node.timers.next_deadline() is None


@pytest.mark.parametrize(
    ("fail", "reason"),
    [
        pytest.param(
            lambda node, stream: node.streams.closed(stream, "connection refused", now=0.1),
            "connection refused",
            id="socket error",
        ),
        pytest.param(
            lambda node, stream: node.streams.closed(stream, "", now=0.1), "closed without a reply", id="no reply"
        ),
        pytest.param(
            lambda node, stream: node.streams.received(stream, UNKNOWN_TYPE, now=0.1),
            "not understood: message type 99",
            id="invalid reply",
        ),
        pytest.param(
            lambda node, stream: node.streams.received(stream, encode_stream(ErrorReply("no")), now=0.1),
            "refused: no",
            id="refusal",
        ),
        pytest.param(lambda node, _stream: node.timers.run(now=TIMEOUT_S), "no answer within 2 s", id="timeout"),
    ],
)
def test_a_failed_exchange_ends_once_with_its_reason(
    node: Node, fail: Callable[[Node, int], None], reason: str
) -> None:
    stream = node.send_ping()
    node.streams.opened(stream)

    fail(node, stream)
    node.streams.closed(stream, "afterwards", now=0.2)
    node.streams.received(stream, ACK_BYTES, now=0.2)
    node.timers.run(now=TIMEOUT_S)

    (outcome,) = node.outcomes
    assert isinstance(outcome, NoReply)
    assert outcome.reason.startswith(reason)


def test_a_cancelled_exchange_is_closed_once_and_has_no_outcome(node: Node) -> None:
    stream = node.send_ping()

    node.streams.cancel(stream)
    node.streams.cancel(stream)
    node.streams.received(stream, ACK_BYTES, now=0.1)

    assert closed_streams_in(node.take_effects()) == [stream]
    assert node.outcomes == []


# -- the peer sends the request --


def test_a_request_that_arrives_in_pieces_gets_its_reply_and_the_stream_is_closed(node: Node) -> None:
    node.streams.accepted(-1, PEER, now=0.0)

    node.receive_byte_by_byte(-1, PING_BYTES)

    effects = node.take_effects()
    assert message_written_to(-1, effects) == ACK
    assert closed_streams_in(effects) == [-1]


def test_after_a_message_that_needs_no_reply_the_stream_is_only_closed(node: Node) -> None:
    node.accept(-1, ACK_BYTES)

    assert node.take_effects() == [CloseStream(-1)]


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        pytest.param(UNKNOWN_TYPE + b"junk", "message type 99", id="invalid"),
        pytest.param(encode_stream(PushPull(join=False, nodes=())), "not wanted here", id="unwanted"),
    ],
)
def test_a_refused_request_gets_an_error_with_the_reason(node: Node, data: bytes, reason: str) -> None:
    node.accept(-1, data)

    effects = node.take_effects()
    reply = message_written_to(-1, effects)
    assert isinstance(reply, ErrorReply)
    assert reason in reply.error
    assert closed_streams_in(effects) == [-1]


def test_a_message_above_the_limit_is_refused_as_soon_as_its_length_is_known(node: Node) -> None:
    too_large = encode_stream(UserMessage(bytes(StreamLimits().message_bytes + 1)))

    node.accept(-1, too_large[:20])

    assert isinstance(message_written_to(-1, node.take_effects()), ErrorReply)


def test_the_stream_that_overfills_the_shared_buffer_is_closed_and_others_go_on(node: Node) -> None:
    incomplete = encode_stream(UserMessage(b"x" * 900))[:800]  # two of them exceed `BUFFER_BYTES`

    node.accept(-1, incomplete)
    node.accept(-2, incomplete)

    effects = node.take_effects()
    assert message_written_to(-1, effects) is None
    assert closed_streams_in(effects) == [-2]

    node.accept(-3, PING_BYTES)
    assert message_written_to(-3, node.take_effects()) == ACK


def test_one_host_cannot_take_all_memory(node: Node) -> None:
    """If the buffer is full, the host with the most bytes in it is evicted."""
    fills_the_buffer = encode_stream(UserMessage(b"x" * 2000))[:BUFFER_BYTES]
    node.accept(-1, fills_the_buffer, peer=("10.0.1.66", 1))

    node.accept(-2, PING_BYTES, peer=PEER)

    effects = node.take_effects()
    assert message_written_to(-2, effects) == ACK
    assert closed_streams_in(effects) == [-1, -2]


def test_streams_with_an_incomplete_request_are_closed_after_the_timeout(node: Node) -> None:
    node.accept(-1, PING_BYTES[:3])
    node.accept(-2, PING_BYTES[:3])

    node.timers.run(now=LAN.stream_timeout_s)

    assert closed_streams_in(node.take_effects()) == [-1, -2]
    assert node.timers.next_deadline() is None


@pytest.mark.parametrize("reason", [pytest.param("", id="orderly end"), "connection reset"])
def test_streams_that_end_within_the_request_are_closed(node: Node, reason: str) -> None:
    node.accept(-1, PING_BYTES[:3])
    node.accept(-2, PING_BYTES[:3])

    node.streams.closed(-1, reason, now=1.0)
    node.streams.closed(-2, reason, now=1.0)

    assert closed_streams_in(node.take_effects()) == [-1, -2]
    assert node.timers.next_deadline() is None


# -- encryption --

CLUSTER_KEYRING = encryption(KEYS[0])
OTHER_KEYRING = encryption(KEYS[1])


@pytest.fixture
def encrypted_node() -> Node:
    return Node(Security(CLUSTER_KEYRING))


def encrypt(data: bytes, keyring: Keyring = CLUSTER_KEYRING) -> bytes:
    return Security(keyring).wrap_stream(data)


def decrypt_written_message(effects: list[Effect], keyring: Keyring = CLUSTER_KEYRING) -> Message | None:
    data = b"".join(effect.data for effect in effects if isinstance(effect, WriteStream))
    return StreamDecoder(security=Security(keyring)).feed(data)


def test_a_node_with_a_key_encrypts_its_request_and_decrypts_the_reply(encrypted_node: Node) -> None:
    stream = encrypted_node.send_ping()

    encrypted_node.streams.opened(stream)
    assert decrypt_written_message(encrypted_node.take_effects()) == PING

    encrypted_node.streams.received(stream, encrypt(ACK_BYTES), now=0.1)
    assert encrypted_node.outcomes == [ACK]


def test_the_reply_to_an_encrypted_request_is_encrypted(encrypted_node: Node) -> None:
    encrypted_node.accept(-1, encrypt(PING_BYTES))

    assert decrypt_written_message(encrypted_node.take_effects()) == ACK


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        pytest.param(PING_BYTES, "not encrypted", id="plain"),
        pytest.param(encrypt(PING_BYTES, OTHER_KEYRING), "can't decrypt the message", id="another key"),
        pytest.param(UNKNOWN_TYPE + b"junk", "not encrypted", id="junk"),
    ],
)
def test_a_request_without_the_key_gets_a_refusal_that_only_the_key_decrypts(
    encrypted_node: Node, data: bytes, reason: str
) -> None:
    encrypted_node.accept(-1, data)

    effects = encrypted_node.take_effects()
    reply = decrypt_written_message(effects)
    assert isinstance(reply, ErrorReply)
    assert reason in reply.error
    assert closed_streams_in(effects) == [-1]
    with pytest.raises(WireError):
        decrypt_written_message(effects, OTHER_KEYRING)


def test_if_a_node_without_a_key_gets_an_encrypted_reply_its_error_says_what_to_do(node: Node) -> None:
    stream = node.send_ping()
    node.streams.opened(stream)

    node.streams.received(stream, encrypt(encode_stream(ErrorReply("no"))), now=0.1)

    (outcome,) = node.outcomes
    assert isinstance(outcome, NoReply)
    assert "this node has no key: give it the cluster's keys" in outcome.reason
