"""The states of a pull's deadline, which say where its requests go. Pure.

    RUNNING ─────────────── FALLBACK_DUE ────────────────► EXPIRED
    RUNNING ◄──── FALLBACK_NOT_DUE, CONNECTION_BROKE ───── EXPIRED

    RUNNING, EXPIRED ────── OTHER_CLIENT ────────────────► EXEMPT
    any state ───────────── NOTHING_DELIVERED ───────────► WAIVED

A pull that is `EXEMPT` or `WAIVED` is never cancelled for being late. A part that no peer delivers still falls back.
"""

from dataclasses import dataclass
from enum import Enum, auto


class DeadlineState(Enum):
    """Where the requests of a pull go."""

    #: To the peers. The time that the pull waits for them counts towards the deadline.
    RUNNING = auto()
    #: To the registry. The pull has fallen back, and its open requests are cancelled.
    EXPIRED = auto()
    #: To the peers, however slow they are, because the client might not continue at the registry.
    EXEMPT = auto()
    #: To the peers, even to unresponsive ones, because the registry has failed to deliver. If the pull fails, its next
    #: attempt begins in this state.
    WAIVED = auto()


class DeadlineEvent(Enum):
    """What can change the state. `deadlines.py` sends the first three events, and `retries.py` the others."""

    #: The pull is late, the registry works, and this node may go there.
    FALLBACK_DUE = auto()
    #: One of these conditions does not hold. For an expired deadline, it means that the pull has all its bytes or is no
    #: longer late: the image is larger than was known, or the registry slower.
    FALLBACK_NOT_DUE = auto()
    #: The client is not containerd.
    OTHER_CLIENT = auto()
    #: containerd requests a part again after the registry has sent some of it.
    CONNECTION_BROKE = auto()
    #: containerd comes back without a byte from the registry, for a part that a peer may have.
    NOTHING_DELIVERED = auto()


#: For each event: the states that it changes, and the state that follows.
_TRANSITIONS = {
    DeadlineEvent.FALLBACK_DUE: ({DeadlineState.RUNNING}, DeadlineState.EXPIRED),
    DeadlineEvent.FALLBACK_NOT_DUE: ({DeadlineState.EXPIRED}, DeadlineState.RUNNING),
    DeadlineEvent.OTHER_CLIENT: ({DeadlineState.RUNNING, DeadlineState.EXPIRED}, DeadlineState.EXEMPT),
    DeadlineEvent.CONNECTION_BROKE: ({DeadlineState.EXPIRED}, DeadlineState.RUNNING),
    DeadlineEvent.NOTHING_DELIVERED: (set(DeadlineState), DeadlineState.WAIVED),
}


@dataclass(slots=True)
class Deadline:
    """The state of one pull's deadline. It holds no time, since that moves with each byte; see `lag.py`."""

    state: DeadlineState = DeadlineState.RUNNING

    def apply(self, event: DeadlineEvent) -> None:
        """Change the state, or ignore the event if this state has no transition for it."""
        sources, target = _TRANSITIONS[event]
        if self.state in sources:
            self.state = target
