"""Tests for the keys that encrypt the gossip, and for the *keyring*, which is a node's list of them.

Keys have Serf's format, so that stock agents can use them too. They must never appear in an error or a log.
"""

import pytest

from gossip.errors import UsageError
from gossip.wire.keyring import MAX_KEYS, ClusterKey, Keyring

KEY_A = ClusterKey(b"\x01" * 32)
KEY_B = ClusterKey(b"\x02" * 32)
KEY_C = ClusterKey(b"\x03" * 32)


@pytest.mark.parametrize("size", [16, 24, 32])
def test_a_key_of_each_size_is_parsed_from_its_own_text(size: int) -> None:
    key = ClusterKey(bytes(range(size)))

    assert ClusterKey.parse(key.text()) == key


@pytest.mark.parametrize("size", [16, 24, 32])
def test_keys_are_equal_and_hash_alike_only_if_their_bytes_are_equal(size: int) -> None:
    key = ClusterKey(bytes(range(size)))
    same_key = ClusterKey(bytes(range(size)))

    assert key == same_key
    assert hash(key) == hash(same_key)
    assert key != ClusterKey(bytes(size))


def test_a_key_has_the_base64_format_that_serf_keygen_prints() -> None:
    text = "AAECAwQFBgcICQoLDA0ODw=="

    assert ClusterKey.parse(text).text() == text


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        pytest.param("", "this one 0", id="empty"),
        pytest.param("AAECAwQ=", "this one 5", id="five bytes"),
        pytest.param("AAECAwQFBgcICQoLDA0ODw", "base64", id="no padding"),
        pytest.param("AAECAwQFBgcICQoLDA0ODw== ", "base64", id="trailing space"),
        pytest.param("c2VjcmV0-_secret", "base64", id="URL-safe alphabet"),
        pytest.param("schlüssel", "base64", id="not ASCII"),
    ],
)
def test_an_invalid_key_is_refused_without_showing_its_text(text: str, reason: str) -> None:
    """The text may be a part of a real key."""
    with pytest.raises(UsageError, match=reason) as raised:
        ClusterKey.parse(text)

    error = raised.value
    assert "rykte keygen" in str(error)
    if text:
        assert text.strip() not in str(error)
    # A traceback would also print the errors behind this one.
    assert error.__cause__ is None
    assert error.__suppress_context__ or error.__context__ is None


def test_printing_a_key_or_a_keyring_does_not_show_the_key() -> None:
    for printed in (repr(KEY_A), str(KEY_A), f"{[KEY_A]}", repr(Keyring([KEY_A]))):
        assert KEY_A.text() not in printed
        assert "\\x01" not in printed  # how Python would print its bytes


def test_a_keyring_keeps_the_order_of_its_keys_and_drops_duplicates() -> None:
    assert Keyring([KEY_B, KEY_A, KEY_B]).keys == (KEY_B, KEY_A)


def test_new_keys_replace_all_old_ones() -> None:
    keyring = Keyring([KEY_A, KEY_B])

    keyring.use([KEY_C, KEY_A])

    assert keyring.keys == (KEY_C, KEY_A)


def test_a_keyring_refuses_no_keys_or_more_than_sixteen_and_keeps_its_old_ones() -> None:
    most_keys = [ClusterKey(bytes([number]) * 16) for number in range(MAX_KEYS)]
    keyring = Keyring(most_keys)

    with pytest.raises(UsageError, match="at least one"):
        keyring.use([])
    with pytest.raises(UsageError, match="at most 16"):
        keyring.use([*most_keys, KEY_A])

    assert keyring.keys == tuple(most_keys)
