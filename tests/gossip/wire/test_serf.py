"""Serf's messages and tags: compared with recorded bytes, and decoded again."""

import msgpack
import pytest

from gossip.errors import UsageError, WireError
from gossip.wire import codec, serf
from gossip.wire.messages import (
    JoinIntent,
    LeaveIntent,
    PushPull,
    SerfMessage,
    SerfQuery,
    SerfState,
    UserEvent,
    UserMessage,
)
from gossip.wire.security import PLAIN
from gossip.wire.stream import StreamDecoder
from tests.golden.files import golden, golden_names
from tests.gossip.wire.samples import ADDR, SERF

AGENT = bytes((127, 0, 9, 1))


def user_messages(name: str) -> list[bytes]:
    """Return the Serf messages in a recorded datagram."""
    messages = [codec.decode(leaf) for leaf in codec.unpack(golden(name))]
    return [message.payload for message in messages if isinstance(message, UserMessage)]


def packed(kind: int, fields: object) -> bytes:
    return b"".join((bytes((kind,)), msgpack.packb(fields)))


@pytest.mark.parametrize("message", SERF, ids=lambda message: type(message).__name__)
def test_round_trip(message: SerfMessage) -> None:
    """An encoded message is decoded to an equal one."""
    assert serf.decode_serf(serf.encode_serf(message)) == message


@pytest.mark.parametrize("name", golden_names("serf-0.9.4/datagram"))
def test_stock_messages_are_encoded_to_the_same_bytes(name: str) -> None:
    """Decoding and encoding a recorded message gives the same bytes, except for queries, which our nodes never send."""
    for payload in user_messages(name):
        message = serf.decode_serf(payload)
        assert isinstance(message, SerfQuery) or serf.encode_serf(message) == payload


@pytest.mark.parametrize(
    ("name", "messages"),
    [
        ("datagram-crc-user0", [LeaveIntent(2, "stock3")]),
        (
            "datagram-crc-compound-alive-user1-user3",
            [JoinIntent(1, "stock1"), UserEvent(1, "deploy", b"version 7", coalesce=True)],
        ),
        (
            "datagram-crc-compressed-user4-user3",
            [
                SerfQuery(1, 931299425, AGENT, 7946, "stock1", (), 1, 500_000_000, "uptime", b"-"),
                UserEvent(2, "zeros", b"0" * 400, coalesce=True),
            ],
        ),
    ],
)
def test_content_of_stock_messages(name: str, messages: list[SerfMessage]) -> None:
    """Recorded datagrams are decoded to the right intents, events and queries."""
    assert [serf.decode_serf(payload) for payload in user_messages(f"serf-0.9.4/{name}")] == messages


def test_filter_of_many_names() -> None:
    """A query can have a filter with a hundred names."""
    names = b"\x00" + msgpack.packb([f"node-{number:04}" for number in range(100)])
    query = SerfQuery(1, 2, AGENT, 7946, "stock1", (names,), 0, 1, "uptime", b"")
    assert serf.decode_serf(serf.encode_serf(query)) == query


def test_stock_push_pull_state() -> None:
    """An agent's state is read, without its events."""
    message = StreamDecoder(security=PLAIN).feed(golden("serf-0.9.4/stream-pushpull"))
    assert isinstance(message, PushPull)
    assert serf.decode_serf(message.user_state) == SerfState(1, {"stock1": 0, "ear": 0}, (), 1, 1)


@pytest.mark.parametrize(
    ("data", "complaint"),
    [
        (b"", "empty"),
        (b"\x0a\x80", "type 10"),
        (packed(6, None), "a map of fields"),
        (b"\x03", "invalid msgpack"),
        (b"\x03\x90", "a map of fields"),
        (packed(1, {"LTime": -1}), "LTime"),
        (packed(1, {"LTime": 1 << 63, "Node": 1}), "Node"),
        (packed(2, {"StatusLTimes": {"n": "x"}}), "StatusLTimes: b'x'"),
        (packed(2, {"StatusLTimes": [1]}), "a map of fields"),
        (packed(2, {"LeftMembers": [1]}), "LeftMembers"),
        (packed(4, {"LTime": 1}), "Addr"),
        (packed(4, {"Addr": ADDR, "Filters": ["ok", 1]}), "Filters"),
        (packed(4, {"Addr": ADDR, "Timeout": -5}), "Timeout"),
        (packed(5, {"ID": 1 << 32}), "ID"),
        (packed(9, {}), "type 9"),
    ],
)
def test_invalid_bytes(data: bytes, complaint: str) -> None:
    """Invalid bytes are refused with an error that names the field."""
    with pytest.raises(WireError, match=complaint):
        serf.decode_serf(data)


def test_tags_are_encoded_as_stock_agents_do() -> None:
    """Tags are the byte ff and a map of raw strings."""
    assert serf.encode_tags({"role": "web"}) == b"\xff\x81\xa4role\xa3web"
    assert serf.decode_tags(b"\xff\x81\xa4role\xa3web") == {"role": "web"}


def test_meta_without_the_first_byte() -> None:
    """Without the byte ff, the meta is the role. Empty meta means no tags."""
    assert serf.decode_tags(b"web") == {"role": "web"}
    assert serf.decode_tags(b"") == {}


def test_maximum_size_of_tags() -> None:
    """Tags may take 512 bytes. The error names the size."""
    overhead = len(serf.encode_tags({"tag": "x" * 300})) - 300
    assert len(serf.encode_tags({"tag": "x" * (512 - overhead)})) == 512
    with pytest.raises(UsageError, match="513 bytes"):
        serf.encode_tags({"tag": "x" * (513 - overhead)})


@pytest.mark.parametrize("meta", [b"\xff", b"\xff\x05", b"\xff\x81\x01\xa1x", b"\xff\x81\xa1x\x90"])
def test_broken_tags_are_a_wire_error(meta: bytes) -> None:
    """Tags that are not a map of texts are refused."""
    with pytest.raises(WireError):
        serf.decode_tags(meta)


def test_tags_that_are_not_utf8() -> None:
    """Bytes that are not UTF-8 become replacement characters, so that tags can be shown."""
    assert serf.decode_tags(b"\xff\x81\xa1k\xa1\xfe") == {"k": "�"}
