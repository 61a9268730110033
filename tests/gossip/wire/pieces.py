"""Feeds a decoder in pieces, since TCP may split a stream at any byte."""

from gossip.wire.messages import Message
from gossip.wire.stream import StreamDecoder


def feed_in_pieces(decoder: StreamDecoder, data: bytes, *, piece_bytes: int) -> list[Message | None]:
    """Return what the decoder returns for each piece: the message if that piece completes it, and otherwise None."""
    return [decoder.feed(data[start : start + piece_bytes]) for start in range(0, len(data), piece_bytes)]
