"""Decides when this node asks a peer for the filters that gossip has not brought, and which peer it asks.

Missing keys should arrive soon. But what one node misses, thousands of others may miss at the same moment, and they
must not all rush to one peer. So peers are chosen at random, and most delays are random too. There are two kinds of
work, each with its own timers:

A *round* gets the changes of all filters from one random peer. Only one round runs at a time.

- In its first round, a new node requests all filters (`SyncReason.JOIN`), and is then *synchronised*. If that fails, it
  tries the other peers before it asks the same one again.
- Each later round compares the two nodes' directories (`SyncReason.COMPARISON`). After a difference, the next round
  follows in `SHORT_SYNC_INTERVAL_S`. While there is none, the interval doubles up to `SYNC_INTERVAL_S`.

A *fetch* gets a peer's filter from that peer itself, for example after one of its broadcasts was lost.

This file has only the timing. `protocol.py` decides what a request asks for, and reports when it has ended.
"""

import random
from collections.abc import Collection
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from app.directory.versions import Origin

#: The longest interval of rounds, in a quiet cluster. `QUEUED_KEY_TTL_S` and `MISS_TIMEOUT_S` are chosen to match it.
SYNC_INTERVAL_S = 10.0
#: The interval of rounds while they find differences.
SHORT_SYNC_INTERVAL_S = 2.0
#: When the first peer appears, the first round waits this long for others that appear with it.
FIRST_SYNC_DELAY_S = 0.005
#: Pauses after the first, second, … failure. They begin short, since a member gossips just before its HTTP port opens.
SYNC_RETRY_DELAYS_S = (0.1, 0.3, 1.0, 2.0, 5.0)
#: Maximum number of requests at the same time. Each peer gets one at most.
MAX_REQUESTS = 4

#: The intervals of rounds vary by this share at random.
_INTERVAL_JITTER = 0.1
#: If thousands of nodes pull an image at the same time, each round transfers megabytes. So after a round, the node
#: rests this many times as long as it has waited for the peer, up to `SYNC_INTERVAL_S`. `compare_soon` ends the rest.
_REST_FACTOR = 9
#: Requests that many nodes send for the same reason are spread over a time between these two.
_MIN_SPREAD_S = 0.5
_MAX_SPREAD_S = 15.0


def fetch_spread_s(cluster_size: int) -> float:
    """Return the time over which the nodes spread their fetches, in case all of them have missed the same broadcast.

    Up to 1,500 members, the sender then gets at most 100 requests a second, and with 5,000 members 333.
    """
    return min(max(_MIN_SPREAD_S, cluster_size / 100), _MAX_SPREAD_S)


class SyncReason(Enum):
    """Why a request is sent, which decides what it asks for."""

    JOIN = auto()  # the first round, for all filters
    COMPARISON = auto()  # a later round
    FETCH = auto()  # for the peer's own filter, and some others that we lack


class _PlannedFetch(NamedTuple):
    due_at: float
    failures: int


class SyncSchedule:
    """Call `take_due` at `next_deadline`, and report each request's end with `record_success` or `record_failure`.

    The public attributes are read-only for callers.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        #: The requests that have not ended yet, by their peer.
        self.running: dict[Origin, SyncReason] = {}
        #: Whether the first round has succeeded. Some filters may still be missing, and are then fetched.
        self.is_synchronised = False
        #: How many requests for all filters have failed in a row.
        self.failed_joins = 0
        self._peers_that_failed_join: set[Origin] = set()

        self._next_round_at = inf  # infinite unless `_is_round_planned`
        self._round_interval_s = SYNC_INTERVAL_S
        self._round_began_at = 0.0
        self._rests_until = 0.0  # see `_REST_FACTOR`
        self._preferred_peer: Origin | None = None  # for the next round

        self._fetches: dict[Origin, _PlannedFetch] = {}  # a fetch stays here while it runs
        # After a partition thousands of peers return, and `next_deadline` is called for each of them. So we cache the
        # result of `_fetch_deadline`. None means that it must be computed again.
        self._cached_fetch_deadline: float | None = inf

    @property
    def _is_round_planned(self) -> bool:
        """False while a round runs, since its end plans the next one, and while the rounds pause for lack of peers."""
        return self._next_round_at < inf

    @property
    def _is_round_running(self) -> bool:
        return any(reason is not SyncReason.FETCH for reason in self.running.values())

    # -- reasons for a request --

    def add_peer(self, peer: Origin, cluster_size: int, now: float) -> None:
        """Record a new or returned peer, whose filter may be unknown or outdated."""
        are_rounds_paused = not self._is_round_planned and not self._is_round_running
        if are_rounds_paused:
            self._next_round_at = now + FIRST_SYNC_DELAY_S

        self.schedule_fetch(peer, cluster_size, now)

    def remove_peer(self, peer: Origin) -> None:
        self.cancel_fetch(peer)
        self._peers_that_failed_join.discard(peer)

    def schedule_fetch(self, peer: Origin, cluster_size: int, now: float) -> bool:
        """Plan to fetch this peer's filter after a random delay. Returns True if this adds a fetch to the plan."""
        # A new node is about to get all filters in its first round.
        if not self.is_synchronised:
            return False

        planned = self._fetches.get(peer)
        if planned is not None and planned.failures == 0:
            return False

        due_at = now + self._rng.random() * fetch_spread_s(cluster_size)
        if planned is None:
            self._fetches[peer] = _PlannedFetch(due_at, failures=0)
        else:
            # The fetch has failed, but the peer may be reachable by now, so bring the retry forward.
            self._fetches[peer] = _PlannedFetch(min(due_at, planned.due_at), planned.failures)

        if self._cached_fetch_deadline is not None and peer not in self.running:
            self._cached_fetch_deadline = min(self._cached_fetch_deadline, due_at)
        return planned is None

    def cancel_fetch(self, peer: Origin) -> None:
        """Drop the plan to fetch this peer's filter, if there is one."""
        if peer in self._fetches:
            del self._fetches[peer]
            self._cached_fetch_deadline = None

    def compare_soon(self, now: float) -> None:
        """Bring the next round forward. Call this if broadcasts were lost, and it is not known whose."""
        if self._is_round_planned:
            soon = now + self._rng.uniform(0.0, _MIN_SPREAD_S)
            self._next_round_at = min(self._next_round_at, soon)

    def record_difference(self, peer: Origin, now: float) -> None:
        """Compare with this peer soon, because its request to us has shown that our directories differ.

        A comparison updates only the node that sent it, and the peer may have changes that we lack.
        """
        if not self.is_synchronised or not self._is_round_planned:
            return
        is_round_due_soon = self._next_round_at <= now + SHORT_SYNC_INTERVAL_S * (1.0 + _INTERVAL_JITTER)
        if is_round_due_soon:
            return

        self._preferred_peer = peer
        soon = now + self._rng.uniform(0.0, SHORT_SYNC_INTERVAL_S)
        self._next_round_at = max(self._rests_until, soon)

    # -- the start of a request --

    def next_deadline(self) -> float:
        """Return when to call `take_due` next. Infinite if nothing is planned, or if a request must end first."""
        if not self._can_start_request():
            return inf
        return min(self._next_round_at, self._fetch_deadline())

    def _fetch_deadline(self) -> float:
        """Return the earliest time of the fetches that wait for their start. Infinite if there is none."""
        if self._cached_fetch_deadline is None:
            due_times = (fetch.due_at for peer, fetch in self._fetches.items() if peer not in self.running)
            self._cached_fetch_deadline = min(due_times, default=inf)
        return self._cached_fetch_deadline

    def take_due(self, present_peers: Collection[Origin], now: float) -> dict[Origin, SyncReason]:
        """Return the requests to send now, by their peer. They count as `running` from now on."""
        started: dict[Origin, SyncReason] = {}
        if self._next_round_at <= now and self._can_start_request():
            round_peer = self._start_round(present_peers, now)
            if round_peer is not None:
                started[round_peer] = self.running[round_peer]

        for peer, fetch in self._fetches.items():
            if not self._can_start_request():
                break
            if fetch.due_at <= now and peer not in self.running:
                self.running[peer] = SyncReason.FETCH
                started[peer] = SyncReason.FETCH

        if started:
            self._cached_fetch_deadline = None
        return started

    def _start_round(self, present_peers: Collection[Origin], now: float) -> Origin | None:
        """Start a round, and return its peer. Returns None if there is no peer that we can ask now."""
        self._next_round_at = inf  # until the end of this round, or until `add_peer` if we are alone
        if not present_peers:
            return None

        idle_peers = [peer for peer in present_peers if peer not in self.running]
        if not idle_peers:
            self._next_round_at = now + SYNC_RETRY_DELAYS_S[0]
            return None

        peer = self._choose_round_peer(idle_peers)
        self.running[peer] = SyncReason.COMPARISON if self.is_synchronised else SyncReason.JOIN
        self._preferred_peer = None
        self._round_began_at = now
        return peer

    def _choose_round_peer(self, idle_peers: list[Origin]) -> Origin:
        choices = [peer for peer in idle_peers if peer not in self._peers_that_failed_join]
        if not choices:
            choices = idle_peers
        if self._preferred_peer in choices:
            return self._preferred_peer
        return self._rng.choice(choices)

    def _can_start_request(self) -> bool:
        return len(self.running) < MAX_REQUESTS

    # -- the end of a request --

    def record_success(self, peer: Origin, now: float, *, differs: bool = False) -> None:
        """Record a successful request. After a round, `differs` says whether the two directories were different."""
        reason = self._end_request(peer)
        if reason is SyncReason.FETCH:
            self.cancel_fetch(peer)
            return

        self.is_synchronised = True
        self.failed_joins = 0
        self._peers_that_failed_join.clear()

        if differs:
            self._round_interval_s = SHORT_SYNC_INTERVAL_S
        else:
            self._round_interval_s = min(2 * self._round_interval_s, SYNC_INTERVAL_S)

        round_duration_s = now - self._round_began_at
        self._rests_until = now + min(_REST_FACTOR * round_duration_s, SYNC_INTERVAL_S)
        self._next_round_at = max(self._rests_until, now + self._with_jitter(self._round_interval_s))

    def record_failure(self, peer: Origin, now: float) -> None:
        """Record a request that failed or did not return what was missing, and plan the next attempt."""
        reason = self._end_request(peer)
        if reason is SyncReason.FETCH:
            self._retry_fetch(peer, now)
        elif reason is SyncReason.JOIN:
            self._retry_join(peer, now)
        elif reason is SyncReason.COMPARISON:
            self._next_round_at = now + self._with_jitter(SHORT_SYNC_INTERVAL_S)

    def _end_request(self, peer: Origin) -> SyncReason | None:
        self._cached_fetch_deadline = None  # a fetch from this peer may have waited for the request
        return self.running.pop(peer, None)

    def _retry_fetch(self, peer: Origin, now: float) -> None:
        fetch = self._fetches.pop(peer, None)
        if fetch is None:  # it was cancelled while it ran
            return

        # After the last retry, we leave it to the rounds to bring the filter from some other peer.
        if fetch.failures < len(SYNC_RETRY_DELAYS_S):
            delay_s = SYNC_RETRY_DELAYS_S[fetch.failures]
            self._fetches[peer] = _PlannedFetch(now + delay_s, fetch.failures + 1)

    def _retry_join(self, failed_peer: Origin, now: float) -> None:
        # A new node does not give up. It goes on with the longest delay.
        delay_index = min(self.failed_joins, len(SYNC_RETRY_DELAYS_S) - 1)
        self._next_round_at = now + SYNC_RETRY_DELAYS_S[delay_index]
        self.failed_joins += 1
        self._peers_that_failed_join.add(failed_peer)

    def _with_jitter(self, interval_s: float) -> float:
        return interval_s * self._rng.uniform(1.0 - _INTERVAL_JITTER, 1.0 + _INTERVAL_JITTER)
