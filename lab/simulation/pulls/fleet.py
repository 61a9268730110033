"""Builds and measures *rollouts* in large clusters: many hosts pull the same new image at about the same time.

Each host runs a *mirror*, which is Rykte's process. Ideally one host, the *root*, downloads the image from the
registry, and the mirrors pass it on so quickly that all hosts finish soon after the root.

A `Fleet` describes such a cluster by a few figures. `scenario` turns them into hosts and pulls, and `measured` turns
the outcome into figures again:

    fleet = Fleet(nodes=100, zones=3)
    (rollout,) = fleet.measured(simulator.run(fleet.scenario()))

Here `rollout.copies` should be near 1, where it would be 100 without mirrors. Speeds are in bytes per second.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import inf
from random import Random

from app.peers.cells import MAX_CELL_NODES
from lab.simulation.pulls.scenario import (
    MB,
    NEW_CONTAINERD,
    Fault,
    Host,
    Image,
    Mishap,
    Outcome,
    Pull,
    PullResult,
    Scenario,
)

#: The pulls of `Fleet.first_to_start` begin at this interval.
_FIRST_PULLS_INTERVAL_S = 0.2
#: Mirrors compare each other's speed with the registry's, which a real cluster knows from earlier pulls. So one host
#: pulls another image first, and nothing else happens until this time.
_WARM_UP_S = 6.0
#: That host needs this long for each of the earlier image's two layers.
_WARM_UP_LAYER_S = 0.8
#: With `Fleet.has_holder`, the rollout begins this long after the first node should have its images.
_PAUSE_AFTER_HOLDER_S = 12


@dataclass(frozen=True)
class FleetScenario(Scenario):
    """A scenario for a `FleetWorld`, which simplifies the gossip, and charges CPU time for requests."""

    #: Limits the sockets' buffers to what this speed needs. Those for 10 Gbit/s would swallow whole layers.
    socket_buffer_speed: float = inf
    #: Each host stands for this many nodes; see `load.py`.
    nodes_per_host: float = 1.0
    #: All mirrors know of all images that were pulled before this time, as in a cluster that has run for long.
    synchronised_at_s: float = 0.0


@dataclass(frozen=True)
class Rollout:
    """What was measured in one rollout."""

    #: How many times the registry has sent the image.
    copies: float
    #: How many times the image has crossed the border of a zone. With several rollouts, this is the mean of all.
    zone_crossings: float
    #: The longest pull, and the longest pull of a host that has full speed and no fault.
    last_s: float
    last_fast_s: float
    #: For comparison: the time of a single download from the registry.
    single_download_s: float


@dataclass(frozen=True)
class Fleet:
    """A cluster and its rollouts. By default, an image of 300 MB reaches all nodes over links of 1 Gbit/s."""

    nodes: int
    layers_mb: Sequence[float] = (150, 80, 40, 20, 10)
    #: The link of each node.
    send_speed: float = 125 * MB
    receive_speed: float = 125 * MB
    #: The speed of the registry, which all nodes share.
    uplink: float = 125 * MB
    zones: int = 1
    #: Each tenth node (5, 15, 25, ...) is slow: it has this share of the usual speed.
    slow_node_speed_share: float = 1.0
    #: The last node receives this many times as fast as the others.
    last_node_speedup: float = 1.0
    #: In the rollouts, the registry has this share of `uplink`.
    registry_speed_share: float = 1.0
    #: The number of rollouts, which follow each other. Each has a new image.
    rollouts: int = 1
    #: Whether the first node has the images already, so that the others need no registry.
    has_holder: bool = False
    #: These nodes begin first, in this order. So the first one is the root, and the first of each other zone brings the
    #: image into that zone.
    first_to_start: Sequence[int] = ()
    containerd: str = NEW_CONTAINERD
    by_tag: bool = True
    #: Their times count from the start of the first rollout. The gossip does not notice them.
    faults: Sequence[Fault] = ()
    seed: int = 0
    #: The pulls of a rollout begin within this time.
    spread_s: float = 1.0
    #: If this is set, only so many hosts are simulated, and together they stand for all `nodes`.
    stand_ins: int = 0
    #: A large cluster is divided into *cells* of this many nodes, each of which fetches a blob from outside only once.
    nodes_per_cell: float = MAX_CELL_NODES

    @property
    def hosts(self) -> int:
        """The number of simulated hosts."""
        return self.stand_ins or self.nodes

    @property
    def image_bytes(self) -> float:
        return sum(self.layers_mb) * MB

    @property
    def single_download_s(self) -> float:
        """How long a single node needs to download the image from the registry."""
        return self.image_bytes / min(self.receive_speed, self.uplink * self.registry_speed_share)

    @property
    def without_mirrors_s(self) -> float:
        """How long a rollout takes at least without mirrors."""
        slowest_link_s = self.image_bytes / self.receive_speed / self.slow_node_speed_share
        shared_uplink_s = self.nodes * self.image_bytes / self.uplink / self.registry_speed_share
        return max(slowest_link_s, shared_uplink_s)

    def scenario(self) -> FleetScenario:
        layers = [round(size_mb * MB) for size_mb in self.layers_mb]
        images = [Image(f"app{self.seed}-{number}", layers) for number in range(self.rollouts)]
        warm_up_image = self._warm_up_image()
        first_rollout_at_s = self._first_rollout_at_s()

        pulls = [Pull(host=self.hosts - 1, image=warm_up_image.name, by_tag=True)]
        if self.has_holder:
            pulls += [Pull(host=0, image=image.name, at_s=_WARM_UP_S, by_tag=True) for image in images]
        pulls += self._pulls_of_rollouts(images)

        return FleetScenario(
            hosts=[self._build_host(number) for number in range(self.hosts)],
            images=[warm_up_image, *images],
            pulls=pulls,
            faults=[replace(fault, at_s=first_rollout_at_s + fault.at_s) for fault in self.faults],
            uplink=self.uplink,
            seed=self.seed,
            later_uplink=self.uplink * self.registry_speed_share,
            rollout_at_s=first_rollout_at_s,
            nodes_per_host=self.nodes / self.hosts,
            hosts_per_cell=self.nodes_per_cell * self.hosts / self.nodes,
        )

    def measured(self, outcome: Outcome) -> list[Rollout]:
        """Return the figures of each rollout. Raises `AssertionError` after a failure."""
        failures = [*outcome.errors, *(failure for result in outcome.pulls for failure in result.failures)]
        assert not failures, failures[:3]

        began_s = self._first_rollout_at_s()
        timed = [result for result in outcome.pulls if result.pull.at_s >= began_s]
        _warm_up_image, *images = outcome.scenario.images
        return [
            self._measure_rollout(outcome, [result for result in timed if result.pull.image == image.name])
            for image in images
        ]

    def _measure_rollout(self, outcome: Outcome, results: list[PullResult]) -> Rollout:
        # In a `FleetWorld`, a restarted mirror never learns who has the image, and so uses the registry. That is due to
        # the model and not to the product, so its bytes don't count.
        rebooted = {fault.host for fault in self.faults if fault.mishap is Mishap.REBOOT}
        registry_bytes = sum(result.registry_bytes for result in results if result.pull.host not in rebooted)
        return Rollout(
            copies=registry_bytes / self.image_bytes,
            zone_crossings=outcome.cross_zone_bytes / self.image_bytes / self.rollouts,
            last_s=max(result.seconds for result in results),
            last_fast_s=max(result.seconds for result in results if self._is_fast(result.pull.host)),
            single_download_s=self.single_download_s,
        )

    def _warm_up_image(self) -> Image:
        """Return the image that the last host pulls before the rollouts; see `_WARM_UP_S`."""
        last_hosts_speed = min(self.last_node_speedup * self.receive_speed, self.uplink)
        return Image("earlier", layers=[round(_WARM_UP_LAYER_S * last_hosts_speed)] * 2)

    def _first_rollout_at_s(self) -> float:
        if not self.has_holder:
            return _WARM_UP_S
        holders_time_s = self.rollouts * self.single_download_s + _PAUSE_AFTER_HOLDER_S
        return _WARM_UP_S + holders_time_s

    def _pulls_of_rollouts(self, images: Sequence[Image]) -> list[Pull]:
        rng = Random(self.seed)
        pulling_hosts = range(1 if self.has_holder else 0, self.hosts)
        rollout_interval_s = 4 * self.single_download_s + 10  # enough for one rollout to end before the next

        pulls = []
        for number, image in enumerate(images):
            rollout_at_s = self._first_rollout_at_s() + number * rollout_interval_s
            for host in pulling_hosts:
                pulls.append(
                    Pull(host, image.name, at_s=rollout_at_s + self._draw_start_s(host, rng), by_tag=self.by_tag)
                )
        return pulls

    def _draw_start_s(self, number: int, rng: Random) -> float:
        """Return when this host begins to pull, counted from the start of the rollout."""
        if number in self.first_to_start:
            return _FIRST_PULLS_INTERVAL_S * self.first_to_start.index(number)
        return rng.uniform(_FIRST_PULLS_INTERVAL_S * len(self.first_to_start), self.spread_s)

    def _is_fast(self, number: int) -> bool:
        return self._speed_share(number) == 1 and all(fault.host != number for fault in self.faults)

    def _speed_share(self, number: int) -> float:
        return self.slow_node_speed_share if number % 10 == 5 else 1.0

    def _build_host(self, number: int) -> Host:
        options = {"bootstrap_peers": "10.0.0.1"}  # all join through host 0
        if self.zones > 1:
            options["zone"] = f"zone{number % self.zones}"

        share = self._speed_share(number)
        speedup = self.last_node_speedup if number == self.hosts - 1 else 1.0
        return Host(
            self.containerd,
            link=share * self.send_speed,
            receive_speed=share * speedup * self.receive_speed,
            options=options,
        )
