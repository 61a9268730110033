"""Keeps track of how complete our copy of a peer's filter is.

A peer broadcasts its new keys in numbered *deltas* (`versions.py`), and gossip delivers them late, twice, in any order
or never. The order does not matter for the filter's bits, so the caller adds a delta's keys at once. But the copy's
version may advance only as far as nothing is missing, or a comparison with other nodes would not find the missing keys.

A copy that lacks something is in one of two states:

- It has a *gap*: a broadcast is missing, or the peer has rebuilt its filter. We fetch the filter from the peer soon.
- It is only *behind*: it lacks keys that the peer chose not to broadcast. A later comparison finds them.

For example, a copy has all deltas up to number 3 when number 5 arrives. It now has a gap, and delta 5 is *pending*. If
delta 4 arrives before the fetch, the version advances over both, and the gap is closed. In a copy that is behind,
a delta is pending too, until the keys before it have arrived.
"""

from dataclasses import dataclass, field

from app.directory.versions import Delta, Version

#: Further pending deltas are not remembered. Their keys are still added, but the version waits for a whole filter.
MAX_PENDING_DELTAS = 64


@dataclass(slots=True)
class Replica:
    """How far our copy of one filter has come. The copy's bits are not here, but in the `FilterIndex`."""

    #: The copy has all keys up to this version. The epoch is 0 until a whole filter has arrived.
    version: Version = field(default_factory=Version)
    #: The copy has all deltas of its epoch up to this one.
    sequence: int = 0
    #: The `since` and `revision` of each delta that follows something missing, by its sequence number.
    _pending: dict[int, tuple[int, int]] = field(default_factory=dict)
    #: The newest delta that has arrived.
    _newest_epoch_and_sequence: tuple[int, int] = 0, 0

    @property
    def has_gap(self) -> bool:
        """Whether we have never had the whole filter, or know of a delta that the copy has not reached."""
        return self.version.epoch == 0 or (self.version.epoch, self.sequence) < self._newest_epoch_and_sequence

    def record_delta(self, delta: Delta) -> bool:
        """Record a delta. Returns True unless it is known to be old: the caller must then add its keys to the copy."""
        # If the copy has epoch 5 and we have heard of 8, only deltas of 5, and of 8 or later, are still of use.
        copy_epoch = self.version.epoch
        newest_epoch, _ = self._newest_epoch_and_sequence
        is_outdated = delta.epoch != copy_epoch and delta.epoch < max(copy_epoch, newest_epoch)
        if is_outdated:
            return False
        self._newest_epoch_and_sequence = max(self._newest_epoch_and_sequence, (delta.epoch, delta.sequence))

        # Only a whole filter can take the copy to a new epoch. Until it arrives, the old one gets the new keys.
        # We don't recognise duplicates meanwhile, since adding a key twice does no harm.
        if delta.epoch > copy_epoch:
            return True

        is_duplicate = delta.sequence <= self.sequence or delta.sequence in self._pending
        if is_duplicate:
            return False

        self._pending[delta.sequence] = delta.since, delta.revision
        self._advance_over_pending()
        if len(self._pending) > MAX_PENDING_DELTAS:
            self._pending.pop(delta.sequence, None)
        return True

    def record_filter(self, version: Version, sequence: int) -> bool:
        """Record a whole filter. Returns True if it has something new: the caller must then store it.

        The caller must merge two filters of the same epoch, because each may have keys that the other lacks.
        """
        if version.epoch < self.version.epoch:
            return False

        if version.epoch > self.version.epoch:
            self._pending.clear()
            self.version = version
            self.sequence = sequence
            return True

        # A higher sequence alone is news too. It closes the gap of a lost delta that had no keys.
        if version <= self.version and sequence <= self.sequence:
            return False
        self.version = max(self.version, version)
        self.sequence = max(self.sequence, sequence)
        self._advance_over_pending()
        return True

    def _advance_over_pending(self) -> None:
        """Advance `sequence` and `version`, each as far as the pending deltas continue it without a hole."""
        epoch, complete_revision = self.version
        for sequence, (since, revision) in sorted(self._pending.items()):
            if sequence == self.sequence + 1:
                self.sequence = sequence
            if since <= complete_revision:
                complete_revision = max(complete_revision, revision)

            # A delta stays pending until both counters have reached it.
            if sequence <= self.sequence and revision <= complete_revision:
                del self._pending[sequence]
        self.version = Version(epoch, complete_revision)
