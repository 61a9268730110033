"""How changes of this node's filter are announced: by deltas, or by a new epoch."""

import random
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.directory.announcer import (
    BATCH_DELAY_S,
    ENOUGH_HOLDERS,
    MAX_BURST_DELTAS,
    MAX_QUEUED_KEYS,
    QUEUED_KEY_TTL_S,
    RECENT_DELTA_TTL_S,
    REFRESH_INTERVAL_S,
    SUPPRESS_HOLDERS,
    Announcer,
    min_batch_interval_s,
)
from app.directory.own_filter import REBUILD_DELAY_S, OwnFilter
from app.directory.versions import MAX_DELTA_KEYS, Delta, Version

ORIGIN = b"\0" * 8
PEERS_DELTA = Delta(b"\1" * 8, epoch=7, sequence=1, revision=1, since=0, keys=(2**40,))
TOMBSTONE = 2**50


def test_every_broadcast_delays_the_refresh() -> None:
    """A refresh is due nine minutes after the last broadcast, or up to 5 % earlier."""
    bench = Bench()
    assert REFRESH_INTERVAL_S / 2 <= bench.announcer.next_deadline() <= REFRESH_INTERVAL_S
    bench.add(range(1), now=200.0)
    bench.due(200.0)
    assert 200.0 + 0.95 * REFRESH_INTERVAL_S <= bench.announcer.next_deadline() <= 200.0 + REFRESH_INTERVAL_S


@pytest.mark.parametrize(("members", "seconds"), [(1, 0.005), (50, 0.005), (525, 0.1275), (1000, 0.25), (5000, 0.25)])
def test_batch_time_grows_with_the_cluster(members: int, seconds: float) -> None:
    """The time between two deltas grows from 5 ms for 50 members to 250 ms for 1,000."""
    assert min_batch_interval_s(members) == pytest.approx(seconds)


class Bench:
    """An announcer in a cluster of three members, at the time 0."""

    def __init__(self, members: int = 3) -> None:
        self.own = OwnFilter(ORIGIN, 100)
        self.announcer = Announcer(self.own, random.Random(1), 0.0)
        self.members = members

    def add(self, keys: range, now: float, holders: int = 0) -> None:
        for key in keys:
            self.announcer.add_key(key, holders, self.members, now)

    def hear_tombstone(self, senders: Iterable[int], now: float) -> None:
        for sender in senders:
            delta = replace(PEERS_DELTA, origin=sender.to_bytes(8), keys=(TOMBSTONE,))
            self.announcer.record_received_delta(delta, now)

    def due(self, now: float, suppressed: Callable[[int], bool] = lambda _: False) -> list[Delta]:
        return self.announcer.take_due(self.members, lambda key: SUPPRESS_HOLDERS * suppressed(key), now)


def test_further_keys_wait_for_the_batch_time() -> None:
    """The first key is sent at once. Further keys wait until the batch time has passed."""
    bench = Bench(members=1000)
    bench.add(range(1), now=5.0)
    assert bench.announcer.next_deadline() == 5.0
    bench.due(5.001)
    bench.add(range(1, 2), now=5.1)
    assert bench.announcer.next_deadline() == 5.001 + 0.25
    bench.due(5.251)
    bench.add(range(2, 3), now=9.0)
    assert bench.announcer.next_deadline() == 9.0


def test_keys_with_enough_holders_wait() -> None:
    """If enough other nodes have a key, it is not urgent. It is sent together with the next urgent key."""
    bench = Bench(members=10)
    bench.add(range(1), now=5.0, holders=ENOUGH_HOLDERS)
    assert bench.announcer.next_deadline() == 5.0 + BATCH_DELAY_S
    bench.add(range(1, 2), now=6.0, holders=ENOUGH_HOLDERS + 1)
    assert bench.announcer.next_deadline() == 5.0 + BATCH_DELAY_S
    bench.add(range(2, 3), now=6.5, holders=ENOUGH_HOLDERS - 1)
    assert bench.announcer.next_deadline() == 6.5
    assert [told.keys for told in bench.due(6.5)] == [(0, 1, 2)]


def test_new_keys_wait_while_the_cluster_is_busy() -> None:
    """While the others send 20 or more deltas per second, even keys without other holders wait for `BATCH_DELAY_S`."""
    bench = Bench(members=100)
    for _ in range(30):
        bench.announcer.record_received_delta(PEERS_DELTA, 5.0)
    bench.add(range(1), now=5.1)
    assert bench.announcer.next_deadline() == 5.1 + BATCH_DELAY_S
    bench.due(5.1 + BATCH_DELAY_S)
    bench.add(range(1, 2), now=8.0)
    assert bench.announcer.next_deadline() == 8.0


def test_many_keys_fill_several_deltas() -> None:
    """If there are too many keys for one delta, each delta is as full as possible, and no revision is missing."""
    bench = Bench()
    bench.add(range(2 * MAX_DELTA_KEYS + 1), now=1.0)
    told = bench.due(1.001)
    assert [len(delta.keys) for delta in told] == [MAX_DELTA_KEYS, MAX_DELTA_KEYS, 1]
    revisions = [0, MAX_DELTA_KEYS, 2 * MAX_DELTA_KEYS, 2 * MAX_DELTA_KEYS + 1]
    assert [(delta.since, delta.revision) for delta in told] == list(pairwise(revisions))


def test_a_rare_key_takes_common_ones_along() -> None:
    """A delta that is sent for one rare key also has the queued keys that many nodes have."""
    bench = Bench()
    bench.add(range(11, 15), now=1.0)
    assert bench.due(1.001, lambda key: key != 12) == [Delta(ORIGIN, 100, 1, 4, 0, (11, 12, 13, 14))]


def test_a_suppressed_key_is_not_covered() -> None:
    """The next delta does not cover the revisions of keys that were not broadcast."""
    bench = Bench()
    bench.add(range(11, 13), now=1.0)
    bench.due(1.001, lambda _: True)

    bench.add(range(13, 15), now=2.0)

    assert bench.due(2.001) == [Delta(ORIGIN, 100, 1, 4, 2, (13, 14))]


@pytest.mark.parametrize(
    ("senders", "age_s", "is_sent"),
    [
        pytest.param(range(SUPPRESS_HOLDERS), 1.0, False, id="a rollout"),
        pytest.param(range(SUPPRESS_HOLDERS - 1), 1.0, True, id="too few peers"),
        pytest.param([1] * SUPPRESS_HOLDERS, 1.0, True, id="one peer repeats it"),
        pytest.param(range(SUPPRESS_HOLDERS), RECENT_DELTA_TTL_S, True, id="an earlier rollout"),
    ],
)
def test_only_recent_senders_suppress_a_tombstone(senders: Iterable[int], age_s: float, is_sent: bool) -> None:
    """However many filters have a tombstone, it is broadcast unless many peers have just done that."""
    bench = Bench()
    bench.hear_tombstone(senders, now=20.0 - age_s)

    bench.announcer.add_tombstone(TOMBSTONE, bench.members, now=20.0)

    assert bool(bench.due(20.0 + BATCH_DELAY_S, lambda _: True)) == is_sent


@pytest.mark.parametrize("other_keys", [0, MAX_DELTA_KEYS], ids=["alone", "behind a full delta"])
def test_a_tombstone_needs_no_rare_key_in_its_delta(other_keys: int) -> None:
    """A tombstone of an earlier rollout is sent at once, also if the new digest's key has gone in another delta."""
    bench = Bench()
    bench.hear_tombstone(range(SUPPRESS_HOLDERS), now=1.0)
    bench.add(range(other_keys), now=60.0)

    bench.announcer.add_tombstone(TOMBSTONE, bench.members, now=60.0)

    assert bench.due(60.0, lambda key: key == TOMBSTONE)[-1].keys == (TOMBSTONE,)


def test_there_is_no_delta_for_suppressed_keys_alone() -> None:
    """If many nodes have all of the new keys, no delta is sent."""
    bench = Bench()
    bench.add(range(1), now=1.0)
    assert bench.due(1.001, lambda _: True) == []
    assert bench.announcer.next_deadline() > 100.0


def test_limit_of_own_deltas() -> None:
    """If too many deltas were sent, keys wait in their order, and are sent in one delta a second later."""
    bench = Bench()
    for key in range(MAX_BURST_DELTAS):
        bench.add(range(key, key + 1), now=1.0 + key / 100)
        assert len(bench.due(1.0 + key / 100)) == 1
    bench.add(range(1000, 1002), now=1.7)
    assert bench.due(1.7) == []
    assert bench.announcer.next_deadline() == 2.7
    assert [told.keys for told in bench.due(2.7)] == [(1000, 1001)]


def test_a_node_sends_only_the_burst_while_the_cluster_is_busy() -> None:
    """While the others send many deltas, this node sends only a few. Anti-entropy spreads the remaining keys."""
    bench, sent, now = Bench(members=1000), 0, 1.0
    for _ in range(40):
        bench.announcer.record_received_delta(PEERS_DELTA, now)
    for key in range(1000):
        for _ in range(10):
            bench.announcer.record_received_delta(PEERS_DELTA, now)
        bench.add(range(key, key + 1), now)
        sent += sum(bool(told.keys) for told in bench.due(now))
        now += 0.2
    assert sent == MAX_BURST_DELTAS


def test_a_key_that_found_the_queue_full_is_not_covered() -> None:
    """If a key is missing between two keys of a delta, the delta covers only the revisions after it."""
    bench = Bench()
    for key in range(MAX_BURST_DELTAS):  # without tokens, keys stay in the queue
        bench.add(range(key, key + 1), now=key / 100)
        bench.due(key / 100)
    bench.add(range(1000, 1001 + MAX_QUEUED_KEYS), now=1.0)
    bench.due(1.0)  # this begins an epoch, so the next full queue does not
    bench.add(range(2000, 2001), now=1.0)
    bench.add(range(3000, 3000 + MAX_QUEUED_KEYS), now=5.0)  # the last one finds the queue full
    for second in range(5, 12):  # a busy gossip adds no further tokens
        for _ in range(100):
            bench.announcer.record_received_delta(PEERS_DELTA, second)
    bench.due(11.0)  # this drops the key 2000, and sends some of the others

    bench.add(range(4000, 4001), now=11.0)
    last = bench.due(14.9)[-1]

    assert last.keys[-2:] == (3000 + MAX_QUEUED_KEYS - 2, 4000)
    assert (last.since, last.revision) == (bench.own.revision - 1, bench.own.revision)


def test_keys_that_waited_too_long_are_dropped() -> None:
    """Keys that have waited for ten seconds are not sent, because anti-entropy has spread them by then."""
    bench = Bench()
    bench.add(range(1), now=0.0)
    bench.add(range(1, 2), now=1.0)
    assert [(told.keys, told.since) for told in bench.due(QUEUED_KEY_TTL_S)] == [((1,), 1)]


@given(st.lists(st.booleans(), min_size=1, max_size=200))
def test_deltas_contain_what_they_cover(suppressed: list[bool]) -> None:
    """A delta contains the key of each revision that it covers. Each rare key is sent once, and each delta has one."""
    bench = Bench()
    bench.add(range(1, len(suppressed) + 1), now=0.0)
    told = bench.due(0.001, lambda key: suppressed[key - 1])
    for delta in told:
        assert set(range(delta.since + 1, delta.revision + 1)) <= set(delta.keys)
        assert delta.since < delta.revision
        assert not all(suppressed[key - 1] for key in delta.keys)
    rare_keys = [key for delta in told for key in delta.keys if not suppressed[key - 1]]
    assert rare_keys == [i + 1 for i, s in enumerate(suppressed) if not s]


def test_new_keys_are_sent_at_once() -> None:
    """New keys are sent at once, all in one delta."""
    bench = Bench()
    bench.add(range(3), now=1.0)
    assert bench.announcer.next_deadline() == 1.0
    assert bench.due(1.001) == [Delta(ORIGIN, 100, 1, 3, 0, (0, 1, 2))]
    assert bench.announcer.next_deadline() > 100.0


def test_more_keys_do_not_delay_a_new_epoch() -> None:
    """Further keys do not delay a new epoch that is due."""
    bench = Bench()
    bench.add(range(1025), now=1.0)
    bench.add(range(2000, 2010), now=1.0009)
    assert bench.announcer.next_deadline() == 1.0


def test_a_single_node_queues_no_keys() -> None:
    """Without other nodes no keys are queued, because a new node requests the complete filter."""
    bench = Bench(members=1)
    bench.add(range(3), now=1.0)
    assert bench.announcer.next_deadline() > 100.0
    assert bench.own.revision == 3


def test_a_filter_that_is_too_small_gets_a_new_epoch() -> None:
    """If the filter gets a new size, the other nodes are told about the new epoch instead of single keys."""
    for members in (1, 3):
        bench = Bench(members)
        bench.add(range(1025), now=1.0)
        assert bench.due(1.001) == [Delta(ORIGIN, 101, 1, 1025, 1025)]
        assert bench.own.filter.log2 == 15


def test_too_many_new_keys_cause_a_new_epoch() -> None:
    """If very many keys are added at once, a new epoch is announced, because many deltas would cost more."""
    bench = Bench()
    bench.add(range(MAX_QUEUED_KEYS + 1), now=1.0)
    assert bench.due(1.001) == [Delta(ORIGIN, 101, 1, MAX_QUEUED_KEYS + 1, MAX_QUEUED_KEYS + 1)]
    assert bench.own.filter.log2 == 14


def test_a_new_epoch_for_many_keys_begins_only_once_in_a_while() -> None:
    """If the queue is full soon after a new epoch, no other one begins. Anti-entropy transfers the remaining keys."""
    bench = Bench()
    bench.add(range(MAX_QUEUED_KEYS + 1), now=1.0)
    bench.due(1.001)
    bench.add(range(1000, 1001 + MAX_QUEUED_KEYS), now=1.1)
    assert all(told.epoch == 101 and told.keys for told in bench.due(1.2))

    bench.add(range(5000, 5001), now=1.0 + QUEUED_KEY_TTL_S)
    assert bench.own.epoch == 101


def test_removed_keys_cause_a_new_epoch() -> None:
    """A new epoch is announced five seconds after the last removal."""
    bench = Bench()
    bench.add(range(3), now=1.0)
    bench.due(1.001)
    bench.own.remove(1, now=2.0)
    assert bench.announcer.next_deadline() == 2.0 + REBUILD_DELAY_S
    assert bench.due(2.0 + REBUILD_DELAY_S) == [Delta(ORIGIN, 101, 1, 3, 3)]
    assert 1 not in bench.own.filter


def test_queued_keys_are_part_of_the_new_epoch() -> None:
    """When a new epoch begins, the queued keys are not sent, because the new filter contains them."""
    bench = Bench()
    bench.add(range(1), now=1.0)
    bench.own.remove(0, now=1.0)
    bench.add(range(5, 6), now=1.0 + REBUILD_DELAY_S)
    assert [told.keys for told in bench.due(1.0 + REBUILD_DELAY_S)] == [()]
    assert bench.due(1.1 + REBUILD_DELAY_S) == []


def test_a_refresh_is_sent_if_there_is_nothing_else() -> None:
    """If nothing was sent for almost nine minutes, a refresh is sent: a delta without keys."""
    bench = Bench()
    at = bench.announcer.next_deadline()
    assert at <= REFRESH_INTERVAL_S
    assert bench.due(at) == [Delta(ORIGIN, 100, 1, 0, 0)]
    assert bench.announcer.next_deadline() > at


def test_the_next_epoch_is_above_the_one_that_others_know() -> None:
    """If other nodes know a higher epoch of this node, because its clock was set back, the next one is even higher."""
    bench = Bench()
    bench.announcer.overtake_epoch(Version(99, 7), now=1.0)
    assert bench.due(1.0) == []
    bench.announcer.overtake_epoch(Version(500, 7), now=1.0)
    assert [told.epoch for told in bench.due(1.0)] == [501]


def test_an_epoch_close_to_the_limit_is_ignored() -> None:
    """An epoch near the largest possible number is ignored, so that nobody can use up all epochs."""
    bench = Bench()
    bench.announcer.overtake_epoch(Version(0xFFFFFFFF, 0), now=1.0)
    assert bench.due(1.0) == []
    assert bench.own.epoch == 100
