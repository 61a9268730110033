"""Tests for the encryption of the gossip, which `security.py` applies with the keys of `keyring.py`.

An encrypted message has a version byte, a random *nonce* of 12 bytes, and then the ciphertext of AES-GCM. On a stream,
a header with a type and a length comes first. The *recorded* messages in `tests/golden` are from stock Serf agents
with `GOLDEN_KEY`. `encryption(...)` returns a keyring, which encrypts with its first key and decrypts with all.
"""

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
from tests.gossip.wire.message_types import USER, types_in_file_name
from tests.gossip.wire.pieces import feed_in_pieces

MESSAGE = USER + b"message"
PING = Ping(seq_no=7, node="x")
RECORDED_DATAGRAMS = golden_names("serf-0.9.4-encrypted/datagram")
RECORDED_STREAMS = golden_names("serf-0.9.4-encrypted/stream")
STREAM_HEADER_BYTES = 5


def nonce_of(encrypted: bytes) -> bytes:
    return encrypted[1:13]


def keyring_with_the_nonce_of(encrypted: bytes) -> Keyring:
    return Keyring([GOLDEN_KEY], lambda _size: nonce_of(encrypted))


def messages_in_recorded_datagram(name: str) -> list[bytes]:
    return codec.unpack(encryption(GOLDEN_KEY).decrypt(golden(name)))


# -- recorded messages --


@pytest.mark.parametrize("name", RECORDED_DATAGRAMS)
def test_a_recorded_datagram_is_decrypted_and_encrypted_to_the_same_bytes_again(name: str) -> None:
    data = golden(name)

    message = encryption(GOLDEN_KEY).decrypt(data)

    assert len(data) - len(message) == OVERHEAD_BYTES
    assert keyring_with_the_nonce_of(data).encrypt(message) == data


@pytest.mark.parametrize("name", RECORDED_DATAGRAMS)
def test_a_recorded_datagram_has_the_messages_that_its_file_is_named_after(name: str) -> None:
    messages = messages_in_recorded_datagram(name)

    assert [message[:1] for message in messages] == types_in_file_name(name)


@pytest.mark.parametrize("name", RECORDED_STREAMS)
def test_a_recorded_stream_is_decrypted_and_encrypted_to_the_same_bytes_again(name: str) -> None:
    data = golden(name)

    message = Security(encryption(GOLDEN_KEY)).decrypt_stream(data[STREAM_HEADER_BYTES:])

    assert Security(keyring_with_the_nonce_of(data[STREAM_HEADER_BYTES:])).wrap_stream(message) == data


def test_the_recorded_query_of_serf_keys_is_decoded_so_that_it_can_be_dropped_by_its_name() -> None:
    messages = [codec.decode(part) for name in RECORDED_DATAGRAMS for part in messages_in_recorded_datagram(name)]

    serf_messages = [decode_serf(message.payload) for message in messages if isinstance(message, UserMessage)]

    assert "_serf_install-key" in [message.name for message in serf_messages if isinstance(message, SerfQuery)]


def test_a_recorded_ping_is_decrypted_and_decoded() -> None:
    (encoded,) = messages_in_recorded_datagram("serf-0.9.4-encrypted/datagram-ping")

    ping = codec.decode(encoded)

    assert isinstance(ping, Ping)
    assert ping.node == "ear"


# -- our own messages --


def test_the_same_message_gets_another_nonce_each_time() -> None:
    keyring = encryption()

    first = keyring.encrypt(MESSAGE)
    second = keyring.encrypt(MESSAGE)

    assert first[0] == second[0] == 1  # the version
    assert nonce_of(first) != nonce_of(second)
    assert keyring.decrypt(first) == keyring.decrypt(second) == MESSAGE


def test_nodes_with_the_same_keys_in_another_order_understand_each_other() -> None:
    """This happens during a rotation, when only some nodes have put the new key first."""
    old_key, new_key = KEYS[:2]
    old_first = encryption(old_key, new_key)
    new_first = encryption(new_key, old_key)

    assert new_first.decrypt(old_first.encrypt(MESSAGE)) == MESSAGE
    assert old_first.decrypt(new_first.encrypt(MESSAGE)) == MESSAGE
    with pytest.raises(WireError, match="can't decrypt"):
        encryption(old_key).decrypt(new_first.encrypt(MESSAGE))


def test_a_new_first_key_encrypts_at_once() -> None:
    keyring = encryption(KEYS[0])

    keyring.use([KEYS[1], KEYS[0]])

    assert encryption(KEYS[1]).decrypt(keyring.encrypt(MESSAGE)) == MESSAGE


def test_a_message_with_a_changed_bit_in_any_byte_after_the_version_is_refused() -> None:
    keyring = encryption()
    encrypted = keyring.encrypt(MESSAGE)

    for position in range(1, len(encrypted)):
        changed = bytearray(encrypted)
        changed[position] ^= 1
        with pytest.raises(WireError, match="can't decrypt"):
            keyring.decrypt(bytes(changed))


def test_a_truncated_message_is_refused() -> None:
    keyring = encryption()
    encrypted = keyring.encrypt(MESSAGE)

    for length in range(len(encrypted)):
        with pytest.raises(WireError):
            keyring.decrypt(encrypted[:length])


def test_a_message_for_a_stream_is_refused_in_a_datagram_and_the_other_way_round() -> None:
    keyring = encryption()
    on_stream = Security(keyring).wrap_stream(MESSAGE)
    assert Security(keyring).decrypt_stream(on_stream[STREAM_HEADER_BYTES:]) == MESSAGE

    with pytest.raises(WireError, match="can't decrypt"):
        keyring.decrypt(on_stream[STREAM_HEADER_BYTES:])
    with pytest.raises(WireError, match="can't decrypt"):
        Security(keyring).decrypt_stream(keyring.encrypt(MESSAGE))


@pytest.mark.parametrize("version", [2, 7, 255])
def test_an_unknown_version_is_refused_as_not_encrypted_which_is_the_usual_cause(version: int) -> None:
    with_other_version = bytes([version]) + encryption().encrypt(MESSAGE)[1:]

    with pytest.raises(WireError, match="not encrypted"):
        encryption().decrypt(with_other_version)


def test_a_node_with_keys_refuses_plain_datagrams() -> None:
    for name in golden_names("serf-0.9.4/datagram"):
        with pytest.raises(WireError):
            encryption(GOLDEN_KEY).decrypt(golden(name))


with_and_without_keys = pytest.mark.parametrize("security", [PLAIN, Security(encryption())], ids=["plain", "encrypted"])
from_strangers = pytest.mark.parametrize("stranger", [PLAIN, Security(encryption(KEYS[1]))], ids=["plain", "other key"])
REASONS_TO_REFUSE_A_STRANGER = "not encrypted|decrypt|at least"


@with_and_without_keys
def test_a_node_reads_the_datagrams_of_nodes_with_the_same_keys(security: Security) -> None:
    datagram = security.wrap(MESSAGE)

    assert security.unwrap(datagram) == MESSAGE
    assert len(datagram) == len(MESSAGE) + security.overhead_bytes


@with_and_without_keys
def test_a_node_reads_the_streams_of_nodes_with_the_same_keys_at_once_or_byte_by_byte(security: Security) -> None:
    data = security.wrap_stream(encode_stream(PING))

    assert StreamDecoder(security=security).feed(data + b"junk") == PING

    *incomplete, complete = feed_in_pieces(StreamDecoder(security=security), data, piece_bytes=1)
    assert set(incomplete) == {None}
    assert complete == PING


@from_strangers
def test_a_datagram_without_our_key_is_refused_as_foreign(stranger: Security) -> None:
    with pytest.raises(Foreign, match=REASONS_TO_REFUSE_A_STRANGER):
        Security(encryption()).unwrap(stranger.wrap(MESSAGE))


@from_strangers
def test_a_stream_without_our_key_is_refused_as_foreign_however_it_is_split(stranger: Security) -> None:
    data = stranger.wrap_stream(encode_stream(PING))

    for piece_bytes in (1, len(data)):
        with pytest.raises(Foreign, match=REASONS_TO_REFUSE_A_STRANGER):
            feed_in_pieces(StreamDecoder(security=Security(encryption())), data, piece_bytes=piece_bytes)
