"""How fast a node would download from a registry if all nodes that are pulling went there: its *expected rate*. Pure.

Nodes report how fast they download from the registry. Each such measurement is a *sample*.

- While several nodes download from the registry, or have just done so, the expected rate is what the fastest one gets.
- Otherwise it is the highest speed of the last few samples. That is optimistic on purpose. Too high a rate only costs
  traffic, since pulls fall back to the registry too early. Too low a rate lets them wait longer than the deadline
  promises.
- One fast download says little about hundreds at once. If all late nodes fell back together, each would download a copy
  of the image, and they could fill the uplink. So one late node tries the registry first, the *canary*. Another one
  follows only if the canaries are clearly faster there than it is with its peers.
- A node's own expected rate is at most its `PeakRate`, since its own link may be the limit.

In a cluster that is divided (`app/peers/cells.py`), a node reports to the aggregator of its cell. Only the few that it
selects report to the cluster's aggregator too; see `CellAggregator`.

All speeds are in bytes per second.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from math import inf

from app.limited_dict import LimitedDict
from app.peers.messages import Count, Name, PeerMessage
from app.source import DOWNLOAD_SLOTS, PIECE_BYTES

#: The expected rate while nothing is known. A holder that is much slower than this makes the node try the registry.
_DEFAULT_RATE = 10_000_000
#: A node that pulls reports at this interval, or less often if there are very many; see `_MIN_REPORT_GAP_S`.
RATE_INTERVAL_S = 0.4
#: The aggregator asks for pauses that leave this much time between two reports, since each takes a millisecond of CPU.
_MIN_REPORT_GAP_S = 0.002
MAX_PAUSE_S = 10.0  # a node is told to pause for this long at most
#: A cell passes on at most one sample in this time. So the cluster's aggregator hears from a few downloads of each
#: cell, even if all nodes are at the registry.
_MIN_FORWARD_GAP_S = 0.1
#: A sample of this size is *solid*: it shows that the registry is at least that fast. Smaller ones count only if there
#: is no other.
_MIN_SOLID_BYTES = 4 * PIECE_BYTES
#: A sample that lasts this long is *steady*. Only steady samples can lower the expected rate, because a short download
#: is mostly round trips, and looks slow even at a fast registry.
MIN_STEADY_S = 2.0
#: It takes this many slow samples (*witnesses*) to lower the expected rate. One or two nodes may just have slow links.
_WITNESSES = 3
#: This many late nodes may follow each canary that is fast enough, and are then canaries too. Each costs up to a copy.
_FOLLOWERS = 3
#: A canary keeps its place for at least this long, so that its sample is steady before another node replaces it.
_CANARY_TTL_S = MIN_STEADY_S + 1.0
#: A steady sample remains a witness for this long after its end. Canaries go one after another, so three of them rarely
#: download at once. If only running downloads counted, the expected rate of a registry that has slowed down would stay
#: too high, and further nodes would fall back to it for nothing.
_WITNESS_TTL_S = _WITNESSES * _CANARY_TTL_S
#: A canary with less than this share of the expected rate may have a bad link, or share a full uplink. So nobody
#: follows it, and it loses its place to another node after `_CANARY_TTL_S`.
MIN_CANARY_SHARE = 0.25
_PEAK_RATE_INTERVAL_S = 1.0  # the peak rate is measured over this long
_PEAK_RATE_TTL_S = 3600.0  # it limits the expected rate only for this long, since a link may be repaired
#: Upper limit for a reported speed. Without it, a false report could make the sums too large for a message.
_MAX_RATE = 10**11
#: Maximum number of registries. A pod can invent any number of them, so those without a measured rate are evicted
#: first.
MAX_RATED_REGISTRIES = 256
_MAX_NODES = 16_384  # pulling nodes and canaries, for all registries together


@dataclass(eq=False, slots=True)
class RateSample:
    """One measurement of a registry's speed: a period in which this node downloads layers from it without a pause.

    containerd writes 1 MiB at a time, so `unseen` more bytes than `received` may have arrived.
    """

    number: int
    began_at: float
    seen_at: float  # when `received` was last read from containerd's files
    received: int = 0
    unseen: int = 0
    is_over: bool = False


class RegistryRate(PeerMessage, frozen=True):
    """The aggregator's reply: what it knows of a registry. A rate of 0 means unknown.

    - `alone`: the speed that a node has recently reached, which it can expect if it has the registry to itself.
    - `shared`: the speed of the fastest node, if several are downloading now.
    - `nodes`: how many nodes are pulling images of this registry now.
    - `pause_ms`: how long the reporting node must wait before its next report.
    - `is_canary`: the late pulls of the reporting node may fall back to the registry.
    - `must_forward`: a cell's aggregator wants the node to send the same report to the cluster's.
    """

    alone: Count = 0
    shared: Count = 0
    nodes: Count = 0
    pause_ms: Count = 0
    is_canary: bool = False
    must_forward: bool = False

    @property
    def expected_rate(self) -> float:
        """The speed with which a pull is compared."""
        return self.shared or self.alone or _DEFAULT_RATE


class RateReport(PeerMessage, frozen=True):
    """A node's report to the aggregator: `node` is pulling images of `registry`, or has finished if `is_over`.

    - `sample`: the number of the node's latest sample, or 0 if the report has none.
    - `received`, `sample_ms`: the bytes of that sample, at most, and its duration.
    - `unseen`: how many of the `received` bytes are not in containerd's files yet, and so may not have arrived.
    - `is_downloading`: the sample is still running.
    - `known`: what the node has learned from an earlier aggregator, or as one. So the rates survive a change of the
      aggregator.
    - `wanted_speed`: the node is late, and wants to fall back if canaries get this speed. 0 if it is not late.
    - `in_cell`: the report is for the aggregator of the node's cell, and not for that of the whole cluster.
    """

    node: Name
    registry: Name
    sample: Count = 0
    received: Count = 0
    sample_ms: Count = 0
    is_downloading: bool = False
    is_over: bool = False
    known: RegistryRate | None = None
    unseen: Count = 0
    wanted_speed: Count = 0
    in_cell: bool = False

    @property
    def speed(self) -> float:
        return min(1000 * self.received / (self.sample_ms or inf), _MAX_RATE)

    @property
    def is_steady(self) -> bool:
        return self.sample_ms >= 1000 * MIN_STEADY_S


@dataclass(frozen=True, slots=True)
class _Puller:
    """A node that is pulling. It is forgotten at the time `until`, unless it reports again."""

    until: float
    #: The speed of its running steady sample from the registry, or 0.
    speed: float = 0.0
    #: The highest total speed of all nodes during that sample.
    together: float = 0.0


@dataclass(slots=True)
class _Canary:
    until: float
    speed: float = 0.0  # counts only the bytes that have arrived for certain


@dataclass(slots=True)
class _Registry:
    #: The latest samples by node and number: whether each is solid, and its speed.
    samples: LimitedDict[tuple[str, int], tuple[bool, float]] = field(default_factory=lambda: LimitedDict(_WITNESSES))
    nodes: LimitedDict[str, _Puller] = field(default_factory=lambda: LimitedDict(_MAX_NODES))
    canaries: LimitedDict[str, _Canary] = field(default_factory=lambda: LimitedDict(_MAX_NODES))
    #: The latest nodes that have reported a steady sample; see `_WITNESSES`.
    witnesses: LimitedDict[str, _Puller] = field(default_factory=lambda: LimitedDict(_WITNESSES))
    #: The results of `count`: the total speed of all steady samples, `RegistryRate.shared`, and the canaries' speeds.
    together: float = 0.0
    shared: float = 0.0
    canary_speeds: list[float] = field(default_factory=list)  # sorted
    counted_at: float = -inf

    @property
    def best(self) -> tuple[bool, float]:
        return max(self.samples.values(), default=(False, 0.0))

    @property
    def alone(self) -> float:
        return self.best[1]

    def record(self, report: RateReport, until: float) -> None:
        """Remember the node, and the speed of its sample.

        Nodes that download at the same time may share an uplink, so each is slower than it would be alone. That must
        not lower `alone` for a later single download. So a sample counts with the total speed of all nodes during it,
        although never with more than the present `alone` unless it was that fast itself.
        """
        together = max(self.together, self.nodes.get(report.node, _Puller(until)).together)
        is_running = report.is_downloading and report.is_steady
        self.nodes[report.node] = _Puller(until, report.speed, together) if is_running else _Puller(until)
        if is_running:
            self.witnesses[report.node] = _Puller(until + _WITNESS_TTL_S, report.speed)
        if report.is_over:
            del self.nodes[report.node]
        key = report.node, report.sample
        is_solid = report.received >= _MIN_SOLID_BYTES or report.is_steady
        if not report.is_downloading and report.received < PIECE_BYTES:
            # The download has ended with hardly a byte: the registry has refused it, or the layers were tiny. That says
            # nothing about the speed.
            self.samples.pop(key, None)
        elif key in self.samples or self._counts(report, is_solid=is_solid):
            self.samples[key] = is_solid, max(report.speed, min(together, self.alone))

    def _counts(self, report: RateReport, *, is_solid: bool) -> bool:
        """Return whether to keep a new sample: the best one so far at once, any other when it is steady and over."""
        return (is_solid, report.speed) > self.best or (report.is_steady and not report.is_downloading)

    def admit(self, report: RateReport, until: float) -> bool:
        """Return whether the node is a canary. A late node becomes one if a place is free.

        There is one place, and `_FOLLOWERS` more for each canary that is as fast as this node's `wanted_speed`. So the
        number of places depends on the node that asks. A canary may gain nothing over its own peers, and still be much
        faster than a node with worse peers. That node must not be held back.
        """
        fast_canaries = len(self.canary_speeds) - bisect_left(self.canary_speeds, report.wanted_speed)
        if report.wanted_speed and len(self.canaries) <= _FOLLOWERS * fast_canaries:
            self.canaries.setdefault(report.node, _Canary(until + _CANARY_TTL_S))
        if (canary := self.canaries.get(report.node)) is not None and report.sample:
            canary.speed = 1000 * (report.received - report.unseen) / (report.sample_ms or inf)
            if report.speed >= MIN_CANARY_SHARE * self.alone:
                canary.until = max(canary.until, until)
        return canary is not None

    def count(self, now: float) -> None:
        """Forget the nodes that no longer report, and compute the speeds of the others."""
        self.counted_at = now
        for table in self.nodes, self.canaries, self.witnesses:
            for node in [node for node, each in table.items() if each.until < now]:
                del table[node]
        speeds = [each.speed for each in self.nodes.values() if each.speed]
        seen = [each.speed for each in self.witnesses.values()]
        self.together = sum(speeds)
        has_enough_witnesses = len(seen) == _WITNESSES
        self.shared = max(speeds + seen) if speeds and has_enough_witnesses else 0.0
        self.canary_speeds = sorted(each.speed for each in self.canaries.values())


class RateAggregator:
    """The speeds of the registries, as the aggregator sees them. The size is limited, whatever other nodes send."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._registries: LimitedDict[str, _Registry] = LimitedDict(MAX_RATED_REGISTRIES, lambda each: each.alone > 0)
        self._next_report_at = 0.0  # all nodes that have reported will have had their next turn by then

    def report(self, report: RateReport) -> RegistryRate:
        """Record a node's report, and return what is known now."""
        now = self._clock()
        known = self._registries[report.registry] = self._registries.get(report.registry) or _Registry()
        if report.known is not None and report.known.alone:
            known.samples["", 0] = True, report.known.alone  # an earlier aggregator's rate counts as one solid sample
        self._next_report_at = min(max(now, self._next_report_at) + _MIN_REPORT_GAP_S, now + MAX_PAUSE_S)
        pause_s = max(RATE_INTERVAL_S, self._next_report_at - now)
        if now >= known.counted_at + RATE_INTERVAL_S:  # `count` reads all nodes, which is too slow for each report
            known.count(now)
        self._make_room()
        known.record(report, now + 2 * pause_s)
        is_canary = known.admit(report, now + 2 * pause_s)
        nodes = len(known.nodes)
        pause_ms = int(1000 * pause_s)
        return RegistryRate(int(known.alone), int(known.shared), nodes, pause_ms, is_canary)

    def _make_room(self) -> None:
        """Evict nodes until all registries together have at most `_MAX_NODES`.

        A registry's nodes expire only when a new report about it arrives. With a limit for each registry alone, a
        member could leave that many invented nodes in each one, and they would stay for ever.
        """
        tables = [table for each in self._registries.values() for table in (each.nodes, each.canaries) if table]
        excess = sum(map(len, tables)) - _MAX_NODES
        for table in tables:
            while excess > 0 and table:
                table.popitem(last=False)
                excess -= 1

    def known(self, maximum: int) -> Iterator[tuple[str, RegistryRate]]:
        """Yield the measured registries that were used last, with their speeds."""
        latest = reversed(self._registries.items())
        return islice(((name, RegistryRate(int(each.alone))) for name, each in latest if each.alone), maximum)


class CellAggregator:
    """Counts the pulling nodes of one cell, and selects those that the cluster's aggregator must hear from.

    These are some of the nodes that have a sample, and the late nodes that would be canaries if the cell were the
    whole cluster. The other nodes learn the speeds from this one.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._own = RateAggregator(clock)
        self._forward_at = 0.0

    def report(self, report: RateReport, cluster: RegistryRate, cells: float) -> RegistryRate:
        """Record a node's report, and return the reply.

        `cluster` is the latest reply of the cluster's aggregator. This cell's zone has `cells` such cells.
        """
        own = self._own.report(report)
        now = self._clock()
        is_sampled = report.sample > 0 and now >= self._forward_at
        if is_sampled:
            self._forward_at = now + _MIN_FORWARD_GAP_S
        # A hash divides the zone, so the other nodes that pull in this cell are a random sample of the zone's. Other
        # zones don't count, since a rollout may be limited to one. Too low a number only makes the deadline earlier.
        nodes = 1 + round(max(0, own.nodes - 1) * cells)
        return RegistryRate(
            cluster.alone, cluster.shared, nodes, own.pause_ms, must_forward=own.is_canary or is_sampled
        )


class PeakRate:
    """The highest speed at which this node has ever received bytes, from peers and registries together.

    A node with a slow link would be no faster at the registry, so this speed limits its expected rate. The limit
    applies only after a steady sample from the registry. Until then, a low peak may be the fault of slow peers.
    """

    def __init__(self) -> None:
        self._highest = 0.0
        self._began_at = -inf
        self._received = 0
        self._tried_at: LimitedDict[str, float] = LimitedDict(MAX_RATED_REGISTRIES)

    def measure(self, now: float, received: int) -> None:
        """Call this several times a second while the node pulls. `received`: the bytes of all its pulls so far."""
        passed_s = now - self._began_at
        if passed_s >= _PEAK_RATE_INTERVAL_S:
            unseen = DOWNLOAD_SLOTS * PIECE_BYTES  # containerd may not have written them yet
            self._highest = max(self._highest, (received - self._received + unseen) / passed_s)
            self._began_at = now
            self._received = received

    def record_sample(self, registry: str, sample: RateSample) -> None:
        """Record a sample from the registry. One with hardly any bytes is ignored: it shows an outage, not the link."""
        if sample.seen_at - sample.began_at >= MIN_STEADY_S and sample.received >= _MIN_SOLID_BYTES:
            self._tried_at[registry] = sample.seen_at

    def limit(self, registry: str, now: float) -> float:
        """Return the highest expected rate that this node can have. Infinite if that is not known."""
        is_known = self._highest > 0 and now - self._tried_at.get(registry, -inf) < _PEAK_RATE_TTL_S
        return self._highest if is_known else inf
