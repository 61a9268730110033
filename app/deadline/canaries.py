"""Chooses the late nodes that may fall back to one registry. Pure.

One fast download says little about hundreds at once. If all late nodes fell back together, each would download a copy
of the image, and they could fill the uplink. So they need a *place* as a canary. There are `FIRST_CANARIES` places, and
`FOLLOWERS_PER_CANARY` more for each canary that is fast enough.

For example, a hundred late nodes each want 5 MB/s, and the uplink carries 16. The first canary gets 16 MB/s, so three
nodes follow it. These four get 4 MB/s each, so nobody else does. With a wide uplink, all hundred follow within 4 s.
"""

from bisect import bisect_left
from dataclasses import dataclass

from app.deadline import settings
from app.deadline.messages import RateReport
from app.limited_dict import LimitedDict


@dataclass(slots=True)
class _Canary:
    expires_at: float
    certain_speed: float = 0.0


class Canaries:
    """A canary loses its place at a `refresh`, once its reports no longer prolong it."""

    def __init__(self) -> None:
        self.by_node: LimitedDict[str, _Canary] = LimitedDict(settings.MAX_REMEMBERED_NODES)
        #: Their speeds as of the last `refresh`.
        self._sorted_speeds: list[float] = []

    def record_report(self, report: RateReport, expires_at: float, alone_rate: float) -> None:
        """Give a late node a place if one is free, and record a canary's speed.

        `expires_at` is when the node's next report is overdue.
        """
        if report.wanted_speed and self._has_free_place(report.wanted_speed):
            self.by_node.setdefault(report.node, _Canary(expires_at + settings.CANARY_TTL_S))

        canary = self.by_node.get(report.node)
        if canary is None or not report.sample:
            return
        canary.certain_speed = report.certain_speed

        # Only a canary that does well prolongs its place. One that can't reach the registry would hold up all others.
        if report.speed >= settings.MIN_SHARE_TO_STAY_CANARY * alone_rate:
            canary.expires_at = max(canary.expires_at, expires_at)

    def refresh(self, now: float) -> None:
        """Free the places that have expired, and take note of the other canaries' speeds."""
        expired_nodes = [node for node, canary in self.by_node.items() if canary.expires_at < now]
        for node in expired_nodes:
            del self.by_node[node]
        self._sorted_speeds = sorted(canary.certain_speed for canary in self.by_node.values())

    def _has_free_place(self, wanted_speed: float) -> bool:
        # The number of places depends on the node that asks. A canary at 4 MB/s is too slow for a node that gets 3 MB/s
        # from its peers. But a node that gets 0.1 MB/s gains much by following it, and must not be held back.
        slow_canaries = bisect_left(self._sorted_speeds, wanted_speed)
        fast_canaries = len(self._sorted_speeds) - slow_canaries
        places = settings.FIRST_CANARIES + settings.FOLLOWERS_PER_CANARY * fast_canaries
        return len(self.by_node) < places
