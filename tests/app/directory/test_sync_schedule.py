"""The schedule of comparisons and of requests for filters."""

import random
from collections.abc import ItemsView, Sequence
from math import inf
from typing import NamedTuple

import pytest

from app.directory.sync_schedule import (
    FIRST_SYNC_DELAY_S,
    MAX_REQUESTS,
    SHORT_SYNC_INTERVAL_S,
    SYNC_INTERVAL_S,
    SYNC_RETRY_DELAYS_S,
    SyncReason,
    SyncSchedule,
    fetch_spread_s,
)
from app.directory.versions import Origin

A, B = b"a" * 8, b"b" * 8
PEERS = [bytes([number]) * 8 for number in range(10)]


def schedule() -> SyncSchedule:
    return SyncSchedule(random.Random(1))


def joined(peers: Sequence[bytes] = (A,), now: float = 0.0) -> SyncSchedule:
    """Return the schedule of a node that has got all filters from a member, and misses nothing."""
    it = schedule()
    for peer in peers:
        it.add_peer(peer, len(peers) + 1, now)
    ask = only(it.take_due(peers, now + FIRST_SYNC_DELAY_S))
    it.record_success(ask.peer, differs=True, now=now + FIRST_SYNC_DELAY_S)
    return it


def next_at(it: SyncSchedule) -> float:
    at = it.next_deadline()
    assert at < inf
    return at


class Ask(NamedTuple):
    peer: Origin
    reason: SyncReason


def only(due: dict[Origin, SyncReason]) -> Ask:
    ((peer, reason),) = due.items()
    return Ask(peer, reason)


def test_a_single_node_sends_no_requests() -> None:
    """Without other nodes there are no requests and no timer."""
    it = schedule()
    assert it.next_deadline() == inf
    assert it.take_due([], 100.0) == {}


def test_a_new_node_requests_all_filters_from_one_member() -> None:
    """A new node requests all filters once, from a single member."""
    it = schedule()
    for peer in PEERS:
        it.add_peer(peer, 11, 5.0)
    assert next_at(it) == 5.0 + FIRST_SYNC_DELAY_S
    ask = only(it.take_due(PEERS, 5.0 + FIRST_SYNC_DELAY_S))
    assert ask.reason is SyncReason.JOIN
    assert it.take_due(PEERS, 6.0) == {}
    assert not it.is_synchronised

    it.record_success(ask.peer, differs=True, now=6.0)
    assert it.is_synchronised


def test_a_new_node_tries_other_members_until_one_responds() -> None:
    """If a member does not respond, a new node tries others, with growing pauses of up to 5 s."""
    it = schedule()
    for peer in PEERS:
        it.add_peer(peer, 11, 0.0)
    now, waits, asked = FIRST_SYNC_DELAY_S, [], set()
    for _ in range(len(SYNC_RETRY_DELAYS_S) + 2):
        ask = only(it.take_due(PEERS, now))
        assert ask.reason is SyncReason.JOIN
        asked.add(ask.peer)
        it.record_failure(ask.peer, now)
        waits.append(round(next_at(it) - now, 6))
        now = next_at(it)
    assert waits == [*SYNC_RETRY_DELAYS_S, SYNC_RETRY_DELAYS_S[-1], SYNC_RETRY_DELAYS_S[-1]]
    assert len(asked) > 1


@pytest.mark.parametrize("seed", range(20))
def test_a_new_node_tries_all_members_before_it_repeats_one(seed: int) -> None:
    """A new node tries each member once before it tries one again."""
    it, peers, now = SyncSchedule(random.Random(seed)), PEERS[:3], 0.0
    for peer in peers:
        it.add_peer(peer, 4, now)
    asked = []
    for _ in range(4):
        now = next_at(it)
        ask = only(it.take_due(peers, now))
        asked.append(ask.peer)
        it.record_failure(ask.peer, now)
    assert set(asked[:3]) == set(peers)
    assert asked[3] in peers


def test_the_interval_of_comparisons() -> None:
    """If a comparison finds a difference, the next one follows 2 s later. Otherwise the interval grows to 10 s."""
    it = joined()
    for differs, interval in (
        (True, 2),
        (False, 4),
        (False, 8),
        (False, SYNC_INTERVAL_S),
        (False, SYNC_INTERVAL_S),
        (True, 2),
    ):
        now = next_at(it)
        assert it.take_due([A], now) == {A: SyncReason.COMPARISON}
        it.record_success(A, now, differs=differs)
        assert 0.9 * interval <= next_at(it) - now <= 1.1 * interval


def test_a_comparison_follows_a_failed_one() -> None:
    """After a failed comparison, the next one follows two seconds later, with any member."""
    it = joined()
    now = next_at(it)
    it.take_due([A], now)
    it.record_failure(A, now)
    assert 0.9 * SHORT_SYNC_INTERVAL_S <= next_at(it) - now <= 1.1 * SHORT_SYNC_INTERVAL_S


def test_comparisons_stop_while_there_is_no_peer() -> None:
    """Comparisons stop when all other nodes have left, and continue when one joins."""
    it = joined()
    assert it.take_due([], next_at(it)) == {}
    assert it.next_deadline() == inf
    it.add_peer(B, 2, 100.0)
    assert it.take_due([B], 100.0 + FIRST_SYNC_DELAY_S) == {B: SyncReason.COMPARISON}


@pytest.mark.parametrize(("members", "seconds"), [(3, 0.5), (50, 0.5), (100, 1.0), (500, 5.0), (5000, 15.0)])
def test_requests_for_the_same_gap_are_spread(members: int, seconds: float) -> None:
    """If all nodes missed the same delta, they request the filter at different times, so that its owner can respond."""
    assert fetch_spread_s(members) == seconds


def test_a_missing_filter_is_fetched_once_from_its_origin() -> None:
    """If a node missed a delta, it requests the filter once from the delta's sender, after a random delay."""
    it = joined([A, B])
    assert it.schedule_fetch(A, 3, 1.0) is True
    assert it.schedule_fetch(A, 3, 1.1) is False
    assert 1.0 <= next_at(it) <= 1.5
    assert it.take_due([A, B], 1.5) == {A: SyncReason.FETCH}
    assert it.running == {A: SyncReason.FETCH}
    assert it.schedule_fetch(A, 3, 1.6) is False
    it.record_success(A, differs=True, now=1.6)
    assert it.running == {}
    assert it.take_due([A, B], 2.0) == {}


def test_a_gap_that_was_closed_is_not_fetched() -> None:
    """If the missing delta arrives before the request, no request is sent."""
    it = joined()
    it.schedule_fetch(A, 3, 1.0)
    it.cancel_fetch(A)
    assert it.take_due([A], 2.0) == {}


def test_nothing_is_fetched_from_a_peer_that_left() -> None:
    """If the sender of a missing delta has left, no request is sent."""
    it = joined()
    it.schedule_fetch(A, 3, 1.0)
    it.remove_peer(A)
    assert it.take_due([], 2.0) == {}


def test_a_new_node_does_not_fetch_single_filters() -> None:
    """A new node does not request single filters, because one response brings all of them."""
    it = schedule()
    it.add_peer(A, 3, 0.0)
    assert it.schedule_fetch(A, 3, 0.0) is False


def test_the_filter_of_a_new_peer_is_fetched() -> None:
    """The existing nodes request the filter of a new node after a random delay."""
    it = joined([A])
    it.add_peer(B, 3, 1.0)
    assert it.take_due([A, B], 1.5) == {B: SyncReason.FETCH}


def test_a_failed_fetch_is_repeated_five_times() -> None:
    """A failed request for a filter is repeated five times. After that, the regular comparisons get the filter."""
    it = joined([A, B])
    now = next_at(it)
    assert it.take_due([B], now) == {B: SyncReason.COMPARISON}  # this comparison never ends, so no other one starts
    it.schedule_fetch(A, 3, now)
    now, waits = next_at(it), []
    for _ in range(len(SYNC_RETRY_DELAYS_S)):
        assert it.take_due([A], now) == {A: SyncReason.FETCH}
        it.record_failure(A, now)
        waits.append(round(next_at(it) - now, 6))
        now = next_at(it)
    assert waits == list(SYNC_RETRY_DELAYS_S)
    assert it.take_due([A], now) == {A: SyncReason.FETCH}
    it.record_failure(A, now)
    assert it.next_deadline() == inf
    assert it.schedule_fetch(A, 3, now) is True


def test_news_of_a_peer_brings_a_retry_forward() -> None:
    """If a request for a peer's filter has failed, the peer's next broadcast brings the retry forward."""
    it = joined([A, B])
    assert it.take_due([B], next_at(it)) == {B: SyncReason.COMPARISON}
    it.schedule_fetch(A, 3, 100.0)
    for _ in range(len(SYNC_RETRY_DELAYS_S) - 1):
        assert it.take_due([A], 110.0) == {A: SyncReason.FETCH}
        it.record_failure(A, 100.0)
    assert next_at(it) == 102.0
    assert not it.schedule_fetch(A, 3, 101.0)
    assert 101.0 <= next_at(it) <= 101.0 + fetch_spread_s(3)
    assert not it.schedule_fetch(A, 3, 101.9)
    assert next_at(it) <= 101.0 + fetch_spread_s(3)


def test_the_number_of_requests_is_limited() -> None:
    """The number of simultaneous requests is limited. Further ones wait without a timer."""
    it = joined(PEERS)
    for peer in PEERS:
        it.schedule_fetch(peer, 11, 1.0)
    asks = it.take_due(PEERS, 2.0)
    assert len(asks) == MAX_REQUESTS
    assert it.next_deadline() == inf
    assert it.take_due(PEERS, 3.0) == {}
    it.record_success(next(iter(asks)), differs=True, now=3.0)
    assert next_at(it) <= 3.0
    assert len(it.take_due(PEERS, 3.0)) == 1


def test_each_peer_gets_one_request_at_a_time() -> None:
    """There is at most one request to each node at a time."""
    it = joined([A])
    it.schedule_fetch(A, 2, 0.0)
    it.take_due([A], 1.0)
    round_at = 1000.0
    assert it.take_due([A], round_at) == {}
    assert next_at(it) == round_at + SYNC_RETRY_DELAYS_S[0]


def test_lost_broadcasts_bring_the_next_comparison_forward() -> None:
    """If broadcasts were lost, the next comparison starts within half a second. A single node does nothing."""
    it = joined([A])
    it.compare_soon(1.0)
    assert 1.0 <= next_at(it) <= 1.5
    alone = schedule()
    alone.compare_soon(1.0)
    assert alone.next_deadline() == inf


def test_a_node_compares_back_after_a_difference() -> None:
    """If another node reports a difference, this node compares with it within two seconds."""
    it = joined(PEERS)
    now = next_at(it)
    it.record_success(only(it.take_due(PEERS, now)).peer, differs=False, now=now)
    it.record_difference(B, now)
    it.record_difference(B, now)
    at = next_at(it)
    assert now <= at <= now + SHORT_SYNC_INTERVAL_S
    back = only(it.take_due([*PEERS, B], at))
    assert back == (B, SyncReason.COMPARISON)
    it.record_success(B, differs=True, now=at)
    before = next_at(it)
    it.record_difference(A, at)
    assert next_at(it) == before


@pytest.mark.parametrize(("took_s", "pause_s"), [(0.5, 4.5), (5.0, SYNC_INTERVAL_S)])
def test_a_long_comparison_is_followed_by_a_long_pause(took_s: float, pause_s: float) -> None:
    """After a comparison that took long, because thousands of filters had changed, the node rests up to 10 s."""
    it = joined()
    now = next_at(it)
    it.take_due([A], now)
    it.record_success(A, differs=True, now=now + took_s)
    it.record_difference(A, now + took_s)
    assert next_at(it) == pytest.approx(now + took_s + pause_s)


@pytest.mark.parametrize("known", [True, False])
def test_a_node_does_not_compare_back_with_a_member_that_left(known: bool) -> None:
    """If a node that reported a difference has left, another one is asked at the next regular time."""
    it = joined(PEERS) if known else schedule()
    it.add_peer(PEERS[0], 2, 0.0)
    ask = only(it.take_due(PEERS, next_at(it)))
    if known:
        it.record_success(ask.peer, differs=False, now=100.0)
        it.record_difference(B, 100.0)
        ask = only(it.take_due(PEERS, next_at(it)))
        assert ask.peer in PEERS
    else:
        it.record_difference(B, 0.0)
        assert it.next_deadline() == inf


@pytest.mark.parametrize("seed", range(20))
def test_deadline_with_many_gaps(seed: int) -> None:
    """The deadline is always the time of the next request. Scheduling a fetch does not search the other fetches."""
    rng, it, now, searches = random.Random(seed), joined(PEERS), 0.0, 0

    class Gaps(dict[Origin, tuple[float, int]]):
        def items(self) -> ItemsView[Origin, tuple[float, int]]:
            nonlocal searches
            searches += 1
            return super().items()

    gaps = it._fetches = Gaps(it._fetches)
    for _ in range(200):
        now += rng.random()
        peer = rng.choice(PEERS)
        action = rng.randrange(5)
        if action == 0:
            it.take_due(PEERS, now)
        elif action == 1 and it.running:
            asked = next(iter(it.running))
            it.record_failure(asked, now) if rng.random() < 0.5 else it.record_success(asked, now, differs=True)
        elif action == 2:
            it.cancel_fetch(peer)
        else:
            it.next_deadline()
            before = searches
            it.schedule_fetch(peer, 1000, now)
            it.next_deadline()
            assert searches == before
        waiting = [at for each, (at, _) in dict(gaps).items() if each not in it.running]
        assert it.next_deadline() == (min([it._next_round_at, *waiting]) if len(it.running) < MAX_REQUESTS else inf)
