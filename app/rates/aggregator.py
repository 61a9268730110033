"""How fast a node would download from a registry if all nodes that are pulling went there: its *expected rate*. Pure.

**An expected rate counts only as far as it has been seen lately.**

- While several nodes download from the registry, or have just done so, it is what the fastest of them gets.
- Otherwise it is the highest speed of the last few downloads. That is optimistic: too high a rate only costs traffic,
  but too low a rate breaks the promise of the deadline.
- A wrong guess would cost a copy for each node. So one late node tries the registry first, the *canary*. Another one
  follows only if the canaries get clearly more there than it gets from its peers.
- A node's own expected rate is at most its `PeakRate`.

All speeds are in bytes per second.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from math import inf

from app.limited_dict import LimitedDict
from app.peers.messages import Backpressure, Count, Name, PeerMessage
from app.source import DOWNLOAD_SLOTS, PIECE_BYTES

#: The expected rate while nothing is known. A holder that is much slower than this makes the node try the registry.
_DEFAULT_RATE = 10_000_000
#: A node that pulls reports at this interval, or less often if there are very many; see `Backpressure`.
RATE_INTERVAL_S = 0.4
#: A sample of this size shows that the registry is at least that fast. Smaller ones count only if there is no other.
_MIN_SOLID_BYTES = 4 * PIECE_BYTES
#: Only a *steady* sample, which takes this long, shows that it is no faster: a short one is mostly round trips.
MIN_STEADY_S = 2.0
#: It takes this many slow samples to lower the expected rate, since one or two nodes may just have slow links.
_WITNESSES = 3
#: This many late nodes may follow each canary that is fast enough, and are then canaries too. Each costs up to a copy.
_FOLLOWERS = 3
#: A canary keeps its place for this long, so that its sample is steady by then.
_CANARY_TTL_S = MIN_STEADY_S + 1.0
#: A steady sample remains a witness for this long. Canaries go one after another, so the first may end before the last.
_WITNESS_TTL_S = _WITNESSES * _CANARY_TTL_S
#: A canary with less than this share of the expected rate may have a bad link, or share a full uplink. So nobody
#: follows it, and it makes room for another node after `_CANARY_TTL_S`.
MIN_CANARY_SHARE = 0.25
_PEAK_RATE_INTERVAL_S = 1.0  # the peak rate is measured over this long
_PEAK_RATE_TTL_S = 3600.0  # it limits the expected rate only for this long, since a link may be repaired
#: No report counts for more, so that the sums fit into a message.
_MAX_RATE = 10**11
MAX_RATED_REGISTRIES = 256  # those without a measured rate are forgotten first
_MAX_NODES = 16_384  # pulling nodes and canaries, for all registries together


@dataclass(eq=False, slots=True)
class RateSample:
    """A time in which this node downloads layers from one registry without a pause.

    containerd writes 1 MiB at a time, so `unseen` more bytes than `received` may have arrived.
    """

    number: int
    began_at: float
    seen_at: float  # when `received` was true
    received: int = 0
    unseen: int = 0
    is_over: bool = False


class RegistryRate(PeerMessage, frozen=True):
    """What is known of a registry. 0 means unknown. `nodes` are pulling now, and may report again after `pause_ms`.

    `alone`: what one node has lately got. `shared`: what the fastest node gets now, if several are downloading.
    `is_canary`: the sender may hand late pulls back.
    """

    alone: Count = 0
    shared: Count = 0
    nodes: Count = 0
    pause_ms: Count = 0
    is_canary: bool = False

    @property
    def expected_rate(self) -> float:
        """The speed with which a pull is compared."""
        return self.shared or self.alone or _DEFAULT_RATE


class RateReport(PeerMessage, frozen=True):
    """`node` pulls from `registry`, unless `is_over`. Its latest `sample` has up to `received` bytes in `sample_ms`.

    `known`: what the node has learned from an earlier aggregator, or as one.
    `unseen`: so many of the `received` bytes may not have arrived yet.
    `follows_at`: the node is late, and wants to follow canaries that get this speed. 0 if it is not late.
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
    follows_at: Count = 0

    @property
    def speed(self) -> float:
        return min(1000 * self.received / (self.sample_ms or inf), _MAX_RATE)

    @property
    def is_steady(self) -> bool:
        return self.sample_ms >= 1000 * MIN_STEADY_S


@dataclass(frozen=True, slots=True)
class _Puller:
    """A node that counts as pulling `until` then."""

    until: float
    #: The speed of its steady sample from the registry, or 0. And the highest sum of all these speeds meanwhile.
    speed: float = 0.0
    together: float = 0.0


@dataclass(slots=True)
class _Canary:
    until: float
    speed: float = 0.0  # of the bytes that have surely arrived


@dataclass(slots=True)
class _Registry:
    #: The latest samples by node and number: whether each is solid, and its speed.
    samples: LimitedDict[tuple[str, int], tuple[bool, float]] = field(default_factory=lambda: LimitedDict(_WITNESSES))
    nodes: LimitedDict[str, _Puller] = field(default_factory=lambda: LimitedDict(_MAX_NODES))
    canaries: LimitedDict[str, _Canary] = field(default_factory=lambda: LimitedDict(_MAX_NODES))
    #: The nodes that have last reported a steady sample.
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
        """Remember the node, and the speed of its sample. A slow sample counts only at its end.

        If other nodes have downloaded meanwhile, the sample might have had their bytes too.
        """
        together = max(self.together, self.nodes.get(report.node, _Puller(until)).together)
        is_running = report.is_downloading and report.is_steady
        self.nodes[report.node] = _Puller(until, report.speed, together) if is_running else _Puller(until)
        if is_running:
            self.witnesses[report.node] = _Puller(until + _WITNESS_TTL_S, report.speed)
        if report.is_over:
            del self.nodes[report.node]
        key, is_solid = (report.node, report.sample), report.received >= _MIN_SOLID_BYTES or report.is_steady
        if not report.is_downloading and report.received < PIECE_BYTES:
            self.samples.pop(key, None)  # the registry has refused it, or there was little to get
        elif key in self.samples or self._counts(report, is_solid=is_solid):
            self.samples[key] = is_solid, max(report.speed, min(together, self.alone))

    def _counts(self, report: RateReport, *, is_solid: bool) -> bool:
        return (is_solid, report.speed) > self.best or (report.is_steady and not report.is_downloading)

    def admit(self, report: RateReport, until: float) -> bool:
        """Return whether the node is a canary. A late node becomes one if a place is free.

        The number of places depends on the node: a canary that gains nothing must not hold up one with worse peers.
        """
        fast_canaries = len(self.canary_speeds) - bisect_left(self.canary_speeds, report.follows_at)
        if report.follows_at and len(self.canaries) <= _FOLLOWERS * fast_canaries:
            self.canaries.setdefault(report.node, _Canary(until + _CANARY_TTL_S))
        if (canary := self.canaries.get(report.node)) is not None and report.sample:
            canary.speed = 1000 * (report.received - report.unseen) / (report.sample_ms or inf)
            if report.speed >= MIN_CANARY_SHARE * self.alone:
                canary.until = max(canary.until, until)
        return canary is not None

    def count(self, now: float) -> None:
        """Forget the nodes that no longer report, and find out what the others get."""
        self.counted_at = now
        for table in self.nodes, self.canaries, self.witnesses:
            for node in [node for node, each in table.items() if each.until < now]:
                del table[node]
        speeds = [each.speed for each in self.nodes.values() if each.speed]
        seen = [each.speed for each in self.witnesses.values()]
        self.together, self.shared = sum(speeds), max(speeds + seen) if speeds and len(seen) == _WITNESSES else 0.0
        self.canary_speeds = sorted(each.speed for each in self.canaries.values())


class RateAggregator:
    """The speeds of the registries, as the aggregator sees them. The size is limited, whatever other nodes send."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._registries: LimitedDict[str, _Registry] = LimitedDict(MAX_RATED_REGISTRIES, lambda each: each.alone > 0)
        self._backpressure = Backpressure()

    def report(self, report: RateReport) -> RegistryRate:
        """Record a node's report, and return what is known now."""
        now = self._clock()
        known = self._registries[report.registry] = self._registries.get(report.registry) or _Registry()
        if report.known is not None and report.known.alone:
            known.samples["", 0] = True, report.known.alone
        pause_s = max(RATE_INTERVAL_S, self._backpressure.next_s(now))
        if now >= known.counted_at + RATE_INTERVAL_S:  # not for each report of thousands of nodes
            known.count(now)
        self._make_room()
        known.record(report, now + 2 * pause_s)
        is_canary = known.admit(report, now + 2 * pause_s)
        nodes, pause_ms = len(known.nodes), int(1000 * pause_s)
        return RegistryRate(int(known.alone), int(known.shared), nodes, pause_ms, is_canary)

    def _make_room(self) -> None:
        """Keep `_MAX_NODES` for all registries together. Those without new reports never forget their nodes."""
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


class PeakRate:
    """The highest speed at which this node has ever received bytes, from peers and registries together.

    It shows the node's limit only after a steady sample from the registry: until then, the peers may have been slow.
    """

    def __init__(self) -> None:
        self._highest = 0.0
        self._began_at, self._received = -inf, 0
        self._tried_at: LimitedDict[str, float] = LimitedDict(MAX_RATED_REGISTRIES)

    def measure(self, now: float, received: int) -> None:
        """Call this several times a second while the node pulls. `received`: the bytes of all its pulls so far."""
        if (passed_s := now - self._began_at) >= _PEAK_RATE_INTERVAL_S:
            unseen = DOWNLOAD_SLOTS * PIECE_BYTES  # containerd may not have written them yet
            self._highest = max(self._highest, (received - self._received + unseen) / passed_s)
            self._began_at, self._received = now, received

    def tried(self, registry: str, sample: RateSample) -> None:
        """Record a sample from the registry. One that has hardly got bytes shows an outage, not a slow node."""
        if sample.seen_at - sample.began_at >= MIN_STEADY_S and sample.received >= _MIN_SOLID_BYTES:
            self._tried_at[registry] = sample.seen_at

    def limit(self, registry: str, now: float) -> float:
        """Return the highest expected rate that this node can have. Infinite if that is not known."""
        is_known = self._highest > 0 and now - self._tried_at.get(registry, -inf) < _PEAK_RATE_TTL_S
        return self._highest if is_known else inf
