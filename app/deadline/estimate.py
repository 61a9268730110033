"""Computes the expected rate of one registry from the nodes' samples. Pure.

The estimate is optimistic on purpose. Too high a rate only costs traffic, since pulls fall back too early, whereas too
low a rate lets them wait longer than the deadline promises. So one fast sample raises it, if it is *solid*
(`MIN_SOLID_BYTES`), but it takes several slow and steady ones to outvote that sample (`SAMPLES_TO_LOWER_RATE`, three in
the examples). Until a registry has a solid sample, there is none to outvote, so even a slow one counts at once.

Nodes that download at the same time may share an uplink, so there are two rates:

- The *alone rate* is what a node gets if it has the registry to itself: the best of the last three samples that
  were kept. After a download at 20 MB/s, it stays at 20 for two steady downloads at 2 MB/s. The third one evicts the
  fast sample, and it is 2.
- The *shared rate* is what the fastest node gets now, or has just got. It exists only while some node has a steady
  sample running, and three nodes have recently had one (the *witnesses*). It is then the expected rate.

For example, one node has got 20 MB/s, and now four nodes get 5 MB/s each. The shared rate is 5. The alone rate remains
20, because together they still get that much.
"""

from dataclasses import dataclass
from typing import NamedTuple

from app.deadline import settings
from app.deadline.messages import RateReport
from app.limited_dict import LimitedDict
from app.limits import PIECE_BYTES

#: A node remains a witness for this long after its download. Canaries go one after another, so enough of them rarely
#: download at once. If only running downloads counted, the expected rate of a registry that has slowed down would stay
#: too high, and further nodes would fall back to it for nothing.
_WITNESS_TTL_S = settings.SAMPLES_TO_LOWER_RATE * settings.CANARY_TTL_S


class _SampleId(NamedTuple):
    node: str
    number: int


#: Stands for the alone rate of an earlier aggregator.
_INHERITED_SAMPLE_ID = _SampleId(node="", number=0)


class _RankedSpeed(NamedTuple):
    """Samples compare in the order of these fields, so a solid one is better than any that is not."""

    is_solid: bool
    speed: float


_NO_SAMPLE = _RankedSpeed(is_solid=False, speed=0.0)


@dataclass(frozen=True, slots=True)
class _PullingNode:
    expires_at: float
    #: The speed of its steady sample. 0 unless it has one running.
    speed: float = 0.0
    #: The highest total speed of all nodes during that sample.
    peak_total_speed: float = 0.0


@dataclass(frozen=True, slots=True)
class _Witness:
    expires_at: float
    speed: float


class RateEstimate:
    """The nodes that pull from one registry, their samples, and the two rates that follow from them."""

    def __init__(self) -> None:
        self.pulling_nodes: LimitedDict[str, _PullingNode] = LimitedDict(settings.MAX_REMEMBERED_NODES)
        #: When one of these two is full, a new entry evicts the one that was updated longest ago.
        self._samples: LimitedDict[_SampleId, _RankedSpeed] = LimitedDict(settings.SAMPLES_TO_LOWER_RATE)
        self._witnesses: LimitedDict[str, _Witness] = LimitedDict(settings.SAMPLES_TO_LOWER_RATE)
        #: As of the last `refresh`: the shared rate or 0, and the sum of the pulling nodes' speeds.
        self.shared_rate = 0.0
        self._total_speed = 0.0

    @property
    def alone_rate(self) -> float:
        """0 if there is no sample."""
        return self._best_sample().speed

    def inherit_rate(self, alone_rate: float) -> None:
        """Record what an earlier aggregator has found. It counts as one solid sample."""
        self._samples[_INHERITED_SAMPLE_ID] = _RankedSpeed(is_solid=True, speed=alone_rate)

    def record_report(self, report: RateReport, expires_at: float) -> None:
        """Record a node and its sample. Unless it reports again, the node counts as pulling until `expires_at`."""
        # `_record_sample` needs the most that all nodes together have got during this node's sample.
        peak_total_speed = self._total_speed
        if report.node in self.pulling_nodes:
            peak_total_speed = max(peak_total_speed, self.pulling_nodes[report.node].peak_total_speed)

        if report.is_downloading and report.is_steady:
            self.pulling_nodes[report.node] = _PullingNode(expires_at, report.speed, peak_total_speed)
            self._witnesses[report.node] = _Witness(expires_at + _WITNESS_TTL_S, report.speed)
        else:
            self.pulling_nodes[report.node] = _PullingNode(expires_at)
        if report.is_over:
            del self.pulling_nodes[report.node]

        self._record_sample(report, peak_total_speed)

    def refresh(self, now: float) -> None:
        """Forget the nodes that no longer report, and compute the shared rate from the others."""
        for table in self.pulling_nodes, self._witnesses:
            expired_nodes = [node for node, entry in table.items() if entry.expires_at < now]
            for node in expired_nodes:
                del table[node]

        running_speeds = [node.speed for node in self.pulling_nodes.values() if node.speed]
        self._total_speed = sum(running_speeds)

        witness_speeds = [witness.speed for witness in self._witnesses.values()]
        has_enough_witnesses = len(witness_speeds) == settings.SAMPLES_TO_LOWER_RATE
        if running_speeds and has_enough_witnesses:
            self.shared_rate = max(running_speeds + witness_speeds)
        else:
            self.shared_rate = 0.0

    def _record_sample(self, report: RateReport, peak_total_speed: float) -> None:
        """Add, update or drop the report's sample among those that make the alone rate."""
        sample_id = _SampleId(report.node, report.sample)

        # A download that has ended with hardly a byte says nothing about the speed: the registry has refused it, or the
        # layers were tiny. A report without a sample ends here too.
        if not report.is_downloading and report.received < PIECE_BYTES:
            self._samples.pop(sample_id, None)
            return

        # A sample that we have already follows its node's reports, also downwards.
        if sample_id not in self._samples and not self._is_worth_keeping(report):
            return

        # A node that shares the uplink is slower than it would be alone, and that must not lower the alone rate. So its
        # sample counts with the total speed of all nodes: 20 MB/s for each of four nodes that get 5. But the total
        # never raises the alone rate.
        credited_speed = min(peak_total_speed, self.alone_rate)
        self._samples[sample_id] = _RankedSpeed(report.is_solid, max(report.speed, credited_speed))

    def _is_worth_keeping(self, report: RateReport) -> bool:
        """Return whether to keep a new sample, which may evict the best one."""
        is_best = _RankedSpeed(report.is_solid, report.speed) > self._best_sample()
        # Any other sample must be steady and over, since a short download looks slow even at a fast registry.
        return is_best or (report.is_steady and not report.is_downloading)

    def _best_sample(self) -> _RankedSpeed:
        return max(self._samples.values(), default=_NO_SAMPLE)
