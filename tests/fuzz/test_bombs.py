"""Invariant: no input makes a decoder use much more memory than its limits allow.

A *bomb* is a hand-made input that tries that: it decompresses to a huge size, announces a huge length, never ends, or
has many values that are small on the wire and large in memory. A decoder may accept or refuse it.
"""

import struct
import zlib
from collections.abc import Callable
from contextlib import suppress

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
from tests.fuzz.hostile_bytes import (
    ALIVE,
    ARRAY_16,
    ARRAY_32,
    ARRAY_OF_ONE,
    EMPTY_ARRAY,
    EMPTY_MAP,
    ENCRYPTED,
    LARGEST_LENGTH,
    MAP_32,
    MAP_OF_ONE,
    PUSH_PULL,
    SERF_STATE,
    SERF_TAGS,
    STRING_32,
    USER,
    start_of_field,
)
from tests.fuzz.pieces import split_into_pieces
from tests.gossip.wire.compression import compress, compressed
from tests.gossip.wire.encryption import encryption
from tests.memory import growth

#: The limit for one message in these tests.
LIMIT_BYTES = 1 << 20
LIMITS = StreamLimits(nodes=1000, message_bytes=LIMIT_BYTES, compressed_bytes=LIMIT_BYTES)
WITH_KEY = Security(encryption())
PIECE_BYTES = 1 << 16


def decode_datagram(data: bytes) -> None:
    for part in codec.unpack(data):
        codec.decode(part)


def decode_stream_without_and_with_key(data: bytes) -> None:
    for security in (PLAIN, WITH_KEY):
        decoder = StreamDecoder(LIMITS, security=security)
        with suppress(WireError):
            for piece in split_into_pieces(data, PIECE_BYTES):
                decoder.feed(piece)


def encrypt_and_decode_stream(data: bytes) -> None:
    StreamDecoder(LIMITS, security=WITH_KEY).feed(WITH_KEY.wrap_stream(data))


def decode_agents_reply(data: bytes) -> None:
    conversation = AgentRpc()
    conversation.request("members", {})
    for piece in split_into_pieces(data, PIECE_BYTES):
        list(conversation.feed(piece))


def decode_filters(data: bytes) -> None:
    list(antientropy.decode_filters(data))


def empty_arrays(count: int) -> bytes:
    """Each takes one byte on the wire and 56 in memory."""
    return EMPTY_ARRAY * count


ZEROS = bytes(40 << 20)
INFLATES_TO_TWICE_THE_LIMIT = compressed(USER + bytes(2 * LIMIT_BYTES))
INFLATES_TO_A_FULL_DATAGRAM = compressed(USER + bytes(60_000))
ALIVE_UP_TO_ITS_NAME = ALIVE + start_of_field("Node")
STATE_UP_TO_ITS_EVENTS = SERF_STATE + start_of_field("Events")
AGENTS_HEADER = msgpack.packb({"Seq": 1, "Error": ""})
FILTER_HEAD = bytes([14, 4])
FILTERS_HEAD = b"\x01"  # the version of the format

BOMBS_BY_DECODER: dict[Callable[[bytes], object], dict[str, bytes]] = {
    decode_datagram: {
        "compressed datagram": INFLATES_TO_TWICE_THE_LIMIT,
        "datagram with many compressed ones": codec.pack([INFLATES_TO_A_FULL_DATAGRAM] * 255),
        "compressed datagrams in a compressed datagram": compressed(codec.pack([INFLATES_TO_A_FULL_DATAGRAM] * 90)),
        "array with a false length": ALIVE_UP_TO_ITS_NAME + ARRAY_32 + LARGEST_LENGTH,
        "map with a false length": ALIVE + MAP_32 + LARGEST_LENGTH,
        "bytes with a false length": ALIVE_UP_TO_ITS_NAME + STRING_32 + LARGEST_LENGTH,
        "nested arrays": ALIVE_UP_TO_ITS_NAME + ARRAY_OF_ONE * 60_000,
        "many empty arrays": ALIVE_UP_TO_ITS_NAME + ARRAY_16 + struct.pack(">H", 1024) + empty_arrays(1024),
    },
    decode_stream_without_and_with_key: {
        "compressed stream": INFLATES_TO_TWICE_THE_LIMIT,
        "stream that is compressed twice": compressed(INFLATES_TO_TWICE_THE_LIMIT),
        "push/pull with a false number of members": PUSH_PULL + pack({"Nodes": 2**31}) + bytes(LIMIT_BYTES),
        "push/pull with empty members": PUSH_PULL + pack({"Nodes": 1000}) + EMPTY_MAP * LIMIT_BYTES,
        "push/pull with a false length of the user state": PUSH_PULL + pack({"UserStateLen": 2**31}) + bytes(2 << 20),
        "user message without an end": USER + pack({"UserMsgLen": LIMIT_BYTES}) + ZEROS,
        "map key with a false length": PUSH_PULL + MAP_OF_ONE + STRING_32 + LARGEST_LENGTH + ZEROS,
        "encrypted message with a false length": ENCRYPTED + LARGEST_LENGTH + ZEROS,
        "zeros": ZEROS,
    },
    encrypt_and_decode_stream: {"encrypted compressed stream": INFLATES_TO_TWICE_THE_LIMIT},
    serf.decode_serf: {
        "many empty events": STATE_UP_TO_ITS_EVENTS + ARRAY_32 + struct.pack(">I", 65_535) + empty_arrays(65_535),
        "events with a false length": STATE_UP_TO_ITS_EVENTS + ARRAY_32 + LARGEST_LENGTH,
    },
    serf.decode_tags: {"tags with a false length": SERF_TAGS + MAP_32 + LARGEST_LENGTH},
    decode_agents_reply: {
        "agent's reply without an end": AGENTS_HEADER + STRING_32 + struct.pack(">I", 2**31 - 1) + ZEROS,
        "agent's array with a false length": AGENTS_HEADER + ARRAY_32 + LARGEST_LENGTH,
    },
    Bloom.decode: {"compressed filter": FILTER_HEAD + zlib.compress(ZEROS)},
    decode_filters: {
        "compressed filters": FILTERS_HEAD + zlib.compress(ZEROS),
        "compressed filters with a false length": FILTERS_HEAD + LARGEST_LENGTH + zlib.compress(ZEROS),
    },
}
CASES = [
    pytest.param(decode, bomb, id=name) for decode, bombs in BOMBS_BY_DECODER.items() for name, bomb in bombs.items()
]


@pytest.mark.parametrize(("decode", "bomb"), CASES)
def test_a_bomb_takes_only_a_small_multiple_of_the_limit(decode: Callable[[bytes], object], bomb: bytes) -> None:
    # The RPC of a Serf agent has a limit of its own.
    allowed_bytes = 3 * MAX_OBJECT_BYTES if decode is decode_agents_reply else 6 * LIMIT_BYTES

    def decode_or_refuse() -> None:
        with suppress(WireError, DirectoryError):
            decode(bomb)

    assert growth(decode_or_refuse) < allowed_bytes


def test_large_messages_within_the_limits_are_accepted() -> None:
    """This shows that the bombs are not harmless merely because the decoders refuse everything large."""
    push_pull = PushPull(join=False, nodes=(), user_state=bytes(LIMIT_BYTES // 2))
    zeros = bytes(LIMIT_BYTES // 8)

    assert StreamDecoder(LIMITS, security=PLAIN).feed(encode_stream(push_pull)) == push_pull
    assert lzw.decompress(compress(zeros), LIMIT_BYTES) == zeros
