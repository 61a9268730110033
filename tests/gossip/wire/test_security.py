"""Encryption, compared with recorded bytes; messages of other clusters are refused."""

import pytest

from gossip.errors import Foreign, WireError
from gossip.wire import codec
from gossip.wire.keyring import OVERHEAD_BYTES, Keyring
from gossip.wire.messages import Ping, SerfQuery, UserMessage
from gossip.wire.security import PLAIN, Security
from gossip.wire.serf import decode_serf
from gossip.wire.stream import StreamDecoder
from lab.fakes.streams import encode_stream
from tests.golden.files import golden, golden_names
from tests.gossip.wire.encryption import GOLDEN_KEY, KEYS, encryption

MESSAGE = b"\x08message"
DATAGRAMS = golden_names("serf-0.9.4-encrypted/datagram")
STREAMS = golden_names("serf-0.9.4-encrypted/stream")


def again(data: bytes) -> Keyring:
    """Return a keyring that uses the nonce of a recorded message."""
    return Keyring([GOLDEN_KEY], lambda size: data[1 : 1 + size])


@pytest.mark.parametrize("name", DATAGRAMS)
def test_stock_datagrams(name: str) -> None:
    """A recorded datagram is decrypted. Encrypted again with the same nonce, it has the same bytes."""
    data = golden(name)
    message = encryption(GOLDEN_KEY).decrypt(data)
    assert len(data) - len(message) == OVERHEAD_BYTES
    assert again(data).encrypt(message) == data


@pytest.mark.parametrize("name", DATAGRAMS)
def test_content_of_stock_datagrams(name: str) -> None:
    """A decrypted datagram has the messages that its file is named after."""
    kinds = {"ping": 0, "indirect_ping": 1, "suspect": 3, "alive": 4, "dead": 5}
    words = name.partition("datagram-")[2].replace("indirect-ping", "indirect_ping").split("-")
    leaves = [kinds.get(word, 8) for word in words if word not in ("crc", "compound", "compressed")]
    assert [message[0] for message in codec.unpack(encryption(GOLDEN_KEY).decrypt(golden(name)))] == leaves


@pytest.mark.parametrize("name", STREAMS)
def test_stock_streams(name: str) -> None:
    """A recorded stream is decrypted. Encrypted again with the same nonce, it has the same bytes."""
    data = golden(name)
    message = Security(encryption(GOLDEN_KEY)).decrypt_stream(data[5:])
    assert Security(again(data[5:])).wrap_stream(message) == data


def test_stock_key_query() -> None:
    """The recorded query of `serf keys -install` is decoded, so that it can be dropped by its name."""
    found = []
    for name in DATAGRAMS:
        for part in codec.unpack(encryption(GOLDEN_KEY).decrypt(golden(name))):
            message = codec.decode(part)
            if isinstance(message, UserMessage) and isinstance(query := decode_serf(message.payload), SerfQuery):
                found.append(query.name)
    assert "_serf_install-key" in found


def test_stock_ping() -> None:
    """A recorded ping is decrypted and decoded."""
    (part,) = codec.unpack(encryption(GOLDEN_KEY).decrypt(golden("serf-0.9.4-encrypted/datagram-ping")))
    message = codec.decode(part)
    assert isinstance(message, Ping)
    assert message.node == "ear"


def test_each_message_has_another_nonce() -> None:
    """The same message encrypted twice has two nonces."""
    ours = encryption()
    first, second = ours.encrypt(MESSAGE), ours.encrypt(MESSAGE)
    assert first[0] == second[0] == 1
    assert first[1:13] != second[1:13]
    assert ours.decrypt(first) == ours.decrypt(second) == MESSAGE


def test_the_first_key_seals_and_all_open() -> None:
    """During a key rotation, nodes with different primary keys understand each other."""
    early, late = encryption(KEYS[0], KEYS[1]), encryption(KEYS[1], KEYS[0])
    assert late.decrypt(early.encrypt(MESSAGE)) == MESSAGE
    assert early.decrypt(late.encrypt(MESSAGE)) == MESSAGE
    with pytest.raises(WireError, match="can't decrypt"):
        encryption(KEYS[0]).decrypt(late.encrypt(MESSAGE))


def test_changed_keyring() -> None:
    """A change of the keyring takes effect at once."""
    ours = encryption(KEYS[0])
    ours.use([KEYS[1], KEYS[0]])
    assert encryption(KEYS[1]).decrypt(ours.encrypt(MESSAGE)) == MESSAGE


def test_every_changed_bit_is_found() -> None:
    """A message is refused if any bit has changed or any byte is missing."""
    ours = encryption()
    data = ours.encrypt(MESSAGE)
    for at in range(1, len(data)):
        changed = bytearray(data)
        changed[at] ^= 1
        with pytest.raises(WireError, match="can't decrypt"):
            ours.decrypt(bytes(changed))
    for length in range(len(data)):
        with pytest.raises(WireError):
            ours.decrypt(data[:length])


def test_datagrams_and_streams_are_encrypted_differently() -> None:
    """An encrypted message from a stream is refused in a datagram, and the other way round."""
    ours = encryption()
    on_stream = Security(ours).wrap_stream(MESSAGE)
    assert Security(ours).decrypt_stream(on_stream[5:]) == MESSAGE
    with pytest.raises(WireError, match="can't decrypt"):
        ours.decrypt(on_stream[5:])
    with pytest.raises(WireError, match="can't decrypt"):
        Security(ours).decrypt_stream(ours.encrypt(MESSAGE))


@pytest.mark.parametrize("version", [2, 7, 255])
def test_unknown_versions_are_refused(version: int) -> None:
    """A message with an unknown version is refused as not encrypted, which is the usual cause."""
    with pytest.raises(WireError, match="not encrypted"):
        encryption().decrypt(bytes((version,)) + encryption().encrypt(MESSAGE)[1:])


def test_plain_datagrams_are_refused() -> None:
    """A node with keys refuses datagrams that are not encrypted."""
    for name in golden_names("serf-0.9.4/datagram"):
        with pytest.raises(WireError):
            encryption(GOLDEN_KEY).decrypt(golden(name))


@pytest.mark.parametrize("security", [PLAIN, Security(encryption())])
def test_same_keys(security: Security) -> None:
    """A node reads messages from nodes with its own keys, in datagrams and on streams."""
    assert security.unwrap(security.wrap(MESSAGE)) == MESSAGE
    assert len(security.wrap(MESSAGE)) - len(MESSAGE) == security.overhead_bytes
    data = security.wrap_stream(encode_stream(Ping(7, "x")))
    assert StreamDecoder(security=security).feed(data + b"junk") == Ping(7, "x")
    decoder = StreamDecoder(security=security)
    assert [decoder.feed(data[at : at + 1]) for at in range(len(data))] == [None] * (len(data) - 1) + [Ping(7, "x")]


@pytest.mark.parametrize("stranger", [PLAIN, Security(encryption(KEYS[1]))])
def test_messages_of_strangers(stranger: Security) -> None:
    """Messages without encryption or with other keys are refused."""
    ours, why = Security(encryption()), "not encrypted|decrypt|at least"
    with pytest.raises(Foreign, match=why):
        ours.unwrap(stranger.wrap(MESSAGE))
    data = stranger.wrap_stream(encode_stream(Ping(7, "x")))
    for step in (1, len(data)):
        decoder = StreamDecoder(security=ours)
        with pytest.raises(Foreign, match=why):
            [decoder.feed(data[at : at + step]) for at in range(0, len(data), step)]
