"""The states of a pull's deadline (docs/decisions/0016-deadline.md). Pure.

               LATE
    RUNNING ──────────────────► EXPIRED
       │    ◄──────────────────    │
       │     ON_TIME, RETURNED     │
       └─────────────┬─────────────┘
        OTHER_CLIENT ├─► EXEMPT ─┐
                     │           ▼ UNSENT
              UNSENT └───────► WAIVED

`attempts.py` judges the time and the client. `table.py` sees what the registry does with a part that was left to it.
"""

from dataclasses import dataclass
from enum import Enum, auto


class DeadlineState(Enum):
    """Where the requests of a pull go."""

    RUNNING = auto()  # to the peers, and the wait for them counts
    EXPIRED = auto()  # to the registry: the pull is *handed back*, and its open requests are cancelled
    EXEMPT = auto()  # to the peers, however slow they are
    WAIVED = auto()  # even to unresponsive peers. If the pull fails, its next attempt begins in this state


class DeadlineEvent(Enum):
    """What can change the state."""

    LATE = auto()  # the pull lags too much, the registry works, and this node may be a canary
    ON_TIME = auto()  # it no longer lags too much: the image is larger than was known, or the registry slower
    RETURNED = auto()  # containerd is back with a part that the registry has begun to send: a connection broke
    UNSENT = auto()  # the registry has sent nothing of a part that a peer may have
    OTHER_CLIENT = auto()  # the client is not containerd, so it may not continue at the registry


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
    #: How often the state has become `EXPIRED`. It is for operators, and decides nothing.
    fallbacks: int = 0

    def apply(self, event: DeadlineEvent) -> None:
        sources, target = _TRANSITIONS[event]
        if self.state in sources:
            self.state = target
            self.fallbacks += target is DeadlineState.EXPIRED
