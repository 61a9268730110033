"""The state of our copy of a peer's filter."""

from dataclasses import dataclass, field

from app.directory.versions import Delta, Version

#: Maximum number of deltas to remember while an earlier one is missing. With more, the whole filter is fetched.
MAX_PENDING = 64


@dataclass(slots=True)
class Replica:
    """The version of our copy of a peer's filter. A new replica has epoch 0, which means that everything is missing."""

    version: Version = field(default_factory=Version)
    sequence: int = 0  # all broadcasts up to this one were applied
    # Deltas after a missing broadcast or missing revisions: sequence -> the revisions that the delta covers.
    _pending: dict[int, tuple[int, int]] = field(default_factory=dict)
    _newest: tuple[int, int] = 0, 0  # epoch and sequence of the latest broadcast that was received

    @property
    def gap(self) -> bool:
        """Whether something is missing that must be fetched at once."""
        return self.version.epoch == 0 or (self.version.epoch, self.sequence) < self._newest

    def apply(self, delta: Delta) -> bool:
        """Record a delta. Returns whether it is new: then the caller must add its keys to the copy."""
        epoch = self.version.epoch
        if delta.epoch < epoch or epoch < delta.epoch < self._newest[0]:
            return False
        self._newest = max(self._newest, (delta.epoch, delta.sequence))
        if delta.epoch > epoch:
            return True
        if delta.sequence <= self.sequence or delta.sequence in self._pending:
            return False
        self._pending[delta.sequence] = delta.since, delta.revision
        self._advance()
        if len(self._pending) > MAX_PENDING:
            self._pending.pop(delta.sequence, None)
        return True

    def load(self, version: Version, sequence: int) -> bool:
        """Record a whole filter. Returns False if it has nothing new.

        If it returns True, the caller must store the filter. Two filters of the same epoch must be merged, because each
        may have keys that the other lacks.
        """
        if version.epoch > self.version.epoch:
            self._pending.clear()
            self.version = version
            self.sequence = sequence
            return True
        if version.epoch < self.version.epoch or (version <= self.version and sequence <= self.sequence):
            return False
        self.version = max(self.version, version)
        self.sequence = max(self.sequence, sequence)
        self._advance()
        return True

    def _advance(self) -> None:
        """Advance the version over the pending deltas that follow it without a gap."""
        epoch, complete = self.version
        for sequence, (since, revision) in sorted(self._pending.items()):
            if sequence == self.sequence + 1:
                self.sequence = sequence
            if since <= complete:
                complete = max(complete, revision)
            if sequence <= self.sequence and revision <= complete:
                del self._pending[sequence]
        self.version = Version(epoch, complete)
