"""Builds a scenario in which a large cluster pulls a tag while the registry is down, just after the tag has moved.

     0 s  Within five seconds, nearly all nodes pull app:v1, and get the old image.
    12 s  The tag moves to the new image.
    13 s  A few further nodes pull app:v1, and so become the only *holders* of the new image.
    15 s  The registry goes down. Within a second, all nodes with the old image pull app:v1 again.

Rykte must now resolve the tag by asking other nodes, and each node should get the new image. That is hard in a large
cluster: a node can ask only a few others, and nearly all of them have the old image.
"""

from dataclasses import dataclass
from random import Random

from app.peers.cells import MAX_CELL_NODES
from lab.simulation.pulls.fleet import FleetScenario
from lab.simulation.pulls.scenario import MB, Host, Image, Outcome, Pull, RegistryFault

_MOVED_AT_S = 12.0
_OUTAGE_AT_S = 15.0
#: The outage lasts longer than any run.
_OUTAGE_S = 1000
_ZONES = 3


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
    """Builds the scenario, and measures its outcome."""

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
            hosts=[Host(options={"bootstrap_peers": "10.0.0.1", "zone": f"zone{host % _ZONES}"}) for host in all_hosts],
            images=[
                Image("old", layers=[1000], pushed_to="app"),
                Image("new", layers=[5 * MB], pushed_to="app", pushed_at_s=_MOVED_AT_S),
            ],
            pulls=[*before_move, *after_move, *in_outage],
            seed=self.seed,
            registry_faults=[RegistryFault(status=503, at_s=_OUTAGE_AT_S, for_s=_OUTAGE_S)],
            patience_s=100,
            # With stand-ins, the cells into which Rykte divides a large cluster shrink, so that their number stays.
            nodes_per_host=self.nodes / self.hosts,
            hosts_per_cell=MAX_CELL_NODES * self.hosts / self.nodes,
            synchronised_at_s=_MOVED_AT_S,
        )

    def measured(self, outcome: Outcome) -> list[OutageRollout]:
        """Return the figures of the one rollout. Raises `AssertionError` after an error in a mirror."""
        assert not outcome.errors, outcome.errors[:3]

        in_outage = outcome.pulls[-self.hosts :]  # `scenario` lists these last
        with_new_image = [result for result in in_outage if result.attempts[-1].image == "new" and not result.failures]
        with_old_image = [result for result in in_outage if result.attempts[-1].image == "old"]
        last_s = max(result.seconds for result in in_outage)
        return [OutageRollout(new=len(with_new_image), old=len(with_old_image), last_s=last_s)]
