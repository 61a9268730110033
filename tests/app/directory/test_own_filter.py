"""Tests for `OwnFilter`, the Bloom filter in which this node tells the other nodes what content it has.

The filter has a *key* for each blob or tag, and its `revision` counts the added keys. A Bloom filter can't remove a
key or grow, so the node *rebuilds* it for that, which raises its `epoch`. All other nodes must then fetch the whole
filter, so rebuilds should be rare.

New keys travel in broadcasts, the *deltas*. A delta has the keys of the revisions above `since`, up to `revision`,
and `sequence` numbers the deltas of an epoch. In the tests, keys are small numbers, and `now` is in seconds.
"""

from collections.abc import Iterable
from math import inf

from app.directory.bloom import MIN_LOG2, Bloom
from app.directory.own_filter import REBUILD_DELAY_S, REBUILD_INTERVAL_S, OwnFilter
from app.directory.versions import Delta

#: The ID of this node in its deltas.
ORIGIN = b"\0" * 8
FIRST_EPOCH = 100
#: The smallest filter has room for this many keys, in a cluster of up to 500 nodes.
CAPACITY = 1024


def _own_filter_with(keys: Iterable[int]) -> OwnFilter:
    own = OwnFilter(ORIGIN, FIRST_EPOCH)
    for key in keys:
        own.add(key)
    return own


def test_only_a_new_key_raises_the_revision() -> None:
    own = OwnFilter(ORIGIN, FIRST_EPOCH)

    assert own.add(5) is True
    assert own.add(6) is True
    assert own.add(5) is False

    assert own.revision == 2
    assert own.filter == Bloom.of([5, 6], MIN_LOG2)


# -- rebuilds because of removed keys --
# Images are usually deleted in groups, so a rebuild waits until no key was removed for `REBUILD_DELAY_S` (5 s). There
# is at most one such rebuild in `REBUILD_INTERVAL_S` (60 s). `rebuild_at()` is infinite while none is planned.


def test_a_removed_key_stays_in_the_filter_until_the_rebuild() -> None:
    own = _own_filter_with([5, 6])
    own.remove(5, now=10.0)
    assert 5 in own.filter

    own.rebuild(cluster_size=3, now=15.0)

    assert own.filter == Bloom.of([6], MIN_LOG2)
    assert own.epoch == FIRST_EPOCH + 1
    assert own.revision == 2
    assert own.sequence == 1  # the delta that announces the new epoch
    assert own.rebuild_at() == inf


def test_each_removal_postpones_the_rebuild() -> None:
    own = _own_filter_with([5, 6])

    own.remove(5, now=10.0)
    assert own.rebuild_at() == 10.0 + REBUILD_DELAY_S

    own.remove(6, now=12.0)
    assert own.rebuild_at() == 12.0 + REBUILD_DELAY_S


def test_continuous_removals_postpone_the_rebuild_by_one_interval_at_most() -> None:
    own = _own_filter_with(range(100))

    for key in range(100):  # one removal a second, for longer than the interval
        own.remove(key, now=10.0 + key)

    assert own.rebuild_at() == 10.0 + REBUILD_INTERVAL_S


def test_rebuilds_for_removals_are_one_interval_apart() -> None:
    own = _own_filter_with([5, 6])
    own.remove(5, now=10.0)
    own.rebuild(cluster_size=3, now=15.0)

    own.remove(6, now=16.0)

    assert own.rebuild_at() == 15.0 + REBUILD_INTERVAL_S


def test_only_a_rebuild_for_a_removal_starts_the_interval() -> None:
    own = _own_filter_with([5])
    own.rebuild(cluster_size=3, now=1.0)  # no key was removed before this rebuild

    own.remove(5, now=2.0)

    assert own.rebuild_at() == 2.0 + REBUILD_DELAY_S


def test_a_key_that_returns_in_time_cancels_the_rebuild() -> None:
    own = _own_filter_with([5])
    own.remove(5, now=10.0)

    assert own.add(5) is False  # the key is not new, since the filter still has its bits

    assert own.revision == 1
    assert own.rebuild_at() == inf


def test_removing_an_unknown_key_causes_no_rebuild() -> None:
    own = OwnFilter(ORIGIN, FIRST_EPOCH)

    own.remove(5, now=1.0)

    assert own.rebuild_at() == inf


# -- the size --


def test_a_larger_cluster_needs_a_larger_filter_for_the_same_keys() -> None:
    """A lookup searches the filters of all nodes, whose false positives add up."""
    own = _own_filter_with(range(CAPACITY))

    assert not own.is_too_small(cluster_size=500)
    assert own.is_too_small(cluster_size=501)


def test_a_filter_with_too_many_keys_is_rebuilt_in_the_next_size() -> None:
    own = _own_filter_with(range(CAPACITY + 1))
    assert own.is_too_small(cluster_size=3)

    own.rebuild(cluster_size=3, now=1.0)

    assert own.filter == Bloom.of(range(CAPACITY + 1), MIN_LOG2 + 1)
    assert own.epoch == FIRST_EPOCH + 1


def test_a_removed_key_takes_up_room_until_the_rebuild() -> None:
    own = _own_filter_with(range(CAPACITY))

    own.remove(0, now=1.0)
    own.add(5000)  # any new key

    assert own.is_too_small(cluster_size=3)


# -- deltas --


def test_each_epoch_numbers_its_deltas_from_one() -> None:
    own = _own_filter_with([5])

    first = own.next_delta(keys=(5,), since=0, revision=1)
    second = own.next_delta(keys=(), since=1, revision=1)
    announcement = own.rebuild(cluster_size=3, now=1.0)

    assert first == Delta(ORIGIN, FIRST_EPOCH, sequence=1, since=0, revision=1, keys=(5,))
    assert second == Delta(ORIGIN, FIRST_EPOCH, sequence=2, since=1, revision=1)
    assert announcement == Delta(ORIGIN, FIRST_EPOCH + 1, sequence=1, since=1, revision=1)


def test_a_refresh_has_no_keys_and_the_revision_zero() -> None:
    """A *refresh* is the delta by which an idle node shows that it still runs."""
    own = _own_filter_with([5])

    refresh = own.next_refresh()

    assert refresh == Delta(ORIGIN, FIRST_EPOCH, sequence=1, since=0, revision=0, keys=())
    assert own.revision == 1
