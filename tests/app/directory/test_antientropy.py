"""The messages of anti-entropy."""

import random
import tracemalloc
import zlib
from collections.abc import Iterator

import pytest

from app.directory import DirectoryError, antientropy
from app.directory.antientropy import (
    answer_compare,
    answer_filters,
    decode_comparison,
    decode_filters,
    encode_compare,
    encode_wanted,
)
from app.directory.bloom import Bloom
from app.directory.versions import FilterSnapshot, Origin, Version

A, B, C = b"a" * 8, b"b" * 8, b"c" * 8
VECTOR = {A: Version(1, 5), B: Version(2, 7)}
HELD = {
    A: FilterSnapshot(A, Version(1, 5), 3, Bloom.of([1, 2], 14)),
    B: FilterSnapshot(B, Version(2, 7), 4, Bloom.of([3], 15)),
}


def ask(known: dict[Origin, Version], everything: bool = False) -> list[Origin]:
    """Return the origins of the filters in the response of a node that has `HELD`."""
    answer = b"".join(answer_filters(encode_wanted(known, everything), VECTOR, HELD.get))
    found = list(decode_filters(answer))
    assert all(HELD[item.origin] == item for item in found if isinstance(item, FilterSnapshot))
    return [item.origin for item in found if isinstance(item, FilterSnapshot)]


def test_equal_vectors_are_not_sent() -> None:
    """If two version vectors are equal, only a few bytes are exchanged."""
    answer, other = answer_compare(encode_compare(dict(reversed(VECTOR.items())), A), VECTOR)
    assert decode_comparison(answer) is None
    assert (len(answer), other) == (2, None)


def test_a_different_vector_is_sent_back() -> None:
    """If the version vectors differ, the response contains the vector of the responding node."""
    answer, other = answer_compare(encode_compare({}, A), VECTOR)
    assert (decode_comparison(answer), other) == (VECTOR, A)


def test_golden_bytes() -> None:
    """The bytes of a comparison are fixed. If they change, the format needs a new version."""
    assert encode_compare({A: Version(1, 5)}, B).hex() == f"01bc08eb54d9e7c6f2{B.hex()}"
    assert zlib.decompress(encode_wanted({A: Version(1, 5)}, everything=True)[2:]) == A + b"\0\0\0\1\0\0\0\5"
    assert encode_wanted({}, everything=True)[:2] == b"\1\1"
    answer = b"".join(answer_filters(encode_wanted({}, everything=True), {A: VECTOR[A]}, HELD.get))
    plain = zlib.decompress(answer[1:])
    assert answer[0] == 1
    assert plain[:22] == A + b"\0\0\0\1" + b"\0\0\0\5" + b"\0\0\0\3" + b"\x08\x03"
    assert plain[22:] == Bloom.of([1, 2], 14).encode()


def test_a_new_node_gets_all_filters_in_one_response() -> None:
    """A new node gets all filters in one response, except those that it already has."""
    assert ask({}, everything=True) == [A, B]
    assert ask({A: Version(1, 5)}, everything=True) == [B]


def test_only_newer_filters_are_sent() -> None:
    """The response contains only requested filters of a newer version."""
    assert ask({A: Version(1, 4)}) == [A]
    assert ask({A: Version(1, 5), B: Version(3, 0)}) == []
    assert ask({C: Version(0, 0)}) == []
    assert ask({}) == []


def test_a_request_for_some_filters_does_not_go_through_all_versions() -> None:
    """With 5,000 members, each of them requests the filter of a node that has restarted, and nothing else."""

    class Versions(dict[Origin, Version]):
        def __iter__(self) -> Iterator[Origin]:
            raise AssertionError("this takes a millisecond with 5,000 members")

        items = values = keys = __iter__  # type: ignore[assignment]

    answer = b"".join(answer_filters(encode_wanted({A: Version(1, 4)}, everything=False), Versions(VECTOR), HELD.get))
    assert [found.origin for found in decode_filters(answer)] == [A]


def test_filters_of_nodes_with_the_same_images_take_little_room() -> None:
    """Nodes often have the same images. Their filters then take a few bytes, so that thousands fit into a response."""
    rng = random.Random(1)
    filter_ = FilterSnapshot(A, Version(1, 1), 1, Bloom.of([rng.getrandbits(64) for _ in range(1000)], 15))
    many = {bytes((number,)) * 8: Version(1, 1) for number in range(100)}
    answer = b"".join(answer_filters(encode_wanted({}, everything=True), many, lambda _: filter_))
    assert len(answer) < 100 * 100


def test_the_filter_of_a_member_that_leaves_is_left_out() -> None:
    """A filter that is deleted while the response is sent is left out."""
    answer = b"".join(answer_filters(encode_wanted({}, everything=True), VECTOR, lambda origin: None))
    assert list(decode_filters(answer)) == []


def test_large_response_is_decoded_in_pieces() -> None:
    """A thousand filters can be decoded one after another, without having all of them in memory."""
    vector = {number.to_bytes(8, "big"): Version(1, 1) for number in range(1000)}
    filter_ = Bloom.of(range(500), 14)
    answer = b"".join(
        answer_filters(
            encode_wanted({}, everything=True), vector, lambda origin: FilterSnapshot(origin, Version(1, 1), 1, filter_)
        )
    )
    tracemalloc.start()
    origins = [item.origin for item in decode_filters(answer) if isinstance(item, FilterSnapshot)]
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert origins == list(vector)
    assert peak < 1_000_000


def test_limited_size_of_a_response(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the filters exceed the limit for a response, the remaining ones come with the next response."""
    monkeypatch.setattr(antientropy, "MAX_RESPONSE_BYTES", 5 * 65536)
    noise = [Bloom(18) for _ in range(40)]
    for number, filter_ in enumerate(noise):
        filter_.bits[:] = b"".join(zlib.crc32(b"%d %d" % (number, i)).to_bytes(4, "big") for i in range(8192))
    vector = {number.to_bytes(8, "big"): Version(1, 1) for number in range(40)}
    pieces = answer_filters(
        encode_wanted({}, everything=True),
        vector,
        lambda origin: FilterSnapshot(origin, Version(1, 1), 1, noise[int.from_bytes(origin, "big")]),
    )
    answer = b"".join(pieces)
    assert len(answer) <= 5 * 65536
    assert 1 <= len(list(decode_filters(answer))) < 40


def test_filters_before_an_invalid_one_are_used() -> None:
    """If a filter in a response is invalid, the ones before it are used."""
    body = b"".join(
        antientropy._FILTER_HEADER.pack(origin, 1, 5, 3, len(filter_)) + filter_
        for origin, filter_ in [(B, Bloom.of([3], 14).encode()), (A, b"\x02 the next version")]
    )
    filters = decode_filters(b"\x01" + zlib.compress(body))
    assert next(filters).origin == B
    with pytest.raises(DirectoryError, match="version 2"):
        next(filters)


@pytest.mark.parametrize("data", [b"\x02", b"\x02whatever"])
def test_messages_of_a_later_version_are_refused(data: bytes) -> None:
    """Requests and responses with a later version of the format are refused as unknown."""
    for read in (
        lambda: answer_compare(data, VECTOR),
        lambda: list(answer_filters(data, VECTOR, HELD.get)),
        lambda: decode_comparison(data),
        lambda: list(decode_filters(data)),
    ):
        with pytest.raises(DirectoryError, match="version 2"):
            read()


@pytest.mark.parametrize("wanted", [b"\x01\x00 no zlib", b"\x01\x00" + zlib.compress(bytes(16 * 5000 + 1))])
def test_invalid_request(wanted: bytes) -> None:
    """An invalid request raises an error before the first byte of the response."""
    pieces: list[bytes] = []
    with pytest.raises(DirectoryError):
        pieces.extend(answer_filters(wanted, VECTOR, HELD.get))
    assert not any(pieces)


def test_too_many_members() -> None:
    """A version vector with too many members is refused."""
    known = {number.to_bytes(8, "big"): Version(1, 1) for number in range(32_768)}
    answer = b"".join(answer_filters(encode_wanted(known, everything=False), {**known, A: Version(1, 5)}, HELD.get))
    assert list(decode_filters(answer)) == []
    too_many = encode_wanted({**known, A: Version(1, 4)}, everything=False)
    with pytest.raises(DirectoryError, match="longer than 524288 bytes"):
        list(answer_filters(too_many, VECTOR, HELD.get))


@pytest.mark.parametrize("cut", [1, 10, 100])
def test_truncated_response(cut: int) -> None:
    """A truncated response raises an error after its complete filters."""
    answer = b"".join(answer_filters(encode_wanted({}, everything=True), VECTOR, HELD.get))
    with pytest.raises(DirectoryError):
        list(decode_filters(answer[:-cut]))


def test_bytes_after_the_list_are_refused() -> None:
    """Additional bytes at the end of a message are refused."""
    for good in (encode_wanted(VECTOR, everything=False), encode_wanted({}, everything=True)):
        with pytest.raises(DirectoryError, match="follow"):
            list(answer_filters(good + b"x", VECTOR, HELD.get))
    with pytest.raises(DirectoryError):
        decode_comparison(b"\x01\x01x")
    with pytest.raises(DirectoryError):
        answer_compare(encode_compare(VECTOR, A) + b"x", VECTOR)


def test_decompression_bomb() -> None:
    """A small message that decompresses to 64 MiB is refused, and needs little memory."""
    packer = zlib.compressobj(9)
    bomb = b"\x01\x00" + b"".join(packer.compress(bytes(1 << 20)) for _ in range(64)) + packer.flush()
    assert len(bomb) < antientropy.MAX_REQUEST_BYTES
    tracemalloc.start()
    with pytest.raises(DirectoryError, match="longer than"):
        list(answer_filters(bomb, VECTOR, HELD.get))
    with pytest.raises(DirectoryError):
        list(decode_filters(b"\x01" + bomb[2:]))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 10 << 20


def test_epoch_zero_is_refused() -> None:
    """A filter with the epoch 0 is refused, because 0 means "unknown"."""
    filter_ = Bloom(14).encode()
    body = antientropy._FILTER_HEADER.pack(A, 0, 5, 3, len(filter_)) + filter_
    with pytest.raises(DirectoryError, match="epoch 0"):
        list(decode_filters(b"\x01" + zlib.compress(body)))
