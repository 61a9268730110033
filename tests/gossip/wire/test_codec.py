"""Tests for the encoding of memberlist's messages, and of the datagrams that carry them.

A message is a byte for its type, and then a msgpack map of its fields. A datagram may have up to three *wrappers*: a
CRC, a compression, and a *compound* of several messages. `codec.unpack` removes them. The *recorded* datagrams in
`tests/golden` are from stock Serf agents.
"""

import struct
import zlib

import msgpack
import pytest

from gossip.errors import WireError
from gossip.wire import codec
from gossip.wire.messages import Ack, Alive, IndirectPing, Message, Nack, NodeEntry, Ping, Suspect, WireState
from tests.golden.files import golden, golden_names
from tests.gossip.wire.compression import compressed
from tests.gossip.wire.message_types import (
    ACK,
    ALIVE,
    COMPOUND,
    CRC,
    INDIRECT_PING,
    NACK,
    PING,
    PUSH_PULL,
    SUSPECT,
    USER,
    types_in_file_name,
)
from tests.gossip.wire.samples import ADDR, DATAGRAMS

#: The addresses of the recorded agents.
STOCK1_ADDR = bytes((127, 0, 9, 1))
STOCK2_ADDR = bytes((127, 0, 9, 2))
EMPTY_MAP = b"\x80"


def raw_message(message_type: bytes, fields: dict[str, object]) -> bytes:
    """Encode a message without the product's code, in msgpack's new format, which has the types str8 and bin."""
    return b"".join((message_type, msgpack.packb(fields, use_bin_type=True)))


# -- messages --


@pytest.mark.parametrize("message", DATAGRAMS, ids=lambda message: type(message).__name__)
def test_an_encoded_message_is_decoded_to_an_equal_one(message: Message) -> None:
    assert codec.decode(codec.encode(message)) == message


@pytest.mark.parametrize("name", golden_names("serf-0.9.4/datagram"))
def test_a_recorded_message_is_encoded_to_the_same_bytes_again(name: str) -> None:
    for message in codec.unpack(golden(name)):
        assert codec.encode(codec.decode(message)) == message


RECORDED_MESSAGES = {
    "datagram-ping": Ping(seq_no=4, node="ear", source_addr=STOCK2_ADDR, source_port=7946, source_node="stock2"),
    "datagram-indirect-ping": IndirectPing(
        seq_no=3,
        target=STOCK2_ADDR,
        port=7946,
        node="stock2",
        nack=True,
        source_addr=STOCK1_ADDR,
        source_port=7946,
        source_node="stock1",
    ),
    "datagram-crc-suspect": Suspect(incarnation=1, node="stock2", sender="stock1"),
    "datagram-crc-alive": Alive(
        incarnation=2, node="stock1", addr=STOCK1_ADDR, port=7946, meta=b"\xff\x82\xa4role\xa3web\xa4zone\xa5north"
    ),
}


@pytest.mark.parametrize("name", RECORDED_MESSAGES)
def test_a_recorded_message_is_decoded_with_the_right_fields(name: str) -> None:
    (encoded,) = codec.unpack(golden(f"serf-0.9.4/{name}"))

    assert codec.decode(encoded) == RECORDED_MESSAGES[name]


def test_only_the_old_format_of_msgpack_is_written_because_some_agents_refuse_the_new_one() -> None:
    encoded = codec.encode(Ack(seq_no=1, payload=b"p" * 200))

    raw16_header = b"\xda" + struct.pack(">H", 200)
    assert raw16_header + b"p" * 200 in encoded
    assert b"\xc4" not in encoded  # bin8
    assert b"\xd9" not in encoded  # str8


def test_the_new_format_of_msgpack_and_versions_in_an_array_are_read() -> None:
    long_name = "n" * 40  # needs str8
    fields = {"Incarnation": 3, "Node": long_name, "Addr": ADDR, "Port": 80, "Meta": b"m", "Vsn": [1, 5, 2, 2, 5, 5]}

    assert codec.decode(raw_message(ALIVE, fields)) == Alive(
        incarnation=3, node=long_name, addr=ADDR, port=80, meta=b"m"
    )


def test_missing_and_nil_fields_are_zero_values() -> None:
    assert codec.decode(raw_message(PING, {})) == Ping(seq_no=0, node="")
    assert codec.decode(raw_message(ACK, {"SeqNo": 5, "Payload": None})) == Ack(seq_no=5, payload=b"")


def test_unknown_fields_and_bytes_after_the_map_are_ignored() -> None:
    encoded = raw_message(NACK, {"SeqNo": 5, "Extra": {"deep": [1, 2]}}) + b"junk"

    assert codec.decode(encoded) == Nack(seq_no=5)


def test_a_number_may_have_a_signed_type_as_the_newer_go_codec_writes_it() -> None:
    signed_609 = b"\xd1" + struct.pack(">h", 609)

    assert codec.decode(NACK + b"\x81\xa5SeqNo" + signed_609) == Nack(seq_no=609)


def test_an_ipv4_address_in_16_bytes_is_read_as_4_because_members_are_compared_by_them() -> None:
    mapped = bytes(10) + b"\xff\xff" + ADDR

    message = codec.decode(raw_message(ALIVE, {"Incarnation": 1, "Node": "n", "Addr": mapped, "Port": 1}))

    assert isinstance(message, Alive)
    assert message.addr == ADDR


def test_a_name_that_is_not_utf8_is_passed_on_unchanged() -> None:
    encoded = SUSPECT + msgpack.packb({"From": b"\xfe", "Incarnation": 1, "Node": b"\xff\x00"}, use_bin_type=False)

    assert codec.encode(codec.decode(encoded)) == encoded


@pytest.mark.parametrize(
    ("data", "error"),
    [
        pytest.param(b"", "empty", id="no bytes"),
        pytest.param(PING, "invalid msgpack", id="only a type"),
        pytest.param(PING + msgpack.packb(5), "a map of fields", id="a number instead of a map"),
        pytest.param(PUSH_PULL + EMPTY_MAP, "type 6", id="push/pull in a datagram"),
        pytest.param(COMPOUND + b"\x00", "type 7", id="compound in a compound"),
        pytest.param(b"\xf4\x01x", "type 244", id="unknown type"),
        pytest.param(PING + b"\x82\xa5SeqNo", "invalid msgpack", id="truncated map"),
        pytest.param(raw_message(NACK, {"SeqNo": 1 << 32}), "SeqNo", id="number too large"),
        pytest.param(raw_message(NACK, {"SeqNo": -1}), "SeqNo", id="negative number"),
        pytest.param(raw_message(NACK, {"SeqNo": True}), "SeqNo", id="boolean for a number"),
        pytest.param(raw_message(NACK, {"SeqNo": 1.5}), "SeqNo", id="float for a number"),
        pytest.param(raw_message(PING, {"SeqNo": 1, "Node": 5}), "Node", id="number for a name"),
        pytest.param(raw_message(PING, {"SeqNo": 1, "Node": "n" * 513}), "Node", id="name too long"),
        pytest.param(raw_message(PING, {"SourceAddr": b"123"}), "SourceAddr", id="address of 3 bytes"),
        pytest.param(raw_message(PING, {"SourcePort": 65536}), "SourcePort", id="port too high"),
        pytest.param(raw_message(INDIRECT_PING, {"SeqNo": 1, "Port": 1}), "Target", id="no target"),
        pytest.param(raw_message(INDIRECT_PING, {"Target": ADDR, "Nack": 1}), "Nack", id="number for a boolean"),
        pytest.param(raw_message(SUSPECT, {"Incarnation": 1, "From": "n"}), "Node", id="no name"),
        pytest.param(raw_message(ALIVE, {"Incarnation": 1, "Node": "n", "Port": 1}), "Addr", id="no address"),
        pytest.param(raw_message(ALIVE, {"Node": "n", "Addr": ADDR, "Meta": b"m" * 1025}), "Meta", id="tags too large"),
        pytest.param(raw_message(ALIVE, {"Node": "n", "Addr": ADDR, "Vsn": [1, 300]}), "Vsn", id="version too high"),
        pytest.param(raw_message(ALIVE, {"Node": "n", "Addr": ADDR, "Vsn": "x" * 17}), "Vsn", id="too many versions"),
        pytest.param(raw_message(ALIVE, {"Node": "n", "Addr": ADDR, "Vsn": {}}), "Vsn", id="map for the versions"),
        pytest.param(raw_message(PING, {"Node": ["x"] * 2000}), "invalid msgpack", id="array too long"),
        pytest.param(PING + b"\x81\x80\x01", "invalid msgpack", id="a map as a key"),
    ],
)
def test_an_invalid_message_is_refused_with_an_error_that_names_the_fault(data: bytes, error: str) -> None:
    with pytest.raises(WireError, match=error):
        codec.decode(data)


def test_a_row_of_a_push_pull_with_an_unknown_state_is_refused() -> None:
    entry = NodeEntry("n", ADDR, port=1, meta=b"", incarnation=1, state=WireState.LEFT)  # the highest state, 3
    fields = msgpack.unpackb(codec.ENTRY.encode(entry), raw=True)
    assert codec.ENTRY.read(fields) == entry

    with pytest.raises(WireError, match="State: 4"):
        codec.ENTRY.read({**fields, b"State": 4})


# -- datagrams --


#: Three encoded messages, of 4, 4 and 2 bytes.
FIRST = USER + b"one"
SECOND = USER + b"two"
SHORT = ACK + EMPTY_MAP


def with_crc(data: bytes) -> bytes:
    return CRC + struct.pack(">I", zlib.crc32(data)) + data


def test_a_single_message_needs_no_wrapper() -> None:
    assert codec.pack([FIRST]) == FIRST
    assert codec.unpack(FIRST) == [FIRST]


def test_a_compound_has_the_number_of_its_messages_their_lengths_and_the_messages() -> None:
    header = COMPOUND + struct.pack(">BHH", 2, len(FIRST), len(SHORT))

    assert codec.pack([FIRST, SHORT]) == header + FIRST + SHORT
    assert codec.unpack(codec.pack([FIRST, SECOND, SHORT])) == [FIRST, SECOND, SHORT]


def test_a_compound_can_have_255_messages() -> None:
    assert len(codec.unpack(codec.pack([FIRST] * codec.MAX_COMPOUND))) == 255


@pytest.mark.parametrize("name", golden_names("serf-0.9.4/datagram"))
def test_a_recorded_datagram_has_the_messages_that_its_file_is_named_after(name: str) -> None:
    messages = codec.unpack(golden(name))

    assert [message[:1] for message in messages] == types_in_file_name(name)


@pytest.mark.parametrize(
    "datagram",
    [
        pytest.param(with_crc(FIRST), id="CRC"),
        pytest.param(compressed(FIRST), id="compression"),
        pytest.param(with_crc(compressed(FIRST)), id="both"),
        pytest.param(
            with_crc(compressed(codec.pack([FIRST, b""]))), id="and a compound, whose empty message is ignored"
        ),
    ],
)
def test_the_wrappers_are_removed_in_the_order_crc_compression_compound(datagram: bytes) -> None:
    assert codec.unpack(datagram) == [FIRST]


def test_a_truncated_compound_gives_its_complete_messages_unless_its_header_is_cut() -> None:
    compound = codec.pack([FIRST, SECOND])
    header_end = len(compound) - len(FIRST) - len(SECOND)
    first_end = header_end + len(FIRST)

    for length in range(1, header_end):
        with pytest.raises(WireError, match="has a header of"):
            codec.unpack(compound[:length])
    for length in range(header_end, first_end):
        assert codec.unpack(compound[:length]) == []
    for length in range(first_end, len(compound)):
        assert codec.unpack(compound[:length]) == [FIRST]


def test_a_datagram_with_a_wrong_crc_is_refused() -> None:
    datagram = bytearray(with_crc(FIRST))
    datagram[-1] ^= 1

    with pytest.raises(WireError, match="CRC"):
        codec.unpack(bytes(datagram))


def test_a_datagram_that_ends_within_its_crc_is_refused() -> None:
    with pytest.raises(WireError, match="at least 5"):
        codec.unpack(CRC + b"\x00")


@pytest.mark.parametrize(
    "datagram",
    [
        pytest.param(codec.pack([with_crc(FIRST), SECOND]), id="CRC in a compound"),
        pytest.param(codec.pack([compressed(FIRST), SECOND]), id="compression in a compound"),
        pytest.param(codec.pack([codec.pack([FIRST, SECOND]), SECOND]), id="compound in a compound"),
        pytest.param(compressed(compressed(FIRST)), id="compressed twice"),
    ],
)
def test_a_wrapper_in_the_wrong_place_is_not_removed_and_is_no_valid_message(datagram: bytes) -> None:
    inner_wrapper, *_ = codec.unpack(datagram)

    with pytest.raises(WireError, match="not allowed here"):
        codec.decode(inner_wrapper)


def test_a_datagram_that_decompresses_to_more_than_64_kib_is_refused() -> None:
    assert len(codec.unpack(compressed(USER + bytes(60_000)))) == 1
    with pytest.raises(WireError, match="grows beyond"):
        codec.unpack(compressed(USER + bytes(70_000)))


def test_another_compression_than_lzw_is_refused() -> None:
    with pytest.raises(WireError, match="algorithm 1"):
        codec.unpack(compressed(FIRST, algorithm=1))
