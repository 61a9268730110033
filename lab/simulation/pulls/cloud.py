"""Rollouts in a cloud. The registry can feed all nodes at once, and a pod also waits for the disk and the unpacking.

Speeds are in bytes per second. docs/explanation/fleets.md says which of these figures are published, and which guessed.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random
from statistics import median

from lab.simulation.pulls.fleet import FleetScenario
from lab.simulation.pulls.scenario import MB, NEW, Fault, Host, Image, Mishap, Outcome, Pull, Scenario

GBIT = 125 * MB
#: A machine with 10 Gbit/s, a default network disk of 125 MiB/s, and Go's gzip.
USUAL = Host(NEW, link=10 * GBIT, disk=131 * MB, cached=800 * MB, unpack_rate=90 * MB, waits_for_fsync=True)
#: The same with a local NVMe disk, and igzip.
NVME = replace(USUAL, disk=1000 * MB, cached=4000 * MB, unpack_rate=250 * MB)
#: A small machine that has used up its credits for bursts.
THIN = replace(USUAL, link=0.75 * GBIT)
#: The layers of three images, in MB.
WEB_MB = 29, 3, 12, 0.5, 40, 0.002, 14, 1.5
GB_MB = 30, 120, 15, 450, 0.3, 260, 100, 25
TEN_GB_MB = 30, 60, 1400, 0.01, 2600, 700, 3900, 1100, 200, 10

_ZONES = 3
#: The registry's object store: the speed of one connection, its time to the first byte, and the speed of all together.
_STREAM = 90 * MB
_FIRST_BYTE_S = 0.05
_UPLINK = 4000 * GBIT
#: The sockets between mirrors have buffers for this speed.
_BUFFERED_FOR = 200 * MB
#: A new node pulls these before its first workload, which follows after `_AGENTS_S`.
_AGENTS_MB = {"cni": (30, 12), "proxy": (25, 3), "logs": (40, 20, 0.2)}
_AGENTS_S = 5.0


@dataclass(frozen=True)
class PodStarts:
    """The copies from the registry, and the seconds until the pod can start on the median and on the last node."""

    copies: float
    median_s: float
    last_s: float


@dataclass(frozen=True)
class CloudRollout:
    """The first `holders` hosts have the image. Of the others, the first one begins first, and so is the root."""

    hosts: Sequence[Host]
    layers_mb: Sequence[float] = GB_MB
    holders: int = 0
    #: The hosts begin within this time. A rolling update has several waves.
    spread_s: float = 1.0
    waves: int = 1
    #: The pulling hosts have just joined, so they need the images of the cluster's agents too.
    are_new: bool = False
    #: The number of a host that loses its power, and the seconds after the rollout's start.
    vanishes: tuple[int, float] | None = None
    seed: int = 0

    def scenario(self) -> Scenario:
        """The last host has pulled another image before, so that the mirrors know a speed of the registry."""
        layers_mb = {**(_AGENTS_MB if self.are_new else {}), "app": self.layers_mb}
        images = [Image(name, [round(mb * MB) for mb in sizes], has_index=True) for name, sizes in layers_mb.items()]
        earlier = Image("earlier", [150 * MB, 90 * MB, 40 * MB])
        pulls = [Pull(len(self.hosts) - 1, earlier.name, by_tag=True)]
        pulls += [Pull(host, image.name, 5.0, by_tag=True) for host in range(self.holders) for image in images]
        at_s = 12.0
        if self.holders:
            at_s += 25 + sum(map(sum, layers_mb.values())) / 25
        for host, start_s in self._starts_s().items():
            for image in images:
                delay_s = _AGENTS_S if self.are_new and image.name == "app" else 0.0
                pulls.append(Pull(host, image.name, at_s + start_s + delay_s, by_tag=True))
        hosts = [
            replace(host, options={"bootstrap_peers": "10.0.0.1", "zone": f"zone{number % _ZONES}"})
            for number, host in enumerate(self.hosts)
        ]
        fields = {"uplink": _UPLINK, "stream": _STREAM, "first_byte_s": _FIRST_BYTE_S, "rollout_at_s": at_s}
        fields |= {"hosts": hosts, "images": [earlier, *images], "pulls": pulls, "patience_s": 900, "seed": self.seed}
        if self.vanishes is None:
            return FleetScenario(**fields, buffered_for=_BUFFERED_FOR)
        host, after_s = self.vanishes
        return Scenario(
            **fields, faults=[Fault(Mishap.REBOOT, at_s + after_s, 60.0, host)]
        )  # its gossip finds failures

    def measured(self, outcome: Outcome) -> PodStarts:
        """Return the figures of the hosts that stay. Raises `AssertionError` after a failure."""
        failures = [*outcome.errors, *(failure for each in outcome.pulls for failure in each.failures)]
        assert not failures, failures[:3]
        scenario, lost = outcome.scenario, self.vanishes and self.vanishes[0]
        timed = [it for it in outcome.pulls if it.pull.at_s >= scenario.rollout_at_s and it.pull.host != lost]
        copies = sum(each.registry_bytes for each in timed) / sum(sum(image.layers) for image in scenario.images[1:])
        seconds = [each.seconds for each in timed if each.pull.image == "app"]
        return PodStarts(copies, median(seconds), max(seconds))

    def _starts_s(self) -> dict[int, float]:
        rng, pulling = Random(self.seed), range(self.holders, len(self.hosts))
        wave_s = 5 + sum(self.layers_mb) / 40
        starts_s = {pulling[0]: 0.0}
        for number, host in enumerate(pulling[1:], 1):
            starts_s[host] = number * self.waves // len(pulling) * wave_s + rng.uniform(0.05, self.spread_s)
        return starts_s
