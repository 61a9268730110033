"""Changes the deadline of a pull when containerd comes back from the registry.

If the registry has sent nothing, the deadline is waived. Otherwise the mirror would send containerd to the failing
registry again and again, although slow peers have the image.
"""

from weakref import WeakKeyDictionary

from app.deadline.states import Deadline, DeadlineEvent, DeadlineState
from app.pulls.record import FallbackReason, Part, Pull
from app.pulls.table import Pulls

#: A part with one of these reasons went to the registry although a peer may have it.
_MAY_HAVE_HOLDER = FallbackReason.DEADLINE, FallbackReason.PEERS_FAILED, FallbackReason.BUSY


class Returns:
    """Keeps each pull's `Deadline` for as long as its record exists, since a retry may inherit the waiver."""

    def __init__(self, pulls: Pulls) -> None:
        self._deadlines: WeakKeyDictionary[Pull, Deadline] = WeakKeyDictionary()
        pulls.part_requested.connect(self._judge_part)
        pulls.image_requested.connect(self._waive_if_refused)
        pulls.retried.connect(self._inherit_waiver)

    def deadline_of(self, pull: Pull) -> Deadline:
        return self._deadlines.setdefault(pull, Deadline())

    def _judge_part(self, pull: Pull, part: Part) -> None:
        """Handle a new request for a late part. If it has grown, the registry works, and only a connection broke."""
        if part.fallback_reason is FallbackReason.DEADLINE:
            self.deadline_of(pull).apply(DeadlineEvent.RETURNED if part.has_grown else DeadlineEvent.UNSENT)

    def _waive_if_refused(self, pull: Pull) -> None:
        """Handle a retry that comes so soon that it may share the record, and the deadline, of the failed attempt."""
        if _is_refused(pull):
            self.deadline_of(pull).apply(DeadlineEvent.UNSENT)

    def _inherit_waiver(self, retry: Pull, failed: Pull) -> None:
        if _is_refused(failed) or self.deadline_of(failed).state is DeadlineState.WAIVED:
            self.deadline_of(retry).apply(DeadlineEvent.UNSENT)


def _is_refused(pull: Pull) -> bool:
    """Return whether the registry has sent nothing of a part that fell back to it although a peer may have it."""
    return any(part.fallback_reason in _MAY_HAVE_HOLDER and not part.has_grown for _, part in pull.open_parts())
