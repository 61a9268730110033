"""A sample of each type of gossip message, for tests that encode or damage them.

The fields have values other than zero, so a test notices if a field gets lost.
"""

from gossip.wire.messages import (
    Ack,
    Alive,
    ConflictResponse,
    Dead,
    ErrorReply,
    IndirectPing,
    JoinIntent,
    LeaveIntent,
    Message,
    Nack,
    NodeEntry,
    Ping,
    PushPull,
    QueryResponse,
    SerfMessage,
    SerfQuery,
    SerfState,
    Suspect,
    UserEvent,
    UserMessage,
    WireState,
)

ADDR = bytes((10, 0, 0, 7))
ADDR6 = bytes.fromhex("fd00000000000000000000000000000a")
#: How Serf encodes an empty map of tags.
_NO_TAGS = b"\xff\x80"
_PING = Ping(seq_no=7, node="target", source_addr=ADDR, source_port=7946, source_node="source")

#: memberlist's messages that can be in a datagram.
DATAGRAMS: tuple[Message, ...] = (
    _PING,
    IndirectPing(
        seq_no=8,
        target=ADDR6,
        port=7946,
        node="target",
        nack=True,
        source_addr=ADDR,
        source_port=7947,
        source_node="source",
    ),
    Ack(seq_no=9, payload=b"\x01coordinate"),
    Nack(seq_no=10),
    Suspect(incarnation=11, node="accused", sender="accuser"),
    Alive(incarnation=12, node="node", addr=ADDR, port=7946, meta=_NO_TAGS),
    Dead(incarnation=13, node="node", sender="node"),
    UserMessage(b"\x03payload"),
    ErrorReply("refused"),
)

#: A member table with one member in each state.
PUSH_PULL = PushPull(
    join=True,
    nodes=tuple(
        NodeEntry(f"node-{state.name}", ADDR, port=7946, meta=_NO_TAGS, incarnation=300 + state, state=state)
        for state in WireState
    ),
    user_state=b"\x02state",
)

#: memberlist's messages that can be on a stream.
STREAMS: tuple[Message, ...] = (
    PUSH_PULL,
    _PING,
    Ack(seq_no=9),
    UserMessage(b"\x03payload" * 1000),
    ErrorReply("refused"),
)

#: Serf's messages, which travel inside those of memberlist.
SERF: tuple[SerfMessage, ...] = (
    LeaveIntent(ltime=21, node="node", prune=True),
    JoinIntent(ltime=22, node="node"),
    UserEvent(ltime=23, name="deploy", payload=b"\x00payload", coalesce=True),
    SerfState(
        ltime=24, status_ltimes={"node": 20, "other": 3}, left_members=("other",), event_ltime=25, query_ltime=26
    ),
    SerfQuery(
        ltime=27,
        id=1 << 31,
        addr=ADDR,
        port=7946,
        source_node="node",
        filters=(b"\x00filter",),
        flags=3,
        timeout_ns=15 * 10**9,
        name="uptime",
        payload=b"payload",
    ),
    QueryResponse(ltime=28, id=1 << 31, sender="node", flags=1, payload=b"answer"),
    ConflictResponse(addr=ADDR, port=7946),
)
