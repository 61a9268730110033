"""Measures in a large simulated cluster how fast the nodes hear of a broadcast, of a leave and of a crash.

Only the gossip runs, on a virtual clock. Each result is three times: until half, 99 % and all of the nodes know it.
"""

import statistics
from collections.abc import Iterator, Sequence
from math import inf

from gossip.membership import Member, MemberState
from gossip.swim.settings import Settings
from lab.simulation.gossip.acquainted import acquaint
from lab.simulation.gossip.simulate import Simulation

_SIMULATED_CHANGES = 10
_BROADCAST_BYTES = 280


def measure_simulated_cluster(engine: str, settings: Settings, size: int) -> None:
    """Print the figures of a cluster whose gossip has these settings. `engine` is only its name for the heading."""
    print(f"--engine {engine}, {size} nodes, simulated:", flush=True)
    cluster = SimulatedCluster(size, settings)
    print(cluster.measure_changes(), flush=True)
    print(cluster.measure_goodbye(), flush=True)
    print(*cluster.measure_crash(), sep="\n", flush=True)


class EventRecorder:
    """A membership's listener that records when it first hears of each broadcast, suspicion, leave and failure."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        #: The times by the event's name, such as `left n7`. A broadcast is named by its topic.
        self.heard_at: dict[str, float] = {}

    def joined(self, member: Member) -> None:
        pass

    def updated(self, member: Member) -> None:
        if member.state is MemberState.SUSPECT:
            self._record(f"suspect {member.name}")

    def left(self, member: Member) -> None:
        self._record(f"left {member.name}")

    def failed(self, member: Member) -> None:
        self._record(f"failed {member.name}")

    def received(self, topic: str, _payload: bytes) -> None:
        self._record(topic)

    def lost(self) -> None:
        """Never called in a simulation."""

    def _record(self, event: str) -> None:
        self.heard_at.setdefault(event, self._simulation.now)


class SimulatedCluster:
    """Many nodes in virtual time. Each `measure_…` method returns lines of the output."""

    def __init__(self, size: int, settings: Settings) -> None:
        self._simulation = Simulation(seed=1)
        self._nodes = [self._simulation.node(f"n{number}", settings=settings) for number in range(size)]
        #: The recorder of each node that still runs, by the node's name.
        self._recorders = {node.name: EventRecorder(self._simulation) for node in self._nodes}
        for node in self._nodes:
            node.start(self._recorders[node.name])
        acquaint(self._nodes)
        self._simulation.run(10)  # the measurements begin in a cluster at rest

    def measure_changes(self) -> str:
        """Let one node after another broadcast, and return the median times until the others have heard of it."""
        times_of_changes_s = []
        for number in range(_SIMULATED_CHANGES):
            topic = f"change {number}"
            began_at = self._simulation.now
            self._nodes[number % len(self._nodes)].broadcast(topic, bytes(_BROADCAST_BYTES))
            self._simulation.run(3)
            times_of_changes_s.append(self._times_until_known_s(topic, since=began_at))

        # Each change has three times: for half, 99 % and all of the nodes. Take the median of each kind.
        medians_s = [statistics.median(column) for column in zip(*times_of_changes_s, strict=True)]
        return "change    known    " + _format_times(medians_s)

    def measure_goodbye(self) -> str:
        leaver = self._nodes[-1]
        del self._recorders[leaver.name]

        began_at = self._simulation.now
        leaver.begin_leave(5.0, lambda _told: None)
        self._simulation.run(5)
        times_s = self._times_until_known_s(f"left {leaver.name}", since=began_at)

        leaver.stop()
        return "goodbye   known    " + _format_times(times_s)

    def measure_crash(self) -> Iterator[str]:
        victim = self._nodes[-2]
        del self._recorders[victim.name]

        began_at = self._simulation.now
        victim.stop()
        self._simulation.run(60)

        for state in ("suspect", "failed"):
            times_s = self._times_until_known_s(f"{state} {victim.name}", since=began_at)
            yield f"crash     {state:9}" + _format_times(times_s)

    def _times_until_known_s(self, event: str, *, since: float) -> tuple[float, float, float]:
        """Return the seconds until half, 99 % and all of the other nodes have heard of an event."""
        recorders = self._recorders.values()
        times_s = sorted(recorder.heard_at[event] - since for recorder in recorders if event in recorder.heard_at)

        # Gossip can miss a node, whose time is then infinite. The sender of a broadcast does not hear it, so one node
        # without a time does not count as missed.
        missed_nodes = len(recorders) - 1 - len(times_s)
        times_s += [inf] * missed_nodes
        return times_s[len(times_s) // 2], times_s[int(len(times_s) * 0.99) - 1], times_s[-1]


def _format_times(times_s: Sequence[float]) -> str:
    half_s, most_s, all_s = times_s
    return f"{half_s:.2f} s 50 %, {most_s:.2f} s 99 %, {all_s:.2f} s all"
