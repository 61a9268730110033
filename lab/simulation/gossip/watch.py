"""Clusters whose nodes record when members leave or fail, to measure how well failures are detected."""

from collections.abc import Sequence

from gossip.membership import Member
from gossip.swim.settings import LAN, Settings
from lab.simulation.gossip.acquainted import acquaint
from lab.simulation.gossip.simulate import SimulatedMembership, Simulation
from lab.simulation.gossip.virtual import Conditions

#: A new cluster runs this long before a test uses it, so that every node has begun to probe.
_WARM_UP_S = 2.0


class DepartureRecorder:
    """A listener that records when it first sees each member leave or fail."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.left_at: dict[str, float] = {}
        self.failed_at: dict[str, float] = {}

    def joined(self, member: Member) -> None:
        pass

    def updated(self, member: Member) -> None:
        pass

    def left(self, member: Member) -> None:
        self.left_at.setdefault(member.name, self._simulation.now)

    def failed(self, member: Member) -> None:
        self.failed_at.setdefault(member.name, self._simulation.now)

    def received(self, topic: str, payload: bytes) -> None:
        pass

    def lost(self) -> None:
        """Never called in a simulation."""


class WatchedCluster:
    """Nodes `n0`, `n1` and so on that know each other from the start, each with a `DepartureRecorder`."""

    def __init__(self, size: int, *, seed: int, loss: float = 0.0, settings: Settings = LAN) -> None:
        self.simulation = Simulation(seed, Conditions(loss=loss))
        self.nodes: dict[str, SimulatedMembership] = {}
        self.recorders: dict[str, DepartureRecorder] = {}
        for number in range(size):
            name = f"n{number}"
            self.nodes[name] = self.simulation.node(name, settings=settings)
            self.recorders[name] = DepartureRecorder(self.simulation)
            self.nodes[name].start(self.recorders[name])
        acquaint(list(self.nodes.values()))
        self.simulation.run(_WARM_UP_S)

    def detection_times(self, names: Sequence[str], interval_s: float) -> list[float]:
        """Kill these nodes one after another. Return the sorted times until each survivor saw each of them as failed.

        `interval_s` is the time between two kills. A node that has not noticed a kill by then has an infinite time.
        """
        times: list[float] = []
        for name in names:
            killed_at = self.simulation.now
            self.nodes.pop(name).stop()
            del self.recorders[name]
            self.simulation.run(interval_s)
            times += [recorder.failed_at.get(name, float("inf")) - killed_at for recorder in self.recorders.values()]
        return sorted(times)

    def falsely_failed(self, *disturbed: str) -> set[str]:
        """Return the members that any node ever saw as failed, except for the given ones, which the test disturbed."""
        seen_as_failed = {name for recorder in self.recorders.values() for name in recorder.failed_at}
        return seen_as_failed.difference(disturbed)
