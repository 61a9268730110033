"""Clusters whose nodes record when members leave or fail, to measure how well failures are detected."""

from collections.abc import Sequence

from gossip.membership import Member
from gossip.swim.settings import LAN, Settings
from lab.simulation.gossip.acquainted import acquaint
from lab.simulation.gossip.simulate import SimulatedMembership, Simulation
from lab.simulation.gossip.virtual import Conditions


class Watch:
    """A listener that records when it first sees each member leave or fail."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.left_at: dict[str, float] = {}
        self.failed_at: dict[str, float] = {}

    def joined(self, member: Member) -> None:
        """Ignored."""

    def updated(self, member: Member) -> None:
        """Ignored."""

    def left(self, member: Member) -> None:
        """Record when the member left."""
        self.left_at.setdefault(member.name, self._simulation.now)

    def failed(self, member: Member) -> None:
        """Record when the member failed."""
        self.failed_at.setdefault(member.name, self._simulation.now)

    def received(self, topic: str, payload: bytes) -> None:
        """Ignored."""

    def lost(self) -> None:
        """Never called in a simulation."""


class WatchedCluster:
    """Nodes `n0`, `n1` and so on that know each other from the start, each with a `Watch`."""

    def __init__(self, size: int, *, seed: int, loss: float = 0.0, settings: Settings = LAN) -> None:
        self.simulation = Simulation(seed, Conditions(loss=loss))
        self.nodes: dict[str, SimulatedMembership] = {}
        self.watches: dict[str, Watch] = {}
        for number in range(size):
            name = f"n{number}"
            self.nodes[name] = self.simulation.node(name, settings=settings)
            self.watches[name] = Watch(self.simulation)
            self.nodes[name].start(self.watches[name])
        acquaint(list(self.nodes.values()))
        self.simulation.run(2.0)

    def detection_times(self, names: Sequence[str], apart_s: float) -> list[float]:
        """Kill these nodes one after another. Return the sorted times until each survivor saw each of them as failed.

        `apart_s` is the time between two kills. A node that has not noticed a kill by then has an infinite time.
        """
        times: list[float] = []
        for name in names:
            killed_at = self.simulation.now
            self.nodes.pop(name).stop()
            del self.watches[name]
            self.simulation.run(apart_s)
            times += [watch.failed_at.get(name, float("inf")) - killed_at for watch in self.watches.values()]
        return sorted(times)

    def falsely_failed(self, *doubtful: str) -> set[str]:
        """Return the members that any node ever saw as failed, without the `doubtful` ones, which the test disturbs."""
        return {name for watch in self.watches.values() for name in watch.failed_at}.difference(doubtful)
