"""Rollouts in fleets: many hosts pull the same image at about the same time. Speeds are in bytes per second."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from random import Random

from app.peers.cells import MAX_CELL_NODES
from lab.simulation.pulls.scenario import MB, NEW, Fault, Host, Image, Mishap, Outcome, Pull, PullResult, Scenario

#: The pulls of `Fleet.first` begin at this interval.
_TURN_S = 0.2


@dataclass(frozen=True)
class FleetScenario(Scenario):
    """Runs in a `FleetWorld`."""

    #: Limits the sockets' buffers to what this speed needs. Those for 10 Gbit/s would swallow whole layers.
    buffered_for: float = inf
    #: Each host stands for this many nodes; see `load.py`.
    weight: float = 1.0
    #: All nodes know all keys from before this time, as after anti-entropy.
    synchronised_at_s: float = 0.0


@dataclass(frozen=True)
class Rollout:
    """What was measured. `copies` of the image came from the registry, and `crossed` copies from other zones.

    The times are those of the last node, of the last one with full speed and no fault, and of a single download.
    """

    copies: float
    crossed: float
    last_s: float
    last_fast_s: float
    alone_s: float


@dataclass(frozen=True)
class Fleet:
    """Before the first rollout, the last node pulls another image. So the mirrors know a speed of the registry."""

    nodes: int
    layers_mb: Sequence[float] = (150, 80, 40, 20, 10)
    sends: float = 125 * MB
    receives: float = 125 * MB
    uplink: float = 125 * MB
    zones: int = 1
    #: Each tenth node has this share of the speed, and the last node receives this many times as fast.
    tenth: float = 1.0
    larger: float = 1.0
    #: In the rollouts, the registry has this share of `uplink`.
    registry_share: float = 1.0
    #: Each rollout has a new image. With `is_held`, the first node has the image already.
    rollouts: int = 1
    is_held: bool = False
    #: These nodes begin first, in this order. So the first one is the root, and the next of each zone its zone gate.
    first: Sequence[int] = ()
    containerd: str = NEW
    by_tag: bool = True
    #: Their times count from the start of the first rollout. The gossip does not notice them.
    faults: Sequence[Fault] = ()
    seed: int = 0
    #: The pulls of a rollout begin within this time.
    spread_s: float = 1.0
    #: If this is set, only so many hosts are simulated, and together they stand for all `nodes`.
    stand_ins: int = 0
    #: In place of the product's limit, which is also the default.
    cell_nodes: float = MAX_CELL_NODES

    @property
    def hosts(self) -> int:
        return self.stand_ins or self.nodes

    @property
    def size(self) -> float:
        return sum(self.layers_mb) * MB

    @property
    def alone_s(self) -> float:
        return self.size / min(self.receives, self.uplink * self.registry_share)

    @property
    def without_s(self) -> float:
        """How long a rollout takes at least without mirrors."""
        return max(self.size / self.receives / self.tenth, self.nodes * self.size / self.uplink / self.registry_share)

    def scenario(self) -> FleetScenario:
        rng, layers = Random(self.seed), [round(each * MB) for each in self.layers_mb]
        images = [Image(f"app{self.seed}-{number}", layers) for number in range(self.rollouts)]
        earlier = Image("earlier", [round(0.8 * min(self.larger * self.receives, self.uplink))] * 2)
        pulls, at_s = [Pull(self.hosts - 1, earlier.name, by_tag=True)], 6.0
        if self.is_held:
            pulls += [Pull(0, image.name, at_s, by_tag=True) for image in images]
            at_s += self.rollouts * self.alone_s + 12
        for number, image in enumerate(images):
            begin_s = at_s + number * (4 * self.alone_s + 10)
            hosts = range(self.is_held, self.hosts)
            pulls += [Pull(host, image.name, begin_s + self._start_s(host, rng), self.by_tag) for host in hosts]
        return FleetScenario(
            [self._host(number) for number in range(self.hosts)],
            [earlier, *images],
            pulls,
            [Fault(each.mishap, at_s + each.at_s, each.for_s, each.host) for each in self.faults],
            self.uplink,
            seed=self.seed,
            later_uplink=self.uplink * self.registry_share,
            rollout_at_s=at_s,
            weight=self.nodes / self.hosts,
            cell_hosts=self.cell_nodes * self.hosts / self.nodes,
        )

    def measured(self, outcome: Outcome) -> list[Rollout]:
        """Return the figures of each rollout. `crossed` is the mean of all. Raises `AssertionError` after a failure."""
        failures = [*outcome.errors, *(failure for each in outcome.pulls for failure in each.failures)]
        assert not failures, failures[:3]

        # Without anti-entropy, a new mirror knows no holders. So its copy says nothing about the product.
        rebooted = {each.host for each in self.faults if each.mishap is Mishap.REBOOT}

        def rollout(pulls: list[PullResult]) -> Rollout:
            copies = sum(each.registry_bytes for each in pulls if each.pull.host not in rebooted) / self.size
            last_fast_s = max(each.seconds for each in pulls if self._is_fast(each.pull.host))
            crossed = outcome.crossed_bytes / self.size / self.rollouts
            return Rollout(copies, crossed, max(each.seconds for each in pulls), last_fast_s, self.alone_s)

        began_s = self.scenario().rollout_at_s
        timed = [each for each in outcome.pulls if each.pull.at_s >= began_s]
        images = outcome.scenario.images[1:]
        return [rollout([each for each in timed if each.pull.image == image.name]) for image in images]

    def _start_s(self, number: int, rng: Random) -> float:
        if number in self.first:
            return _TURN_S * self.first.index(number)
        return rng.uniform(_TURN_S * len(self.first), self.spread_s)

    def _is_fast(self, number: int) -> bool:
        return self._share(number) == 1 and all(each.host != number for each in self.faults)

    def _share(self, number: int) -> float:
        return self.tenth if number % 10 == 5 else 1.0

    def _host(self, number: int) -> Host:
        share, larger = self._share(number), self.larger if number == self.hosts - 1 else 1.0
        options = {"bootstrap_peers": "10.0.0.1"} | ({"zone": f"zone{number % self.zones}"} if self.zones > 1 else {})
        return Host(self.containerd, link=share * self.sends, receives=share * larger * self.receives, options=options)
