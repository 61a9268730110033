"""This node's own filter, and the broadcasts that tell the other nodes about its changes.

New keys go into the filter at once. They are broadcast as deltas: several keys in one message. The number of deltas is
limited, because gossip sends each message to every node several times. Keys that can't be sent in time are dropped from
the queue; the other nodes get them by anti-entropy.

A Bloom filter can't remove a key. After images were deleted the filter is rebuilt and gets a new epoch, and all nodes
fetch the new filter. Until then requests for a deleted key are answered with 404.

The key that shows a tag's digest can't wait for that, and tags move too often to fetch all filters each time. Such a
key is *revoked* instead: the node adds a second key, its *tombstone*, and the next rebuild leaves both out. If the
tag moves back before that, the tombstone gets a tombstone too, so a key counts if it has an even number of them.
Case: `test_a_tag_that_moves_twice_in_a_minute`.

This module does no I/O. Callers pass the time and the random source.
"""

import random
from collections import deque
from collections.abc import Callable
from math import exp, inf
from typing import NamedTuple

from app.directory.own_filter import OwnFilter
from app.directory.versions import MAX_KEYS, Delta, Version

#: Seconds without a broadcast before a refresh is sent. After 600 s (`FILTER_TTL_S`), others ignore the filter.
REFRESH_INTERVAL_S = 540.0
#: A key with this many live holders is not urgent, since a search does not ask more peers than this at once.
ENOUGH_HOLDERS = 3
#: A key with this many live holders is not broadcast. One more holder helps little, and if all nodes pull an image at
#: once the broadcasts would fill the gossip. Anti-entropy transfers these keys.
SUPPRESS_HOLDERS = 16
#: A key that is not urgent waits this many seconds for more keys. Without this wait, 100 nodes that pull an image of 15
#: layers within 30 s send 480 deltas, which is 13 kB/s for each node.
BATCH_DELAY_S = 2.0
#: The cluster counts as busy from this many received deltas a second. All keys then wait for `BATCH_DELAY_S`.
BUSY_DELTAS_PER_S = 20.0
#: Maximum number of deltas that a node sends at once. Each second allows one more, unless the cluster is busy.
BURST = 64
#: Seconds that a key may wait in the queue. After one interval of anti-entropy the other nodes have it anyway.
QUEUED_KEY_TTL_S = 10.0
#: Maximum number of queued keys. Above it a new epoch begins, since one fetch of the filter costs less than deltas.
MAX_QUEUED_KEYS = 8 * MAX_KEYS
#: `overtake_epoch` ignores epochs from this one on. After the highest possible one, no later epoch could begin.
_MAX_EPOCH = 0xFFFF0000


def batch_s(members: int) -> float:
    """Return how long keys wait for more keys: 5 ms up to 50 members, rising to 250 ms at 1,000."""
    return 0.005 + 0.245 * min(max(members - 50, 0) / 950, 1.0)


class _QueuedKey(NamedTuple):
    revision: int
    fingerprint: int
    since: float
    counted: int  # the key whose holders decide whether this one is broadcast


class Announcer:
    """Decides which broadcasts to send, and when. An argument `members` is the number of nodes, including this one."""

    def __init__(self, own: OwnFilter, rng: random.Random, now: float) -> None:
        self._own = own
        self._rng = rng
        self._queue: deque[_QueuedKey] = deque()
        self._batch_at = inf  # when to send the queued keys
        self._last_batch_at = -inf
        self._epoch_at = inf  # when to begin a new epoch, unless removals need one earlier (`OwnFilter.rebuild_at`)
        self._next_bulk_epoch_at = -inf  # before this time, a full queue does not cause a new epoch
        # All nodes of a cluster may start together, so the first refresh is at a random time.
        self._refresh_at = now + REFRESH_INTERVAL_S * rng.uniform(0.5, 1.0)
        self._tokens = float(BURST)  # deltas that this node may send now
        self._heard = 0.0  # deltas received per second, averaged over about the last second
        self._counted_at = now

    def add_key(self, fingerprint: int, holders: int, members: int, now: float, counted: int | None = None) -> None:
        """Announce a new key of this node. `holders` is the number of other nodes that have the key.

        If another key is `counted`, its holders decide instead how soon this one is broadcast, and whether at all.
        """
        if not self._own.add(fingerprint) or self._epoch_at < inf:
            return
        if self._own.is_too_small(members):
            self._epoch_at = now
        elif members > 1 and len(self._queue) < MAX_QUEUED_KEYS:
            self._queue.append(_QueuedKey(self._own.revision, fingerprint, now, counted or fingerprint))
            self._count(now)
            can_wait = holders >= ENOUGH_HOLDERS or self._heard >= BUSY_DELTAS_PER_S
            batch_at = max(now + (BATCH_DELAY_S if can_wait else 0.0), self._last_batch_at + batch_s(members))
            self._batch_at = min(self._batch_at, batch_at)
        elif members > 1 and self._next_bulk_epoch_at <= now:
            # The queue is full: begin a new epoch, at most one per `QUEUED_KEY_TTL_S`. Anti-entropy sends later keys.
            self._epoch_at = now
            self._next_bulk_epoch_at = now + QUEUED_KEY_TTL_S

    def overtake_epoch(self, version: Version, now: float) -> None:
        """Begin a new epoch if another node knows a later one of this node. This happens if the clock was set back."""
        if self._own.epoch < version.epoch < _MAX_EPOCH:
            self._own.epoch = version.epoch
            self._epoch_at = now

    def count_peer_delta(self, now: float) -> None:
        """Count a delta that another node sent."""
        self._count(now)
        self._heard += 1.0

    def take_due(self, members: int, holders: Callable[[int], int], now: float) -> list[Delta]:
        """Return the deltas to broadcast now. `holders` returns the number of other nodes that have a key."""
        deltas = []
        if min(self._epoch_at, self._own.rebuild_at()) <= now:
            deltas.append(self._own.rebuild(members, now))
            self._epoch_at = self._batch_at = inf
            self._queue.clear()  # the new filter contains the queued keys
        if self._batch_at <= now:
            deltas += self._batches(holders, now)
        if self._refresh_at <= now and not deltas:
            deltas.append(self._own.refresh())
        if deltas:
            self._refresh_at = now + REFRESH_INTERVAL_S * self._rng.uniform(0.95, 1.0)
        return deltas

    def next_deadline(self) -> float:
        """Return when to call `take_due` next."""
        return min(self._epoch_at, self._batch_at, self._own.rebuild_at(), self._refresh_at)

    def _count(self, now: float) -> None:
        """Bring `_heard` and `_tokens` up to date."""
        elapsed = max(0.0, now - self._counted_at)
        self._counted_at = now
        self._heard *= exp(-elapsed)
        if self._heard < BUSY_DELTAS_PER_S:
            self._tokens = min(float(BURST), self._tokens + elapsed)

    def _batches(self, holders: Callable[[int], int], now: float) -> list[Delta]:
        """Return the queued keys as deltas, as many as this node may send."""
        self._count(now)
        while self._queue and self._queue[0].since <= now - QUEUED_KEY_TTL_S:
            self._queue.popleft()
        deltas = []
        while self._queue and self._tokens >= 1.0:
            keys: list[_QueuedKey] = []
            while self._queue and len(keys) < MAX_KEYS:
                key = self._queue.popleft()
                if holders(key.counted) < SUPPRESS_HOLDERS:
                    keys.append(key)
            if keys:
                self._tokens -= 1.0
                deltas.append(self._delta(keys))
        if deltas:
            self._last_batch_at = now
        self._batch_at = now + 1.0 if self._queue else inf
        return deltas

    def _delta(self, keys: list[_QueuedKey]) -> Delta:
        """Return a delta with all `keys`. Of their revisions, it covers only those after the last gap, if any."""
        since = last = keys[-1].revision
        for key in reversed(keys):
            if key.revision != since:
                break
            since -= 1
        return self._own.broadcast(tuple(key.fingerprint for key in keys), since, last)
