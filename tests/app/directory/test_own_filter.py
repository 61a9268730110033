"""This node's own filter: its keys, its rebuilds, and the numbers of its deltas."""

from math import inf

from app.directory.bloom import Bloom
from app.directory.own_filter import REBUILD_DELAY_S, REBUILD_INTERVAL_S, OwnFilter

ORIGIN = b"\0" * 8


def own_filter() -> OwnFilter:
    return OwnFilter(ORIGIN, 100)


def test_revision_is_the_number_of_added_keys() -> None:
    """The revision is the number of added keys. Adding a key twice changes nothing."""
    own = own_filter()
    assert [own.add(key) for key in (5, 6, 5)] == [True, True, False]
    assert own.revision == 2
    assert own.filter == Bloom.of([5, 6], 14)


def test_rebuild_after_a_removed_key() -> None:
    """A removed key stays in the filter until the filter is rebuilt. The new filter has the next epoch."""
    own = own_filter()
    own.add(5)
    own.add(6)
    own.remove(5, now=10.0)
    assert 5 in own.filter

    own.rebuild(cluster_size=3, now=15.0)

    assert own.filter == Bloom.of([6], 14)
    assert (own.epoch, own.revision, own.sequence) == (101, 2, 1)
    assert own.rebuild_at() == inf


def test_a_rebuild_waits_for_the_last_removal() -> None:
    """The filter is rebuilt five seconds after the last of several removals."""
    own = own_filter()
    own.add(5)
    own.add(6)
    own.remove(5, now=10.0)
    assert own.rebuild_at() == 10.0 + REBUILD_DELAY_S
    own.remove(6, now=12.0)
    assert own.rebuild_at() == 12.0 + REBUILD_DELAY_S


def test_removals_delay_a_rebuild_by_a_minute_at_most() -> None:
    """If keys are removed continuously, the filter is rebuilt after a minute at the latest."""
    own = own_filter()
    for key in range(100):
        own.add(key)
    for key in range(100):
        own.remove(key, now=10.0 + key)
    assert own.rebuild_at() == 10.0 + REBUILD_INTERVAL_S


def test_rebuilds_are_a_minute_apart() -> None:
    """Two rebuilds because of removals are at least a minute apart."""
    own = own_filter()
    own.add(5)
    own.add(6)
    own.remove(5, now=10.0)
    own.rebuild(cluster_size=3, now=15.0)
    own.remove(6, now=16.0)
    assert own.rebuild_at() == 15.0 + REBUILD_INTERVAL_S


def test_a_key_that_returns_before_the_rebuild_changes_nothing() -> None:
    """If a removed key is added again before the rebuild, no rebuild and no delta is needed."""
    own = own_filter()
    own.add(5)
    own.remove(5, now=10.0)
    assert own.add(5) is False
    assert own.revision == 1
    assert own.rebuild_at() == inf


def test_removing_an_unknown_key_does_nothing() -> None:
    """Removing an unknown key causes neither an error nor a rebuild."""
    own = own_filter()
    own.remove(5, now=1.0)
    assert own.rebuild_at() == inf


def test_a_full_filter_is_rebuilt_in_the_next_size() -> None:
    """If a filter is too small for its keys and the size of the cluster, it is rebuilt with the next larger size."""
    own = own_filter()
    for key in range(1024):
        own.add(key)
    assert not own.is_too_small(cluster_size=500)
    assert own.is_too_small(cluster_size=501)
    own.add(1024)
    assert own.is_too_small(cluster_size=3)

    own.rebuild(cluster_size=3, now=1.0)

    assert own.filter == Bloom.of(range(1025), 15)
    assert own.epoch == 101


def test_removed_keys_count_for_the_size() -> None:
    """Removed keys count for the size of the filter until the rebuild, because their bits are still set."""
    own = own_filter()
    for key in range(1024):
        own.add(key)
    own.remove(0, now=1.0)
    own.add(5000)
    assert own.is_too_small(cluster_size=3)


def test_growth_does_not_delay_the_next_rebuild() -> None:
    """A rebuild because of the size does not delay the next rebuild because of removals."""
    own = own_filter()
    own.add(5)
    own.rebuild(cluster_size=3, now=1.0)
    own.remove(5, now=2.0)
    assert own.rebuild_at() == 2.0 + REBUILD_DELAY_S


def test_broadcasts_are_numbered_within_an_epoch() -> None:
    """Each epoch numbers its deltas from 1. One that begins a new epoch has no keys, so `since` equals `revision`."""
    own = own_filter()
    own.add(5)
    first = own.next_delta((5,), since=0, revision=1)
    second = own.next_delta((), since=1, revision=1)
    third = own.rebuild(cluster_size=3, now=1.0)
    assert [(d.epoch, d.sequence, d.since, d.revision) for d in (first, second, third)] == [
        (100, 1, 0, 1),
        (100, 2, 1, 1),
        (101, 1, 1, 1),
    ]


def test_a_refresh_covers_no_revisions() -> None:
    """A refresh has no keys, and its revision is 0. The revision of the filter stays the same."""
    own = own_filter()
    own.add(5)
    told = own.next_refresh()
    assert (told.keys, told.since, told.revision, own.revision) == ((), 0, 0, 1)
