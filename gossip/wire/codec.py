"""Converts between memberlist's messages and bytes, and packs messages into datagrams.

The layers of a datagram are, from the outside in: encryption, CRC, compression, compound, message. Each may be
missing, and none is repeated. `security` handles the first two. We send no CRC and compress nothing: every receiver
accepts such packets, and compression would take more CPU time than the rest of the protocol.

`stream` has the messages that exist only on streams, and `serf` those of Serf. Source: memberlist `net.go`, `util.go`,
protocol versions 1 to 5.
"""

import struct
import zlib
from collections.abc import Callable, Sequence
from enum import IntEnum

from gossip.errors import WireError
from gossip.wire import lzw, messages
from gossip.wire.fields import Fields, Layout, MessageTable, get, raw, uint8, unpack_fields
from gossip.wire.messages import Message, NodeEntry, UserMessage


class MessageType(IntEnum):
    """The first byte of a message. COMPOUND, COMPRESSED, ENCRYPTED and CRC contain other messages."""

    PING = 0
    INDIRECT_PING = 1
    ACK = 2
    SUSPECT = 3
    ALIVE = 4
    DEAD = 5
    PUSH_PULL = 6
    COMPOUND = 7
    USER = 8
    COMPRESSED = 9
    ENCRYPTED = 10
    NACK = 11
    CRC = 12
    ERROR = 13


MESSAGES = MessageTable(
    {
        MessageType.PING: messages.Ping,
        MessageType.INDIRECT_PING: messages.IndirectPing,
        MessageType.ACK: messages.Ack,
        MessageType.SUSPECT: messages.Suspect,
        MessageType.ALIVE: messages.Alive,
        MessageType.DEAD: messages.Dead,
        MessageType.NACK: messages.Nack,
        MessageType.ERROR: messages.ErrorReply,
    }
)
#: Converts between a `NodeEntry`, which is a member in a push/pull, and its map.
ENTRY = Layout(NodeEntry)

#: A compound has one byte for the number of messages.
MAX_COMPOUND = 255
#: Maximum size of a datagram after decompression. Senders compress at most what fits into an uncompressed datagram.
_MAX_CONTENT_BYTES = 1 << 16
_COMPOUND, _COMPRESSED, _CRC = (
    bytes((kind,)) for kind in (MessageType.COMPOUND, MessageType.COMPRESSED, MessageType.CRC)
)
_CRC_HEAD = struct.Struct(">BI")


def encode(message: Message) -> bytes:
    """Encode a message. A `PushPull` needs `encode_push_pull`, and a `UserMessage` has another format on streams."""
    if isinstance(message, UserMessage):
        return bytes((MessageType.USER,)) + message.payload
    return MESSAGES.encode(message)


def decode(data: bytes) -> Message:
    """Decode one of the messages that `unpack` returns. Raises `WireError`."""
    if data[:1] == bytes((MessageType.USER,)):
        return UserMessage(data[1:])
    message: Message = MESSAGES.decode(data)
    return message


def pack(parts: Sequence[bytes]) -> bytes:
    """Return a datagram with up to `MAX_COMPOUND` encoded messages."""
    if len(parts) == 1:
        return parts[0]
    head = struct.pack(f">BB{len(parts)}H", MessageType.COMPOUND, len(parts), *map(len, parts))
    return head + b"".join(parts)


def unpack(data: bytes, may_decompress: Callable[[int], bool] = lambda _size: True) -> list[bytes]:
    """Return the encoded messages in a datagram, in order.

    If a compound is truncated, return its complete messages. `may_decompress` is called with the size of compressed
    data, and decides whether to decompress it. Raises `WireError`, also if the decompressed data is larger than 64 KiB.
    """
    if data[:1] == _CRC:
        data = _checked(data)
    if data[:1] == _COMPRESSED:
        if not may_decompress(len(data)):
            raise WireError("too much compressed data in a short time")
        data = lzw.decompress(compressed_content(unpack_fields(memoryview(data)[1:])), _MAX_CONTENT_BYTES)
    parts = _parts(data) if data[:1] == _COMPOUND else [data]
    return [part for part in parts if part]


def compressed_content(fields: Fields) -> bytes:
    """Return the LZW data in the map of a compressed message. Raises `WireError`."""
    if algorithm := get(fields, b"Algo", uint8):
        raise WireError(f"compression algorithm {algorithm} is unknown, only 0 (LZW) exists")
    return get(fields, b"Buf", raw)


def _checked(data: bytes) -> bytes:
    """Return the content after the CRC. Raises `WireError` if the CRC is wrong."""
    if len(data) < _CRC_HEAD.size:
        raise WireError(f"a message with CRC has at least {_CRC_HEAD.size} bytes, this one {len(data)}")
    _, expected = _CRC_HEAD.unpack_from(data)
    content = data[_CRC_HEAD.size :]
    actual = zlib.crc32(content)
    if actual != expected:
        raise WireError(f"CRC is {actual:08x}, the sender computed {expected:08x}")
    return content


def _parts(data: bytes) -> list[bytes]:
    """Return the messages in a compound."""
    count = data[1] if len(data) > 1 else 0
    start = 2 + 2 * count
    if len(data) < start:
        raise WireError(f"a compound of {count} messages has a header of {start} bytes, but this one has {len(data)}")
    parts = []
    for (length,) in struct.iter_unpack(">H", data[2:start]):
        if start + length > len(data):
            break  # truncated on the network
        parts.append(data[start : start + length])
        start += length
    return parts
