"""Measures a membership engine with three real mirrors on loopback: idle usage, and how fast changes are known.

An *engine* tells a mirror who is in the cluster, and carries its broadcasts. `swim` is built into the mirror, and
`serf` uses an *agent* beside it: a process of HashiCorp's Serf. A node's images are in a folder, its OCI *layout*, so
writing an image there is enough to make the mirror announce it.
"""

import os
import signal
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from bench.dataplane.measure import resident_megabytes
from lab.images import build_image, write_layout
from lab.loopback.mirrors import LoopbackNode, wait_for
from lab.loopback.serf_agent import SerfAgent
from lab.nodes.rykte import PYTHON
from lab.process_stat import own_cpu_seconds

_GOSSIP_PORT = 7946
_MEMBERSHIP_TIMEOUT_S = 30.0


def measure_real_cluster(engine: str, *, further_agents: int, changes: int, idle_s: int) -> None:
    """Start three nodes with this engine, and print their figures."""
    print(f"--engine {engine}, 3 nodes and {further_agents} further agents:", flush=True)
    with (
        tempfile.TemporaryDirectory(prefix="rykte-bench-") as directory,
        RealCluster(engine, Path(directory), further_agents=further_agents) as cluster,
    ):
        print(cluster.measure_changes(changes), flush=True)
        print(*cluster.measure_idle(idle_s), sep="\n", flush=True)
        print(cluster.measure_goodbye(), flush=True)
        print(cluster.measure_crash(), flush=True)


class RealCluster:
    """Three nodes with the same engine, which run inside a `with` block.

    Each `measure_…` method returns lines of the output. The last two end a node each, so call them last and in order.
    """

    def __init__(self, engine: str, folder: Path, further_agents: int) -> None:
        self._nodes = [
            LoopbackNode.make(number, folder, host=f"127.0.9.{number}", python=PYTHON) for number in (1, 2, 3)
        ]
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

    def __enter__(self) -> RealCluster:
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
        # Each program runs once on each node. Such an instance is given by its process ids.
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
