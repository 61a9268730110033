"""This node's own filter."""

from math import inf

from app.directory import bloom
from app.directory.bloom import Bloom
from app.directory.versions import Delta, FilterSnapshot, Origin, Version

#: Seconds without a removal before the filter is rebuilt. Images are usually deleted in groups.
REBUILD_DELAY_S = 5.0
#: Minimum seconds between two rebuilds because of removals, and maximum seconds from a removal to the rebuild.
REBUILD_INTERVAL_S = 60.0


class OwnFilter:
    """The filter of this node.

    `first_epoch` must be greater than every epoch that a node of this name has used. The start time in seconds is a
    valid value, because epochs increase by less than one a second.
    """

    def __init__(self, origin: Origin, first_epoch: int) -> None:
        self.origin = origin
        self.epoch = first_epoch
        self.revision = 0
        self.sequence = 0
        self.filter = Bloom(bloom.MIN_LOG2)
        self._keys: dict[int, None] = {}
        self._removed: set[int] = set()  # removed keys whose bits are still in the filter
        self._forgotten: set[int] = set()  # further such keys, which cause no rebuild
        self._first_removal = self._last_removal = 0.0
        self._rebuilt_at = -inf

    @property
    def version(self) -> Version:
        return Version(self.epoch, self.revision)

    def snapshot(self) -> FilterSnapshot:
        """Return the filter for other nodes. It is not copied."""
        return FilterSnapshot(self.origin, self.version, self.sequence, self.filter)

    def add(self, fingerprint: int) -> bool:
        """Add a key. Returns True if this changed the filter. The new `revision` then identifies the change."""
        if fingerprint in self._keys:
            return False
        self._keys[fingerprint] = None
        if fingerprint in self._removed or fingerprint in self._forgotten:  # the filter still has the key's bits
            self._removed.discard(fingerprint)
            self._forgotten.discard(fingerprint)
            return False
        self.filter.add(fingerprint)
        self.revision += 1
        return True

    def remove(self, fingerprint: int, now: float) -> None:
        if fingerprint not in self._keys:
            return
        del self._keys[fingerprint]
        if not self._removed:
            self._first_removal = now
        self._removed.add(fingerprint)
        self._last_removal = now

    def forget(self, fingerprint: int) -> None:
        """Leave a key out at the next rebuild, but don't cause one."""
        self._keys.pop(fingerprint, None)
        self._forgotten.add(fingerprint)

    def has_forgotten(self, fingerprint: int) -> bool:
        return fingerprint in self._forgotten

    def rebuild_at(self) -> float:
        """Return when to rebuild the filter because keys were removed. Infinite if none was."""
        if not self._removed:
            return inf
        quiet = min(self._last_removal + REBUILD_DELAY_S, self._first_removal + REBUILD_INTERVAL_S)
        return max(quiet, self._rebuilt_at + REBUILD_INTERVAL_S)

    def is_too_small(self, members: int) -> bool:
        """Return whether the filter is too small for its keys in a cluster of this size."""
        return bloom.log2_for(len(self._keys) + len(self._removed) + len(self._forgotten), members) > self.filter.log2

    def rebuild(self, members: int, now: float) -> Delta:
        """Rebuild the filter from the present keys, in the right size. Returns the delta that announces this."""
        if self._removed:
            self._rebuilt_at = now
        self._removed.clear()
        self._forgotten.clear()
        self.filter = Bloom.of(self._keys, bloom.log2_for(len(self._keys), members))
        self.epoch += 1
        self.sequence = 0
        return self.broadcast((), self.revision, self.revision)

    def refresh(self) -> Delta:
        """Return an empty delta that shows that this node is alive. The version of its filter stays the same."""
        return self.broadcast((), 0, 0)

    def broadcast(self, keys: tuple[int, ...], since: int, revision: int) -> Delta:
        """Return the next delta of this epoch."""
        self.sequence += 1
        return Delta(self.origin, self.epoch, self.sequence, revision, since, keys)
