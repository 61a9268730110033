"""The index of all filters. Its results are compared with those of the single filters."""

import random
from collections import Counter
from typing import TypeVar

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from app.directory.bloom import Bloom
from app.directory.index import FilterIndex, SlicedFilters

K = TypeVar("K")


def test_the_matrix_grows_in_steps() -> None:
    """While 600 filters are added, each step extends at most one block of the index, and no filter is lost."""
    filters: SlicedFilters[int] = SlicedFilters(15)
    widened = strides(filters)
    for slot in range(600):
        assert filters.take_slot(slot) == slot
        filters.set_bits(slot, [slot * 1000])
        filters.set_state(slot, live=True, zone="")
        before, widened = widened, strides(filters)
        assert sum(after > stride for stride, after in zip(before, widened, strict=True)) <= 1
        assert min(widened) * 8 > slot
    assert all(filters.match([slot * 1000], filters.live_mask) >> slot & 1 for slot in range(600))
    assert filters.match([999], filters.live_mask) == 0


def strides(filters: SlicedFilters[int]) -> list[int]:
    return list(filters._strides)


def put(index: FilterIndex[K], owner: K, filter_: Bloom, *, live: bool = True, zone: str = "") -> None:
    index.put(owner, filter_)
    index.set_state(owner, live=live, zone=zone)


OWNERS = st.integers(0, 20)
KEYS = st.integers(0, 9).map(lambda n: n * 0x9E3779B97F4A7C15 % 2**64)
ALL_KEYS = [n * 0x9E3779B97F4A7C15 % 2**64 for n in range(10)]


class IndexMachine(RuleBasedStateMachine):
    """Applies the same changes to an index and to a dictionary of filters."""

    def __init__(self) -> None:
        super().__init__()
        self.index: FilterIndex[int] = FilterIndex()
        self.filters: dict[int, Bloom] = {}
        self.live: set[int] = set()

    @rule(owner=OWNERS, keys=st.sets(KEYS), log2=st.integers(14, 16), live=st.booleans())
    def put(self, owner: int, keys: set[int], log2: int, live: bool) -> None:
        self.filters[owner] = Bloom.of(keys, log2)
        put(self.index, owner, Bloom.of(keys, log2), live=live)
        self._set(owner, live)

    @rule(owner=OWNERS, key=KEYS)
    def add(self, owner: int, key: int) -> None:
        if owner in self.filters:
            known = key in self.filters[owner]
            assert self.index.add(owner, key) is not known
            self.filters[owner].add(key)

    @rule(owner=OWNERS, live=st.booleans(), zone=st.sampled_from(["", "a", "b"]))
    def mark(self, owner: int, live: bool, zone: str) -> None:
        if owner in self.filters:
            self.index.set_state(owner, live=live, zone=zone)
            self._set(owner, live)

    @rule(owner=OWNERS)
    def remove(self, owner: int) -> None:
        self.index.remove(owner)
        self.filters.pop(owner, None)
        self.live.discard(owner)

    def _set(self, owner: int, live: bool) -> None:
        (self.live.add if live else self.live.discard)(owner)

    def _check_sample(self, key: int, expected: set[int]) -> None:
        for most in (1, 3, 30):
            sample = self.index.sample(key, most, random.Random(key), "a")
            assert set(sample) <= expected
            assert len(set(sample)) == len(sample) == min(most, len(expected))

    @invariant()
    def the_same_answers(self) -> None:
        for key in ALL_KEYS:
            expected = {owner for owner in self.live if key in self.filters[owner]}
            assert set(self.index.match(key)) == expected
            assert self.index.count(key) == len(expected)
            assert all(self.index.has(owner, key) is (key in own) for owner, own in self.filters.items())
            self._check_sample(key, expected)
        assert self.index.live_count() == len(self.live)
        assert all(owner in self.index for owner in self.filters)

    def teardown(self) -> None:
        for owner, filter_ in self.filters.items():
            assert self.index.get(owner) == filter_


IndexMachine.TestCase.settings = settings(max_examples=30, stateful_step_count=30)
IndexMachine.TestCase.__doc__ = "Any sequence of changes leaves the index equal to the filters."
TestIndexMachine = IndexMachine.TestCase


def test_filters_stay_in_their_columns_when_the_matrix_grows() -> None:
    """Existing filters stay unchanged while the index grows."""
    index: FilterIndex[int] = FilterIndex()
    for owner in range(150):
        put(index, owner, Bloom.of([owner, 1000], 14))
    assert all(index.get(owner) == Bloom.of([owner, 1000], 14) for owner in range(150))
    assert sorted(index.match(1000)) == list(range(150))
    assert index.count(1000) == 150


def test_slots_are_used_again() -> None:
    """The places of removed filters are used again, so that a thousand restarts of nodes don't make the index grow."""
    index: FilterIndex[int] = FilterIndex()
    put(index, -1, Bloom(14))
    for owner in range(1000):
        put(index, owner, Bloom.of([owner], 14))
        index.remove(owner)
    assert index._matrices[14].owners == {0: -1}
    assert index._matrices[14].take_slot(7) == 1


def test_reused_place_is_empty() -> None:
    """A new filter in the place of a removed one has no bits of the old filter."""
    index: FilterIndex[str] = FilterIndex()
    put(index, "other", Bloom(14))
    put(index, "old", Bloom.of([7], 14))
    index.remove("old")
    put(index, "new", Bloom.of([8], 14))
    assert index.match(7) == []
    assert index.get("new") == Bloom.of([8], 14)


def test_the_matrix_of_an_unused_size_is_deleted() -> None:
    """If no filter of a size is left, its part of the index is deleted."""
    index: FilterIndex[str] = FilterIndex()
    put(index, "a", Bloom.of([7], 14))
    put(index, "a", Bloom.of([7], 18))
    assert list(index._matrices) == [18]
    index.remove("a")
    assert not index._matrices
    assert index.match(7) == []


@given(st.sets(st.integers(0, 2**64 - 1), max_size=30), st.integers(14, 18), st.integers(0, 20))
def test_a_filter_is_stored_exactly(keys: set[int], log2: int, neighbours: int) -> None:
    """A filter that is read from the index equals the one that was added."""
    rng = random.Random(neighbours)
    index: FilterIndex[int] = FilterIndex()
    for owner in range(neighbours):
        put(index, owner, Bloom.of([rng.getrandbits(64) for _ in range(20)], log2))
    put(index, 99, Bloom.of(keys, log2), live=False)
    assert index.get(99) == Bloom.of(keys, log2)


def test_merged_filters_have_the_keys_of_both() -> None:
    """Merging two filters gives the keys of both. If their sizes differ, the new filter replaces the old one."""
    index: FilterIndex[int] = FilterIndex()
    put(index, 1, Bloom.of([7], 14))
    index.put(1, Bloom.of([8], 14), merge=True)
    assert index.get(1) == Bloom.of([7, 8], 14)
    index.put(1, Bloom.of([9], 15), merge=True)
    assert index.get(1) == Bloom.of([9], 15)


def test_all_holders_are_sampled_equally_often() -> None:
    """Random samples contain each of 151 holders equally often."""
    index: FilterIndex[int] = FilterIndex()
    holders = {7, *range(100, 150), *range(500, 600)}
    for owner in range(600):
        put(index, owner, Bloom.of([1] if owner in holders else [], 15 if owner < 150 else 14))
    for most in (1, 24, 100):
        rng, drawn = random.Random(1), Counter[int]()
        rounds = 151 * 400 // most
        for _ in range(rounds):
            drawn.update(index.sample(1, most, rng))
        assert set(drawn) == holders
        assert max(drawn.values()) < 1.25 * 400
        assert min(drawn.values()) > 0.75 * 400


def test_owners_in_the_own_zone_come_first() -> None:
    """A sample contains holders of the same zone first, and random others if these are too few."""
    index: FilterIndex[int] = FilterIndex()
    for owner in range(200):
        put(index, owner, Bloom.of([1], 14), zone="here" if owner < 10 else "there")
    sample = index.sample(1, 32, random.Random(1), "here")
    assert set(sample[:10]) == set(range(10))
    assert len(sample) == 32
    assert set(index.sample(1, 5, random.Random(1), "here")) <= set(range(10))
    for owner in range(10):
        index.remove(owner)
        put(index, 200 + owner, Bloom.of([1], 14))
    assert min(index.sample(1, 32, random.Random(1), "here")) < 200
