"""A fleet pulls a tag in an outage, after the tag has moved to an image that only a few nodes have."""

from dataclasses import dataclass
from random import Random

from app.peers.cells import MAX_CELL_NODES
from lab.simulation.pulls.fleet import FleetScenario
from lab.simulation.pulls.scenario import MB, NEW, Host, Image, Outcome, Pull, RegistryFault

_MOVED_AT_S = 12.0
_OUTAGE_AT_S = 15.0


@dataclass(frozen=True)
class OutageRollout:
    """How many hosts have got the new image at their first attempt, how many the old one, and the longest pull."""

    new: int
    old: int
    last_s: float


@dataclass(frozen=True)
class MovedTag:
    """`nodes` have the old image, and pull within a second. `new_holders` further ones have only the new image."""

    nodes: int
    new_holders: int = 3
    #: If this is set, only so many hosts are simulated for the `nodes`; see `load.py`.
    stand_ins: int = 0
    seed: int = 0

    @property
    def hosts(self) -> int:
        return self.stand_ins or self.nodes

    def scenario(self) -> FleetScenario:
        rng = Random(self.seed)
        everyone = range(self.hosts + self.new_holders)
        pulls = [Pull(host, "old", rng.uniform(0, 5), by_tag=True) for host in everyone[: self.hosts]]
        pulls += [Pull(host, "new", _MOVED_AT_S + 1, by_tag=True) for host in everyone[self.hosts :]]
        pulls += [Pull(host, "new", _OUTAGE_AT_S + rng.random(), by_tag=True) for host in everyone[: self.hosts]]
        return FleetScenario(
            [Host(NEW, options={"bootstrap_peers": "10.0.0.1", "zone": f"zone{host % 3}"}) for host in everyone],
            [Image("old", [1000], pushed_to="app"), Image("new", [5 * MB], pushed_to="app", pushed_at_s=_MOVED_AT_S)],
            pulls,
            seed=self.seed,
            registry_faults=[RegistryFault(503, _OUTAGE_AT_S, 1000)],
            patience_s=100,
            weight=self.nodes / self.hosts,
            cell_hosts=MAX_CELL_NODES * self.hosts / self.nodes,
            synchronised_at_s=_MOVED_AT_S,
        )

    def measured(self, outcome: Outcome) -> list[OutageRollout]:
        """Return the figures of the one rollout. Raises `AssertionError` after an error in a mirror."""
        assert not outcome.errors, outcome.errors[:3]
        pulls = outcome.pulls[-self.hosts :]
        new = sum(each.attempts[-1].image == "new" and not each.failures for each in pulls)
        old = sum(each.attempts[-1].image == "old" for each in pulls)
        return [OutageRollout(new, old, max(each.seconds for each in pulls))]
