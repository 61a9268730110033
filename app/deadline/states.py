"""The states of a pull's deadline (docs/decisions/0016-deadline.md). Pure.

               LATE
    RUNNING ──────────────────► EXPIRED
       │    ◄──────────────────    │
       │     ON_TIME, RETURNED     │
       └─────────────┬─────────────┘
        OTHER_CLIENT ├─► EXEMPT ─┐
                     │           ▼ UNSENT
              UNSENT └───────► WAIVED

`deadlines.py` sends the events about the time and the client, and `retries.py` sends `RETURNED` and `UNSENT`.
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
    """What can change the state."""

    LATE = auto()  # the pull lags too much, the registry works, and this node may be a canary
    ON_TIME = auto()  # it no longer lags too much: the image is larger than was known, or the registry slower
    RETURNED = auto()  # containerd requests a part again after the registry has sent some of it: a connection broke
    UNSENT = auto()  # containerd comes back without a byte from the registry, for a part that a peer may have
    OTHER_CLIENT = auto()  # the client is not containerd, so it might not continue at the registry


#: For each event: the states that it changes, and the state that follows.
_TRANSITIONS = {
    DeadlineEvent.LATE: ({DeadlineState.RUNNING}, DeadlineState.EXPIRED),
    DeadlineEvent.ON_TIME: ({DeadlineState.EXPIRED}, DeadlineState.RUNNING),
    DeadlineEvent.RETURNED: ({DeadlineState.EXPIRED}, DeadlineState.RUNNING),
    DeadlineEvent.UNSENT: (set(DeadlineState), DeadlineState.WAIVED),
    DeadlineEvent.OTHER_CLIENT: ({DeadlineState.RUNNING, DeadlineState.EXPIRED}, DeadlineState.EXEMPT),
}


@dataclass(slots=True)
class Deadline:
    """The deadline of one pull. Only `apply` changes it."""

    state: DeadlineState = DeadlineState.RUNNING

    def apply(self, event: DeadlineEvent) -> None:
        sources, target = _TRANSITIONS[event]
        if self.state in sources:
            self.state = target
