"""Tests for the Bloom filter, in which a node tells the other nodes what content it has.

Each blob or tag has a *key*, which is a hash of 64 bits, also called its *fingerprint*. Adding a key sets `HASHES`
(11) of the filter's `2**log2` bits, at the key's *positions*. A key is found if all of these bits are set. So an
added key is always found, and another key is sometimes found by mistake, which is a *false positive*.
"""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.directory import DirectoryError
from app.directory.bloom import HASHES, MAX_LOG2, MIN_LOG2, Bloom, fill_ratio, log2_for, positions

FINGERPRINTS = st.integers(0, 2**64 - 1)


def _smallest_filter_of_random_keys(count: int, rng: random.Random) -> Bloom:
    return Bloom.of((rng.getrandbits(64) for _ in range(count)), MIN_LOG2)


def _header(*, format_version: int = 1, log2: int = 14, hashes: int = 11) -> bytes:
    return bytes([format_version, log2, hashes])


# -- finding keys --


@given(st.sets(FINGERPRINTS, max_size=50), st.integers(MIN_LOG2, MAX_LOG2))
def test_every_added_key_is_found(keys: set[int], log2: int) -> None:
    filter_ = Bloom.of(keys, log2)

    for key in keys:
        assert key in filter_


def test_false_positives_are_about_as_rare_as_in_theory() -> None:
    rng = random.Random(7)
    filter_ = _smallest_filter_of_random_keys(1024, rng)
    theoretical_rate = 4.6e-4  # for 16 bits per key
    other_keys = [rng.getrandbits(64) for _ in range(50_000)]

    false_positives = [key for key in other_keys if key in filter_]

    assert len(false_positives) / len(other_keys) < 1.5 * theoretical_rate  # 23 are expected, so allow for chance


def test_the_upper_half_of_a_fingerprint_changes_only_the_later_positions() -> None:
    """The lower half gives the first position, and the upper half the first step from one position to the next."""
    one = positions(0x00000000_12345678)
    other = positions(0x00000001_12345678)

    assert len(one) == HASHES
    assert one[0] == other[0]
    assert one[1:] != other[1:]
    assert all(0 <= position < 2**MAX_LOG2 for position in (*one, *other))


def test_a_fingerprint_of_zero_repeats_at_most_one_position() -> None:
    """The first step is then zero. But the steps grow, so the key does not set the same bit eleven times."""
    assert len(set(positions(0))) >= HASHES - 1


# -- sizes and estimates --
# A filter has at least 16 bits for each key, so 2**14 bits hold 1024 keys. A lookup searches the filters of all nodes,
# whose false positives add up. So above 500 nodes, a key gets 20 bits, and 2**14 bits hold 819 keys.


@pytest.mark.parametrize(
    ("key_count", "cluster_size", "log2"),
    [
        pytest.param(0, 3, 14, id="the smallest size"),
        pytest.param(1024, 500, 14, id="16 bits per key"),
        pytest.param(1025, 500, 15, id="one key more"),
        pytest.param(819, 501, 14, id="20 bits per key in a large cluster"),
        pytest.param(820, 501, 15, id="one key more in a large cluster"),
        pytest.param(16_384, 500, 18, id="the largest size"),
        pytest.param(16_385, 500, 18, id="one key more than the largest size is meant for"),
        pytest.param(1_000_000, 5000, 18, id="far more"),
    ],
)
def test_the_size_depends_on_the_number_of_keys_and_nodes(key_count: int, cluster_size: int, log2: int) -> None:
    assert log2_for(key_count, cluster_size) == log2


def test_the_number_of_keys_is_estimated_within_two_percent() -> None:
    filter_ = _smallest_filter_of_random_keys(1000, random.Random(3))

    assert 980 < filter_.estimated_keys() < 1020
    assert Bloom(MIN_LOG2).estimated_keys() == 0


def test_a_filter_with_all_bits_set_gives_a_large_estimate() -> None:
    """The usual formula would take the logarithm of zero here."""
    filter_ = Bloom(MIN_LOG2)
    filter_.bits[:] = b"\xff" * len(filter_.bits)

    assert filter_.estimated_keys() > 10_000


def test_the_expected_share_of_set_bits_is_close_to_the_real_one() -> None:
    filter_ = _smallest_filter_of_random_keys(1000, random.Random(1))
    size_bits = 2**MIN_LOG2

    real_share = int.from_bytes(filter_.bits, "little").bit_count() / size_bits

    assert fill_ratio(1000, size_bits) == pytest.approx(real_share, abs=0.01)


# -- the encoding --


def test_the_bytes_of_a_filter_are_fixed() -> None:
    """If they change, the format needs a new version."""
    encoded = Bloom.of([0x0123456789ABCDEF], log2=14).encode()

    assert encoded[:3] == _header(format_version=1, log2=14, hashes=11)
    bits = int.from_bytes(encoded[3:], "little")
    set_positions = [position for position in range(2**14) if bits & (1 << position)]
    # The first position is 3567 (0xDEF), the key modulo 2**14. The others follow in steps of 1383 (0x567), 1384, 1386,
    # 1389, and so on. The last of them wraps around to 1178.
    assert set_positions == [1178, 3567, 4950, 6334, 7720, 9109, 10502, 11900, 13304, 14715, 16134]


@given(st.sets(FINGERPRINTS, max_size=20), st.integers(MIN_LOG2, MAX_LOG2))
def test_decoding_reverses_encoding(keys: set[int], log2: int) -> None:
    filter_ = Bloom.of(keys, log2)

    assert Bloom.decode(filter_.encode()) == filter_


@pytest.mark.parametrize(
    "data",
    [
        # The default header announces 2**14 bits, which are 2048 bytes.
        pytest.param(_header(format_version=2) + bytes(2048), id="another version"),
        pytest.param(_header(hashes=7) + bytes(2048), id="another number of hashes"),
        pytest.param(_header(log2=13) + bytes(1024), id="too small"),
        pytest.param(_header(log2=19) + bytes(65536), id="too large"),
        pytest.param(_header(log2=255), id="absurdly large"),
        pytest.param(b"", id="empty"),
        pytest.param(_header()[:2], id="a truncated header"),
        pytest.param(_header() + bytes(2047), id="a byte too few"),
        pytest.param(_header() + bytes(2049), id="a byte too many"),
    ],
)
def test_other_parameters_and_wrong_lengths_are_refused(data: bytes) -> None:
    with pytest.raises(DirectoryError):
        Bloom.decode(data)
