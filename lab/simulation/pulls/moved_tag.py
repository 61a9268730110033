"""Builds a scenario in which a large cluster pulls a tag while the registry is down, just after the tag has moved.

     0 s  Within five seconds, nearly all nodes pull app:v1, and get the old image.
    12 s  The tag moves to the new image.
    13 s  A few further nodes pull app:v1, and so become the only *holders* of the new image.
    15 s  The registry goes down. Within a second, all nodes with the old image pull app:v1 again.

Rykte must now resolve the tag by asking other nodes, and each node should get the new image. That is hard in a large
cluster: a node can ask only a few others, and nearly all of them have the old image.

If the new holders delete their image at 14 s, the pulls begin at 17 s, when all nodes must have heard of the move. They
should then fail. In an air gap, the new holders import both images, there is no registry, and the move is later.
"""

from dataclasses import dataclass, replace
from math import inf
from random import Random

from app.peers.cells import MAX_CELL_NODES
from lab.simulation.pulls.fleet import FleetScenario
from lab.simulation.pulls.scenario import MB, Host, Image, Import, Outcome, Pull, RegistryFault, Removal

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
    #: The number of hosts whose first attempt has failed.
    refused: int
    #: The duration of the longest pull that has worked, and of the longest attempt with any result.
    last_s: float
    longest_attempt_s: float


@dataclass(frozen=True)
class MovedTag:
    """Builds the scenario, and measures its outcome."""

    #: The nodes that have the old image. In the outage, they all pull the tag within a second.
    nodes: int
    #: Further nodes, which have only the new image.
    new_holders: int = 3
    #: If this is set, only so many hosts are simulated for the `nodes`; see `load.py`.
    stand_ins: int = 0
    is_new_image_deleted: bool = False
    is_air_gap: bool = False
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

        # Without a registry, the old image comes from the importers too, and that rollout must be over before the move.
        first_pulls_s = 30 if self.is_air_gap else 5
        moved_at_s = first_pulls_s + 7.0
        outage_at_s = moved_at_s + 3

        before_move = [Pull(host, "old", at_s=rng.uniform(0, first_pulls_s), by_tag=True) for host in old_holders]
        after_move = [Pull(host, "new", at_s=moved_at_s + 1, by_tag=True) for host in new_holders]
        pulls_at_s = moved_at_s + 5 if self.is_new_image_deleted else outage_at_s
        max_failures = 1 if self.is_new_image_deleted else inf  # a retry can't help then
        in_outage = [
            Pull(host, "new", at_s=pulls_at_s + rng.random(), by_tag=True, max_failures=max_failures)
            for host in old_holders
        ]
        removals = [Removal(host, "new", at_s=moved_at_s + 2) for host in new_holders if self.is_new_image_deleted]

        scenario = FleetScenario(
            hosts=[Host(options={"bootstrap_peers": "10.0.0.1", "zone": f"zone{host % _ZONES}"}) for host in all_hosts],
            images=[
                Image("old", layers=[1000], pushed_to="app"),
                Image("new", layers=[5 * MB], pushed_to="app", pushed_at_s=moved_at_s),
            ],
            pulls=[*before_move, *after_move, *in_outage],
            removals=removals,
            seed=self.seed,
            registry_faults=[RegistryFault(status=503, at_s=outage_at_s, for_s=_OUTAGE_S)],
            patience_s=100,
            # With stand-ins, the cells into which Rykte divides a large cluster shrink, so that their number stays.
            nodes_per_host=self.nodes / self.hosts,
            hosts_per_cell=MAX_CELL_NODES * self.hosts / self.nodes,
            synchronised_at_s=moved_at_s,
        )
        if not self.is_air_gap:
            return scenario

        imports = [Import(host, "old") for host in new_holders]
        imports += [Import(host, "new", at_s=moved_at_s) for host in new_holders]
        after_import = [replace(pull, at_s=pull.at_s + 3) for pull in before_move]
        return replace(scenario, pulls=[*after_import, *in_outage], imports=imports, is_air_gap=True)

    def measured(self, outcome: Outcome) -> list[OutageRollout]:
        """Return the figures of the one rollout. Raises `AssertionError` after an error in a mirror."""
        assert not outcome.errors, outcome.errors[:3]

        in_outage = outcome.pulls[-self.hosts :]  # `scenario` lists these last
        with_new_image = [result for result in in_outage if result.attempts[-1].image == "new" and not result.failures]
        with_old_image = [result for result in in_outage if result.attempts[-1].image == "old"]
        attempts = [attempt for result in in_outage for attempt in result.attempts]
        rollout = OutageRollout(
            new=len(with_new_image),
            old=len(with_old_image),
            refused=sum(bool(result.failures) for result in in_outage),
            last_s=max((result.seconds for result in in_outage if result.seconds < inf), default=0.0),
            longest_attempt_s=max(attempt.ended_s - attempt.began_s for attempt in attempts),
        )
        return [rollout]
