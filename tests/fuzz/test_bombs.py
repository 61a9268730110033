"""Invariant: no input makes a decoder use much more memory than its limits allow."""

import struct
import tracemalloc
import zlib
from collections.abc import Callable

import msgpack
import pytest

from app.directory import DirectoryError, antientropy
from app.directory.bloom import Bloom
from gossip.errors import WireError
from gossip.serf_agent.rpc import MAX_OBJECT_BYTES, AgentRpc
from gossip.wire import codec, lzw, serf
from gossip.wire.fields import pack
from gossip.wire.messages import PushPull
from gossip.wire.security import PLAIN, Security
from gossip.wire.stream import StreamDecoder, StreamLimits
from lab.fakes.streams import encode_stream
from tests.gossip.wire.compression import compress, compressed
from tests.gossip.wire.encryption import encryption

#: The limit for one message in these tests.
LIMIT_BYTES = 1 << 20
ALLOWED_BYTES = 6 * LIMIT_BYTES
LIMITS = StreamLimits(nodes=1000, message_bytes=LIMIT_BYTES, compressed_bytes=LIMIT_BYTES)
SEALED = Security(encryption())


def compressed_zeros(kind: int, count: int) -> bytes:
    return compressed(bytes((kind,)) + bytes(count))


def many_empty(opening: bytes, count: int) -> bytes:
    """Return a field with `count` empty arrays. Each takes one byte on the wire and 56 in memory."""
    return b"\x81\xa4Node" + opening + b"\x90" * count


def datagram(data: bytes) -> None:
    for part in codec.unpack(data):
        codec.decode(part)


def stream(data: bytes) -> None:
    for decoder in (StreamDecoder(LIMITS, security=PLAIN), StreamDecoder(LIMITS, security=SEALED)):
        try:
            for at in range(0, len(data), 1 << 16):
                decoder.feed(data[at : at + (1 << 16)])
        except WireError:
            pass


def sealed_stream(data: bytes) -> None:
    StreamDecoder(LIMITS, security=SEALED).feed(SEALED.wrap_stream(data))


def agent(data: bytes) -> None:
    conversation = AgentRpc()
    conversation.request("members", {})
    for at in range(0, len(data), 1 << 16):
        list(conversation.feed(data[at : at + (1 << 16)]))


def filters(data: bytes) -> None:
    list(antientropy.decode_filters(data))


ZEROS = bytes(40 << 20)
TWICE_THE_LIMIT = compressed_zeros(8, 2 * LIMIT_BYTES)
A_DATAGRAM = compressed_zeros(8, 60_000)
ARRAY_32, MAP_32, RAW_32 = b"\xdd\xff\xff\xff\xff", b"\xdf\xff\xff\xff\xff", b"\xdb\xff\xff\xff\xff"
BOMBS: dict[str, tuple[Callable[[bytes], object], bytes]] = {
    "compressed datagram": (datagram, TWICE_THE_LIMIT),
    "datagram with many compressed ones": (datagram, codec.pack([A_DATAGRAM] * 255)),
    "compressed datagrams in a compressed datagram": (datagram, compressed(codec.pack([A_DATAGRAM] * 90))),
    "array with a false length": (datagram, b"\x04\x81\xa4Node" + ARRAY_32),
    "map with a false length": (datagram, b"\x04" + MAP_32),
    "bytes with a false length": (datagram, b"\x04\x81\xa4Node" + RAW_32),
    "nested arrays": (datagram, b"\x04\x81\xa4Node" + b"\x91" * 60_000),
    "many empty arrays": (datagram, b"\x04" + many_empty(b"\xdc\x04\x00", 1024)),
    "compressed stream": (stream, TWICE_THE_LIMIT),
    "encrypted compressed stream": (sealed_stream, TWICE_THE_LIMIT),
    "stream that is compressed twice": (stream, compressed(TWICE_THE_LIMIT)),
    "push/pull with a false number of members": (stream, b"\x06" + pack({"Nodes": 2**31}) + ZEROS[: 1 << 20]),
    "push/pull with empty members": (stream, b"\x06" + pack({"Nodes": 1000}) + b"\x80" * (1 << 20)),
    "push/pull with a false length of the user state": (
        stream,
        b"\x06" + pack({"UserStateLen": 2**31}) + ZEROS[: 2 << 20],
    ),
    "user message without an end": (stream, b"\x08" + pack({"UserMsgLen": LIMIT_BYTES}) + ZEROS),
    "map key with a false length": (stream, b"\x06\x81" + RAW_32 + ZEROS),
    "encrypted message with a false length": (stream, b"\x0a\xff\xff\xff\xff" + ZEROS),
    "zeros": (stream, ZEROS),
    "many empty events": (serf.decode_serf, b"\x02\x81\xa6Events\xdd\x00\x00\xff\xff" + b"\x90" * 0xFFFF),
    "events with a false length": (serf.decode_serf, b"\x02\x81\xa6Events" + ARRAY_32),
    "tags with a false length": (serf.decode_tags, b"\xff" + MAP_32),
    "agent's reply without an end": (agent, msgpack.packb({"Seq": 1, "Error": ""}) + b"\xdb\x7f\xff\xff\xff" + ZEROS),
    "agent's array with a false length": (agent, msgpack.packb({"Seq": 1, "Error": ""}) + ARRAY_32),
    "compressed filter": (Bloom.decode, bytes((14, 4)) + zlib.compress(ZEROS)),
    "compressed filters": (filters, b"\x01" + zlib.compress(ZEROS)),
    "compressed filters with a false length": (filters, b"\x01" + struct.pack(">I", 2**32 - 1) + zlib.compress(ZEROS)),
}


@pytest.mark.parametrize("name", BOMBS)
def test_memory_is_bounded(name: str) -> None:
    """No decoder needs more than a small multiple of the limit for a message."""
    decode, data = BOMBS[name]
    tracemalloc.start()
    try:
        tracemalloc.reset_peak()
        before, _ = tracemalloc.get_traced_memory()
        try:
            decode(data)
        except (WireError, DirectoryError):
            pass
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    allowed = 3 * MAX_OBJECT_BYTES if decode is agent else ALLOWED_BYTES
    assert peak - before < allowed, f"{peak - before} bytes for an input of {len(data)}"


def test_message_within_the_limits() -> None:
    """Messages within the limits are accepted. So the inputs above are refused only because of their size."""
    message = PushPull(False, (), bytes(LIMIT_BYTES // 2))
    assert StreamDecoder(LIMITS, security=PLAIN).feed(encode_stream(message)) == message
    assert lzw.decompress(compress(bytes(LIMIT_BYTES // 8)), LIMIT_BYTES) == bytes(LIMIT_BYTES // 8)
