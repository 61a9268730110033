"""What happens in a simulation, how a seed chooses that, and what is measured. Speeds are in bytes per second."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from math import inf
from pathlib import Path
from random import Random
from typing import Any

MB = 1_000_000
PLATFORMS = "amd64", "arm64"
OLD, NEW = "1.6.20", "2.4.0"
#: The orders in which containerd 2.4 got 40 layers in 14 pulls, on two cores. In two, the first layers come last.
ORDERS = [tuple(map(int, line.split())) for line in Path(__file__).with_name("orders.txt").read_text().splitlines()]
#: The options of a mirror that never hands a pull back to the registry.
NO_DEADLINE = {"max_slowdown": "off"}
#: The options for a single upload slot. The rate has no other effect: the model of the network does not pace sockets.
ONE_SLOT = {"upload_rate": "1MB"}
#: In place of a status: the registry ends the running bodies early, by FIN.
BREAKS_BODIES = 0
#: The same for a body whose last bytes come only when the fault ends.
STALLS_BODY = 1


def promised_s(without_s: float) -> float:
    """Return how long a pull may take, given its time without mirrors."""
    return 2 * without_s + 10


@dataclass(frozen=True)
class Host:
    """A machine with a containerd and a mirror. `options` are those of `rykte serve`, like `{"herd": "false"}`."""

    containerd: str = OLD
    #: Whether containerd 2 downloads in chunks (`concurrent_layer_fetch_buffer`).
    chunks: bool = False
    link: float = 125 * MB
    platform: str = PLATFORMS[0]
    options: Mapping[str, str | list[str]] = field(default_factory=dict)
    #: `soci` gets all layers from the registry itself. `stargz` leaves them to containerd, as no image is made for it.
    snapshotter: str = "overlayfs"
    #: The speed at which it receives, if that is not `link`.
    receives: float | None = None
    #: How long containerd unpacks an image after its last byte.
    unpacks_s: float = 0.0
    #: The speed at which its disk writes, and the bytes that the page cache takes ahead of the disk.
    disk: float = inf
    cached: float = 0.0
    #: Its link loses up to this share of its speed. The loss changes at random, about once a second.
    wavers: float = 0.0
    #: The order in which containerd 2 requests many layers. Without it, each pull draws one of the `ORDERS`.
    order: Sequence[int] = ()
    #: What a message needs on its link. A full queue in a router makes that seconds.
    latency_s: float = 0.0002
    #: Other hosts can't connect to it, although the gossip works.
    has_firewall: bool = False


@dataclass(frozen=True)
class Image:
    """`base` and `layers` are sizes. Images with the same `base` have these layers in common."""

    name: str
    layers: Sequence[int]
    base: Sequence[int] = ()
    #: With an index, each platform has its own layers.
    has_index: bool = False
    #: The name of an image that has the same content in another repository.
    copy_of: str = ""

    def named_layers(self) -> list[tuple[str, int]]:
        parts = ("base", self.base), (self.copy_of or self.name, self.layers)
        return [(f"{name} {number}", size) for name, sizes in parts for number, size in enumerate(sizes)]


@dataclass(frozen=True)
class Pull:
    """`host` is an index of `Scenario.hosts`. A pull that is cancelled or fails is repeated."""

    host: int
    image: str
    at_s: float = 0.0
    by_tag: bool = False


class Mishap(Enum):
    RESTART = "the mirror stops in order"
    CRASH = "the mirror is killed"
    FREEZE = "the mirror stands still"
    CUT = "the machine has no network"
    BLOCK = "the machine can't reach the registry"
    REFUSE = "the registry refuses to send blobs to the machine"
    LIE = "the mirror sends wrong bytes"
    SLOW = "the link has a tenth of its speed"
    CANCEL = "the pulls are cancelled"
    REBOOT = "the machine is off"
    REMOVE = "the images are removed"


@dataclass(frozen=True)
class Fault:
    """A mishap that heals after `for_s`. It waits for the end of earlier faults of the same host.

    Without `host`, it hits the healthy host that has got most bytes from the registry. That is usually the root.
    """

    mishap: Mishap
    at_s: float
    for_s: float
    host: int | None = None


@dataclass(frozen=True)
class RegistryFault:
    """For a time, each `every`th request whose path matches gets this status. With None, it gets no response."""

    status: int | None
    at_s: float
    for_s: float
    path: str = ""
    every: int = 1


@dataclass(frozen=True)
class Scenario:
    hosts: Sequence[Host]
    images: Sequence[Image]
    pulls: Sequence[Pull]
    faults: Sequence[Fault] = ()
    #: The speed of the registry, which all hosts share.
    uplink: float = 25 * MB
    #: False shows how the same pulls go without Rykte.
    has_mirrors: bool = True
    #: The run ends this long after the faults have healed and the last pull would have finished without mirrors.
    patience_s: float = 30.0
    #: At these times, an operator asks each running mirror for the state of all nodes, and then runs its doctor.
    looks_s: Sequence[float] = ()
    #: Decides all random choices during the run.
    seed: int = 0
    registry_faults: Sequence[RegistryFault] = ()
    #: The highest speed of one connection to the registry.
    stream: float = inf
    #: If this is set, it replaces `uplink` at `rollout_at_s`. The pulls before that time prepare the cluster.
    later_uplink: float | None = None
    rollout_at_s: float = 0.0

    @property
    def size(self) -> int:
        """The bytes that the registry must send at least."""
        return sum(size for _, _, size in {layer for pull in self.pulls for layer in self._layers(pull)})

    @property
    def healed_s(self) -> float:
        """By this time, all pulls have begun and all faults have healed."""
        lasts_s = max(sum(it.for_s for it in self.faults if it.host in (None, host)) for host in range(len(self.hosts)))
        return max(each.at_s for each in (*self.pulls, *self.faults)) + lasts_s

    @property
    def fastest_s(self) -> float:
        """How long the pulls would take on one host."""
        return self.size / max(map(self._speed, self.hosts))

    @property
    def slowest_s(self) -> float:
        """How long the pulls would take if each host downloaded from the registry, one after another."""
        layers = {(pull.host, layer) for pull in self.pulls for layer in self._layers(pull)}
        return sum(size / self._speed(self.hosts[host]) for host, (_, _, size) in sorted(layers))

    @property
    def troubles(self) -> list[str]:
        """The names of all faults and changes."""
        names = [f"{each.mishap.name.lower()} {each.for_s:g} s" for each in self.faults]
        names += ["registry fault" for _ in self.registry_faults]
        return [*names, f"uplink times {self.later_uplink / self.uplink:g}"] if self.later_uplink else names

    def _speed(self, host: Host) -> float:
        """Return what the host surely gets from the registry if it pulls alone."""
        return min(self.uplink, self.later_uplink or inf, self.stream, host.link * (1 - host.wavers), host.disk)

    def _layers(self, pull: Pull) -> Iterator[tuple[str, str, int]]:
        (image,) = (each for each in self.images if each.name == pull.image)
        platform = self.hosts[pull.host].platform if image.has_index else PLATFORMS[0]
        return ((platform, name, size) for name, size in image.named_layers())


@dataclass
class PullResult:
    """`seconds` counts from `pull.at_s` to the end of the last attempt; it is infinite if the pull did not finish."""

    pull: Pull
    seconds: float = inf
    registry_bytes: int = 0
    #: Why attempts have failed.
    failures: list[str] = field(default_factory=list)
    #: Whether the mirror has resolved the name in the last attempt, and not the registry.
    is_resolved_by_mirror: bool = False


@dataclass
class Outcome:
    scenario: Scenario
    pulls: list[PullResult]
    #: Pulls that never finished, and errors in the mirrors.
    errors: list[str] = field(default_factory=list)
    #: The log of all mirrors, with the faults and the ends of the pulls.
    log: list[str] = field(default_factory=list)
    #: By the time of a look and the mirror that was asked: its responses for `/api/v1/nodes` and `pulls`, merged.
    seen: dict[tuple[float, str], Any] = field(default_factory=dict)
    #: What hosts have sent to other zones.
    crossed_bytes: int = 0
    #: How often the mirrors have let containerd check the registry.
    checks: int = 0

    @property
    def copies(self) -> float:
        """How often the registry has sent the images."""
        return sum(each.registry_bytes for each in self.pulls) / self.scenario.size

    @property
    def seconds(self) -> list[float]:
        """The durations of the pulls, shortest first."""
        return sorted(each.seconds for each in self.pulls)

    def problems(self, without: "Outcome") -> list[str]:
        """Return the limits that were exceeded. They hold for every scenario of a seed.

        `without` is the outcome of the same scenario without mirrors.

        Without faults and changes, the registry sends each layer once, and the cluster is not much slower than a single
        host. After the last fault has healed, the cluster is not much slower than without mirrors.
        """
        scenario, problems = self.scenario, [*self._failures(without), *self._delays(without)]
        # Hosts that share no downloads, or wait for upload slots, are slower.
        is_limited = bool({"herd", "upload_rate"} & scenario.hosts[0].options.keys())
        max_s = scenario.healed_s + (
            scenario.slowest_s + 15 if scenario.troubles or is_limited else 2 * scenario.fastest_s + 3
        )
        if (last_s := max((each.pull.at_s + each.seconds for each in self.pulls), default=0)) > max_s:
            problems.append(f"the last pull ends after {last_s:.1f} s, the limit is {max_s:.1f} s")
        options = scenario.hosts[0].options
        # An upload limit makes the peers slow, so a canary may leave. Without a deadline, it must cost no copy.
        is_throttled = "upload_rate" in options and options.get("max_slowdown") != "off"
        # Manifests and configs are not in `size`, and may come from the registry more than once.
        max_copies = (2 if is_throttled else 1.05) + 50_000 / scenario.size
        if "herd" not in options and not scenario.troubles and self.copies > max_copies:
            problems.append(f"the registry has sent {self.copies:.2f} copies, although there was no fault")
        return problems

    def _failures(self, without: "Outcome") -> Iterator[str]:
        """Yield the failures that the mirrors have caused. A peer that sends wrong bytes may cost one attempt."""
        lies = sum(fault.mishap is Mishap.LIE for fault in self.scenario.faults)
        for own, other in zip(self.pulls, without.pulls, strict=True):
            if len(own.failures) > len(other.failures) + lies:
                yield f"{own.pull} has failed: {own.failures}"

    def _delays(self, without: "Outcome") -> Iterator[str]:
        """Yield the pulls that break the promise of the deadline: twice the time without mirrors, plus 10 s.

        Pulls that run at the same time may overtake each other, so the slowest of them counts. A fault of the host
        itself would hit its pull at another byte. And there is no deadline before the registry's speed is known.
        """
        scenario, pairs = self.scenario, list(zip(self.pulls, without.pulls, strict=True))
        known_s = min(own.pull.at_s + own.seconds for own, _ in pairs) if scenario.faults else 0.0
        faulty = {fault.host for fault in scenario.faults}
        for own, _ in pairs:
            has_deadline = scenario.hosts[own.pull.host].options.get("max_slowdown") != "off"
            if has_deadline and own.pull.at_s >= known_s and faulty.isdisjoint({None, own.pull.host}):
                max_s = promised_s(max(it.seconds for _, it in pairs if abs(it.pull.at_s - own.pull.at_s) <= 3))
                if own.seconds > max_s and not own.failures:
                    yield f"{own.pull} takes {own.seconds:.1f} s, the promise is {max_s:.1f} s"


def scenario_of(seed: int) -> Scenario:
    """Return the cluster, the images and the faults that a seed chooses. A fifth of the seeds have no fault.

    In half of the seeds, all hosts pull new images at once. In the others, some hosts have the images already.
    """
    rng = Random(seed)
    releases = rng.choice([[Host(OLD)], [Host(NEW)], [Host(OLD), Host(NEW), Host(NEW, chunks=True)]])
    platforms, zones = rng.choice([PLATFORMS[:1], PLATFORMS[:1], PLATFORMS]), rng.choice([[""], [""], ["a", "b"]])
    link, uplink = rng.choice([(125 * MB, 25 * MB), (125 * MB, 5 * MB), (25 * MB, 10 * MB), (12 * MB, 125 * MB)])
    options = NO_DEADLINE if seed % 2 else {}  # the deadline would hide a wait that never ends
    hosts = [
        Host(each.containerd, each.chunks, link, rng.choice(platforms), options | {"zone": rng.choice(zones)})
        for each in rng.choices(releases, k=rng.choice([2, 3, 3, 4, 4, 5, 6, 8]))
    ]

    def layers(most: int) -> list[int]:
        sizes = rng.choices([2_000, 300_000, 2 * MB, 8 * MB, 20 * MB], [3, 2, 1, 3, 1], k=rng.randint(1, most))
        return [round(size * rng.uniform(0.7, 1.3)) for size in sizes]

    base = rng.choice([[], layers(3)])
    count = rng.choice([1, 1, 2, 3])
    images = [Image(f"app{number}", layers(8 - count), base, rng.random() < 0.5) for number in range(count)]
    if count == 1 and rng.random() < 0.2:
        # Layers of 1 to 3 MiB vanish in the model's fixed socket buffers. Their holder would never see that it is busy.
        images = [replace(images[0], layers=[rng.choice([300_000, 5 * MB, 6 * MB])] * (4 + 48 // len(hosts)))]
    spread_s = rng.choice([0.01, 0.2, 3.0])
    pulls = [
        Pull(host, image.name, round(rng.uniform(0, spread_s), 3), by_tag)
        for image in images
        for by_tag in [rng.random() < 0.5]
        for host in range(len(hosts))
        if host == 0 or rng.random() < 0.9
    ]
    scenario = _with_bottlenecks(Scenario(hosts, images, pulls, uplink=uplink, seed=seed), rng)
    if seed % 4 >= 2:
        return _with_holders(scenario, rng)
    busy_s = spread_s + scenario.fastest_s
    faults = [
        Fault(
            rng.choice([each for each in Mishap if each not in (Mishap.REFUSE, Mishap.LIE, Mishap.REMOVE)]),
            round(rng.uniform(0, busy_s), 3),
            rng.choice([0.3, 2.0, 8.0, 20.0]),
            rng.choice([None, rng.randrange(len(hosts))]),
        )
        for _ in range(rng.randrange(4))
    ]
    return _with_registry_trouble(replace(scenario, faults=faults), round(rng.uniform(0, busy_s / 2), 3), rng)


def _with_bottlenecks(scenario: Scenario, rng: Random) -> Scenario:
    """Add some of what healthy clusters have: wavering links, slow disks, and slow connections to the registry."""
    wavers, disk = rng.choice([0.0, 0.0, 0.2, 0.5]), rng.choice([inf, inf, inf, 4 * MB])
    hosts = [replace(host, wavers=wavers, disk=disk, cached=10 * MB) for host in scenario.hosts]
    return replace(scenario, hosts=hosts, stream=rng.choice([inf, inf, inf, 3 * MB]))


def _with_registry_trouble(scenario: Scenario, at_s: float, rng: Random) -> Scenario:
    """Sometimes the registry changes its speed at this time, or breaks its bodies in the following 12 s."""
    if rng.random() < 0.15:
        scenario = replace(scenario, later_uplink=scenario.uplink * rng.choice([0.2, 0.4, 4]), rollout_at_s=at_s)
    if rng.random() < 0.15:
        breaks = [RegistryFault(BREAKS_BODIES, round(at_s + rng.uniform(0, within_s), 3), 0) for within_s in (1, 12)]
        scenario = replace(scenario, registry_faults=breaks)
    return scenario


def _with_holders(scenario: Scenario, rng: Random) -> Scenario:
    """Let one to three hosts pull first. The faults hit these holders, or the other hosts' way to the registry."""
    holders = range(rng.randint(1, min(3, len(scenario.hosts) - 1)))
    options = rng.choice([{}, {}, ONE_SLOT, {"private_registry": ["*"]}, {"herd": "false"}])
    hosts = [replace(host, options=host.options | options) for host in scenario.hosts]
    first = [Pull(host, image.name) for host in holders for image in scenario.images]
    at_s = round(replace(scenario, pulls=first).slowest_s + 5)
    later = [replace(each, at_s=each.at_s + at_s) for each in scenario.pulls if each.host not in holders]
    busy_s = max((each.at_s - at_s for each in later), default=0) + scenario.size / hosts[0].link
    mishaps = Mishap.RESTART, Mishap.CRASH, Mishap.FREEZE, Mishap.CUT, Mishap.SLOW, Mishap.REBOOT, Mishap.LIE
    faults = [
        Fault(rng.choice(mishaps), round(at_s + rng.uniform(-0.2, busy_s), 3), rng.choice([0.3, 2.0, 8.0, 30.0]), host)
        for host in rng.choices(holders, k=rng.randrange(3))
    ]
    if outage := rng.choice([None, None, None, Mishap.BLOCK, Mishap.REFUSE]):
        faults += [Fault(outage, at_s - 1, 40, host) for host in range(len(holders), len(hosts))]
    return _with_registry_trouble(replace(scenario, hosts=hosts, pulls=first + later, faults=faults), at_s, rng)
