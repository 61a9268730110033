"""Tests for the RPC protocol of a Serf agent, without I/O: encoding requests, and decoding replies and events.

Both sides send msgpack objects: a *header* with a sequence number, and for some commands a *body*. A reply has the
number of its request. After the request `stream`, each event comes like a further reply to that request.
"""

from dataclasses import replace
from ipaddress import IPv6Address, ip_address
from typing import Any

import msgpack
import pytest

from gossip.errors import WireError
from gossip.membership import Member, MemberState
from gossip.serf_agent import rpc
from gossip.serf_agent.rpc import MAX_OBJECT_BYTES, AgentReply, AgentRpc
from gossip.swim.effects import Received


def encode_like_an_agent(*objects: object) -> bytes:
    """Encode objects as an agent does: in msgpack's new format, with bin and str8."""
    return b"".join(msgpack.packb(each, use_bin_type=True) for each in objects)


def header(seq: int, error: str = "") -> dict[str, object]:
    return {"Seq": seq, "Error": error}


def test_a_request_uses_the_old_format_of_msgpack_which_every_agent_understands() -> None:
    seq, data = AgentRpc().request("event", {"Name": "n" * 40, "Payload": b"\xff" * 40})

    unpacker = msgpack.Unpacker(raw=True)
    unpacker.feed(data)
    request_header, body = unpacker
    assert request_header == {b"Command": b"event", b"Seq": seq}
    assert body == {b"Name": b"n" * 40, b"Payload": b"\xff" * 40}
    assert b"\xd9" not in data  # the new type str8
    assert b"\xc4" not in data  # the new type bin8


@pytest.mark.parametrize("piece_bytes", [1, 7, 10_000])
def test_replies_may_come_in_any_order_and_in_any_pieces_with_events_between_them(piece_bytes: int) -> None:
    client = AgentRpc()
    stream_seq, _ = client.request("stream", {"Type": "user"})
    members_seq, _ = client.request("members")
    tags_seq, _ = client.request("tags", {})
    data = encode_like_an_agent(header(stream_seq))
    data += encode_like_an_agent(header(tags_seq))
    data += encode_like_an_agent(header(stream_seq), {"Event": "user", "Payload": b"x" * 300})
    data += encode_like_an_agent(header(members_seq), {"Members": []})
    data += encode_like_an_agent(header(stream_seq), {"Event": "user"})

    replies = []
    for start in range(0, len(data), piece_bytes):
        replies += client.feed(data[start : start + piece_bytes])

    assert replies == [
        AgentReply(stream_seq, error=""),
        AgentReply(tags_seq, error=""),
        AgentReply(stream_seq, error="", body={b"Event": b"user", b"Payload": b"x" * 300}),
        AgentReply(members_seq, error="", body={b"Members": []}),
        AgentReply(stream_seq, error="", body={b"Event": b"user"}),
    ]


def test_a_failed_command_has_its_usual_body_but_a_refused_one_has_none() -> None:
    client = AgentRpc()
    failed_join, _ = client.request("join", {})
    refused_join, _ = client.request("join", {})
    refused_stream, _ = client.request("stream", {})
    data = encode_like_an_agent(header(failed_join, "1 error"), {"Num": 2})
    data += encode_like_an_agent(header(refused_join, "Handshake required"))
    data += encode_like_an_agent(header(refused_stream, "no"))

    assert client.feed(data) == [
        AgentReply(failed_join, "1 error", body={b"Num": 2}),
        AgentReply(refused_join, "Handshake required"),
        AgentReply(refused_stream, "no"),
    ]


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"\xc1", id="no msgpack"),
        pytest.param(encode_like_an_agent("text"), id="header is no map"),
        pytest.param(encode_like_an_agent({"Seq": -1}), id="negative number"),
        pytest.param(encode_like_an_agent({"Seq": "1"}), id="number is a text"),
        pytest.param(encode_like_an_agent({"Seq": 77, "Error": ""}), id="number of no request"),
        pytest.param(encode_like_an_agent({"Seq": 1, "Error": 5}), id="error is no text"),
        pytest.param(encode_like_an_agent(header(1), ["no map"]), id="body is no map"),
        pytest.param(b"\xdd\xff\xff\xff\xff", id="array of 4 billion"),
        pytest.param(b"\xdf\xff\xff\xff\xff", id="map of 4 billion"),
        pytest.param(b"\x81\xa1x" * 2000, id="2000 nested maps"),
        pytest.param(encode_like_an_agent({"Seq": [[]] * 65000, "Error": [[]] * 65000}), id="too many arrays"),
    ],
)
def test_an_invalid_reply_is_refused_before_it_takes_much_memory(data: bytes) -> None:
    client = AgentRpc()
    client.request("members")

    with pytest.raises(WireError):
        client.feed(data)


def test_an_object_is_refused_when_it_grows_beyond_the_limit() -> None:
    client = AgentRpc()
    client.request("members")
    start_of_2_gib = b"\xc6\x7f\xff\xff\xff"  # msgpack's type bin32, and a length
    quarter = bytes(MAX_OBJECT_BYTES // 4)

    assert client.feed(start_of_2_gib) == []
    for _ in range(3):
        assert client.feed(quarter) == []
    client.feed(quarter[: -len(start_of_2_gib)])  # exactly at the limit

    with pytest.raises(WireError):
        client.feed(quarter)


def test_an_error_on_the_stream_of_events_is_fatal_for_the_connection() -> None:
    client = AgentRpc()
    seq, _ = client.request("stream", {})
    client.feed(encode_like_an_agent(header(seq)))

    with pytest.raises(WireError, match="ended a stream: why"):
        client.feed(encode_like_an_agent(header(seq, "why")))


def member_row(**changed_fields: Any) -> dict[bytes, Any]:
    """Return the member `NODE` as an agent lists it."""
    valid_row = {
        b"Name": b"node",
        b"Addr": IPv6Address("::ffff:10.0.0.1").packed,
        b"Port": 7946,
        b"Tags": {b"zone": b"a"},
        b"Status": b"alive",
        b"ProtocolCur": 2,
    }
    return valid_row | {name.encode(): value for name, value in changed_fields.items()}


NODE = Member("node", "10.0.0.1", 7946, MemberState.ALIVE, {"zone": "a"})


@pytest.mark.parametrize(
    ("status", "state"),
    [
        (b"alive", MemberState.ALIVE),
        (b"leaving", MemberState.LEAVING),
        (b"left", MemberState.LEFT),
        (b"failed", MemberState.FAILED),
    ],
)
def test_a_status_is_read_as_the_state_of_the_same_name(status: bytes, state: MemberState) -> None:
    assert rpc.read_members({b"Members": [member_row(Status=status)]}) == [replace(NODE, state=state)]


@pytest.mark.parametrize(
    ("listed", "host"), [("10.0.0.1", "10.0.0.1"), ("::ffff:10.0.0.1", "10.0.0.1"), ("::1", "::1")]
)
def test_an_address_may_have_4_or_16_bytes(listed: str, host: str) -> None:
    (member,) = rpc.read_members({b"Members": [member_row(Addr=ip_address(listed).packed)]})

    assert member.host == host


@pytest.mark.parametrize(
    "invalid",
    [
        pytest.param("no map", id="no map"),
        pytest.param(member_row(Status=b"none"), id="unknown status"),
        pytest.param(member_row(Status=7), id="status is a number"),
        pytest.param(member_row(Addr=b"12345"), id="address of 5 bytes"),
        pytest.param(member_row(Port=70000), id="port too high"),
        pytest.param(member_row(Name=7), id="name is a number"),
        pytest.param(member_row(Name=b"n" * 600), id="name too long"),
        pytest.param(member_row(Tags=[1]), id="tags are a list"),
        pytest.param(member_row(Tags={b"a": 1}), id="tag is a number"),
    ],
)
def test_an_invalid_member_is_left_out_and_the_others_are_read(invalid: Any) -> None:
    assert rpc.read_members({b"Members": [invalid, member_row()]}) == [NODE]


def test_nil_is_read_as_no_members_or_no_tags() -> None:
    assert rpc.read_members({b"Members": None}) == []

    (member,) = rpc.read_members({b"Members": [member_row(Tags=None)]})
    assert dict(member.tags) == {}


def test_reading_a_long_list_pauses_so_that_other_greenlets_can_run() -> None:
    pauses: list[str] = []

    members = rpc.read_members({b"Members": [member_row()] * 250}, pause=lambda: pauses.append("pause"))

    assert len(members) == 250
    assert len(pauses) == 2  # one for each hundred


@pytest.mark.parametrize("status", [b"alive", b"failed"])
def test_a_member_with_the_tag_bye_has_left_whatever_its_status(status: bytes) -> None:
    (member,) = rpc.read_members({b"Members": [member_row(Tags={b"bye": b"1"}, Status=status)]})

    assert member.state is MemberState.LEFT


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        pytest.param({b"Name": b"t", b"Payload": b"\xff"}, Received("t", b"\xff"), id="any bytes"),
        pytest.param({b"Name": b"t", b"Payload": None}, Received("t", b""), id="nil as payload"),
        pytest.param({b"Name": 7}, None, id="an invalid event is ignored"),
    ],
)
def test_a_user_event_is_read_as_a_topic_and_a_payload(fields: dict[bytes, Any], expected: Received | None) -> None:
    assert rpc.read_user_event({b"Event": b"user", **fields}) == expected


def test_the_agents_name_is_read_from_its_stats() -> None:
    assert rpc.read_agent_name({b"agent": {b"name": b"node"}}) == "node"


@pytest.mark.parametrize("stats", [{}, {b"agent": None}, {b"agent": {}}, {b"agent": {b"name": 1}}], ids=str)
def test_stats_without_a_valid_name_are_refused(stats: dict[bytes, Any]) -> None:
    with pytest.raises(WireError):
        rpc.read_agent_name(stats)
