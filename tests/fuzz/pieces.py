"""Splits an input, as TCP may, for the decoders that read from a stream."""

from collections.abc import Iterator
from typing import Literal

from gossip.errors import WireError
from gossip.wire.messages import Message
from gossip.wire.security import Security
from gossip.wire.stream import StreamDecoder, StreamLimits


def split_into_pieces(data: bytes, piece_bytes: int) -> Iterator[bytes]:
    for start in range(0, len(data), piece_bytes):
        yield data[start : start + piece_bytes]


def read_stream_in_pieces(
    data: bytes, limits: StreamLimits, security: Security, *, piece_bytes: int
) -> Message | Literal["refused"] | None:
    """Return the gossip message in a stream, "refused" if it is invalid, or None if it is incomplete."""
    decoder = StreamDecoder(limits, security=security)
    message = None
    try:
        for piece in split_into_pieces(data, piece_bytes):
            message = decoder.feed(piece) or message
    except WireError:
        return "refused"
    return message
