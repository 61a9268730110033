"""The decoders of the gossip protocol survive any bytes, and read back whatever our encoders write.

Nodes find each other with the protocol of HashiCorp's Serf. A message is a byte for its type, followed by a map in
msgpack. It travels in a UDP *datagram*, perhaps packed together with others, or over a TCP *stream*. Either can be
compressed with LZW, and encrypted with the cluster's key. A *member* of the cluster has that key, and a stranger has
not. A decoder refuses invalid input with `WireError`. Any other exception is a bug, and fails the test.
"""

from collections.abc import Callable
from contextlib import suppress

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import WireError
from gossip.wire import codec, lzw, serf
from gossip.wire.codec import MessageType
from gossip.wire.keyring import ClusterKey
from gossip.wire.messages import Alive, NodeEntry, PushPull, UserEvent, WireState
from gossip.wire.security import PLAIN, Security
from gossip.wire.stream import StreamDecoder, StreamLimits
from lab.fakes.streams import encode_stream
from tests.fuzz.pieces import read_stream_in_pieces
from tests.gossip.wire.compression import compress
from tests.gossip.wire.encryption import KEYS, encryption

#: The names that the protocol's messages have in their maps.
FIELD_NAMES = st.sampled_from(
    """
    SeqNo Node SourceAddr SourcePort Target Port Nack Payload Incarnation From Addr Meta Vsn Nodes UserStateLen Join
    Name State UserMsgLen Error Algo Buf LTime Prune StatusLTimes LeftMembers EventLTime Events QueryLTime CC ID Filters
    Flags RelayFactor Timeout DestAddr DestName IP
    """.split()  # noqa: SIM905 (forty quoted names would hide the list)
)
MSGPACK_VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.binary(max_size=20)
    | st.text(max_size=9),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=4) | FIELD_NAMES, inner, max_size=4),
    max_leaves=8,
)
#: Random bytes are refused at once. These get further: a type byte, a map with known names, and perhaps some junk.
PLAUSIBLE_MESSAGES = st.builds(
    lambda kind, fields, new_format, junk: bytes((kind,)) + msgpack.packb(fields, use_bin_type=new_format) + junk,
    st.integers(0, 14),  # the types 0 to 13, and an unknown one
    st.dictionaries(FIELD_NAMES, MSGPACK_VALUES, max_size=8),
    st.booleans(),
    st.binary(max_size=20),
)
BYTES = st.binary(max_size=200) | PLAUSIBLE_MESSAGES
NAMES = st.text(st.characters(codec="utf-8"), min_size=1, max_size=40)
ADDRESSES = st.binary(min_size=4, max_size=4)
PORTS = st.integers(0, 65535)
#: A member's encoded tags, which are its labels.
META = st.binary(max_size=100)

#: Encrypts and decrypts with the first of `KEYS`.
KEYRING = encryption()
SMALL_LIMITS = StreamLimits(nodes=100, message_bytes=1 << 16)


# -- Any bytes give a value or a `WireError` ----------------------------------


def decode_datagram(data: bytes) -> None:
    for message in codec.unpack(data):
        codec.decode(message)


def decrypt_and_decode_datagram(data: bytes) -> None:
    decode_datagram(KEYRING.decrypt(data))


def decode_datagram_of_a_member(data: bytes) -> None:
    """Random bytes fail at the decryption, so these are encrypted properly to reach the code behind it."""
    decrypt_and_decode_datagram(KEYRING.encrypt(data))


def decompress_within_a_limit(data: bytes) -> None:
    assert len(lzw.decompress(data, 10_000)) <= 10_000


@pytest.mark.parametrize(
    "decoder",
    [
        codec.decode,
        codec.unpack,
        decode_datagram,
        decrypt_and_decode_datagram,
        decode_datagram_of_a_member,
        serf.decode_serf,
        serf.filter_names,
        serf.decode_tags,
        decompress_within_a_limit,
    ],
)
@given(BYTES)
def test_a_decoder_returns_or_raises_wire_error(decoder: Callable[[bytes], object], data: bytes) -> None:
    with suppress(WireError):
        decoder(data)


@pytest.mark.parametrize("security", [PLAIN, Security(KEYRING)], ids=["plain", "encrypted"])
@given(data=BYTES, is_from_a_member=st.booleans(), piece_bytes=st.integers(1, 7))
def test_the_result_does_not_depend_on_how_a_stream_is_split(
    security: Security, data: bytes, is_from_a_member: bool, piece_bytes: int
) -> None:
    if is_from_a_member:
        data = security.wrap_stream(data)

    at_once = read_stream_in_pieces(data, SMALL_LIMITS, security, piece_bytes=len(data) + 1)
    in_pieces = read_stream_in_pieces(data, SMALL_LIMITS, security, piece_bytes=piece_bytes)

    assert in_pieces == at_once


# -- Only an unchanged message can be decrypted -------------------------------


@given(st.binary(max_size=2000), st.binary(max_size=40), st.sampled_from(KEYS))
def test_decrypting_needs_the_right_key_and_the_same_associated_data(
    message: bytes, associated: bytes, key: ClusterKey
) -> None:
    """*Associated data*, such as a stream's header, is not encrypted, but is protected against changes."""
    data = encryption(key).encrypt(message, associated)
    other_keys = [other for other in KEYS if other != key]

    assert encryption(*KEYS).decrypt(data, associated) == message
    with pytest.raises(WireError):
        encryption(*other_keys).decrypt(data, associated)
    with pytest.raises(WireError):
        encryption(key).decrypt(data, associated + b"x")


@given(st.binary(max_size=200), st.integers(0), st.integers(1, 255))
def test_an_encrypted_message_with_a_changed_byte_is_refused(message: bytes, position: int, flipped_bits: int) -> None:
    data = bytearray(KEYRING.encrypt(message))
    data[position % len(data)] ^= flipped_bits

    with pytest.raises(WireError):
        KEYRING.decrypt(bytes(data))


# -- Decoding undoes encoding -------------------------------------------------

#: These compress well, unlike random bytes.
REPETITIVE_BYTES = st.builds(lambda unit, count: unit * count, st.binary(max_size=7), st.integers(0, 5000))


@given(st.binary(max_size=3000) | REPETITIVE_BYTES)
def test_decompressing_undoes_compressing(data: bytes) -> None:
    tightest_limit = len(data)

    assert lzw.decompress(compress(data), tightest_limit) == data


#: `unpack` would also open a message of these types.
CONTAINER_TYPES = (MessageType.COMPOUND, MessageType.COMPRESSED, MessageType.CRC)
SIMPLE_MESSAGES = st.binary(min_size=1, max_size=300).filter(lambda message: message[0] not in CONTAINER_TYPES)


@given(st.lists(SIMPLE_MESSAGES, min_size=1, max_size=30))
def test_packed_messages_are_unpacked_in_order(messages: list[bytes]) -> None:
    assert codec.unpack(codec.pack(messages)) == messages


@given(st.integers(0, 2**32 - 1), NAMES, ADDRESSES, PORTS, META)
def test_any_alive_message_is_decoded_as_it_was_encoded(
    incarnation: int, name: str, addr: bytes, port: int, meta: bytes
) -> None:
    message = Alive(incarnation, name, addr, port, meta)
    assert codec.decode(codec.encode(message)) == message


MEMBER_ROWS = st.builds(
    NodeEntry,
    name=NAMES,
    addr=ADDRESSES,
    port=PORTS,
    meta=META,
    incarnation=st.integers(0, 9),
    state=st.sampled_from(WireState),
)


@given(st.lists(MEMBER_ROWS))
def test_any_member_table_is_decoded_as_it_was_encoded(nodes: list[NodeEntry]) -> None:
    message = PushPull(join=False, nodes=tuple(nodes), user_state=b"state")
    assert StreamDecoder(security=PLAIN).feed(encode_stream(message)) == message


@given(st.integers(0, 2**64 - 1), NAMES, st.binary(max_size=500), st.booleans())
def test_any_user_event_is_decoded_as_it_was_encoded(ltime: int, name: str, payload: bytes, coalesce: bool) -> None:
    message = UserEvent(ltime, name, payload, coalesce)
    assert serf.decode_serf(serf.encode_serf(message)) == message


@given(st.dictionaries(NAMES, NAMES, max_size=4))
def test_any_small_set_of_tags_is_decoded_as_it_was_encoded(tags: dict[str, str]) -> None:
    short_tags = {key[:20]: value[:20] for key, value in tags.items()}  # all tags together have a size limit

    assert serf.decode_tags(serf.encode_tags(short_tags)) == short_tags
