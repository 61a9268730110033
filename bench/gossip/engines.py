"""Compares the membership engines on a small cluster: resource usage, and how fast changes are known.

Method: three nodes (`rykte serve` with layout stores) run on loopback, first with `--engine swim`, then with `--engine
serf` and a stock `serf agent` for each. `--agents` adds agents without a mirror.

* Idle: the CPU seconds of a node's processes during `--seconds`, from /proc, and the resident memory at the end. The
  agent is listed separately.
* Change: the time from a new image in one node's layout until both other directories name a holder. The figures are the
  median and maximum of `--changes` images.
* Leave and crash: the time from SIGTERM to a node, or from SIGKILL to all its processes, until the others no longer
  list it as alive.

A cluster of `--simulated` nodes (500) is too large for one machine, so its times come from the simulator. For `serf` it
uses memberlist's timing, without the additional 1 to 3 s for which an agent delays events about members. `python -m
bench.idle` measures the resource usage of one node in such a cluster.

Run it on an idle machine: `python -m bench.gossip.engines`.
"""

import argparse
import os
import signal
import statistics
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import replace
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
_DETECTION_S = 30.0


class Cluster:
    """Three nodes with the same engine. A context manager that stops them all."""

    def __init__(self, engine: str, folder: Path, others: int) -> None:
        self.nodes = [LoopbackNode.make(number, folder, host=f"127.0.9.{number}") for number in (1, 2, 3)]
        self.agents = [
            SerfAgent(node.name, node.host, _GOSSIP_PORT, watched=False) for node in self.nodes if engine == "serf"
        ]
        self._others = [
            SerfAgent(f"other-{n}", f"127.0.10.{n}", _GOSSIP_PORT, watched=False) for n in range(1, others + 1)
        ]
        self._stack = ExitStack()
        for node in self.nodes:
            write_layout(node.layout, {})
            node.options = ("--engine", engine)
            if engine == "serf":
                node.options += ("--serf-rpc-addr", f"{node.host}:7373")
            node.gossip_port = _GOSSIP_PORT

    def __enter__(self) -> "Cluster":
        for agent in self.agents:
            self._stack.enter_context(agent)
        for node in self.nodes:
            self._stack.callback(node.stop)
            node.start(None if node is self.nodes[0] else self.nodes[0])
        names = {each.name for each in (*self.nodes, *self._others)}
        for node in self.nodes:
            wait_for(f"{node.name} is ready", node.is_ready)
        for agent in self._others:
            self._stack.enter_context(agent)
            agent.ask("join", f"{self.nodes[0].host}:{_GOSSIP_PORT}")
        for node in self.nodes:
            wait_for(f"{node.name} sees all", lambda node=node: node.nodes_alive() >= names, _DETECTION_S)
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def idle(self, seconds: int) -> Iterator[str]:
        """Return the CPU time and memory of an idle node and of its agent."""
        time.sleep(5)  # wait until the nodes have joined and compared their directories
        kinds = {"mirror": [node.processes() for node in self.nodes]}
        if self.agents:
            kinds["agent"] = [(agent.pid,) for agent in self.agents]
        before = {kind: [own_cpu_seconds(*pids) for pids in nodes] for kind, nodes in kinds.items()}
        time.sleep(seconds)
        for kind, nodes in kinds.items():
            used_s = [own_cpu_seconds(*pids) - old for pids, old in zip(nodes, before[kind], strict=True)]
            rate = statistics.median(used_s) * 60 / seconds
            resident = statistics.median(sum(map(resident_megabytes, pids)) for pids in nodes)
            yield f"{kind:<9} idle     {rate:.2f} CPU-s/min, {resident:.0f} MB resident"

    def changes(self, count: int) -> str:
        """Return the times until all nodes know new content."""
        images, seconds = {}, []
        first, *others = self.nodes
        for number in range(count):
            name = f"registry.example/bench/change-{number}:v1"
            images[name] = build_image(layers=[f"{name} {time.time_ns()}".encode()])
            write_layout(first.layout, images)
            begun = time.monotonic()
            for node in others:
                wait_for(f"{node.name} knows {name}", lambda node=node, name=name: node.knows_holders(name))
            seconds.append(time.monotonic() - begun)
            time.sleep(0.5)
        return f"change    known    {statistics.median(seconds):.2f} s median, {max(seconds):.2f} s largest of {count}"

    def goodbye(self) -> str:
        """Return the time until all nodes know that a node was stopped."""
        last = self.nodes[-1]
        begun = time.monotonic()
        assert last.process is not None
        last.process.terminate()
        seconds = self._gone(last, self.nodes[:-1], begun)
        last.stop()
        return f"goodbye   known    {seconds:.2f} s"

    def crash(self) -> str:
        """Return the time until the first node knows that the second one and its agent were killed."""
        first, second, _ = self.nodes
        begun = time.monotonic()
        for pid in second.processes():
            os.kill(pid, signal.SIGKILL)
        if self.agents:
            self.agents[1].kill()
        return f"crash     known    {self._gone(second, [first], begun):.2f} s"

    @staticmethod
    def _gone(node: LoopbackNode, others: list[LoopbackNode], begun: float) -> float:
        for other in others:
            wait_for(f"{other.name} knows", lambda other=other: node.name not in other.nodes_alive(), _DETECTION_S)
        return time.monotonic() - begun


#: Simulates Serf agents: unlike `swim`, they send a new event only in the next gossip round.
_STOCK = replace(LAN, eager_delay_s=float("inf"))


class Watch:
    """A listener that records when it first hears of each broadcast, suspicion, leave and failure."""

    def __init__(self, simulation: Simulation) -> None:
        self._simulation = simulation
        self.heard: dict[str, float] = {}

    def joined(self, member: Member) -> None:
        """Ignored."""

    def updated(self, member: Member) -> None:
        if member.state is MemberState.SUSPECT:
            self._note(f"doubt {member.name}")

    def left(self, member: Member) -> None:
        self._note(f"left {member.name}")

    def failed(self, member: Member) -> None:
        self._note(f"failed {member.name}")

    def received(self, topic: str, _payload: bytes) -> None:
        self._note(topic)

    def lost(self) -> None:
        """Never called in a simulation."""

    def _note(self, what: str) -> None:
        self.heard.setdefault(what, self._simulation.now)


def simulated(size: int, settings: Settings) -> Iterator[str]:
    """Return the simulated times until half, 99 % and all of the other nodes know each event."""
    simulation = Simulation(seed=1)
    nodes = [simulation.node(f"n{number}", settings=settings) for number in range(size)]
    watches = {node.name: Watch(simulation) for node in nodes}
    for node in nodes:
        node.start(watches[node.name])
    acquaint(nodes)
    simulation.run(10)

    def known(what: str, begun: float) -> tuple[float, float, float]:
        times = sorted(watch.heard[what] - begun for watch in watches.values() if what in watch.heard)
        times += [float("inf")] * (len(watches) - 1 - len(times))  # gossip can miss a node
        return times[len(times) // 2], times[int(len(times) * 0.99) - 1], times[-1]

    changes = []
    for number in range(10):
        begun = simulation.now
        nodes[number % size].broadcast(f"change {number}", bytes(280))
        simulation.run(3)
        changes.append(known(f"change {number}", begun))
    medians = (statistics.median(column) for column in zip(*changes, strict=True))
    yield "change    known    " + _shares(medians)
    leaver, victim, begun = nodes[-1], nodes[-2], simulation.now
    del watches[leaver.name]
    leaver.begin_leave(5.0, lambda _told: None)
    simulation.run(5)
    yield "goodbye   known    " + _shares(known(f"left {leaver.name}", begun))
    leaver.stop()
    del watches[victim.name]
    begun = simulation.now
    victim.stop()
    simulation.run(60)
    yield "crash     suspect  " + _shares(known(f"doubt {victim.name}", begun))
    yield "crash     failed   " + _shares(known(f"failed {victim.name}", begun))


def _shares(seconds: Iterable[float]) -> str:
    return ", ".join(f"{value:.2f} s {share}" for value, share in zip(seconds, ("50 %", "99 %", "all"), strict=True))


def main() -> None:
    """Run the benchmark and print the figures."""
    parser = argparse.ArgumentParser(prog="python -m bench.gossip.engines", description=__doc__.partition("\n")[0])
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--changes", type=int, default=20)
    parser.add_argument("--agents", type=int, default=0)
    parser.add_argument("--simulated", type=int, default=500, help="nodes of the simulated cluster; 0 for none")
    options = parser.parse_args()
    for engine, settings in (("swim", LAN), ("serf", _STOCK)) if options.simulated else ():
        print(f"--engine {engine}, {options.simulated} nodes, simulated:", flush=True)
        for line in simulated(options.simulated, settings):
            print(line, flush=True)
    for engine in ("swim", "serf"):
        print(f"--engine {engine}, 3 nodes and {options.agents} further agents:", flush=True)
        with (
            tempfile.TemporaryDirectory(prefix="rykte-bench-") as directory,
            Cluster(engine, Path(directory), options.agents) as cluster,
        ):
            print(cluster.changes(options.changes), flush=True)
            for line in cluster.idle(options.seconds):
                print(line, flush=True)
            print(cluster.goodbye(), cluster.crash(), sep="\n", flush=True)


if __name__ == "__main__":
    main()
