"""Streams: messages in one piece and in many, and the limits."""

from collections.abc import Iterable
from dataclasses import replace

import msgpack
import pytest

from gossip.errors import WireError
from gossip.wire.messages import Ack, Message, Ping, PushPull
from gossip.wire.security import PLAIN, Security
from gossip.wire.stream import StreamDecoder, StreamLimits
from lab.fakes.streams import encode_stream
from tests.golden.files import golden
from tests.gossip.wire.compression import compressed
from tests.gossip.wire.encryption import GOLDEN_KEY, KEYS, encryption
from tests.gossip.wire.samples import ADDR, PUSH_PULL, STREAMS

SMALL = StreamLimits(nodes=4, message_bytes=1000, compressed_bytes=500)


def push_pull(**header: object) -> bytes:
    return b"".join((b"\x06", msgpack.packb(header)))


def feed_all(decoder: StreamDecoder, pieces: Iterable[bytes]) -> list[Message | None]:
    return [decoder.feed(piece) for piece in pieces]


@pytest.mark.parametrize("wrap", [bytes, compressed])
def test_known_rows_are_left_out(wrap: type[bytes]) -> None:
    """Known rows of a push/pull are skipped, the others are returned."""
    first, *others = PUSH_PULL.nodes
    decoder = StreamDecoder(is_known=lambda row: row[b"Name"] == first.name.encode(), security=PLAIN)
    message = decoder.feed(wrap(encode_stream(PUSH_PULL)))
    assert message == replace(PUSH_PULL, nodes=tuple(others))


@pytest.mark.parametrize("wrap", [bytes, compressed])
@pytest.mark.parametrize("message", STREAMS, ids=lambda message: type(message).__name__)
class TestPieces:
    def test_whole(self, message: Message, wrap: type[bytes]) -> None:
        """A message in one piece is returned at once."""
        decoder = StreamDecoder(security=PLAIN)
        assert decoder.feed(wrap(encode_stream(message))) == message

    def test_byte_by_byte(self, message: Message, wrap: type[bytes]) -> None:
        """A message in many pieces is returned once, when its last byte arrives."""
        decoder = StreamDecoder(security=PLAIN)
        data = wrap(encode_stream(message))
        results = feed_all(decoder, (data[at : at + 1] for at in range(len(data))))
        assert results == [None] * (len(data) - 1) + [message]

    def test_trailing_junk(self, message: Message, wrap: type[bytes]) -> None:
        """Bytes behind the message are ignored."""
        decoder = StreamDecoder(security=PLAIN)
        assert decoder.feed(wrap(encode_stream(message)) + b"junk") == message
        assert decoder.feed(b"more junk") is None

    def test_cut_off(self, message: Message, wrap: type[bytes]) -> None:
        """An incomplete message is not returned."""
        data = wrap(encode_stream(message))
        for length in {0, 1, 2, len(data) // 2, len(data) - 1}:
            assert StreamDecoder(security=PLAIN).feed(data[:length]) is None


def test_stock_push_pulls_are_read() -> None:
    """A recorded push/pull and its reply are decompressed, and have the right members."""
    asked = StreamDecoder(security=PLAIN).feed(golden("serf-0.9.4/stream-pushpull"))
    answered = StreamDecoder(security=PLAIN).feed(golden("serf-0.9.4/stream-push-pull-reply"))
    assert isinstance(asked, PushPull)
    assert isinstance(answered, PushPull)
    assert asked.join
    assert answered.join
    assert [node.name for node in asked.nodes] == ["ear", "stock1"]
    assert [node.name for node in answered.nodes] == ["stock1"]


def test_a_stock_ping_is_read() -> None:
    """A recorded ping on a stream is read."""
    message = StreamDecoder(security=PLAIN).feed(golden("serf-0.9.4/stream-ping"))
    assert message == Ping(4, "ear", bytes((127, 0, 9, 2)), 7946, "stock2")


@pytest.mark.parametrize(
    ("data", "complaint"),
    [
        (b"\x03\x80", "type 3"),
        (b"\x07\x01", "type 7"),
        (b"\x0a\x00\x00\x00\x05", "has no key"),
        (b"\x06\x05", "a map of fields"),
        (b"\x06\xc1", "invalid msgpack"),
        (push_pull(Nodes=5), "Nodes is 5"),
        (push_pull(Nodes=-1), "Nodes"),
        (push_pull(UserStateLen=1001), "UserStateLen is 1001"),
        (push_pull(Nodes=1) + msgpack.packb({"Name": "n", "Port": 1}), "Addr"),
        (push_pull(Nodes=1) + msgpack.packb({"Addr": ADDR}), "Name"),
        (push_pull(Nodes=1) + msgpack.packb({"Name": "n", "Addr": ADDR, "State": 4}), "State: 4"),
        (push_pull(Join=5), "Join"),
        (b"\x08" + msgpack.packb({"UserMsgLen": 1001}), "UserMsgLen is 1001"),
        (b"\x00" + msgpack.packb({"SeqNo": "x"}), "SeqNo"),
        (b"\x00\x81\xa1x\xda\x7f\xff" + bytes(1000), "larger than 1000"),
        (b"\x09\x82\xa3Buf\xda\x03\x00" + bytes(600), "larger than 500"),
        (b"\x09\xdf\xff\xff\xff\xff", "invalid msgpack"),
        (b"\x09\x81\xa3Buf\x90", "invalid msgpack"),
        (b"\x09\x81\xa3Buf\x91\x01", "invalid msgpack"),
        (compressed(b"x", algorithm=9), "algorithm 9"),
        (b"\x09\x82\xa4Algo\x00\xa3Buf\xa1x", "end code"),
        (compressed(compressed(b"\x00\x80")), "compressed twice"),
        (compressed(push_pull(Nodes=1)), "incomplete"),
        (compressed(b""), "incomplete"),
        (compressed(b"\x08" + bytes(2000)), "grows beyond 1000"),
    ],
)
def test_nonsense_and_excess_are_wire_errors(data: bytes, complaint: str) -> None:
    """An invalid stream is refused with the reason, however it is split."""
    for step in (len(data), 1):
        decoder = StreamDecoder(SMALL, security=PLAIN)
        with pytest.raises(WireError, match=complaint):
            feed_all(decoder, (data[at : at + step] for at in range(0, len(data), step)))


def test_endless_object() -> None:
    """A header or row that does not end is refused long before the limit for the whole message."""
    decoder = StreamDecoder(security=PLAIN)
    endless = [b"\x00\x81\xa1x\xdb\x00\xff\xff\xff"] + [bytes(1000)] * 100
    with pytest.raises(WireError, match="16384"):
        feed_all(decoder, endless)


def test_two_rows_about_one_member() -> None:
    """A push/pull may have two rows about one member. The protocol decides which one counts."""
    twice = PushPull(False, PUSH_PULL.nodes[:1] * 2)
    assert StreamDecoder(security=PLAIN).feed(encode_stream(twice)) == twice


def test_ack_without_a_payload() -> None:
    """An empty payload is written as nil, as memberlist does it."""
    assert encode_stream(Ack(5)) == b"\x02\x82\xa7Payload\xc0\xa5SeqNo\x05"


def encrypted(message: bytes) -> bytes:
    return Security(encryption()).wrap_stream(message)


@pytest.mark.parametrize("message", STREAMS, ids=lambda message: type(message).__name__)
def test_encrypted_messages_are_read_in_pieces(message: Message) -> None:
    """An encrypted message is returned when its last byte arrives, even if it is compressed."""
    for data in (encrypted(encode_stream(message)), encrypted(compressed(encode_stream(message)))):
        decoder = StreamDecoder(security=Security(encryption()))
        assert feed_all(decoder, (data[at : at + 1] for at in range(len(data)))) == [None] * (len(data) - 1) + [message]
        assert decoder.feed(b"junk") is None
        whole = StreamDecoder(security=Security(encryption()))
        assert whole.feed(data + b"junk") == message


def test_stock_encrypted_streams_are_read() -> None:
    """A recorded encrypted push/pull and ping are read."""
    asked, answered, ping = (
        StreamDecoder(security=Security(encryption(GOLDEN_KEY))).feed(golden(f"serf-0.9.4-encrypted/stream-{name}"))
        for name in ("pushpull", "push-pull-reply", "ping")
    )
    assert isinstance(asked, PushPull)
    assert isinstance(answered, PushPull)
    assert {node.name for node in answered.nodes} == {"stock1"}
    assert isinstance(ping, Ping)


@pytest.mark.parametrize(
    ("data", "complaint"),
    [
        (encode_stream(Ack(1)), "not encrypted, but this node has a key"),
        (b"\x0a\x00\x00\x04\x16", "1046 bytes, the limit is 1000"),
        (b"\x0a\xff\xff\xff\xff", "4294967295 bytes"),
        (b"\x0a\x00\x00\x00\x00", "at least 29"),
        (b"\x0a\x00\x00\x00\x1d\x01" + bytes(28), "can't decrypt the message"),
        (Security(encryption(KEYS[1])).wrap_stream(b"\x00\x80"), "can't decrypt the message"),
        (encrypted(encrypted(b"\x00\x80")), "encrypted twice"),
        (encrypted(push_pull(Nodes=1)), "incomplete"),
        (encrypted(b""), "incomplete"),
        (encrypted(b"\x63"), "type 99"),
        (encrypted(push_pull(Nodes=5)), "Nodes is 5"),
        (encrypted(compressed(b"\x08" + bytes(2000))), "grows beyond 1000"),
    ],
)
def test_refusals_of_a_node_with_keys(data: bytes, complaint: str) -> None:
    """A node with keys refuses messages that are plain, too long, invalid, or encrypted with another key."""
    for step in (len(data), 1):
        decoder = StreamDecoder(SMALL, security=Security(encryption()))
        with pytest.raises(WireError, match=complaint):
            feed_all(decoder, (data[at : at + step] for at in range(0, len(data), step)))
