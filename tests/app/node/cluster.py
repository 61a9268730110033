"""Runs a small cluster of whole nodes in this process, each with its own loopback address and its own images.

The nodes need no credential, and resolve tags without a registry. Their stores are folders in the OCI layout format.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from app.config.config import Config
from app.node.node import Node
from app.server.listener import Listener
from gossip.membership import MemberState
from lab.images import TestImage, build_image, write_layout
from lab.loopback.engines import fresh_host
from tests.app.node.loopback_nodes import IMAGE_NAME
from tests.app.server.parser_config import parser_config
from tests.http_client import Answer, Client

REGISTRY_PORT = 5000
GOSSIP_PORT = 7946
#: The small layer is verified before it is sent. The large one, of 5 MiB, is spliced from socket to socket.
IMAGE = build_image(layers=[b"small", bytes(range(256)) * 4096 * 5])


class RunningNode:
    """Starts a node, and opens its registry port."""

    def __init__(self, node: Node) -> None:
        self.node = node
        node.start()
        self.registry = Listener(
            node.registry_addr,
            node.registry_app,
            parser_config(),
            max_connections=16,
            would_admit=lambda _head, _environ: True,
            record_refusal=node.record_refusal,
        )
        self.registry.open()

    @property
    def host(self) -> str:
        return self.node.registry_addr[0]

    @property
    def gossip_name(self) -> str:
        return self.node.membership.local().name

    def request(self, path: str, *, method: str = "GET", user_agent: str = "test") -> Answer:
        """Send a request for a path in the image's repository, such as `manifests/1.0`."""
        with Client(self.node.registry_addr) as client:
            return client.get(f"/v2/team/app/{path}?ns=registry.example", f"User-Agent: {user_agent}", method=method)

    def read_metric(self, name: str, **labels: str) -> float:
        return self.node.metrics.registry.get_sample_value(name, labels) or 0.0

    def state_of(self, other: "RunningNode") -> MemberState | None:
        states = {member.name: member.state for member in self.node.membership.members()}
        return states.get(other.gossip_name)

    def stop(self) -> None:
        self.registry.close()
        self.node.stop()


def make_node(directory: Path, number: int, image: TestImage | None = None, *, seed: str = "", **options: str) -> Node:
    """Build `node-<number>`, whose layout in `directory/<number>` has `image`. It will join the host `seed`."""
    layout = directory / str(number)
    write_layout(layout, {} if image is None else {IMAGE_NAME: image})

    host = fresh_host()
    defaults = {
        "node_name": f"node-{number}",
        "registry_addr": f"{host}:{REGISTRY_PORT}",
        "metrics_addr": f"{host}:9090",
        "gossip_addr": f"{host}:{GOSSIP_PORT}",
        "store": "layout",
        "layout_path": str(layout),
        "immutable_tags": ".",  # matches all tags
        "open": "true",
    }
    if seed:
        defaults |= {"bootstrap": "static", "bootstrap_peers": f"{seed}:{GOSSIP_PORT}"}
    return Node(Config.from_options(defaults | options))


@contextmanager
def run_cluster(
    directory: Path, images: list[TestImage | None], *, zones: tuple[str, ...] = ()
) -> Iterator[list[RunningNode]]:
    """Run one node for each image, or an empty one for None. All others join the first node."""
    nodes: list[RunningNode] = []
    try:
        for index, image in enumerate(images):
            seed = nodes[0].host if nodes else ""
            options = {"zone": zones[index]} if zones else {}
            nodes.append(RunningNode(make_node(directory, index + 1, image, seed=seed, **options)))
        yield nodes
    finally:
        for node in nodes:
            node.stop()
