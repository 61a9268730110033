"""The actions that the protocol core requests from its driver: send data, report a change, write a log line.

The driver calls `Swim.take_effects` after each call into `Swim`, and carries the effects out in order. Streams have
numbers. The core chooses the numbers of the streams that it opens, and the driver those of accepted streams.
"""

from dataclasses import dataclass
from typing import Any, Literal

from gossip.errors import Foreign, WireError
from gossip.membership import Member, MemberState

Address = tuple[str, int]


@dataclass(frozen=True, slots=True)
class SendDatagram:
    to: Address
    data: bytes


@dataclass(frozen=True, slots=True)
class OpenStream:
    """Connect, then call `Streams.opened` or `Streams.closed`. If it takes too long, the core sends `CloseStream`."""

    stream: int
    to: Address


@dataclass(frozen=True, slots=True)
class WriteStream:
    stream: int
    data: bytes


@dataclass(frozen=True, slots=True)
class CloseStream:
    """Send the written data, then close. Don't call the core for this stream any more."""

    stream: int


@dataclass(frozen=True, slots=True)
class MemberReport:
    """A change of a member. `event` is the method of `MembershipListener` that is called for it."""

    event: Literal["joined", "updated", "left", "failed"]
    member: Member


def member_report(before: Member | None, after: Member) -> MemberReport | None:
    """Return the report about a changed member, or None. `before` is None for a new member."""
    if before == after:
        return None
    if not after.state.absent:
        returned = before is None or before.state.absent
        return MemberReport("joined" if returned else "updated", after)
    if before is None or before.state is after.state:
        return None
    return MemberReport("left" if after.state is MemberState.LEFT else "failed", after)


@dataclass(frozen=True, slots=True)
class Received:
    """A broadcast of another node."""

    topic: str
    payload: bytes


#: The reports for the engine's `MembershipListener`.
Report = MemberReport | Received


@dataclass(frozen=True, slots=True)
class Finished:
    """The result of `Swim.join` or `Swim.leave`. `token` is the object that the caller passed to it."""

    token: Any
    result: int


@dataclass(frozen=True, slots=True)
class Notice:
    """A log line. `level` is `debug`, `info`, `warning` or `error`."""

    level: str
    event: str
    fields: tuple[tuple[str, str | int | float], ...] = ()


Effect = SendDatagram | OpenStream | WriteStream | CloseStream | Report | Finished | Notice

#: Each kind of warning is logged at most once in this time. Other nodes can cause warnings, and must not flood the log.
WARNING_INTERVAL_S = 1.0


class Outbox:
    """Collects the effects of one node."""

    def __init__(self) -> None:
        self._effects: list[Effect] = []
        self._quiet: dict[str, tuple[float, int]] = {}  # event -> when it may be logged again, number suppressed since
        self.put = self._effects.append
        #: Number of refused datagrams, messages and streams.
        self.refused = {"foreign": 0, "malformed": 0}

    def drain(self) -> list[Effect]:
        """Return all effects since the last call."""
        drained = self._effects[:]
        self._effects.clear()
        return drained

    def warn(self, event: str, now: float, **fields: str | int | float) -> None:
        """Log a warning, at most once in `WARNING_INTERVAL_S`. The next one has the number of suppressed ones."""
        until, suppressed = self._quiet.get(event, (now, 0))
        if now < until:
            self._quiet[event] = until, suppressed + 1
            return
        self._quiet[event] = now + WARNING_INTERVAL_S, 0
        if suppressed:
            fields["suppressed"] = suppressed
        self.put(Notice("warning", event, tuple(fields.items())))

    def refuse(self, event: str, error: WireError, peer: str, now: float) -> None:
        """Count and log an invalid message from `peer`."""
        foreign = isinstance(error, Foreign)
        self.refused["foreign" if foreign else "malformed"] += 1
        self.warn("gossip of another cluster refused" if foreign else event, now, peer=peer, error=str(error))
