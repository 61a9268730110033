"""Compares the membership engines on a small cluster: resource usage, and how fast changes are known.

An *engine* tells a mirror who is in the cluster, and carries its broadcasts. `swim` is built into the mirror, and
`serf` uses an *agent* beside it: a process of HashiCorp's Serf. A mirror broadcasts each new image, so that the others
can note it as a *holder* in their *directories*, the tables of who has which content.

Method: three nodes run `rykte serve` on loopback, first with `--engine swim`, then with `--engine serf` and a stock
`serf agent` for each. Their images are in OCI layouts, so no containerd runs. `--agents` adds agents without a mirror.

* Idle: the CPU seconds of a node's processes during `--seconds`, from /proc, and the resident memory at the end. The
  agent is listed separately.
* Change: the time from a new image in one node's layout until both other directories name a holder. The figures are the
  median and maximum of `--changes` images.
* Goodbye and crash: the time from SIGTERM to a node, or from SIGKILL to all its processes, until the others no longer
  list it as alive.

A cluster of `--simulated` nodes (500) is too large for one machine, so its times come from the simulator. For `serf` it
uses memberlist's timing, without the additional 1 to 3 s for which an agent delays events about members. `python -m
bench.overhead.idle` measures the resource usage of one node in such a cluster.

Run it on an idle machine: `python -m bench.gossip.engines`.
"""

import argparse
import os
import signal
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path

from bench.dataplane.measure import resident_megabytes
from gossip.membership import Member, MemberState
from gossip.swim.settings import LAN, Settings
from lab.images import build_image, write_layout
from lab.loopback.mirrors import LoopbackNode, wait_for
from lab.loopback.serf_agent import SerfAgent
from lab.process_stat import own_cpu_seconds
from lab.simulation.gossip.acquainted import acquaint
from lab.simulation.gossip.simulate import Simulation

_GOSSIP_PORT = 7946
_MEMBERSHIP_TIMEOUT_S = 30.0
#: Simulates Serf agents: unlike `swim`, they send a new event only in the next gossip round.
_SERF_SETTINGS = replace(LAN, eager_delay_s=inf)
_SIMULATED_CHANGES = 10
_BROADCAST_BYTES = 280


class RealCluster:
    """Three nodes with the same engine, which run inside a `with` block.

    Each `measure_…` method returns lines of the output. The last two end a node each, so call them last and in order.
    """

    def __init__(self, engine: str, folder: Path, further_agents: int) -> None:
        self._nodes = [LoopbackNode.make(number, folder, host=f"127.0.9.{number}") for number in (1, 2, 3)]
        self._agents_of_mirrors: list[SerfAgent] = []
        for node in self._nodes:
            write_layout(node.layout, {})
            node.gossip_port = _GOSSIP_PORT
            node.options = ("--engine", engine)
            if engine == "serf":
                node.options += ("--serf-rpc-addr", f"{node.host}:7373")
                self._agents_of_mirrors.append(SerfAgent(node.name, node.host, _GOSSIP_PORT, watched=False))

        self._agents_without_mirror = [
            SerfAgent(f"other-{number}", f"127.0.10.{number}", _GOSSIP_PORT, watched=False)
            for number in range(1, further_agents + 1)
        ]
        self._clean_up = ExitStack()

    def __enter__(self) -> "RealCluster":
        first = self._nodes[0]
        for agent in self._agents_of_mirrors:
            self._clean_up.enter_context(agent)
        for node in self._nodes:
            self._clean_up.callback(node.stop)
            node.start(seed=None if node is first else first)
        for node in self._nodes:
            wait_for(f"{node.name} is ready", node.is_ready)

        for agent in self._agents_without_mirror:
            self._clean_up.enter_context(agent)
            agent.ask("join", f"{first.host}:{_GOSSIP_PORT}")
        for node in self._nodes:
            wait_for(f"{node.name} sees all", partial(self._sees_all_members, node), _MEMBERSHIP_TIMEOUT_S)
        return self

    def __exit__(self, *_: object) -> None:
        self._clean_up.close()

    def measure_changes(self, count: int) -> str:
        """Give the first node new images, and measure the time until both others know each."""
        holder, *others = self._nodes
        images = {}
        times_s = []
        for number in range(count):
            name = f"registry.example/bench/change-{number}:v1"
            images[name] = build_image(layers=[f"{name} {time.time_ns()}".encode()])
            write_layout(holder.layout, images)

            began_at = time.monotonic()
            for node in others:
                wait_for(f"{node.name} knows {name}", partial(node.knows_holders, name))
            times_s.append(time.monotonic() - began_at)
            time.sleep(0.5)
        return f"change    known    {statistics.median(times_s):.2f} s median, {max(times_s):.2f} s largest of {count}"

    def measure_idle(self, seconds: int) -> Iterator[str]:
        """Measure the CPU time and memory of an idle mirror, and of its agent. Each is the median of the nodes."""
        time.sleep(5)  # wait until the nodes have joined and compared their directories
        # For each program, the process ids on each node.
        programs: dict[str, list[tuple[int, ...]]] = {"mirror": [node.processes() for node in self._nodes]}
        if self._agents_of_mirrors:
            programs["agent"] = [(agent.pid,) for agent in self._agents_of_mirrors]

        cpu_before_s = {pids: own_cpu_seconds(*pids) for instances in programs.values() for pids in instances}
        time.sleep(seconds)

        for program, instances in programs.items():
            cpu_s = statistics.median(own_cpu_seconds(*pids) - cpu_before_s[pids] for pids in instances)
            resident_mb = statistics.median(sum(map(resident_megabytes, pids)) for pids in instances)
            yield f"{program:<9} idle     {cpu_s * 60 / seconds:.2f} CPU-s/min, {resident_mb:.0f} MB resident"

    def measure_goodbye(self) -> str:
        """Stop the third node, and measure the time until both others know it."""
        *observers, leaver = self._nodes
        assert leaver.process is not None

        began_at = time.monotonic()
        leaver.process.terminate()
        for observer in observers:
            _wait_until_gone(leaver, observer=observer)
        seconds = time.monotonic() - began_at

        leaver.stop()
        return f"goodbye   known    {seconds:.2f} s"

    def measure_crash(self) -> str:
        """Kill the second node and its agent, and measure the time until the first node knows it."""
        observer, victim, _ = self._nodes

        began_at = time.monotonic()
        for pid in victim.processes():
            os.kill(pid, signal.SIGKILL)
        if self._agents_of_mirrors:
            self._agents_of_mirrors[1].kill()
        _wait_until_gone(victim, observer=observer)
        return f"crash     known    {time.monotonic() - began_at:.2f} s"

    def _sees_all_members(self, node: LoopbackNode) -> bool:
        names = {member.name for member in self._nodes} | {agent.name for agent in self._agents_without_mirror}
        return names <= node.nodes_alive()


def _wait_until_gone(node: LoopbackNode, *, observer: LoopbackNode) -> None:
    wait_for(
        f"{observer.name} knows that {node.name} is gone",
        lambda: node.name not in observer.nodes_alive(),
        _MEMBERSHIP_TIMEOUT_S,
    )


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
    """Many nodes in virtual time. Each `measure_…` method returns lines of the output, as those of `RealCluster` do."""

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


def _measure_simulated_cluster(engine: str, settings: Settings, size: int) -> None:
    print(f"--engine {engine}, {size} nodes, simulated:", flush=True)
    cluster = SimulatedCluster(size, settings)
    print(cluster.measure_changes(), flush=True)
    print(cluster.measure_goodbye(), flush=True)
    print(*cluster.measure_crash(), sep="\n", flush=True)


def _measure_real_cluster(engine: str, options: argparse.Namespace) -> None:
    print(f"--engine {engine}, 3 nodes and {options.agents} further agents:", flush=True)
    with (
        tempfile.TemporaryDirectory(prefix="rykte-bench-") as directory,
        RealCluster(engine, Path(directory), further_agents=options.agents) as cluster,
    ):
        print(cluster.measure_changes(options.changes), flush=True)
        print(*cluster.measure_idle(options.seconds), sep="\n", flush=True)
        print(cluster.measure_goodbye(), flush=True)
        print(cluster.measure_crash(), flush=True)


def main() -> None:
    """Run the benchmark and print the figures."""
    parser = argparse.ArgumentParser(prog="python -m bench.gossip.engines", description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=int, default=60, help="how long the idle nodes are measured")
    parser.add_argument("--changes", type=int, default=20, help="number of new images")
    parser.add_argument("--agents", type=int, default=0, help="number of Serf agents without a mirror")
    parser.add_argument("--simulated", type=int, default=500, help="nodes of the simulated cluster; 0 for none")
    options = parser.parse_args()

    if options.simulated:
        _measure_simulated_cluster("swim", LAN, size=options.simulated)
        _measure_simulated_cluster("serf", _SERF_SETTINGS, size=options.simulated)
    _measure_real_cluster("swim", options)
    _measure_real_cluster("serf", options)


if __name__ == "__main__":
    main()
