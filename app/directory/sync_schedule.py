"""Decides when to send a request of anti-entropy, and to which node."""

import random
from collections.abc import Collection
from enum import Enum
from math import inf

from app.directory.versions import Origin

SYNC_INTERVAL_S = 10.0
SHORT_SYNC_INTERVAL_S = 2.0
#: After the first peer joins, wait this many seconds for others that join with it. Then send the first request.
FIRST_SYNC_DELAY_S = 0.005
#: Seconds between retries. A member is in the gossip shortly before its HTTP port is open.
SYNC_RETRY_DELAYS_S = (0.1, 0.3, 1.0, 2.0, 5.0)
#: Maximum number of requests at the same time. Each peer gets one at most.
MAX_REQUESTS = 4

#: Intervals vary by this share at random.
_SPREAD = 0.1
#: The pause after a comparison is at least this many times as long as it took, up to `SYNC_INTERVAL_S`. If thousands of
#: nodes pull an image at the same time, each comparison transfers megabytes.
_SYNC_PAUSE_FACTOR = 9


def jitter_s(members: int) -> float:
    """Return the seconds over which nodes spread their requests after they all missed the same change.

    Up to 1,500 members, a node gets at most 100 of these requests a second, and with 5,000 members 333.
    """
    return min(max(0.5, members / 100), 15.0)


class SyncReason(Enum):
    """Why a request is sent. This decides what it asks for."""

    JOIN = "join"  # this node is new: request all filters
    ROUND = "round"  # regular comparison
    GAP = "gap"  # a broadcast was lost: request the peer's own filter


class SyncSchedule:
    """Decides which requests are due. The caller reports the end of each with `record_success` or `record_failure`."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        #: Whether another node has sent all filters that it has.
        self.synchronised = False
        self._round_at = inf  # the next comparison; infinite during one, and while there is no peer
        #: How many requests for all filters have failed in a row.
        self.failures = 0
        self._pause_s = SYNC_INTERVAL_S  # until the next comparison
        self._began_at = self._rests_until = 0.0  # when the last comparison began, and the earliest time for the next
        self._next: Origin | None = None  # the peer to prefer in the next comparison, if any
        self._silent: set[Origin] = set()  # peers that did not answer the first request for all filters
        # Peers whose own filter must be fetched: when to do that, and how often it has failed.
        self._gaps: dict[Origin, tuple[float, int]] = {}
        # When to fetch the next of these filters, or None if that must be computed again. This is cached, because after
        # a partition thousands of peers return, and `next_deadline` is called for each of them.
        self._gap_at: float | None = inf
        #: The running requests. Read-only for callers.
        self.asked: dict[Origin, SyncReason] = {}

    def add_peer(self, peer: Origin, members: int, now: float) -> None:
        """Record a new or returned peer, whose filter may be unknown or outdated."""
        is_comparing = any(reason is not SyncReason.GAP for reason in self.asked.values())
        if self._round_at == inf and not is_comparing:
            self._round_at = now + FIRST_SYNC_DELAY_S
        if self.synchronised:
            self.schedule_fetch(peer, members, now)

    def remove_peer(self, peer: Origin) -> None:
        self.cancel_fetch(peer)
        self._silent.discard(peer)

    def schedule_fetch(self, peer: Origin, members: int, now: float) -> bool:
        """Schedule a fetch of this peer's filter. Returns False if one is pending, or if not `synchronised`.

        If a fetch has failed, this call brings the retry forward, because the peer may be reachable by now.
        """
        if not self.synchronised:
            return False
        known = self._gaps.get(peer)
        if known is None or known[1]:
            at = now + self._rng.random() * jitter_s(members)
            self._gaps[peer] = (at, 0) if known is None else (min(at, known[0]), known[1])
            if self._gap_at is not None and peer not in self.asked:
                self._gap_at = min(self._gap_at, at)
        return known is None

    def cancel_fetch(self, peer: Origin) -> None:
        """Cancel the fetch of this peer's filter; nothing is missing any more."""
        if self._gaps.pop(peer, None) is not None:
            self._gap_at = None

    def compare_soon(self, now: float) -> None:
        """Compare soon, because broadcasts were lost, and it is not known which peers sent them."""
        if self._round_at < inf:
            self._round_at = min(self._round_at, now + self._rng.uniform(0.0, jitter_s(0)))

    def record_difference(self, peer: Origin, now: float) -> None:
        """Compare soon with this peer, which found a difference to this node, unless a comparison is due anyway."""
        if self.synchronised and now + SHORT_SYNC_INTERVAL_S * (1.0 + _SPREAD) < self._round_at < inf:
            self._next = peer
            self._round_at = max(self._rests_until, now + self._rng.uniform(0.0, SHORT_SYNC_INTERVAL_S))

    def take_due(self, peers: Collection[Origin], now: float) -> dict[Origin, SyncReason]:
        """Return the requests to send now. `peers` are the present peers."""
        asks: dict[Origin, SyncReason] = {}
        if self._round_at <= now and self._room():
            free = [peer for peer in peers if peer not in self.asked]
            free = [peer for peer in free if peer not in self._silent] or free
            self._round_at = inf
            if free:
                peer = self._next if self._next in free else self._rng.choice(free)
                asks[peer] = self.asked[peer] = SyncReason.ROUND if self.synchronised else SyncReason.JOIN
                self._next = None
                self._began_at = now
            elif peers:
                self._round_at = now + SYNC_RETRY_DELAYS_S[0]
        for peer, (at, _) in self._gaps.items():
            if not self._room():
                break
            if at <= now and peer not in self.asked:
                asks[peer] = self.asked[peer] = SyncReason.GAP
        if asks:
            self._gap_at = None
        return asks

    def next_deadline(self) -> float:
        """Return when to call `take_due` next. It is infinite if nothing is scheduled."""
        if not self._room():
            return inf
        if self._gap_at is None:
            self._gap_at = min((at for peer, (at, _) in self._gaps.items() if peer not in self.asked), default=inf)
        return min(self._round_at, self._gap_at)

    def record_success(self, peer: Origin, differs: bool, now: float) -> None:
        """Record a successful request. `differs` says whether the two directories were different before it."""
        self._gap_at = None
        if self.asked.pop(peer, None) is SyncReason.GAP:
            self.cancel_fetch(peer)
            return
        self.synchronised = True
        self._silent.clear()
        self.failures = 0
        self._pause_s = SHORT_SYNC_INTERVAL_S if differs else min(2 * self._pause_s, SYNC_INTERVAL_S)
        self._rests_until = now + min(_SYNC_PAUSE_FACTOR * (now - self._began_at), SYNC_INTERVAL_S)
        self._round_at = max(self._rests_until, now + self._spread(self._pause_s))

    def record_failure(self, peer: Origin, now: float) -> None:
        """Record a request that failed or did not return what was missing."""
        self._gap_at = None
        reason = self.asked.pop(peer, None)
        if reason is SyncReason.GAP:
            # A peer that is not in `_gaps` any more needs no retry. After the last retry, a comparison finds the gap.
            _, failures = self._gaps.pop(peer, (now, len(SYNC_RETRY_DELAYS_S)))
            if failures < len(SYNC_RETRY_DELAYS_S):
                self._gaps[peer] = now + SYNC_RETRY_DELAYS_S[failures], failures + 1
        elif reason is SyncReason.JOIN:
            self._silent.add(peer)
            self._round_at = now + SYNC_RETRY_DELAYS_S[min(self.failures, len(SYNC_RETRY_DELAYS_S) - 1)]
            self.failures += 1
        elif reason is SyncReason.ROUND:
            self._round_at = now + self._spread(SHORT_SYNC_INTERVAL_S)

    def _room(self) -> bool:
        return len(self.asked) < MAX_REQUESTS

    def _spread(self, interval_s: float) -> float:
        return interval_s * self._rng.uniform(1.0 - _SPREAD, 1.0 + _SPREAD)
