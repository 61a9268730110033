"""Three `rykte serve` processes in one cluster: two with the engine `swim`, one with `serf` and a Serf agent."""

import os
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from lab.images import TestImage, build_image, write_layout
from lab.loopback.client import pull
from lab.loopback.engines import PORT, fresh_host
from lab.loopback.mirrors import LoopbackNode
from lab.loopback.serf_agent import SerfAgent
from lab.waiting import wait_until

#: An agent reports members up to 3 s late, and finds a dead one after about 5 s.
SEEN_S = 20


def name_of(number: int) -> str:
    return f"registry.test/team/app-{number}:1.0"


class Mixed:
    """Three nodes, each with its own image. The third one has an agent at the same address."""

    def __init__(self, folder: Path, agent: SerfAgent) -> None:
        self.agent = agent
        hosts = (fresh_host(), fresh_host(), agent.host)
        self.nodes = [LoopbackNode.make(number, folder, host=host) for number, host in enumerate(hosts, 1)]
        self.images: list[TestImage] = []
        for number, node in enumerate(self.nodes, 1):
            self.images.append(build_image(layers=[b"a layer of %d" % number * 1000]))
            write_layout(node.layout, {name_of(number): self.images[-1]})
        self.nodes[2].options = ("--engine", "serf", "--serf-rpc-addr", f"{agent.host}:{agent.rpc_port}")

    def start(self) -> None:
        for node in self.nodes:
            node.start(None if node is self.nodes[0] else self.nodes[0])
        for node in self.nodes:
            wait_until(f"{node.name} is ready", node.is_ready, timeout_s=SEEN_S)

    def all_know_all(self) -> None:
        """Wait until each node sees all nodes alive and knows a holder of every image."""
        names = {node.name for node in self.nodes}
        for node in self.nodes:
            wait_until(f"{node.name} sees everybody alive", partial(self._sees, node, names), timeout_s=SEEN_S)
            for number in (1, 2, 3):
                wait_until(
                    f"{node.name} knows who has {number}",
                    partial(node.knows_holders, name_of(number)),
                    timeout_s=SEEN_S,
                )

    def pull_all(self) -> None:
        """Pull every image from every node. The client checks the digests."""
        for node in self.nodes:
            for number, image in enumerate(self.images, 1):
                got = sum(content.size for content in pull(node.registry, name_of(number)))
                assert got == sum(len(blob.content) for blob in image.blobs.values())

    @staticmethod
    def _sees(node: LoopbackNode, names: set[str]) -> bool:
        return node.nodes_alive() == names


@pytest.fixture
def mixed(tmp_path: Path) -> Iterator[Mixed]:
    """The running cluster, which is stopped at the end."""
    with SerfAgent("agent", fresh_host(), PORT) as agent:
        mixed = Mixed(tmp_path, agent)
        try:
            mixed.start()
            yield mixed
        finally:
            for node in mixed.nodes:
                node.stop()


def test_one_cluster_of_both_engines(mixed: Mixed) -> None:
    """All nodes can pull all images, learn of new content, and notice when a node leaves."""
    mixed.all_know_all()
    mixed.pull_all()
    late = build_image(layers=[b"late" * 500])
    for number, node in enumerate(mixed.nodes, 1):
        write_layout(node.layout, {name_of(number): mixed.images[number - 1], f"registry.test/late-{number}:1": late})
        for other in mixed.nodes:
            wait_until(
                f"late of {node.name}", partial(other.knows_holders, f"registry.test/late-{number}:1"), timeout_s=SEEN_S
            )
    first, _, third = mixed.nodes
    third.stop()
    wait_until("node-3 is not a holder any more", lambda: not first.knows_holders(name_of(3)), timeout_s=SEEN_S)
    assert mixed.agent.members()["agent"] == ("alive", {"bye": "1"})
    third.start(first)
    wait_until("node-3 is ready again", third.is_ready, timeout_s=SEEN_S)
    mixed.all_know_all()


def test_the_agent_is_killed_and_restarted(mixed: Mixed) -> None:
    """A mirror serves content while its agent is dead. When the agent is back, all nodes know each other again."""
    mixed.all_know_all()
    first, _, third = mixed.nodes
    mixed.agent.kill()
    wait_until("the loss is logged", lambda: "agent lost" in third.log.read_text(), timeout_s=SEEN_S)
    assert sum(content.size for content in pull(third.registry, name_of(3))) > 10_000
    assert sum(content.size for content in pull(third.registry, name_of(1))) > 10_000
    wait_until("the others find the agent failed", lambda: third.name not in first.nodes_alive(), timeout_s=SEEN_S)
    mixed.agent.start()
    wait_until("the return is logged", lambda: "agent is back" in third.log.read_text(), timeout_s=SEEN_S)
    mixed.all_know_all()
    mixed.pull_all()
    assert mixed.agent.members()["agent"][1]["node"] == third.name


def test_a_mirror_that_crashes_beside_its_agent(mixed: Mixed) -> None:
    """If a mirror crashes, its agent keeps running. After a restart, the node is listed once, with its new content."""
    mixed.all_know_all()
    first, _, third = mixed.nodes
    for pid in third.processes():
        os.kill(pid, signal.SIGKILL)
    third.stop()
    write_layout(third.layout, {"registry.test/other:1": build_image(layers=[b"other" * 500])})
    third.start(first)
    wait_until("node-3 is ready again", third.is_ready, timeout_s=SEEN_S)
    wait_until("node-1 knows the new content", partial(first.knows_holders, "registry.test/other:1"), timeout_s=SEEN_S)
    wait_until(
        "node-1 sees all nodes alive",
        partial(mixed._sees, first, {node.name for node in mixed.nodes}),
        timeout_s=SEEN_S,
    )
