"""Exchanges on streams: a request, a reply, and all that can go wrong."""

from collections.abc import Callable
from dataclasses import replace
from random import Random

import pytest

from gossip.errors import WireError
from gossip.swim.context import Context
from gossip.swim.effects import CloseStream, Effect, OpenStream, Outbox, WriteStream
from gossip.swim.members import MemberRecord, MemberTable
from gossip.swim.settings import LAN
from gossip.swim.streams import NoReply, Streams
from gossip.swim.timers import Timers
from gossip.wire.keyring import Keyring
from gossip.wire.messages import Ack, ErrorReply, Message, Ping, PushPull, UserMessage
from gossip.wire.security import PLAIN, Security
from gossip.wire.stream import StreamDecoder, StreamLimits
from lab.fakes.streams import encode_stream
from tests.gossip.swim.cores import closed, written
from tests.gossip.wire.encryption import KEYS, encryption

PEER = ("10.0.1.2", 7946)
PING = encode_stream(Ping(7, "me"))
ACK = encode_stream(Ack(7))


class Fixture:
    """Streams that answer a ping with an ack, and an ack with nothing."""

    def __init__(self, security: Security = PLAIN) -> None:
        self.outbox, self.timers = Outbox(), Timers()
        own = MemberRecord("me", b"\x0a\0\0\1", 7946)
        settings = replace(LAN, stream_buffer_bytes=1500)
        context = Context(settings, own, MemberTable(Random(1)), self.timers, self.outbox, Random(1), security)
        self.streams = Streams(context, self.answer, lambda _row: False)
        self.ended: list[tuple[Message | None, str]] = []

    def answer(self, message: Message, _now: float) -> bytes | None:
        if isinstance(message, Ping):
            return encode_stream(Ack(message.seq_no))
        if isinstance(message, Ack):
            return None
        raise WireError("not wanted here")

    def call(self) -> int:
        """Open a stream and send a ping."""
        return self.streams.exchange(PEER, lambda: PING, 2.0, self.record_outcome, 0.0)

    def record_outcome(self, outcome: Message | NoReply, _now: float) -> None:
        self.ended.append((None, outcome.reason) if isinstance(outcome, NoReply) else (outcome, ""))

    def effects(self) -> list[Effect]:
        return self.outbox.drain()


@pytest.fixture
def fixture() -> Fixture:
    return Fixture()


def test_exchange(fixture: Fixture) -> None:
    """The stream is opened, the request is sent, the reply is passed on, and the stream is closed."""
    stream = fixture.call()
    assert stream > 0
    assert fixture.effects() == [OpenStream(stream, PEER)]
    fixture.streams.opened(stream)
    assert fixture.effects() == [WriteStream(stream, PING)]
    for byte in ACK:
        fixture.streams.received(stream, bytes((byte,)), 0.1)
    assert fixture.effects() == [CloseStream(stream)]
    assert fixture.ended == [(Ack(7), "")]
    assert fixture.timers.next_deadline() is None


def test_failed_exchange(fixture: Fixture) -> None:
    """Each failure ends the exchange once, with its reason."""
    failures: dict[str, Callable[[int], None]] = {
        "connection refused": lambda stream: fixture.streams.closed(stream, "connection refused", 0.1),
        "closed without a reply": lambda stream: fixture.streams.closed(stream, "", 0.1),
        "not understood: message type 99": lambda stream: fixture.streams.received(stream, b"\x63", 0.1),
        "refused: no": lambda stream: fixture.streams.received(stream, encode_stream(ErrorReply("no")), 0.1),
        "no answer within 2 s": lambda _: fixture.timers.run(2.0),
    }
    for fail in failures.values():
        stream = fixture.call()
        fixture.streams.opened(stream)
        fail(stream)
        fixture.streams.closed(stream, "afterwards", 0.2)
        fixture.streams.received(stream, ACK, 0.2)
    assert [reply for reply, _ in fixture.ended] == [None] * len(failures)
    for (_, reason), expected in zip(fixture.ended, failures, strict=True):
        assert reason.startswith(expected)


def test_cancelled_exchange(fixture: Fixture) -> None:
    """A cancelled exchange is closed without a callback."""
    stream = fixture.call()
    fixture.streams.cancel(stream)
    fixture.streams.cancel(stream)
    fixture.streams.received(stream, ACK, 0.1)
    assert closed(fixture.effects()) == [stream]
    assert fixture.ended == []


def test_accepted_stream_is_answered(fixture: Fixture) -> None:
    """A message on an accepted stream is answered, however it is split. Then the stream is closed."""
    fixture.streams.accepted(-1, PEER, 0.0)
    for byte in PING:
        fixture.streams.received(-1, bytes((byte,)), 0.0)
    effects = fixture.effects()
    assert written(effects, -1) == Ack(7)
    assert closed(effects) == [-1]


def test_accepted_stream_without_an_answer(fixture: Fixture) -> None:
    """If a message needs no reply, this node closes the stream without one."""
    fixture.streams.accepted(-1, PEER, 0.0)
    fixture.streams.received(-1, ACK, 0.0)
    assert fixture.effects() == [CloseStream(-1)]


@pytest.mark.parametrize(
    ("data", "reason"),
    [(b"\x63junk", "message type 99"), (encode_stream(PushPull(False, ())), "not wanted here")],
)
def test_refusal_has_a_reason(fixture: Fixture, data: bytes, reason: str) -> None:
    """The reply to an invalid or unwanted message is an error with the reason."""
    fixture.streams.accepted(-1, PEER, 0.0)
    fixture.streams.received(-1, data, 0.0)
    effects = fixture.effects()
    reply = written(effects, -1)
    assert isinstance(reply, ErrorReply)
    assert reason in reply.error
    assert closed(effects) == [-1]


def test_message_too_large(fixture: Fixture) -> None:
    """A message beyond the limit is refused as soon as its length is known."""
    fixture.streams.accepted(-1, PEER, 0.0)
    fixture.streams.received(-1, encode_stream(UserMessage(bytes(StreamLimits().message_bytes + 1)))[:20], 0.0)
    assert isinstance(written(fixture.effects(), -1), ErrorReply)


def test_limited_size_of_incomplete_messages(fixture: Fixture) -> None:
    """The size of all incomplete messages together is limited. The stream that exceeds it is refused."""
    large = encode_stream(UserMessage(b"x" * 900))[:800]
    for number in (-1, -2):
        fixture.streams.accepted(number, PEER, 0.0)
        fixture.streams.received(number, large, 0.0)
    effects = fixture.effects()
    assert (written(effects, -1), closed(effects)) == (None, [-2])
    fixture.streams.accepted(-3, PEER, 0.0)
    fixture.streams.received(-3, PING, 0.0)
    assert written(fixture.effects(), -3) == Ack(7)


def test_one_host_cannot_take_all_memory(fixture: Fixture) -> None:
    """The incomplete messages of the host with the most bytes make way for another host."""
    fixture.streams.accepted(-1, ("10.0.1.66", 1), 0.0)
    fixture.streams.received(-1, encode_stream(UserMessage(b"x" * 2000))[:1500], 0.0)
    fixture.streams.accepted(-2, PEER, 0.0)
    fixture.streams.received(-2, PING, 0.0)
    effects = fixture.effects()
    assert (written(effects, -2), closed(effects)) == (Ack(7), [-1, -2])


@pytest.mark.parametrize("how", ["silent", "ends", "breaks"])
def test_silent_stream(fixture: Fixture, how: str) -> None:
    """An accepted stream that is silent or ends early is closed."""
    for number in (-1, -2):
        fixture.streams.accepted(number, PEER, 0.0)
        fixture.streams.received(number, PING[:3], 0.0)
    if how == "silent":
        fixture.timers.run(LAN.stream_timeout_s)
    else:
        for number in (-1, -2):
            fixture.streams.closed(number, "" if how == "ends" else "connection reset", 1.0)
    assert closed(fixture.effects()) == [-1, -2]
    assert fixture.timers.next_deadline() is None


@pytest.fixture
def encrypted() -> Fixture:
    """Return streams with encryption."""
    return Fixture(Security(encryption()))


def opened_reply(effects: list[Effect], key: Keyring) -> Message | None:
    """Decrypt the message that was written to an accepted stream."""
    data = b"".join(effect.data for effect in effects if isinstance(effect, WriteStream))
    return StreamDecoder(security=Security(key)).feed(data)


def test_encrypted_exchange(encrypted: Fixture) -> None:
    """With a key, the request and the reply are encrypted."""
    stream = encrypted.call()
    encrypted.streams.opened(stream)
    assert opened_reply(encrypted.effects(), encryption()) == Ping(7, "me")
    encrypted.streams.received(stream, Security(encryption()).wrap_stream(ACK), 0.1)
    assert encrypted.ended == [(Ack(7), "")]


def test_encrypted_caller_is_answered_encrypted(encrypted: Fixture) -> None:
    """The reply to an encrypted request is encrypted."""
    encrypted.streams.accepted(-1, PEER, 0.0)
    encrypted.streams.received(-1, Security(encryption()).wrap_stream(PING), 0.0)
    assert opened_reply(encrypted.effects(), encryption()) == Ack(7)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (PING, "not encrypted"),
        (Security(encryption(KEYS[1])).wrap_stream(PING), "can't decrypt the message"),
        (b"\x63junk", "not encr"),
    ],
)
def test_plain_and_wrong_callers_are_refused_encrypted(encrypted: Fixture, data: bytes, reason: str) -> None:
    """A request without encryption or with another key is refused. The refusal is encrypted."""
    encrypted.streams.accepted(-1, PEER, 0.0)
    encrypted.streams.received(-1, data, 0.0)
    effects = encrypted.effects()
    reply = opened_reply(effects, encryption())
    assert isinstance(reply, ErrorReply)
    assert reason in reply.error
    assert closed(effects) == [-1]
    with pytest.raises(WireError):
        opened_reply(effects, encryption(KEYS[1]))


def test_encrypted_answer_to_a_node_without_key(fixture: Fixture) -> None:
    """If a node without a key gets an encrypted reply, its error says what to do."""
    stream = fixture.call()
    fixture.streams.opened(stream)
    refusal = Security(encryption()).wrap_stream(encode_stream(ErrorReply("no")))
    fixture.streams.received(stream, refusal, 0.1)
    ((reply, reason),) = fixture.ended
    assert reply is None
    assert "this node has no key: give it the cluster's keys" in reason
