"""Runs a small cluster of Rykte nodes in this process, each with its own loopback address and its own images.

The nodes have no containerd. Each reads its images from a *layout*, a folder in the OCI image layout format, and a test
sends the requests that containerd would send. To join the gossip, a new node contacts one running node, its *seed*, and
hears of all others from there.

To keep the tests short, the nodes demand no credential, and resolve tags without a registry. For example:

    with run_cluster(tmp_path, [IMAGE, EMPTY]) as (holder, empty):
        empty.request("manifests/1.0")  # served from the holder's layout, once the two nodes have met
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
#: The small layer is verified before it is sent. The large one, of 5 MiB, is passed on while it arrives.
IMAGE = build_image(layers=[b"small", bytes(range(256)) * 4096 * 5])
#: In place of an image, for a node that has none.
EMPTY = None


class RunningNode:
    """Starts a `Node`, and opens its *registry port*, at which containerd and other nodes request images."""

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
            admit_hello=node.admit_hello,
        )
        self.registry.open()

    @property
    def host(self) -> str:
        return self.node.registry_addr[0]

    @property
    def gossip_name(self) -> str:
        """The node's name in the gossip: `node-1` or the like, with a random suffix for each start."""
        return self.node.membership.local().name

    def request(self, path: str, *, method: str = "GET", user_agent: str = "test") -> Answer:
        """Send a request for a path in the image's repository, such as `manifests/1.0`."""
        with Client(self.node.registry_addr) as client:
            return client.get(f"/v2/team/app/{path}?ns=registry.example", f"User-Agent: {user_agent}", method=method)

    def read_metric(self, name: str, **labels: str) -> float:
        return self.node.metrics.registry.get_sample_value(name, labels) or 0.0

    def state_of(self, other: RunningNode) -> MemberState | None:
        """Return whether this node takes `other` for alive, failed and so on, or None if `other` is unknown."""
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
    """Run one node for each image, or an empty node for `EMPTY`. The first node is the seed of all others."""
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
