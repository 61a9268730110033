"""Tells the *timekeeper* how fast this node downloads from registries, and learns their speeds from it.

The timekeeper is the live member that has started first. So it changes only when it leaves, and then it passes on what
it knows. If it crashes, the nodes that pull tell the next one what they have learned. A pull waits for it only if it is
late; see `may_leave`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from heapq import nsmallest
from math import inf

import gevent
import structlog
from gevent.pool import Group
from msgspec.structs import replace

from app.limited_dict import LimitedDict
from app.peers.client import Peers
from app.peers.errors import PeerError
from app.peers.messages import MAX_BYTES, MOST_PAUSE_S, BadMessage, parse_message
from app.peers.tags import started_at_ms
from app.pulls.record import Run
from app.pulls.speeds import REPORT_S, Intake, Speed, SpeedReport, Speeds
from gossip.membership import Member, Membership, MemberState

log = structlog.get_logger()

SPEEDS_PREFIX = "/_rykte/v1/speeds"
#: Time limit for the timekeeper's response. After a failure, the report goes to the next member.
_CALL_S = 0.5
#: If this many members don't respond to a report, the cause is probably this node's network. It then decides alone.
_MOST_TRIED = 3
#: A timekeeper that leaves tells this many members, since they may be leaving too, about this many registries.
_HEIRS, _MOST_PASSED_ON = 3, 16
_MOST_REGISTRIES = 256


@dataclass(slots=True)
class _Learned:
    """The latest reply about a registry, and the timekeeper that sent it."""

    speed: Speed
    timekeeper: str = ""
    #: When the next report may be sent. Infinite while one is on its way.
    due_at: float = 0.0
    #: Until then, `speed` is true. Later, only `speed.alone` is.
    counted_until: float = 0.0
    #: The number of the latest run whose end was reported.
    told: int = -1
    #: `SpeedReport.follows_at` for the next report.
    follows_at: int = 0
    #: Whether the last report has got no reply.
    is_alone: bool = False


class SpeedExchange:
    """Both sides of the exchange. Use it from one hub only."""

    def __init__(self, membership: Membership, peers: Peers, clock: Callable[[], float]) -> None:
        self._membership = membership
        self._peers = peers
        self._clock = clock
        self._speeds = Speeds(clock)
        self._intake = Intake()
        self._learned: LimitedDict[str, _Learned] = LimitedDict(_MOST_REGISTRIES, lambda each: each.speed.alone > 0)
        self._greenlets = Group()

    def speed(self, registry: str) -> Speed:
        """Return what this node knows about the registry."""
        learned = self._learned.get(registry) or _Learned(Speed())
        return learned.speed if self._clock() < learned.counted_until else Speed(learned.speed.alone)

    def pace(self, registry: str) -> float:
        """Return this node's own pace."""
        return min(self.speed(registry).pace, self._intake.limit(registry, self._clock()))

    def may_leave(self, registry: str, follows_at: float) -> bool:
        """Return whether a late pull may go to the registry. If not, the next report asks for it.

        `follows_at` is the speed that scouts must get there, so that following them is worth a copy.
        """
        learned = self._learned.setdefault(registry, _Learned(Speed()))
        learned.follows_at = max(1, int(min(follows_at, learned.follows_at or inf)))
        return self.speed(registry).is_scout or learned.is_alone

    def tell(self, registry: str, run: Run | None, received: int, *, is_pulling: bool) -> None:
        """Send a report in the background, if one is due and has news.

        `run` is this node's latest one, and `received` the bytes of all its pulls so far.
        """
        learned = self._learned.setdefault(registry, _Learned(Speed()))
        run = None if run is None or run.number == learned.told else run
        self._intake.measure(self._clock(), received)
        if run is not None:
            self._intake.tried(registry, run)
        if self._clock() < learned.due_at or not (is_pulling or run):
            return
        report = SpeedReport(self._membership.local().name, registry, is_over=not is_pulling)
        # At the very beginning of a run, its unseen bytes would suggest any speed.
        if run is not None and (run.is_over or run.seen_at - run.began_at >= REPORT_S):
            learned.told = run.number if run.is_over else learned.told
            run_ms = max(1, int(1000 * (run.seen_at - run.began_at)))
            figures = run.number + 1, run.received + run.unseen, run_ms
            report = SpeedReport(report.node, registry, *figures, not run.is_over, report.is_over, unseen=run.unseen)
        report, learned.follows_at, learned.due_at = replace(report, follows_at=learned.follows_at), 0, inf
        self._greenlets.spawn(self._report, report, learned)

    def answer(self, _what: str, body: bytes, _sender: str) -> bytes:
        """Respond to another node's report. Raises `BadMessage`."""
        return self._speeds.report(parse_message(body, SpeedReport)).to_json()

    def pass_on(self) -> None:
        """Tell the next timekeepers what this node knows as one. Call it before leaving. Takes `_CALL_S` at most."""
        own = self._membership.local().name
        heirs = [member for member in self._oldest(_HEIRS + 1) if member.name != own]
        reports = [SpeedReport(own, name, is_over=True, known=it) for name, it in self._speeds.known(_MOST_PASSED_ON)]
        calls = [self._greenlets.spawn(self._send, heir, report) for heir in heirs for report in reports]
        gevent.joinall(calls, timeout=_CALL_S)

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._greenlets.kill()

    def _report(self, report: SpeedReport, learned: _Learned) -> None:
        pause_s = 0.0
        try:
            for member in self._oldest(_MOST_TRIED) or [self._membership.local()]:
                known = None if learned.timekeeper in ("", member.name) else learned.speed
                if (speed := self._send(member, replace(report, known=known))) is not None:
                    learned.speed, learned.timekeeper, learned.is_alone = speed, member.name, False
                    pause_s = min(max(REPORT_S, speed.pause_ms / 1000), MOST_PAUSE_S)
                    learned.counted_until = self._clock() + 2 * pause_s
                    return
            learned.is_alone = True
        finally:
            learned.due_at = self._clock() + pause_s

    def _send(self, member: Member, report: SpeedReport) -> Speed | None:
        if member.name == self._membership.local().name:
            return self._speeds.report(report)
        try:
            reply = self._peers.post(member, f"{SPEEDS_PREFIX}/report", report.to_json(), MAX_BYTES, _CALL_S)
            speed: Speed = parse_message(reply, Speed)
        except (PeerError, BadMessage) as error:
            log.debug("timekeeper does not respond", peer=member.name, reason=str(error))
            return None
        return speed

    def _oldest(self, count: int) -> list[Member]:
        alive = (each for each in self._membership.members() if each.state is MemberState.ALIVE)
        able = (each for each in alive if self._peers.health.responds(each) and started_at_ms(each) is not None)
        return nsmallest(count, able, key=lambda member: (started_at_ms(member), member.name))
