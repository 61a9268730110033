"""Changes the deadline of a pull when containerd comes back from the registry, to retry a part or the whole pull.

If the registry has sent nothing, the deadline is waived. Otherwise the mirror would send containerd to the failing
registry again and again, although slow peers have the image.
"""

from weakref import WeakKeyDictionary

from app.deadline.states import Deadline, DeadlineEvent, DeadlineState
from app.pulls.record import FallbackReason, Part, Pull
from app.pulls.table import Pulls

#: A part with one of these reasons went to the registry although a peer may have it.
_PEERS_GIVEN_UP = FallbackReason.DEADLINE, FallbackReason.PEERS_FAILED, FallbackReason.BUSY


class RetryWatcher:
    """Applies retries to each pull's `Deadline`, which it keeps beyond the pull's end: a retry may inherit a waiver."""

    def __init__(self, pulls: Pulls) -> None:
        self._deadlines: WeakKeyDictionary[Pull, Deadline] = WeakKeyDictionary()
        pulls.part_requested.connect(self._on_part_requested)
        pulls.image_requested.connect(self._on_image_requested)
        pulls.retried.connect(self._on_pull_retried)

    def deadline_of(self, pull: Pull) -> Deadline:
        return self._deadlines.setdefault(pull, Deadline())

    def _on_part_requested(self, pull: Pull, part: Part) -> None:
        """Handle a new request for a part that the deadline has sent to the registry. Ignore other requests."""
        if part.fallback_reason is not FallbackReason.DEADLINE:
            return

        # If bytes have arrived since the fallback, the registry works, and the pull may fall back again.
        event = DeadlineEvent.CONNECTION_BROKE if part.has_grown else DeadlineEvent.NOTHING_DELIVERED
        self.deadline_of(pull).apply(event)

    def _on_image_requested(self, pull: Pull) -> None:
        """Handle a retry that comes so soon that it may share the `Pull`, and the deadline, of the failed attempt."""
        if _has_undelivered_part(pull):
            self.deadline_of(pull).apply(DeadlineEvent.NOTHING_DELIVERED)

    def _on_pull_retried(self, retry: Pull, failed: Pull) -> None:
        """Handle a retry that has a `Pull` of its own."""
        if _has_undelivered_part(failed) or self.deadline_of(failed).state is DeadlineState.WAIVED:
            self.deadline_of(retry).apply(DeadlineEvent.NOTHING_DELIVERED)


def _has_undelivered_part(pull: Pull) -> bool:
    """Return whether the registry has sent nothing of a part that fell back to it although a peer may have it."""
    return any(part.fallback_reason in _PEERS_GIVEN_UP and not part.has_grown for _, part in pull.open_parts())
