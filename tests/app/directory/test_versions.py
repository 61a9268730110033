"""Tests for encoded deltas, copies of a filter after deltas in any order, and the hash of all filters' versions."""

import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.directory import DirectoryError
from app.directory.bloom import Bloom
from app.directory.directory import Directory
from app.directory.own_filter import OwnFilter
from app.directory.replica import MAX_PENDING_DELTAS, Replica
from app.directory.versions import (
    MAX_DELTA_KEYS,
    REFRESH_TOPIC,
    TOPIC,
    Delta,
    FilterSnapshot,
    Origin,
    Version,
    decode_delta,
    encode_delta,
    hash_vector,
    origin_of,
)
from gossip.membership import MAX_PAYLOAD_BYTES
from lab.simulation.gossip.directory_cluster import member

ORIGIN = bytes.fromhex("a1b2c3d4e5f60718")
SMALL = Delta(ORIGIN, epoch=0x5F000001, sequence=7, revision=300, since=298, keys=(0x0123456789ABCDEF, 2**64 - 1))


def deltas() -> st.SearchStrategy[Delta]:
    """Generate any delta that a node can send."""

    def build(origin: bytes, epoch: int, sequence: int, since: int, claim: int, keys: list[int]) -> Delta:
        return Delta(origin, epoch, sequence, since + claim, since, tuple(keys))

    word = st.integers(1, 2**32 - 1)
    fingerprints = st.lists(st.integers(0, 2**64 - 1), max_size=MAX_DELTA_KEYS)
    return st.builds(
        build,
        st.binary(min_size=8, max_size=8),
        word,
        word,
        st.integers(0, 2**32 - 256),
        st.integers(0, 255),
        fingerprints,
    )


def test_golden_bytes() -> None:
    """The bytes of a delta are fixed. If they change, the format needs a new version."""
    assert encode_delta(SMALL).hex() == (
        "01"
        + "a1b2c3d4e5f60718"
        + "5f000001"
        + "00000007"
        + "0000012c"
        + "02"
        + "0123456789abcdef"
        + "ffffffffffffffff"
    )


@given(deltas())
def test_round_trip(sent: Delta) -> None:
    """A delta that is encoded and decoded is unchanged."""
    assert decode_delta(encode_delta(sent)) == sent


def test_the_largest_delta_fits_into_a_broadcast() -> None:
    """The largest delta fits into a broadcast, and uses its space."""
    full = Delta(ORIGIN, 1, 1, 300, 300 - MAX_DELTA_KEYS, tuple(range(MAX_DELTA_KEYS)))
    free = MAX_PAYLOAD_BYTES - len(TOPIC) - len(encode_delta(full))
    assert 0 <= free < 8
    assert MAX_DELTA_KEYS >= 50


def test_a_later_version_is_refused() -> None:
    """A delta with a later version of the format is refused as unknown, not as invalid."""
    with pytest.raises(DirectoryError, match="version 2"):
        decode_delta(b"\x02" + b"whatever comes")


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        encode_delta(SMALL)[:-1],
        encode_delta(SMALL) + b"\0",
        encode_delta(SMALL)[:21],
        encode_delta(Delta(ORIGIN, 1, 1, MAX_DELTA_KEYS, 0, tuple(range(MAX_DELTA_KEYS)))) + bytes(8),
        encode_delta(Delta(ORIGIN, 0, 1, 1, 0)),
        encode_delta(Delta(ORIGIN, 1, 0, 1, 0)),
        encode_delta(Delta(ORIGIN, 1, 1, 1, 0))[:-1] + b"\x02",
    ],
    ids=["empty", "short", "long", "header cut", "too many keys", "epoch 0", "sequence 0", "claims more than there is"],
)
def test_invalid_deltas_are_refused(payload: bytes) -> None:
    """Invalid bytes raise `DirectoryError`."""
    with pytest.raises(DirectoryError):
        decode_delta(payload)


def test_a_refresh_has_its_own_topic() -> None:
    """A refresh has its own topic. A delta with keys or a new epoch has another one."""
    assert SMALL.topic == Delta(ORIGIN, 2, 1, 9, 9).topic == TOPIC
    assert Delta(ORIGIN, 2, 1, 0, 0).topic == REFRESH_TOPIC


def test_a_truncated_delta_has_only_whole_keys() -> None:
    """A truncated delta is refused or has fewer keys, but never a wrong one."""
    whole = encode_delta(SMALL)
    for length in range(len(whole)):
        try:
            cut = decode_delta(whole[:length])
        except DirectoryError:
            continue
        assert cut.keys == SMALL.keys[: len(cut.keys)]


def test_id_of_a_node() -> None:
    """A node is identified by the first 8 bytes of the SHA-256 of its name."""
    assert origin_of("node-1-x7q2").hex() == "3e660e4895557df8"
    assert origin_of("node-1") != origin_of("node-2")
    assert origin_of("n\udcff") != origin_of("n\udcfe")  # a name can have any bytes


REMOTE = b"\1" * 8


def delta_of(sequence: int, since: int, revision: int, epoch: int = 5, keys: tuple[int, ...] = ()) -> Delta:
    return Delta(REMOTE, epoch, sequence, revision, since, keys)


def replica_at(revision: int, sequence: int, epoch: int = 5) -> Replica:
    replica = Replica()
    assert replica.record_filter(Version(epoch, revision), sequence)
    return replica


def test_a_new_replica_misses_everything() -> None:
    """A new copy of a filter is incomplete until a complete filter arrives."""
    replica = Replica()
    assert replica.has_gap
    assert replica.record_delta(delta_of(1, 0, 1))
    assert replica.has_gap


def test_next_delta() -> None:
    """The next delta increases the revision and the sequence of the filter's copy."""
    replica = replica_at(revision=10, sequence=3)
    assert replica.record_delta(delta_of(4, 10, 12))
    assert not replica.has_gap
    assert (replica.version, replica.sequence, replica.has_gap) == (Version(5, 12), 4, False)


@pytest.mark.parametrize("delta", [delta_of(3, 8, 10), delta_of(1, 0, 2), delta_of(9, 0, 50, epoch=4)])
def test_old_deltas(delta: Delta) -> None:
    """Deltas that were already applied or have an older epoch are ignored."""
    replica = replica_at(revision=10, sequence=3)
    assert not replica.record_delta(delta)
    assert (replica.version, replica.sequence) == (Version(5, 10), 3)


def test_a_missing_delta_is_a_gap_until_it_arrives() -> None:
    """If a delta is missing, the filter's copy is incomplete until the delta arrives."""
    replica = replica_at(revision=10, sequence=3)
    assert replica.record_delta(delta_of(5, 12, 13))
    assert replica.has_gap
    assert replica.version == Version(5, 10)
    assert not replica.record_delta(delta_of(5, 12, 13))
    assert replica.record_delta(delta_of(4, 10, 12))
    assert not replica.has_gap
    assert (replica.version, replica.sequence, replica.has_gap) == (Version(5, 13), 5, False)


def test_keys_that_were_not_sent() -> None:
    """If a sender leaves out keys, no broadcast counts as missing. Anti-entropy completes the filter's copy later."""
    replica = replica_at(revision=10, sequence=3)
    assert replica.record_delta(delta_of(4, 15, 16))
    assert not replica.has_gap
    assert replica.version == Version(5, 10)
    assert replica.record_filter(Version(5, 15), 3)
    assert replica.version == Version(5, 16)


def test_delta_of_a_newer_epoch() -> None:
    """A delta of a newer epoch makes the filter's copy incomplete until the filter of that epoch arrives."""
    replica = replica_at(revision=10, sequence=3)
    assert replica.record_delta(delta_of(2, 20, 21, epoch=6))
    assert replica.has_gap
    assert replica.version == Version(5, 10)
    assert replica.record_filter(Version(6, 21), 2)
    assert (replica.version, replica.sequence, replica.has_gap) == (Version(6, 21), 2, False)


def test_the_newest_epoch_counts() -> None:
    """The directory's copy of a filter stays incomplete until the filter of the newest known epoch arrives."""
    replica = replica_at(revision=10, sequence=3)
    replica.record_delta(delta_of(1, 20, 20, epoch=7))
    assert not replica.record_delta(delta_of(1, 15, 15, epoch=6))
    assert replica.record_filter(Version(6, 15), 1)
    assert replica.has_gap
    assert replica.record_filter(Version(7, 20), 1)
    assert not replica.has_gap


@pytest.mark.parametrize(("version", "sequence"), [(Version(5, 10), 3), (Version(5, 9), 2), (Version(4, 99), 99)])
def test_older_filters(version: Version, sequence: int) -> None:
    """A received filter that is not newer than the directory's copy is ignored."""
    replica = replica_at(revision=10, sequence=3)
    assert not replica.record_filter(version, sequence)
    assert replica.version == Version(5, 10)


def test_filter_with_a_higher_sequence() -> None:
    """A filter with the sequence of a lost broadcast closes the gap, even if its revision is not newer."""
    replica = replica_at(revision=10, sequence=3)
    replica.record_delta(delta_of(5, 11, 11))
    assert replica.record_filter(Version(5, 10), 4)
    assert not replica.has_gap
    assert replica.sequence == 5


def test_limited_number_of_later_deltas() -> None:
    """While a delta is missing, only a limited number of later deltas is remembered."""
    replica = replica_at(revision=0, sequence=0)
    for number in range(10 * MAX_PENDING_DELTAS):
        replica.record_delta(delta_of(10 + number, 10 + 2 * number, 11 + 2 * number))
        replica.record_delta(delta_of(10 + number, 0, 1, epoch=6))
    assert len(replica._pending) == MAX_PENDING_DELTAS
    replica.record_filter(Version(6, 5000), 5000)
    assert not replica.has_gap


class Broadcaster:
    """A node whose filter changes at random. It records its deltas, and its filter after each step."""

    def __init__(self, steps: list[str]) -> None:
        self.own = OwnFilter(ORIGIN_MEMBER, 5)
        self.sent: list[Delta] = []
        self.snapshots: list[FilterSnapshot] = []
        for number, step in enumerate(steps):
            self._step(step, number)
            self.snapshots.append(self.snapshot())

    def snapshot(self) -> FilterSnapshot:
        return replace(self.own.snapshot(), filter=Bloom.decode(self.own.filter.encode()))

    def _step(self, step: str, number: int) -> None:
        own = self.own
        if step == "told":
            own.add(number)
            self.sent.append(own.next_delta((number,), own.revision - 1, own.revision))
        elif step == "suppressed":
            own.add(number)
        elif step == "refresh":
            self.sent.append(own.next_refresh())
        else:
            self.sent.append(own.rebuild(3, 0.0))


PEER = member("origin")
ORIGIN_MEMBER = origin_of(PEER.name)


def steps(*kinds: str) -> st.SearchStrategy[list[str]]:
    return st.lists(st.sampled_from(kinds), min_size=1, max_size=25)


@given(steps("told", "told", "refresh"), st.randoms(use_true_random=False))
def test_any_order_ends_in_the_same_filter(kinds: list[str], shuffle: random.Random) -> None:
    """If all deltas arrive twice, in any order, the directory's copy of the filter is correct in the end."""
    origin, directory = setup(kinds)
    deltas = origin.sent * 2
    shuffle.shuffle(deltas)
    for delta in deltas:
        directory.apply_delta(delta, 0.0)
    assert directory.snapshot(origin.own.origin) == origin.snapshot()


@given(
    steps("told", "suppressed", "refresh", "epoch"),
    st.randoms(use_true_random=False),
    st.lists(st.booleans(), min_size=80, max_size=80),
)
def test_losses_in_any_order(kinds: list[str], shuffle: random.Random, kept: list[bool]) -> None:
    """Deltas and filters arrive in any order, and some are lost.

    A copy always has all keys that the original had at the copy's version. The original's current filter makes any copy
    equal to the original.
    """
    origin, directory = setup(kinds)
    inputs: list[Delta | FilterSnapshot] = [*origin.sent, *origin.snapshots]
    shuffle.shuffle(inputs)
    for keep, item in zip(kept, inputs, strict=False):
        if keep:
            give(directory, item)
            check_claim(directory, origin)
    directory.load_filter(origin.snapshot(), 0.0)
    copy = directory.snapshot(origin.own.origin)
    assert copy == origin.snapshot()
    assert not directory.peers[origin.own.origin].replica.has_gap


@given(steps("told", "epoch"), st.integers(0, 24))
def test_the_next_broadcast_shows_that_one_was_lost(kinds: list[str], lost: int) -> None:
    """A lost broadcast is noticed when a later one arrives."""
    origin, directory = setup([*kinds, "told"])
    missing = origin.sent[lost % (len(origin.sent) - 1)] if len(origin.sent) > 1 else None
    for delta in origin.sent:
        if delta is not missing:
            directory.apply_delta(delta, 0.0)
    assert directory.peers[origin.own.origin].replica.has_gap == (
        missing is not None or any(kind == "epoch" for kind in kinds)
    )


def setup(kinds: list[str]) -> tuple[Broadcaster, Directory]:
    """Return an origin that has made these changes, and a directory that has only the origin's first, empty filter."""
    origin = Broadcaster(kinds)
    directory = Directory()
    directory.set_member(PEER, 0.0)
    directory.load_filter(FilterSnapshot(origin.own.origin, Version(5, 0), 0, Bloom(14)), 0.0)
    return origin, directory


def give(directory: Directory, item: Delta | FilterSnapshot) -> None:
    if isinstance(item, Delta):
        directory.apply_delta(item, 0.0)
    else:
        directory.load_filter(replace(item, filter=Bloom.decode(item.filter.encode())), 0.0)


def check_claim(directory: Directory, origin: Broadcaster) -> None:
    """Check that the copy has all keys that the original had at the copy's version."""
    copy = directory.snapshot(origin.own.origin)
    assert copy is not None
    for snapshot in origin.snapshots:
        if snapshot.version.epoch == copy.version.epoch and snapshot.version <= copy.version:
            ours, theirs = (int.from_bytes(each.filter.bits, "little") for each in (copy, snapshot))
            assert ours | theirs == ours


A, B, C = b"a" * 8, b"b" * 8, b"c" * 8
VECTOR = {A: Version(1, 5), B: Version(2, 7)}


@pytest.mark.parametrize("other", [{}, {A: Version(1, 5)}, {**VECTOR, B: Version(2, 8)}, {**VECTOR, C: Version(1, 0)}])
def test_every_difference_changes_the_hash(other: dict[Origin, Version]) -> None:
    """A missing origin, another revision, or one more origin changes the hash. The order of the origins does not."""
    assert hash_vector(other) != hash_vector(VECTOR)
    assert hash_vector(dict(reversed(VECTOR.items()))) == hash_vector(VECTOR)
