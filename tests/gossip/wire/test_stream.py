"""Tests for `StreamDecoder`, which reads the one message of a stream (a TCP connection) from pieces of any size.

The largest message is a *push/pull*: a header, a *row* for each member, and Serf's state. A message may be compressed,
and then encrypted. The *recorded* streams in `tests/golden` are from stock Serf agents.
"""

import struct
from collections.abc import Callable
from dataclasses import replace

import msgpack
import pytest

from gossip.errors import WireError
from gossip.wire.messages import Ack, Message, Ping, PushPull
from gossip.wire.security import PLAIN, Security
from gossip.wire.stream import StreamDecoder, StreamLimits
from lab.fakes.streams import encode_stream
from tests.golden.files import golden
from tests.gossip.wire import message_types
from tests.gossip.wire.compression import compressed
from tests.gossip.wire.encryption import GOLDEN_KEY, KEYS, encryption
from tests.gossip.wire.message_types import COMPOUND, COMPRESSED, ENCRYPTED, PING, SUSPECT, USER
from tests.gossip.wire.pieces import feed_in_pieces
from tests.gossip.wire.samples import ADDR, PUSH_PULL, STREAMS

SMALL_LIMITS = StreamLimits(nodes=4, message_bytes=1000, compressed_bytes=500)
EMPTY_MAP = b"\x80"
#: The shortest valid message.
EMPTY_PING = PING + EMPTY_MAP

Wrap = Callable[[bytes], bytes]
plain_and_compressed = pytest.mark.parametrize("wrap", [bytes, compressed], ids=["plain", "compressed"])
each_message = pytest.mark.parametrize("message", STREAMS, ids=lambda message: type(message).__name__)


def push_pull_header(**fields: object) -> bytes:
    return b"".join((message_types.PUSH_PULL, msgpack.packb(fields)))


def decode(data: bytes, security: Security = PLAIN) -> Message | None:
    return StreamDecoder(security=security).feed(data)


# -- valid messages --


@plain_and_compressed
@each_message
def test_a_message_in_one_piece_is_returned_at_once(message: Message, wrap: Wrap) -> None:
    assert decode(wrap(encode_stream(message))) == message


@plain_and_compressed
@each_message
def test_a_message_in_many_pieces_is_returned_with_its_last_byte(message: Message, wrap: Wrap) -> None:
    data = wrap(encode_stream(message))

    *incomplete, complete = feed_in_pieces(StreamDecoder(security=PLAIN), data, piece_bytes=1)

    assert set(incomplete) == {None}
    assert complete == message


@plain_and_compressed
@each_message
def test_bytes_after_the_message_are_ignored(message: Message, wrap: Wrap) -> None:
    decoder = StreamDecoder(security=PLAIN)

    assert decoder.feed(wrap(encode_stream(message)) + b"junk") == message
    assert decoder.feed(b"more junk") is None


@plain_and_compressed
@each_message
def test_an_incomplete_message_is_not_returned(message: Message, wrap: Wrap) -> None:
    data = wrap(encode_stream(message))

    for length in (0, 1, 2, len(data) // 2, len(data) - 1):
        assert decode(data[:length]) is None


@plain_and_compressed
def test_the_rows_that_the_caller_knows_already_are_left_out(wrap: Wrap) -> None:
    known_row, *new_rows = PUSH_PULL.nodes
    decoder = StreamDecoder(is_known=lambda row: row[b"Name"] == known_row.name.encode(), security=PLAIN)

    message = decoder.feed(wrap(encode_stream(PUSH_PULL)))

    assert message == replace(PUSH_PULL, nodes=tuple(new_rows))


def test_two_rows_about_one_member_are_both_returned_for_the_protocol_to_decide() -> None:
    row = PUSH_PULL.nodes[0]
    push_pull = PushPull(join=False, nodes=(row, row))

    assert decode(encode_stream(push_pull)) == push_pull


def test_an_empty_payload_is_written_as_nil_as_memberlist_does() -> None:
    assert encode_stream(Ack(seq_no=5)) == message_types.ACK + msgpack.packb({"Payload": None, "SeqNo": 5})


@pytest.mark.parametrize(
    ("name", "members"),
    [
        pytest.param("stream-pushpull", ["ear", "stock1"], id="request"),
        pytest.param("stream-push-pull-reply", ["stock1"], id="reply"),
    ],
)
def test_a_recorded_push_pull_is_decompressed_and_has_the_right_members(name: str, members: list[str]) -> None:
    push_pull = decode(golden(f"serf-0.9.4/{name}"))

    assert isinstance(push_pull, PushPull)
    assert push_pull.join
    assert [row.name for row in push_pull.nodes] == members


def test_a_recorded_ping_is_read() -> None:
    ping = decode(golden("serf-0.9.4/stream-ping"))

    assert ping == Ping(seq_no=4, node="ear", source_addr=bytes((127, 0, 9, 2)), source_port=7946, source_node="stock2")


# -- invalid messages --


def encrypted_header(*, length: int) -> bytes:
    return ENCRYPTED + struct.pack(">I", length)


@pytest.mark.parametrize(
    ("data", "error"),
    [
        pytest.param(SUSPECT + EMPTY_MAP, "type 3", id="a message for datagrams"),
        pytest.param(COMPOUND + b"\x01", "type 7", id="compound"),
        pytest.param(encrypted_header(length=5), "has no key", id="encrypted"),
        pytest.param(message_types.PUSH_PULL + msgpack.packb(5), "a map of fields", id="header is a number"),
        pytest.param(message_types.PUSH_PULL + b"\xc1", "invalid msgpack", id="header is no msgpack"),
        pytest.param(push_pull_header(Nodes=5), "Nodes is 5", id="too many rows"),
        pytest.param(push_pull_header(Nodes=-1), "Nodes", id="negative number of rows"),
        pytest.param(push_pull_header(UserStateLen=1001), "UserStateLen is 1001", id="state too large"),
        pytest.param(
            push_pull_header(Nodes=1) + msgpack.packb({"Name": "n", "Port": 1}), "Addr", id="row without an address"
        ),
        pytest.param(push_pull_header(Nodes=1) + msgpack.packb({"Addr": ADDR}), "Name", id="row without a name"),
        pytest.param(
            push_pull_header(Nodes=1) + msgpack.packb({"Name": "n", "Addr": ADDR, "State": 4}),
            "State: 4",
            id="row with an unknown state",
        ),
        pytest.param(push_pull_header(Join=5), "Join", id="number for a boolean"),
        pytest.param(USER + msgpack.packb({"UserMsgLen": 1001}), "UserMsgLen is 1001", id="user message too large"),
        pytest.param(PING + msgpack.packb({"SeqNo": "x"}), "SeqNo", id="text for a number"),
        pytest.param(PING + b"\x81\xa1x\xda\x7f\xff" + bytes(1000), "larger than 1000", id="ping too large"),
        pytest.param(
            COMPRESSED + b"\x82\xa3Buf\xda\x03\x00" + bytes(600), "larger than 500", id="compressed data too large"
        ),
        pytest.param(COMPRESSED + b"\xdf\xff\xff\xff\xff", "invalid msgpack", id="map of 4 billion"),
        pytest.param(COMPRESSED + b"\x81\xa3Buf\x90", "invalid msgpack", id="empty array for the data"),
        pytest.param(COMPRESSED + b"\x81\xa3Buf\x91\x01", "invalid msgpack", id="array for the data"),
        pytest.param(compressed(b"x", algorithm=9), "algorithm 9", id="unknown algorithm"),
        pytest.param(COMPRESSED + b"\x82\xa4Algo\x00\xa3Buf\xa1x", "end code", id="truncated LZW"),
        pytest.param(compressed(compressed(EMPTY_PING)), "compressed twice", id="compressed twice"),
        pytest.param(compressed(push_pull_header(Nodes=1)), "incomplete", id="compressed without its row"),
        pytest.param(compressed(b""), "incomplete", id="nothing compressed"),
        pytest.param(compressed(USER + bytes(2000)), "grows beyond 1000", id="too large when decompressed"),
    ],
)
def test_an_invalid_stream_is_refused_with_the_reason_however_it_is_split(data: bytes, error: str) -> None:
    for piece_bytes in (len(data), 1):
        decoder = StreamDecoder(SMALL_LIMITS, security=PLAIN)
        with pytest.raises(WireError, match=error):
            feed_in_pieces(decoder, data, piece_bytes=piece_bytes)


def test_a_header_that_does_not_end_is_refused_long_before_the_limit_of_a_whole_message() -> None:
    decoder = StreamDecoder(security=PLAIN)
    start_of_a_field_of_16_mib = b"\x81\xa1x\xdb\x00\xff\xff\xff"
    decoder.feed(PING + start_of_a_field_of_16_mib)

    with pytest.raises(WireError, match="16384"):
        feed_in_pieces(decoder, bytes(100_000), piece_bytes=1000)


# -- encrypted messages --

WITH_KEY = Security(encryption())


def encrypted(message: bytes) -> bytes:
    return WITH_KEY.wrap_stream(message)


@plain_and_compressed
@each_message
def test_an_encrypted_message_is_returned_with_its_last_byte_and_further_bytes_are_ignored(
    message: Message, wrap: Wrap
) -> None:
    data = encrypted(wrap(encode_stream(message)))
    decoder = StreamDecoder(security=WITH_KEY)

    *incomplete, complete = feed_in_pieces(decoder, data, piece_bytes=1)

    assert set(incomplete) == {None}
    assert complete == message
    assert decoder.feed(b"junk") is None
    assert decode(data + b"junk", WITH_KEY) == message


def test_recorded_encrypted_streams_are_read() -> None:
    def decode_recording(name: str) -> Message | None:
        return decode(golden(f"serf-0.9.4-encrypted/{name}"), Security(encryption(GOLDEN_KEY)))

    assert isinstance(decode_recording("stream-ping"), Ping)
    assert isinstance(decode_recording("stream-pushpull"), PushPull)
    reply = decode_recording("stream-push-pull-reply")
    assert isinstance(reply, PushPull)
    assert {row.name for row in reply.nodes} == {"stock1"}


@pytest.mark.parametrize(
    ("data", "error"),
    [
        pytest.param(encode_stream(Ack(1)), "not encrypted, but this node has a key", id="plain"),
        pytest.param(encrypted_header(length=1046), "1046 bytes, the limit is 1000", id="too large"),
        pytest.param(encrypted_header(length=2**32 - 1), "4294967295 bytes", id="largest length"),
        pytest.param(encrypted_header(length=0), "at least 29", id="too short"),
        pytest.param(
            encrypted_header(length=29) + b"\x01" + bytes(28), "can't decrypt the message", id="zeros after the version"
        ),
        pytest.param(
            Security(encryption(KEYS[1])).wrap_stream(EMPTY_PING), "can't decrypt the message", id="another key"
        ),
        pytest.param(encrypted(encrypted(EMPTY_PING)), "encrypted twice", id="encrypted twice"),
        pytest.param(encrypted(push_pull_header(Nodes=1)), "incomplete", id="without its row"),
        pytest.param(encrypted(b""), "incomplete", id="nothing encrypted"),
        pytest.param(encrypted(bytes([99])), "type 99", id="unknown type"),
        pytest.param(encrypted(push_pull_header(Nodes=5)), "Nodes is 5", id="too many rows"),
        pytest.param(encrypted(compressed(USER + bytes(2000))), "grows beyond 1000", id="too large when decompressed"),
    ],
)
def test_a_node_with_keys_refuses_an_invalid_stream_with_the_reason_however_it_is_split(
    data: bytes, error: str
) -> None:
    for piece_bytes in (len(data), 1):
        decoder = StreamDecoder(SMALL_LIMITS, security=WITH_KEY)
        with pytest.raises(WireError, match=error):
            feed_in_pieces(decoder, data, piece_bytes=piece_bytes)
