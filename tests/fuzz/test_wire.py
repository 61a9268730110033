"""Invariant: for any bytes, a wire decoder returns a value or raises WireError. It can decode what we encode."""

from collections.abc import Callable

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.errors import WireError
from gossip.wire import codec, lzw, serf
from gossip.wire.keyring import ClusterKey
from gossip.wire.messages import Alive, NodeEntry, PushPull, UserEvent, WireState
from gossip.wire.security import PLAIN, Security
from gossip.wire.stream import StreamDecoder, StreamLimits
from lab.fakes.streams import encode_stream
from tests.gossip.wire.compression import compress
from tests.gossip.wire.encryption import KEYS, encryption

FIELD_NAMES = st.sampled_from(
    """
    SeqNo Node SourceAddr SourcePort Target Port Nack Payload Incarnation From Addr Meta Vsn Nodes UserStateLen Join
    Name State UserMsgLen Error Algo Buf LTime Prune StatusLTimes LeftMembers EventLTime Events QueryLTime CC ID Filters
    Flags RelayFactor Timeout DestAddr DestName IP
    """.split()  # noqa: SIM905 (forty quoted names would hide the list)
)
VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.binary(max_size=20)
    | st.text(max_size=9),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=4) | FIELD_NAMES, inner, max_size=4),
    max_leaves=8,
)
#: Bytes that look like a message: a type byte and a map with known names and any values, perhaps with more data after
#: it.
PLAUSIBLE = st.builds(
    lambda kind, fields, new_format, junk: bytes((kind,)) + msgpack.packb(fields, use_bin_type=new_format) + junk,
    st.integers(0, 14),
    st.dictionaries(FIELD_NAMES, VALUES, max_size=8),
    st.booleans(),
    st.binary(max_size=20),
)
BYTES = st.binary(max_size=200) | PLAUSIBLE
NAMES = st.text(st.characters(codec="utf-8"), min_size=1, max_size=40)
ADDRESSES = st.binary(min_size=4, max_size=4)
META = st.binary(max_size=100)

KEY = encryption()

SMALL = StreamLimits(nodes=100, message_bytes=1 << 16)


def all_leaves(data: bytes) -> None:
    for message in codec.unpack(data):
        codec.decode(message)


def sealed_leaves(data: bytes) -> None:
    for part in codec.unpack(KEY.decrypt(data)):
        codec.decode(part)


def leaves_of_sealed(data: bytes) -> None:
    sealed_leaves(KEY.encrypt(data))


def limited_lzw(data: bytes) -> None:
    assert len(lzw.decompress(data, 10_000)) <= 10_000


@pytest.mark.parametrize(
    "decoder",
    [
        codec.decode,
        codec.unpack,
        all_leaves,
        sealed_leaves,
        leaves_of_sealed,
        serf.decode_serf,
        serf.filter_names,
        serf.decode_tags,
        limited_lzw,
    ],
)
@given(BYTES)
def test_a_decoder_returns_or_raises_wire_error(decoder: Callable[[bytes], object], data: bytes) -> None:
    """For any bytes, a decoder returns a value or raises `WireError`."""
    try:
        decoder(data)
    except WireError:
        pass


def outcome(data: bytes, step: int, security: Security) -> object:
    """Return the message of a stream that arrives in pieces of `step` bytes. Return `WireError` if it is refused, and
    None if it is incomplete.
    """
    decoder = StreamDecoder(SMALL, security=security)
    message = None
    try:
        for at in range(0, len(data), step):
            message = decoder.feed(data[at : at + step]) or message
    except WireError:
        return WireError
    return message


@pytest.mark.parametrize("security", [PLAIN, Security(KEY)])
@given(BYTES, st.booleans(), st.integers(1, 7))
def test_stream_in_pieces(security: Security, data: bytes, ours: bool, step: int) -> None:
    """The result does not depend on how a stream is split, with or without encryption."""
    if ours:
        data = security.wrap_stream(data)
    assert outcome(data, len(data) + 1, security) == outcome(data, step, security)


@given(st.binary(max_size=2000), st.binary(max_size=40), st.sampled_from(KEYS))
def test_encrypt_and_decrypt(message: bytes, associated: bytes, key: ClusterKey) -> None:
    """Only a keyring with the right key can decrypt a message, and only with the same associated data."""
    data = encryption(key).encrypt(message, associated)
    assert encryption(*KEYS).decrypt(data, associated) == message
    others = [other for other in KEYS if other != key]
    for opener, context in ((encryption(*others), associated), (encryption(key), associated + b"x")):
        with pytest.raises(WireError):
            opener.decrypt(data, context)


@given(st.binary(max_size=200), st.integers(0), st.integers(1, 255))
def test_changed_message_is_refused(message: bytes, at: int, change: int) -> None:
    """An encrypted message with a changed byte is refused."""
    data = bytearray(KEY.encrypt(message))
    data[at % len(data)] ^= change
    with pytest.raises(WireError):
        KEY.decrypt(bytes(data))


@given(st.binary(max_size=3000) | st.builds(bytes.__mul__, st.binary(max_size=7), st.integers(0, 5000)))
def test_lzw_round_trip(data: bytes) -> None:
    """Compressing and decompressing with LZW gives the same data. A limit of exactly the data's length is enough."""
    assert lzw.decompress(compress(data), len(data)) == data


@given(st.lists(st.binary(min_size=1, max_size=300).filter(lambda m: m[0] not in (7, 9, 12)), min_size=1, max_size=30))
def test_packed_messages_are_unpacked(messages: list[bytes]) -> None:
    """The messages of a datagram come back in order."""
    assert codec.unpack(codec.pack(messages)) == messages


@given(st.integers(0, 2**32 - 1), NAMES, ADDRESSES, st.integers(0, 65535), META)
def test_alive_round_trip(incarnation: int, name: str, addr: bytes, port: int, meta: bytes) -> None:
    """Any valid `Alive` is decoded as it was encoded."""
    message = Alive(incarnation, name, addr, port, meta)
    assert codec.decode(codec.encode(message)) == message


@given(
    st.lists(
        st.builds(
            NodeEntry, NAMES, ADDRESSES, st.integers(0, 65535), META, st.integers(0, 9), st.sampled_from(WireState)
        )
    )
)
def test_push_pull_round_trip(nodes: list[NodeEntry]) -> None:
    """Any member table is decoded as it was encoded."""
    message = PushPull(False, tuple(nodes), b"state")
    assert StreamDecoder(security=PLAIN).feed(encode_stream(message)) == message


@given(st.integers(0, 2**64 - 1), NAMES, st.binary(max_size=500), st.booleans())
def test_user_event_round_trip(ltime: int, name: str, payload: bytes, coalesce: bool) -> None:
    """Any event is decoded as it was encoded."""
    message = UserEvent(ltime, name, payload, coalesce)
    assert serf.decode_serf(serf.encode_serf(message)) == message


@given(st.dictionaries(NAMES, NAMES, max_size=4))
def test_tags_round_trip(tags: dict[str, str]) -> None:
    """Any small set of tags is decoded as it was encoded."""
    assert serf.decode_tags(serf.encode_tags({key[:20]: value[:20] for key, value in tags.items()})) == {
        key[:20]: value[:20] for key, value in tags.items()
    }
