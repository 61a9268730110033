"""Fuzz targets for the package `gossip`, by which nodes find each other and notice failures.

A *target* passes any bytes to a decoder, and raises an exception only if it finds a bug. Its *seeds* are valid inputs:
here, messages that were recorded from real Serf agents (`tests/golden`), and samples of our own.

The package speaks the protocol of HashiCorp's Serf, which has two layers. The lower one, *SWIM*, keeps the list of
members. It sends pings and news in UDP *datagrams*, and whole tables of members (a *push/pull*) over TCP *streams*.
The upper one adds broadcasts, and *tags*, which are a member's labels. A cluster with a key encrypts all of that.
"""

from collections.abc import Iterator
from contextlib import suppress
from enum import IntEnum
from itertools import pairwise
from random import Random
from typing import Any

import msgpack

from gossip.errors import WireError
from gossip.serf_agent import rpc
from gossip.swim.effects import OpenStream
from gossip.swim.protocol import LocalNode, Swim
from gossip.swim.settings import LAN
from gossip.wire import codec, lzw, serf
from gossip.wire.codec import MessageType
from gossip.wire.messages import Alive, Dead, Message, NodeEntry, PushPull, Suspect, UserMessage
from gossip.wire.security import PLAIN, Security
from gossip.wire.stream import StreamDecoder, StreamLimits
from lab.fakes.streams import encode_stream
from tests.fuzz.pieces import read_stream_in_pieces, split_into_pieces
from tests.golden.files import golden, golden_names
from tests.gossip.wire.compression import compress
from tests.gossip.wire.encryption import encryption
from tests.gossip.wire.samples import DATAGRAMS, PUSH_PULL, SERF, STREAMS

_ENCRYPTED = Security(encryption())
# These limits are far below the defaults, so that the fuzzer's short inputs can reach them.
_STREAM_LIMITS = StreamLimits(nodes=100, message_bytes=1 << 18, compressed_bytes=1 << 16)
_MAX_DECOMPRESSED_BYTES = 1 << 18


def _recorded(prefix: str) -> list[bytes]:
    return [golden(name) for name in golden_names(prefix)]


_VALID_DATAGRAMS = _recorded("serf-0.9.4/datagram") + [codec.encode(message) for message in DATAGRAMS]
_VALID_STREAMS = _recorded("serf-0.9.4/stream") + [encode_stream(message) for message in STREAMS]
_VALID_SERF_MESSAGES = [serf.encode_serf(message) for message in SERF]


def _split_off_piece_size(data: bytes) -> tuple[int, bytes]:
    """Return a size from 1 to 256, which the fuzzer chooses with the first byte, and the remaining input."""
    if not data:
        return 1, b""
    return 1 + data[0], data[1:]


def _with_piece_size(piece_bytes: int, data: bytes) -> bytes:
    """Return the input that makes a target read `data` in pieces of this size, as TCP might deliver it."""
    return bytes([piece_bytes - 1]) + data


# -- Datagrams ----------------------------------------------------------------


def _check_that_forwarding_changes_nothing(message: Message) -> None:
    if isinstance(message, Alive | Suspect | Dead | UserMessage):  # the messages that a node forwards
        assert codec.decode(codec.encode(message)) == message


def fuzz_datagram(data: bytes) -> None:
    """Decode a datagram, on a node with keys and on one without."""
    parts = []
    with suppress(WireError):
        parts = codec.unpack(data)
    for part in parts:
        with suppress(WireError):
            message = codec.decode(part)
            _check_that_forwarding_changes_nothing(message)
            if isinstance(message, Alive):
                serf.decode_tags(message.meta)

    for security in (PLAIN, _ENCRYPTED):
        with suppress(WireError):
            security.unwrap(data)
    assert _ENCRYPTED.unwrap(_ENCRYPTED.wrap(data)) == data


DATAGRAM_SEEDS = _VALID_DATAGRAMS + [_ENCRYPTED.wrap(datagram) for datagram in _VALID_DATAGRAMS]


# -- Compression --------------------------------------------------------------


def fuzz_lzw(data: bytes) -> None:
    """Decompress the input within a limit. Then compress it, which decompressing must undo."""
    with suppress(WireError):
        assert len(lzw.decompress(data, _MAX_DECOMPRESSED_BYTES)) <= _MAX_DECOMPRESSED_BYTES
    assert lzw.decompress(compress(data), len(data)) == data


LZW_SEEDS = _recorded("lzw/")


# -- Streams ------------------------------------------------------------------


def fuzz_stream(data: bytes) -> None:
    """Decode a stream. The result must be the same in one piece, in many pieces, and with encryption."""
    piece_bytes, stream = _split_off_piece_size(data)

    result = read_stream_in_pieces(stream, _STREAM_LIMITS, PLAIN, piece_bytes=len(stream) + 1)
    assert read_stream_in_pieces(stream, _STREAM_LIMITS, PLAIN, piece_bytes=piece_bytes) == result

    if isinstance(result, Message):
        encrypted_stream = _ENCRYPTED.wrap_stream(stream)
        assert read_stream_in_pieces(encrypted_stream, _STREAM_LIMITS, _ENCRYPTED, piece_bytes=piece_bytes) == result
    if isinstance(result, PushPull):
        assert StreamDecoder(_STREAM_LIMITS, security=PLAIN).feed(encode_stream(result)) == result

    # A stranger can send these bytes to a node that expects encryption. Any result will do, except for a crash.
    read_stream_in_pieces(stream, _STREAM_LIMITS, _ENCRYPTED, piece_bytes=piece_bytes)


STREAM_SEEDS = [_with_piece_size(piece_bytes, stream) for piece_bytes in (1, 100) for stream in _VALID_STREAMS]


# -- Serf's messages ----------------------------------------------------------


def fuzz_serf_messages(data: bytes) -> None:
    """Decode the input as tags, as the filter of a query, and as a message, which must survive another encoding."""
    with suppress(WireError):
        serf.decode_tags(data)
    with suppress(WireError):
        serf.filter_names(data)
    with suppress(WireError):
        message = serf.decode_serf(data)
        assert serf.decode_serf(serf.encode_serf(message)) == message


SERF_SEEDS = [*_VALID_SERF_MESSAGES, serf.encode_tags({"zone": "a"})]


# -- The SWIM protocol --------------------------------------------------------


class _SwimEvent(IntEnum):
    """What can happen to a node. Each event has a *number* from 0 to 255, and a payload."""

    DATAGRAM = 0  # from the address that ends with the number
    ANOTHER_DATAGRAM = 1  # the same, so that the fuzzer chooses it twice as often
    INCOMING_STREAM = 2  # from that address
    REPLY = 3  # on the stream that the number selects among those that the node has opened
    JOIN = 4  # the node starts to join that address
    TICK = 5  # the number is the time that passes, in sixteenths of a second


def _encode_swim_event(event: _SwimEvent, number: int, payload: bytes = b"") -> bytes:
    return bytes([event, number]) + len(payload).to_bytes(2, "big") + payload


def _decode_swim_events(data: bytes) -> Iterator[tuple[_SwimEvent, int, bytes]]:
    head_bytes = 4
    while len(data) >= head_bytes:
        event = _SwimEvent(data[0] % len(_SwimEvent))
        end = head_bytes + int.from_bytes(data[2:head_bytes], "big")
        yield event, data[1], data[head_bytes:end]
        data = data[end:]


def fuzz_swim(data: bytes) -> None:
    """Pass a series of events to a node. Whatever they are, it must still count itself as a member."""
    swim = Swim(LAN, LocalNode("me", "10.0.0.1", 7946), Random(1), security=PLAIN)
    now = 0.0
    swim.start(now)

    outgoing_streams = [1]  # a reply may come before the node has opened any stream
    incoming_stream = 0  # these have negative ids
    for event, number, payload in _decode_swim_events(data):
        peer = (f"10.0.0.{number}", 7946)
        match event:
            case _SwimEvent.DATAGRAM | _SwimEvent.ANOTHER_DATAGRAM:
                swim.receive_datagram(payload, peer, now)
            case _SwimEvent.INCOMING_STREAM:
                incoming_stream -= 1
                swim.streams.accepted(incoming_stream, peer, now)
                swim.streams.received(incoming_stream, payload, now)
            case _SwimEvent.REPLY:
                stream = outgoing_streams[number % len(outgoing_streams)]
                swim.streams.opened(stream)
                swim.streams.received(stream, payload, now)
            case _SwimEvent.JOIN:
                swim.join(number, [peer], now)
            case _SwimEvent.TICK:
                now += number / 16
                swim.tick(now)
        outgoing_streams += [effect.stream for effect in swim.take_effects() if isinstance(effect, OpenStream)]

    assert swim.local().state.takes_part
    assert swim.local() in swim.members()


def swim_seeds() -> list[bytes]:
    peer = 2  # at 10.0.0.2
    one_second = _encode_swim_event(_SwimEvent.TICK, 16)
    longest_tick = _encode_swim_event(_SwimEvent.TICK, 255)

    def datagram(payload: bytes) -> bytes:
        return _encode_swim_event(_SwimEvent.DATAGRAM, peer, payload)

    two_datagrams = [datagram(first) + datagram(second) + one_second for first, second in pairwise(_VALID_DATAGRAMS)]
    short_streams = [stream for stream in _VALID_STREAMS if len(stream) < 2000]  # others exceed the target's limit
    incoming_streams = [_encode_swim_event(_SwimEvent.INCOMING_STREAM, peer, stream) for stream in short_streams]
    serf_messages = [datagram(bytes([MessageType.USER]) + message) + longest_tick for message in _VALID_SERF_MESSAGES]

    # The node joins, learns of a member, and then waits in vain for that member's acks.
    no_tags = serf.encode_tags({})
    silent_member = NodeEntry(
        "m1", addr=bytes([10, 0, 1, 2]), port=7946, meta=no_tags, incarnation=1, state=PUSH_PULL.nodes[0].state
    )
    reply = encode_stream(PushPull(join=True, nodes=(silent_member,)))
    over_two_minutes = longest_tick * 9
    join = _encode_swim_event(_SwimEvent.JOIN, peer) + _encode_swim_event(_SwimEvent.REPLY, 0, reply) + over_two_minutes

    return [*two_datagrams, *incoming_streams, *serf_messages, join]


# -- The RPC of a Serf agent --------------------------------------------------
#
# A node can leave the gossip to a real `serf agent`, and send it commands over TCP. Each reply is a header in msgpack,
# with the sequence number of its request, and perhaps a body.

#: The requests that wait for replies. Their sequence numbers begin at 1.
_AGENT_REQUESTS = ("stream", "members", "join", "tags", "stats")


def _read_body_in_every_way(body: Any) -> None:
    for read in (rpc.read_user_event, rpc.read_members, rpc.read_agent_name):
        with suppress(WireError):
            read(body)


def fuzz_agent_rpc(data: bytes) -> None:
    """Decode a Serf agent's replies and events, which arrive in pieces."""
    piece_bytes, stream = _split_off_piece_size(data)
    conversation = rpc.AgentRpc()
    for command in _AGENT_REQUESTS:
        conversation.request(command, {})

    with suppress(WireError):
        for piece in split_into_pieces(stream, piece_bytes):
            for reply in conversation.feed(piece):
                if reply.body is not None:
                    _read_body_in_every_way(reply.body)


def agent_rpc_seeds() -> list[bytes]:
    def reply_to(command: str, *bodies: dict[str, Any]) -> bytes:
        header = {"Seq": 1 + _AGENT_REQUESTS.index(command), "Error": ""}
        reply = b"".join(msgpack.packb(part) for part in (header, *bodies))
        return _with_piece_size(piece_bytes=33, data=reply)  # any size that splits the longer replies

    member_row = {"Name": "n", "Addr": bytes(4), "Port": 7946, "Tags": {"a": "b"}, "Status": "alive"}
    return [
        reply_to("stream"),
        reply_to("stream", {"Event": "member-join", "Members": [member_row]}),
        reply_to("stream", {"Event": "user", "Name": "x", "Payload": b"y", "LTime": 3}),
        reply_to("members", {"Members": [member_row]}),
        reply_to("join", {"Num": 1}),
    ]
