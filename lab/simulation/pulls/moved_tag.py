"""Builds a scenario in which a fleet pulls a tag in an outage, just after the tag has moved.

Nearly all nodes have the tag's old image, and only a few have the new one. Since the registry is down, the mirrors must
resolve the tag among themselves. Each node should find the few holders of the new image, although it can't ask all.
"""

from dataclasses import dataclass
from random import Random

from app.peers.cells import MAX_CELL_NODES
from lab.simulation.pulls.fleet import FleetScenario
from lab.simulation.pulls.scenario import MB, Host, Image, Outcome, Pull, RegistryFault

_MOVED_AT_S = 12.0
_OUTAGE_AT_S = 15.0


@dataclass(frozen=True)
class OutageRollout:
    """What the hosts with the old image have got in the outage."""

    #: The number of hosts that have got the new image at their first attempt.
    new: int
    #: The number of hosts that have got the old image again.
    old: int
    #: The duration of the longest pull.
    last_s: float


@dataclass(frozen=True)
class MovedTag:
    #: The nodes that have the old image. In the outage, they all pull the tag within a second.
    nodes: int
    #: Further nodes, which have only the new image.
    new_holders: int = 3
    #: If this is set, only so many hosts are simulated for the `nodes`; see `load.py`.
    stand_ins: int = 0
    seed: int = 0

    @property
    def hosts(self) -> int:
        """The number of simulated hosts with the old image."""
        return self.stand_ins or self.nodes

    def scenario(self) -> FleetScenario:
        rng = Random(self.seed)
        all_hosts = range(self.hosts + self.new_holders)
        old_holders = all_hosts[: self.hosts]
        new_holders = all_hosts[self.hosts :]

        before_move = [Pull(host, "old", at_s=rng.uniform(0, 5), by_tag=True) for host in old_holders]
        after_move = [Pull(host, "new", at_s=_MOVED_AT_S + 1, by_tag=True) for host in new_holders]
        in_outage = [Pull(host, "new", at_s=_OUTAGE_AT_S + rng.random(), by_tag=True) for host in old_holders]

        return FleetScenario(
            hosts=[Host(options={"bootstrap_peers": "10.0.0.1", "zone": f"zone{host % 3}"}) for host in all_hosts],
            images=[
                Image("old", layers=[1000], pushed_to="app"),
                Image("new", layers=[5 * MB], pushed_to="app", pushed_at_s=_MOVED_AT_S),
            ],
            pulls=[*before_move, *after_move, *in_outage],
            seed=self.seed,
            registry_faults=[RegistryFault(503, at_s=_OUTAGE_AT_S, for_s=1000)],
            patience_s=100,
            weight=self.nodes / self.hosts,
            cell_hosts=MAX_CELL_NODES * self.hosts / self.nodes,
            synchronised_at_s=_MOVED_AT_S,
        )

    def measured(self, outcome: Outcome) -> list[OutageRollout]:
        """Return the figures of the one rollout. Raises `AssertionError` after an error in a mirror."""
        assert not outcome.errors, outcome.errors[:3]

        in_outage = outcome.pulls[-self.hosts :]
        with_new_image = [result for result in in_outage if result.attempts[-1].image == "new" and not result.failures]
        with_old_image = [result for result in in_outage if result.attempts[-1].image == "old"]
        last_s = max(result.seconds for result in in_outage)
        return [OutageRollout(new=len(with_new_image), old=len(with_old_image), last_s=last_s)]
