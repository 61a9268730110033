"""IPv6 works completely: two nodes on ::1 gossip by datagrams and streams, and one pulls from the other."""

from functools import partial
from pathlib import Path

import pytest
import requests

from gossip.wire.keyring import ClusterKey
from lab.images import build_image, write_layout
from lab.loopback.mirrors import LoopbackNode
from lab.waiting import wait_until
from tests.gossip.wire.encryption import SECRETS

NAME = "registry.example/team/app:1.0"
IMAGE = build_image([b"one", b"two"])


def make_node(number: int, root: Path, key_file: Path | None) -> LoopbackNode:
    node = LoopbackNode.make(number, root, host="::1")
    node.key_file = key_file
    write_layout(node.layout, {NAME: IMAGE} if number == 1 else {})
    return node


@pytest.mark.parametrize("closed", [False, True], ids=["open", "closed"])
def test_two_nodes(tmp_path: Path, closed: bool) -> None:
    """The nodes see each other as members, and get each other's datagrams. One serves an image of the other one.

    In the variant `closed`, they have a key, to test that signatures work with an address in brackets.
    """
    keys = tmp_path / "keys"
    keys.write_text(ClusterKey(SECRETS[0]).text())
    nodes: list[LoopbackNode] = []
    try:
        for number in (1, 2):
            node = make_node(number, tmp_path, keys if closed else None)
            node.start(nodes[0] if nodes else None)
            nodes.append(node)
            wait_until(f"{node.name} is ready", node.is_ready, timeout_s=20)
        for node in nodes:
            wait_until(
                f"{node.name} has both", lambda node=node: node.nodes_alive() == {"node-1", "node-2"}, timeout_s=20
            )
        wait_until("the second knows who holds the image", lambda: nodes[1].knows_holders(NAME), timeout_s=20)
        url = f"{nodes[1].registry}/v2/team/app/manifests/1.0?ns=registry.example"
        headers = {"Authorization": nodes[1].token}
        assert requests.get(url, headers=headers, timeout=10).content == IMAGE.manifest.content
        assert requests.get(url, timeout=10).status_code == (401 if closed else 200)
        for sender, receiver in (nodes, nodes[::-1]):
            write_layout(sender.layout, {f"registry.example/{sender.name}:1": build_image([sender.name.encode()])})
            # changes of a filter are sent by datagrams only
            arrived = partial(receiver.sample, 'rykte_directory_deltas_total{direction="received"}')
            wait_until(f"{receiver.name} has got a datagram of {sender.name}", arrived, timeout_s=20)
        assert [node.sample("rykte_gossip_refused_total") for node in nodes] == [0, 0]
    finally:
        for node in nodes:
            node.stop()
