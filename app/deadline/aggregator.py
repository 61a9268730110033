"""Tells each reporting node a registry's rates (`estimate.py`), and whether it is a canary (`canaries.py`). Pure.

A mirror needs about a millisecond for a report, so thousands of pulling nodes could overload the aggregator. Two things
prevent that. It tells each node how long to pause before the next report. And in a very large cluster, a node reports
to the aggregator of its cell, which lets only a few reports through to the cluster's.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import Any

from app.deadline import settings
from app.deadline.canaries import Canaries
from app.deadline.estimate import RateEstimate
from app.deadline.messages import RateReport, RegistryRate
from app.limited_dict import LimitedDict

#: The aggregator asks for pauses that leave this much time between two reports, of whichever nodes.
_MIN_REPORT_GAP_S = 0.002
#: A cell lets at most one sample through in this time. So the cluster's aggregator hears from a few downloads of each
#: cell, even if all nodes are at the registry.
_MIN_FORWARD_GAP_S = 0.1


@dataclass(slots=True)
class _RegistryState:
    estimate: RateEstimate = field(default_factory=RateEstimate)
    canaries: Canaries = field(default_factory=Canaries)
    refreshed_at: float = -inf


class RateAggregator:
    """What the aggregator knows of all registries. Its size is limited, whatever other nodes send."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        #: The registry with the latest report is last. Those without a measured rate are evicted first.
        self._registries: LimitedDict[str, _RegistryState] = LimitedDict(
            settings.MAX_RATED_REGISTRIES, need=lambda state: state.estimate.alone_rate > 0
        )
        #: The time of the last turn that a node has been given for its next report.
        self._last_turn_at = 0.0

    def reply_to(self, report: RateReport) -> RegistryRate:
        """Record a node's report, and return the reply."""
        now = self._clock()
        state = self._registries.get(report.registry) or _RegistryState()
        self._registries[report.registry] = state
        estimate = state.estimate
        if report.known is not None and report.known.is_measured:
            estimate.inherit_rate(report.known.alone)

        # A refresh reads all nodes, which is too slow to do for each report.
        if now >= state.refreshed_at + settings.RATE_REPORT_PAUSE_S:
            state.refreshed_at = now
            estimate.refresh(now)
            state.canaries.refresh(now)
        self._evict_excess_nodes()

        # The node is forgotten if it stays silent for twice its pause.
        pause_s = self._assign_pause_s(now)
        expires_at = now + 2 * pause_s
        estimate.record_report(report, expires_at)
        state.canaries.record_report(report, expires_at, estimate.alone_rate)

        return RegistryRate(
            alone=int(estimate.alone_rate),
            shared=int(estimate.shared_rate),
            nodes=len(estimate.pulling_nodes),
            pause_ms=int(1000 * pause_s),
            is_canary=report.node in state.canaries.by_node,
        )

    def measured_rates(self) -> Iterator[tuple[str, RegistryRate]]:
        """Yield each measured registry with its alone rate, beginning with the one that was used last."""
        for registry, state in reversed(self._registries.items()):
            if state.estimate.alone_rate:
                yield registry, RegistryRate(alone=int(state.estimate.alone_rate))

    def _assign_pause_s(self, now: float) -> float:
        """Give the reporting node the next free turn, and return how long it must pause until then.

        Turns are `_MIN_REPORT_GAP_S` apart. With 2 ms, a few nodes get the usual pause, and 3,000 get one of 6 s.
        """
        next_turn_at = max(now, self._last_turn_at) + _MIN_REPORT_GAP_S
        self._last_turn_at = min(next_turn_at, now + settings.MAX_PAUSE_S)
        return max(settings.RATE_REPORT_PAUSE_S, self._last_turn_at - now)

    def _evict_excess_nodes(self) -> None:
        """Make room for a report: evict the nodes beyond `MAX_REMEMBERED_NODES`, for all registries together.

        A registry's nodes expire only when a new report about it arrives. With a limit for each registry alone, a
        hostile peer could leave that many invented nodes in each one, and they would stay for ever.
        """
        tables: list[LimitedDict[str, Any]] = []
        for state in self._registries.values():
            tables += state.estimate.pulling_nodes, state.canaries.by_node

        excess = sum(map(len, tables)) - settings.MAX_REMEMBERED_NODES
        for table in tables:
            while excess > 0 and table:
                table.popitem(last=False)
                excess -= 1


class CellAggregator:
    """Counts the pulling nodes of one cell, and selects those that the cluster's aggregator must hear from.

    A late node needs two places to become a canary. If it wins one in its cell, the reply only says `must_forward`. The
    node then sends its report to the cluster's aggregator, which decides. The rates in a reply are the cluster's too.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        #: Treats the cell as if it were the whole cluster.
        self._aggregator = RateAggregator(clock)
        self._next_forward_at = 0.0

    def reply_to(self, report: RateReport, cluster_rate: RegistryRate, cells_in_zone: float) -> RegistryRate:
        """Record a node's report, and return the reply. `cluster_rate` is what the cluster's aggregator last said."""
        cell_reply = self._aggregator.reply_to(report)

        # The cluster's aggregator must hear some of the samples, and the late nodes that have won a place in the cell.
        now = self._clock()
        forwards_sample = report.sample > 0 and now >= self._next_forward_at
        if forwards_sample:
            self._next_forward_at = now + _MIN_FORWARD_GAP_S
        must_forward = forwards_sample or cell_reply.is_canary

        # Estimate the zone's pulling nodes. A hash divides it into cells, so the cells are alike, except that this one
        # is sure to have the reporting node. With 10 cells, 1 node here means 1 in the zone, and 4 mean 31.
        # Other zones don't count, since a rollout may be limited to one. Too low a number only makes the deadline
        # earlier.
        other_nodes_in_cell = max(0, cell_reply.nodes - 1)
        nodes_in_zone = 1 + round(other_nodes_in_cell * cells_in_zone)

        return RegistryRate(
            alone=cluster_rate.alone,
            shared=cluster_rate.shared,
            nodes=nodes_in_zone,
            pause_ms=cell_reply.pause_ms,
            must_forward=must_forward,
        )
