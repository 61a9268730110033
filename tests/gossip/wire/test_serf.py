"""Tests for the encoding of Serf's messages and of a member's tags.

A Serf message is a byte for its type, and then a msgpack map of its fields. It travels inside one of memberlist's user
messages. The *recorded* messages in `tests/golden` are from stock Serf agents.
"""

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

#: The address of the recorded agent `stock1`.
AGENT_ADDR = bytes((127, 0, 9, 1))
#: Some of Serf's types of messages.
JOIN_INTENT = 1
STATE = 2
QUERY = 4
QUERY_RESPONSE = 5
CONFLICT_RESPONSE = 6
RELAY = 9


def serf_messages_in(name: str) -> list[bytes]:
    """Return the Serf messages in a recorded datagram."""
    messages = [codec.decode(part) for part in codec.unpack(golden(name))]
    return [message.payload for message in messages if isinstance(message, UserMessage)]


def raw_message(message_type: int, fields: object) -> bytes:
    return b"".join((bytes((message_type,)), msgpack.packb(fields)))


@pytest.mark.parametrize("message", SERF, ids=lambda message: type(message).__name__)
def test_an_encoded_message_is_decoded_to_an_equal_one(message: SerfMessage) -> None:
    assert serf.decode_serf(serf.encode_serf(message)) == message


@pytest.mark.parametrize("name", golden_names("serf-0.9.4/datagram"))
def test_a_recorded_message_is_encoded_to_the_same_bytes_again(name: str) -> None:
    """Queries are an exception, which does no harm, because our nodes never encode one."""
    for payload in serf_messages_in(name):
        message = serf.decode_serf(payload)
        assert isinstance(message, SerfQuery) or serf.encode_serf(message) == payload


RECORDED_MESSAGES: dict[str, list[SerfMessage]] = {
    "datagram-crc-user0": [LeaveIntent(ltime=2, node="stock3")],
    "datagram-crc-compound-alive-user1-user3": [
        JoinIntent(ltime=1, node="stock1"),
        UserEvent(ltime=1, name="deploy", payload=b"version 7", coalesce=True),
    ],
    "datagram-crc-compressed-user4-user3": [
        SerfQuery(
            ltime=1,
            id=931299425,
            addr=AGENT_ADDR,
            port=7946,
            source_node="stock1",
            filters=(),
            flags=1,
            timeout_ns=500_000_000,
            name="uptime",
            payload=b"-",
        ),
        UserEvent(ltime=2, name="zeros", payload=b"0" * 400, coalesce=True),
    ],
}


@pytest.mark.parametrize("name", RECORDED_MESSAGES)
def test_recorded_messages_are_decoded_with_the_right_fields(name: str) -> None:
    payloads = serf_messages_in(f"serf-0.9.4/{name}")

    assert [serf.decode_serf(payload) for payload in payloads] == RECORDED_MESSAGES[name]


def test_a_query_may_have_a_filter_with_a_hundred_names() -> None:
    name_filter = b"\x00" + msgpack.packb([f"node-{number:04}" for number in range(100)])
    query = SerfQuery(
        ltime=1,
        id=2,
        addr=AGENT_ADDR,
        port=7946,
        source_node="stock1",
        filters=(name_filter,),
        flags=0,
        timeout_ns=1,
        name="uptime",
        payload=b"",
    )

    assert serf.decode_serf(serf.encode_serf(query)) == query


def test_the_state_in_a_recorded_push_pull_is_read_without_its_events() -> None:
    message = StreamDecoder(security=PLAIN).feed(golden("serf-0.9.4/stream-pushpull"))

    assert isinstance(message, PushPull)
    assert serf.decode_serf(message.user_state) == SerfState(
        ltime=1, status_ltimes={"stock1": 0, "ear": 0}, left_members=(), event_ltime=1, query_ltime=1
    )


@pytest.mark.parametrize(
    ("data", "error"),
    [
        pytest.param(b"", "empty", id="no bytes"),
        pytest.param(b"\x0a\x80", "type 10", id="unknown type"),
        pytest.param(raw_message(CONFLICT_RESPONSE, None), "a map of fields", id="nil instead of a map"),
        pytest.param(b"\x03", "invalid msgpack", id="only a type"),
        pytest.param(b"\x03\x90", "a map of fields", id="an array instead of a map"),
        pytest.param(raw_message(JOIN_INTENT, {"LTime": -1}), "LTime", id="negative time"),
        pytest.param(raw_message(JOIN_INTENT, {"LTime": 1 << 63, "Node": 1}), "Node", id="number for a name"),
        pytest.param(raw_message(STATE, {"StatusLTimes": {"n": "x"}}), "StatusLTimes: b'x'", id="text for a time"),
        pytest.param(raw_message(STATE, {"StatusLTimes": [1]}), "a map of fields", id="array for the times"),
        pytest.param(raw_message(STATE, {"LeftMembers": [1]}), "LeftMembers", id="number for a member"),
        pytest.param(raw_message(QUERY, {"LTime": 1}), "Addr", id="no address"),
        pytest.param(raw_message(QUERY, {"Addr": ADDR, "Filters": ["ok", 1]}), "Filters", id="number for a filter"),
        pytest.param(raw_message(QUERY, {"Addr": ADDR, "Timeout": -5}), "Timeout", id="negative timeout"),
        pytest.param(raw_message(QUERY_RESPONSE, {"ID": 1 << 32}), "ID", id="ID too large"),
        pytest.param(raw_message(RELAY, {}), "type 9", id="relayed message"),
    ],
)
def test_an_invalid_message_is_refused_with_an_error_that_names_the_fault(data: bytes, error: str) -> None:
    with pytest.raises(WireError, match=error):
        serf.decode_serf(data)


def test_tags_are_the_byte_ff_and_a_map_of_texts() -> None:
    assert serf.encode_tags({"role": "web"}) == b"\xff\x81\xa4role\xa3web"
    assert serf.decode_tags(b"\xff\x81\xa4role\xa3web") == {"role": "web"}


def test_without_the_byte_ff_the_bytes_are_the_tag_role() -> None:
    assert serf.decode_tags(b"web") == {"role": "web"}


def test_no_bytes_are_no_tags() -> None:
    assert serf.decode_tags(b"") == {}


def test_tags_may_take_512_bytes_and_the_error_names_their_size() -> None:
    overhead = len(serf.encode_tags({"tag": "x" * 300})) - 300

    assert len(serf.encode_tags({"tag": "x" * (512 - overhead)})) == 512
    with pytest.raises(UsageError, match="513 bytes"):
        serf.encode_tags({"tag": "x" * (513 - overhead)})


@pytest.mark.parametrize(
    "meta",
    [
        pytest.param(b"\xff", id="no map"),
        pytest.param(b"\xff\x05", id="a number instead of a map"),
        pytest.param(b"\xff\x81\x01\xa1x", id="number for a name"),
        pytest.param(b"\xff\x81\xa1x\x90", id="array for a value"),
    ],
)
def test_tags_that_are_not_a_map_of_texts_are_refused(meta: bytes) -> None:
    with pytest.raises(WireError):
        serf.decode_tags(meta)


def test_invalid_utf8_in_a_tag_is_replaced_so_that_the_tag_can_be_shown() -> None:
    assert serf.decode_tags(b"\xff\x81\xa1k\xa1\xfe") == {"k": "�"}
