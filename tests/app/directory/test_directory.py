"""The directory: lookups, the lifetime of a peer's filter, and the causes of 404 responses."""

import random
from dataclasses import replace

from app.directory.bloom import Bloom
from app.directory.directory import FILTER_TTL_S, MAX_OPEN_MISSES, MISS_TIMEOUT_S, Directory, MissCause
from app.directory.versions import Delta, FilterSnapshot, Version, hash_vector, origin_of
from gossip.membership import Member, MemberState
from lab.simulation.gossip.directory_cluster import member
from tests.memory import growth

A, B = member("a"), member("b")


def whole(of: Member, *keys: int, epoch: int = 5, revision: int | None = None, log2: int = 14) -> FilterSnapshot:
    version = Version(epoch, len(keys) if revision is None else revision)
    return FilterSnapshot(origin_of(of.name), version, version.revision, Bloom.of(keys, log2))


def told(of: Member, sequence: int, key: int, epoch: int = 5) -> Delta:
    return Delta(origin_of(of.name), epoch, sequence, sequence, sequence - 1, (key,))


def directory_of(*members: Member, now: float = 0.0) -> Directory:
    directory = Directory()
    for each in members:
        directory.set_member(each, now)
    return directory


def test_candidates() -> None:
    """The candidates for a key are the members whose filter contains it. Keys of a delta are added to the filter."""
    directory = directory_of(A, B)
    directory.load_filter(whole(A, 1, 2), 0.0)
    directory.load_filter(whole(B, 2), 0.0)
    assert directory.candidates(1) == [A]
    assert {each.name for each in directory.candidates(2)} == {"a", "b"}
    assert directory.index.count(2) == 2

    assert directory.apply_delta(told(B, 2, 1), 1.0)
    assert directory.index.count(1) == 2


def test_filters_of_different_sizes_are_searched_together() -> None:
    """One lookup searches the filters of all sizes."""
    directory = directory_of(A, B)
    directory.load_filter(whole(A, 1, log2=14), 0.0)
    directory.load_filter(whole(B, 1, log2=17), 0.0)
    assert {each.name for each in directory.candidates(1)} == {"a", "b"}


def test_outdated_versions_take_no_memory() -> None:
    """Each layer that a peer pulls makes a new version of its filter."""
    directory = directory_of(A)
    directory.load_filter(whole(A), 0.0)

    def pull_and_compare() -> None:
        for sequence in range(1, 2000):
            assert directory.apply_delta(told(A, sequence, sequence), 0.0)
            hash_vector(directory.vector())

    assert growth(pull_and_compare) < 50_000


def test_only_members_have_filters() -> None:
    """Deltas and filters of unknown nodes are ignored."""
    directory = directory_of(A)
    assert directory.apply_delta(told(B, 1, 1), 0.0) is False
    assert directory.load_filter(whole(B, 1), 0.0) is False
    assert directory.candidates(1) == []


def test_keys_of_a_delta_are_found_before_the_filter_is_here() -> None:
    """The keys of a delta are found at once, even if the complete filter has not arrived yet."""
    directory = directory_of(A)
    assert directory.apply_delta(told(A, 3, 1), 0.0)
    assert directory.candidates(1) == [A]

    directory.load_filter(whole(A, 8, 9), 0.0)
    assert list(directory.origins_with_gaps()) == [origin_of("a")]

    directory.load_filter(whole(A, 8, 9, 1), 0.0)
    assert directory.candidates(1) == [A]
    assert list(directory.origins_with_gaps()) == []


def test_old_filter_until_the_new_one_arrives() -> None:
    """If a new epoch is announced, the old filter is used until the new one has arrived."""
    directory = directory_of(A)
    directory.load_filter(whole(A, 1), 0.0)
    directory.apply_delta(Delta(origin_of("a"), 6, 1, 1, 1), 1.0)
    assert directory.candidates(1) == [A]

    directory.load_filter(whole(A, 2, epoch=6), 2.0)
    assert directory.candidates(1) == []
    assert directory.candidates(2) == [A]


def test_suspected_members_are_candidates_and_leaving_ones_are_not() -> None:
    """A suspected member is still a candidate. A leaving member is not."""
    directory = directory_of(A)
    directory.load_filter(whole(A, 1), 0.0)
    suspect = replace(A, state=MemberState.SUSPECT)
    assert directory.set_member(suspect, 1.0) is False
    assert directory.candidates(1) == [suspect]

    directory.set_member(replace(A, state=MemberState.LEAVING), 2.0)
    assert directory.candidates(1) == []
    assert not directory.present


def test_a_failed_member_returns_with_its_filter() -> None:
    """A failed member is not a candidate. If it returns, its old filter is used again."""
    directory = directory_of(A)
    directory.load_filter(whole(A, 1), 0.0)
    directory.mark_failed(replace(A, state=MemberState.FAILED))
    assert directory.candidates(1) == []
    assert directory.vector() == {}
    assert directory.cluster_size == 1

    assert directory.set_member(A, 1.0) is True
    assert directory.candidates(1) == [A]


def test_the_filter_of_a_failed_member_is_kept_for_the_ttl() -> None:
    """The filter of a failed member is deleted ten minutes after its last refresh."""
    directory = directory_of(A)
    directory.load_filter(whole(A, 1), 100.0)
    directory.mark_failed(replace(A, state=MemberState.FAILED))
    directory.expire_filters(100.0 + FILTER_TTL_S - 1)
    assert origin_of("a") in directory.peers
    directory.expire_filters(100.0 + FILTER_TTL_S)
    assert origin_of("a") not in directory.peers


def test_failed_member_without_a_filter() -> None:
    """A failed member without a filter is forgotten at once."""
    directory = directory_of(A)
    directory.mark_failed(A)
    assert origin_of("a") not in directory.peers


def test_a_member_that_left_is_forgotten_at_once() -> None:
    """A member that left is forgotten at once."""
    directory = directory_of(A)
    directory.load_filter(whole(A, 1), 0.0)
    directory.remove_member(A)
    directory.remove_member(B)
    directory.mark_failed(B)
    assert directory.candidates(1) == []
    assert origin_of("a") not in directory.peers


def test_lookups_ignore_a_filter_without_news() -> None:
    """If a living member sends no refresh for ten minutes, its filter is not used until the next refresh."""
    directory = directory_of(A)
    directory.load_filter(whole(A, 1), 0.0)
    directory.expire_filters(FILTER_TTL_S - 0.1)
    assert directory.candidates(1) == [A]

    directory.expire_filters(FILTER_TTL_S)
    assert directory.candidates(1) == []
    assert directory.index.live_count() == 0

    directory.apply_delta(told(A, 2, 7), FILTER_TTL_S + 1)
    assert directory.candidates(1) == [A]
    assert directory.index.live_count() == 1


def test_the_same_filter_from_another_node_is_no_news() -> None:
    """An expired filter is not used again when another node sends the same version of it."""
    directory = directory_of(A)
    directory.load_filter(whole(A, 1), 0.0)
    directory.expire_filters(FILTER_TTL_S)
    assert directory.load_filter(whole(A, 1), FILTER_TTL_S + 1) is False
    assert directory.candidates(1) == []


def test_a_snapshot_can_be_loaded_by_another_directory() -> None:
    """A node can load the filter of a member from another node. Both copies are then equal."""
    first, second = directory_of(A), directory_of(A)
    first.load_filter(whole(A, 1, 2), 0.0)
    first.apply_delta(told(A, 3, 3), 0.0)
    copy = first.snapshot(origin_of("a"))
    assert copy is not None
    assert second.load_filter(copy, 0.0)
    assert second.snapshot(origin_of("a")) == copy
    assert second.vector() == first.vector() == {origin_of("a"): Version(5, 3)}


def test_an_incomplete_filter_is_not_given_to_others() -> None:
    """A node that only has deltas of a member's filter does not send this filter to others."""
    directory = directory_of(A)
    directory.apply_delta(told(A, 1, 1), 0.0)
    assert directory.vector() == {}
    assert directory.snapshot(origin_of("a")) is None
    assert directory.snapshot(b"nobody..") is None


def test_a_filter_of_another_size_replaces_the_old_one() -> None:
    """If a member sends a filter of another size for the same epoch, the new filter replaces the old one."""
    directory = directory_of(A)
    directory.load_filter(whole(A, 1), 0.0)
    assert directory.load_filter(whole(A, 2, log2=15, revision=9), 0.0)
    assert directory.candidates(2) == [A]


def test_rows_show_keys_and_age() -> None:
    """The list of filters has the estimated number of keys and the age of each."""
    directory = directory_of(A, B)
    rng = random.Random(1)
    directory.load_filter(whole(A, *(rng.getrandbits(64) for _ in range(100))), 10.0)
    directory.apply_delta(told(A, 101, rng.getrandbits(64)), 20.0)
    row, without = directory.filter_status(A, 25.0), directory.filter_status(B, 25.0)
    assert row is not None
    assert row.age_s == 5.0
    assert row.keys is not None
    assert abs(row.keys - 101) <= 2
    assert without is not None
    assert (without.keys, without.age_s) == (None, 25.0)
    directory.mark_failed(B)
    assert directory.filter_status(B, 25.0) is None


def missed(*keys: int) -> Directory:
    """Return a directory whose only peer responded with 404 to requests for keys in its filter."""
    directory = directory_of(A)
    directory.load_filter(whole(A, *keys), 0.0)
    for key in keys:
        directory.record_miss(A, key, 0.0)
    return directory


def test_the_next_epoch_shows_the_cause_of_a_404() -> None:
    """After a 404, the next filter shows the cause. If it still contains the key, the key was a false positive."""
    directory = missed(1, 2)
    assert directory.take_miss_causes(30.0) == []
    directory.load_filter(whole(A, 2, epoch=6), 31.0)
    assert directory.take_miss_causes(32.0) == [MissCause.STALE, MissCause.FALSE_POSITIVE]
    assert directory.take_miss_causes(33.0) == []
    row = directory.filter_status(A, 33.0)
    assert row is not None
    assert row.misses == {MissCause.STALE: 1, MissCause.FALSE_POSITIVE: 1}


def test_a_404_without_a_new_epoch_is_a_false_positive() -> None:
    """If no new filter follows a 404 in `MISS_TIMEOUT_S`, the key was a false positive. Repeated 404s count once."""
    directory = missed(1)
    directory.record_miss(A, 1, MISS_TIMEOUT_S - 1.0)
    assert directory.take_miss_causes(MISS_TIMEOUT_S - 1.0) == []
    assert directory.take_miss_causes(MISS_TIMEOUT_S) == [MissCause.FALSE_POSITIVE]


def test_a_404_counts_only_if_the_filter_has_the_key() -> None:
    """A 404 is not counted if the filter did not contain the key, or was deleted."""
    directory = missed(1)
    directory.record_miss(A, 3, 0.0)
    directory.record_miss(B, 1, 0.0)
    directory.remove_member(A)
    assert directory.take_miss_causes(MISS_TIMEOUT_S) == []


def test_open_misses_are_bounded() -> None:
    """The number of 404s whose cause is not known yet is limited."""
    directory = missed(*range(MAX_OPEN_MISSES + 10))
    assert len(directory.take_miss_causes(MISS_TIMEOUT_S)) == MAX_OPEN_MISSES


def test_a_sample_prefers_the_own_zone() -> None:
    """If there are too many candidates, those in the same zone are preferred."""
    members = [member(f"m{number}", zone="here" if number < 3 else "there") for number in range(40)]
    for zone, near in (("here", 3), ("", 0)):
        directory = Directory()
        for each in members:
            directory.set_member(each, 0.0)
            directory.load_filter(whole(each, 1), 0.0)
        sample = directory.sample(1, 10, random.Random(1), zone)
        assert len(sample) == 10
        assert len([each for each in sample[:3] if each.tags["zone"] == "here"]) >= near
        if near:
            directory.set_member(member("m39", zone="here"), 1.0)
            assert "m39" in {each.name for each in directory.sample(1, 4, random.Random(1), zone)}
