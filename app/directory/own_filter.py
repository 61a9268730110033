"""This node's own Bloom filter: its keys, its version, and when it must be rebuilt.

A new key goes into the filter at once. But a Bloom filter can't remove a key, because other keys share its bits. So
after images were deleted, the node rebuilds the filter from the remaining keys, and gives it a new *epoch*. Every peer
must then fetch the whole filter, so we collect removals and rebuild rarely. Until then, peers may still ask this node
for deleted content, and get a 404.

`versions.py` explains the counters `epoch`, `revision` and `sequence`.
"""

from math import inf

from app.directory import bloom
from app.directory.bloom import Bloom
from app.directory.versions import Delta, FilterSnapshot, Origin, Version

#: A rebuild waits until no key was removed for this long, because images are usually deleted in groups.
REBUILD_DELAY_S = 5.0
#: `rebuild_at` plans at most one rebuild in this time, and no removal waits longer. A filter that `is_too_small` is
#: rebuilt regardless.
REBUILD_INTERVAL_S = 60.0


class OwnFilter:
    """The filter of this node. It also numbers the deltas, which tell the peers about its changes.

    Peers ignore an epoch that is older than the one they know, so `first_epoch` must be greater than every epoch that
    a node of this name has used. The start time in seconds will do, as long as rebuilds are rarer than one a second.
    """

    def __init__(self, origin: Origin, first_epoch: int) -> None:
        self.origin = origin
        self.epoch = first_epoch
        self.revision = 0
        self.sequence = 0
        self.filter = Bloom(bloom.MIN_LOG2)

        # `filter` has the bits of all four groups of keys. A rebuild keeps only the first.
        self._keys: dict[int, None] = {}  # an ordered set
        self._removed_keys: set[int] = set()  # these make a rebuild due
        # These make no rebuild due, but count for `is_too_small`. `tombstones.py` explains them.
        self._revoked_keys: set[int] = set()
        self._tombstones: set[int] = set()

        self._first_removal_at = 0.0
        self._last_removal_at = 0.0
        self._rebuilt_for_removals_at = -inf

    @property
    def version(self) -> Version:
        return Version(self.epoch, self.revision)

    def snapshot(self) -> FilterSnapshot:
        """Return the filter with its version, to be sent to a peer. The bits are not copied."""
        return FilterSnapshot(self.origin, self.version, self.sequence, self.filter)

    # -- keys --

    def add(self, fingerprint: int) -> bool:
        """Add a key. Returns True if it is new to the filter. `revision` is then the number of this key."""
        if fingerprint in self._keys:
            return False
        self._keys[fingerprint] = None

        # A key that returns before the rebuild still has its bits, so the peers need no delta for it.
        if fingerprint in self._removed_keys or fingerprint in self._revoked_keys:
            self._removed_keys.discard(fingerprint)
            self._revoked_keys.discard(fingerprint)
            return False

        self.filter.add(fingerprint)
        self.revision += 1
        return True

    def remove(self, fingerprint: int, now: float) -> None:
        """Make a rebuild due that leaves this key out. Does nothing if the key is unknown."""
        if fingerprint not in self._keys:
            return
        del self._keys[fingerprint]

        if not self._removed_keys:
            self._first_removal_at = now
        self._last_removal_at = now
        self._removed_keys.add(fingerprint)

    def mark_revoked(self, fingerprint: int) -> None:
        """Leave this key out at the next rebuild, without planning one. A tombstone tells the peers meanwhile."""
        self._keys.pop(fingerprint, None)
        self._revoked_keys.add(fingerprint)

    def mark_as_tombstone(self, fingerprint: int) -> None:
        """Record that a key which was just added is a tombstone, which the next rebuild leaves out."""
        self._keys.pop(fingerprint, None)
        self._tombstones.add(fingerprint)

    def is_revoked(self, fingerprint: int) -> bool:
        return fingerprint in self._revoked_keys

    def has_tombstone(self, tombstone: int) -> bool:
        return tombstone in self._tombstones

    # -- rebuilds --

    def rebuild_at(self) -> float:
        """Return when to rebuild the filter because keys were removed. Infinite if none was."""
        if not self._removed_keys:
            return inf
        removals_end_at = self._last_removal_at + REBUILD_DELAY_S
        latest_at = self._first_removal_at + REBUILD_INTERVAL_S  # in case the removals go on and on
        earliest_at = self._rebuilt_for_removals_at + REBUILD_INTERVAL_S
        return max(earliest_at, min(removals_end_at, latest_at))

    def is_too_small(self, cluster_size: int) -> bool:
        """Return whether the filter has too few bits for its keys, and so gives too many false positives."""
        keys_in_filter = len(self._keys) + len(self._removed_keys) + len(self._revoked_keys) + len(self._tombstones)
        return bloom.log2_for(keys_in_filter, cluster_size) > self.filter.log2

    def rebuild(self, cluster_size: int, now: float) -> Delta:
        """Begin a new epoch with a filter that fits the present keys. Returns the delta that announces the epoch."""
        if self._removed_keys:
            self._rebuilt_for_removals_at = now
        self._removed_keys.clear()
        self._revoked_keys.clear()
        self._tombstones.clear()

        log2 = bloom.log2_for(len(self._keys), cluster_size)
        self.filter = Bloom.of(self._keys, log2)
        self.epoch += 1
        self.sequence = 0
        return self.next_delta(keys=(), since=self.revision, revision=self.revision)

    # -- deltas --

    def next_delta(self, keys: tuple[int, ...], since: int, revision: int) -> Delta:
        """Take the next sequence number, and return a delta with it. If it is not broadcast, the peers see a gap."""
        self.sequence += 1
        return Delta(self.origin, self.epoch, self.sequence, revision, since, keys)

    def next_refresh(self) -> Delta:
        """Return an empty `next_delta`, which only shows that this node still runs. The version stays the same."""
        return self.next_delta(keys=(), since=0, revision=0)
