"""Whatever a Serf agent sends, our client raises no other exception than `WireError`.

A node can leave its gossip to a real `serf agent`, and send it commands over TCP. Each reply is a header in msgpack,
with the sequence number of its request, and perhaps a body. After the command `stream`, events arrive as such replies.

Random bytes are refused at once. So most inputs have the real names of the fields, each with a valid value or with
anything at all. The tests need no `assert`, since any other exception fails them.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import WireError
from gossip.serf_agent import rpc
from gossip.serf_agent.rpc import AgentRpc
from tests.fuzz.pieces import split_into_pieces

_ANYTHING = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.binary(max_size=20) | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=5) | st.binary(max_size=5), inner),
    max_leaves=12,
)
_SEQUENCE_NUMBER = st.integers(0, 4) | _ANYTHING  # the test's four requests have the numbers 1 to 4
_HEADER = st.fixed_dictionaries(
    {}, optional={"Seq": _SEQUENCE_NUMBER, "Error": st.sampled_from(["", "no"]) | _ANYTHING}
)
_MEMBER = st.fixed_dictionaries(
    {},
    optional={
        "Name": st.text() | _ANYTHING,
        "Addr": st.binary(min_size=4, max_size=4) | st.binary(min_size=16, max_size=16) | _ANYTHING,
        "Port": st.integers(0, 65535) | _ANYTHING,
        "Tags": st.dictionaries(st.text(), st.text()) | _ANYTHING,
        "Status": st.sampled_from(["alive", "left", "failed", "none"]) | _ANYTHING,
    },
)
_EVENT_KINDS = ["user", "member-join", "member-leave", "member-failed", "member-update", "member-reap", "query"]
_BODY = st.fixed_dictionaries(
    {},
    optional={
        "Event": st.sampled_from(_EVENT_KINDS) | _ANYTHING,
        "Members": st.lists(_MEMBER, max_size=3) | _ANYTHING,
        "Name": _ANYTHING,
        "Payload": st.binary() | _ANYTHING,
        "Num": _ANYTHING,
        "agent": st.fixed_dictionaries({"name": st.text() | _ANYTHING}) | _ANYTHING,
    },
)
_OBJECTS = st.lists(_HEADER | _BODY | _ANYTHING, max_size=6)
_STREAMS = st.binary(max_size=300) | _OBJECTS.map(lambda objects: b"".join(map(msgpack.packb, objects)))


@given(stream=_STREAMS, piece_bytes=st.integers(1, 50))
def test_any_stream_gives_replies_and_events_or_a_wire_error(stream: bytes, piece_bytes: int) -> None:
    conversation = AgentRpc()
    for command in ("stream", "members", "join", "tags"):
        conversation.request(command, {})

    with suppress(WireError):
        for piece in split_into_pieces(stream, piece_bytes):
            for reply in conversation.feed(piece):
                if reply.body is not None:
                    rpc.read_user_event(reply.body)


@pytest.mark.parametrize("read", [rpc.read_members, rpc.read_user_event, rpc.read_agent_name])
@given(body=_BODY)
def test_any_body_gives_a_value_or_a_wire_error(read: Callable[[Any], object], body: dict[str, object]) -> None:
    body_as_received = msgpack.unpackb(msgpack.packb(body), raw=True, strict_map_key=False)  # texts become bytes

    with suppress(WireError):
        read(body_as_received)
