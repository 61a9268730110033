"""Three `rykte serve` processes and a stock `serf agent` in one cluster."""

import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from lab.images import build_image, write_layout
from lab.loopback.client import pull
from lab.loopback.engines import fresh_host
from lab.loopback.mirrors import LoopbackNode
from lab.loopback.serf_agent import SerfAgent
from lab.waiting import wait_until, wait_until_equal

IMAGE = "registry.test/team/app:1.0"
GOSSIP_PORT = 7946


class Cluster:
    """The first node has an image. The others and the agent have joined it."""

    def __init__(self, agent: SerfAgent, nodes: list[LoopbackNode]) -> None:
        self.agent = agent
        self.nodes = nodes

    def statuses(self) -> dict[str, str]:
        """Return the status of each node by name, as the agent sees it."""
        return {tags.get("node", name): status for name, (status, tags) in self.agent.members().items()}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """The running cluster, which is stopped at the end."""
    nodes = [LoopbackNode.make(number, tmp_path, host=fresh_host()) for number in (1, 2, 3)]
    for node in nodes:
        write_layout(node.layout, {IMAGE: build_image(layers=[b"a layer" * 1000])} if node is nodes[0] else {})
    with SerfAgent("agent", fresh_host(), GOSSIP_PORT) as agent:
        try:
            for node in nodes:
                node.start(None if node is nodes[0] else nodes[0])
            for node in nodes:
                wait_until(f"{node.name} is ready", node.is_ready, timeout_s=20)
            agent.ask("join", f"{nodes[0].host}:{nodes[0].gossip_port}")
            yield Cluster(agent, nodes)
        finally:
            for node in nodes:
                node.stop()


def test_one_cluster_with_a_stock_agent(cluster: Cluster):
    """The nodes and the agent see each other. A pull between nodes works. The agent lists a stopped node as `left`."""
    names = {node.name for node in cluster.nodes}
    everybody = dict.fromkeys({*names, "agent"}, "alive")
    wait_until("the agent sees all nodes alive", lambda: cluster.statuses() == everybody, timeout_s=20)
    for node in cluster.nodes:
        wait_until(f"{node.name} sees the agent", partial(sees, node, {*names, "agent"}), timeout_s=20)
    wait_until("node-2 knows who has the image", partial(cluster.nodes[1].knows_holders, IMAGE))
    assert sum(content.size for content in pull(cluster.nodes[1].registry, IMAGE)) > 7000
    cluster.nodes[2].stop()
    wait_until_equal("the agent shows node-3 as left", lambda: cluster.statuses()["node-3"], "left")
    assert cluster.statuses() == {**everybody, "node-3": "left"}


def sees(node: LoopbackNode, names: set[str]) -> bool:
    return node.nodes_alive() == names


def test_a_node_beside_another_one_gets_ports_of_its_own(tmp_path: Path):
    """If the default ports are taken, a node's three ports still differ from each other."""
    host = fresh_host()
    with socket.create_server((host, 7950)), socket.create_server((host, 7951)):
        node = LoopbackNode.make(0, tmp_path, host=host)
    assert len({node.registry_port, node.metrics_port, node.gossip_port} - {7950, 7951}) == 3
