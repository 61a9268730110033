"""Tests that membership and pulls work, whichever gossip engine the nodes have.

The engine is either embedded in the mirror, or a Serf agent beside it. `test_engines.py` runs these tests with the
embedded engine. `tests/serf/test_pulls_with_agents.py` runs them with agents, and with both engines in one cluster.
"""

import pytest

from lab.nodes.holders import wait_until_known
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until

#: An agent finds a dead member after about 6 s, and reports members up to 3 s late.
_SEEN_S = 30
#: `wait_until` waits three times as long for a returning node. That is less than the 33 s for which a cluster ignores a
#: known name with a new address (docs/how-to/serf.md).
_AT_ONCE_S = 10


def push(lab: Lab, name: str) -> Image:
    """Push a new image to the registry as `team/<name>:v1`."""
    image = Image.of(name, 1000, 2 * MEBIBYTE)
    lab.upstream.push(image, f"team/{name}", "v1")
    return image


def wait_until_all_know(lab: Lab, holder: Node, name: str, image: Image, *, has_tag: bool = True) -> None:
    """Wait until each node knows that `holder` has all content of the image, and the tag if it has pulled that.

    The tag is checked last, because containerd names an image only when it is complete.
    """
    tags = [f"{REGISTRY}/team/{name}:v1"] if has_tag else []
    wait_until_known(*image.digests, *tags, holder=holder, at=lab.nodes.values(), timeout_s=_SEEN_S)


def pull_without_upstream(lab: Lab, node: Node, name: str, image: Image) -> None:
    """Pull by digest while the registry is stopped."""
    lab.pull_from_peers(node, f"team/{name}@{image.digest}")
    assert node.has_whole(image)


class EngineSuite:
    """A subclass's module provides the fixture `shared_lab`: three nodes with the engines to test."""

    @pytest.fixture
    def lab(self, shared_lab: Lab) -> Lab:
        """A running lab whose mirrors know each other."""
        shared_lab.repair_and_start()
        shared_lab.start_mirrors()
        return shared_lab

    def test_pull_from_peers(self, lab: Lab) -> None:
        """After one node has pulled an image, all others know it, and can pull it while the registry is stopped."""
        image = push(lab, "peers")
        first, *others = lab.nodes.values()
        first.pull("team/peers:v1")
        wait_until_all_know(lab, first, "peers", image)
        for node in others:
            pull_without_upstream(lab, node, "peers", image)

    def test_gossip_restarted(self, lab: Lab) -> None:
        """A node recovers if its agent, or the mirror with its embedded engine, is killed and restarted."""
        node, other = lab.nodes["n2"], lab.nodes["n1"]
        mirror = node.rykte.process.pid
        old = push(lab, "restart-old")
        node.pull("team/restart-old:v1")
        (node.rykte.process if node.rykte.agent is None else node.rykte.agent.process).kill()
        node.rykte.start()
        lab.start_mirrors()  # waits until all mirrors know each other
        new = push(lab, "restart-new")
        node.pull("team/restart-new:v1")
        for name, image in (("restart-old", old), ("restart-new", new)):
            wait_until_all_know(lab, node, name, image)
        pull_without_upstream(lab, other, "restart-new", new)
        assert (node.rykte.process.pid == mirror) is (node.rykte.agent is not None)

    def test_killed_node_returns_with_another_address(self, lab: Lab) -> None:
        """The other nodes notice a killed node. If it returns with another address, they see it as a member at once."""
        image = push(lab, "killed")
        lost, first, second = lab.nodes["n3"], lab.nodes["n1"], lab.nodes["n2"]
        for node in (lost, first):
            node.pull("team/killed:v1")
        wait_until_all_know(lab, first, "killed", image)
        lost.rykte.kill()
        lost.containerd.process.kill()
        pull_without_upstream(lab, second, "killed", image)
        again = lab.add_node("n3")
        lab.start_containerds("n3")
        again.rykte.add_to_containerd()
        again.rykte.start()
        for node in (first, second):
            wait_until(
                f"{node.name} sees n3 at its new address",
                lambda node=node: again.namespace.address in node.rykte.alive_hosts().get("n3", ()),
                timeout_s=_AT_ONCE_S,
            )
        wait_until_all_know(lab, first, "killed", image)
        pull_without_upstream(lab, again, "killed", image)
        wait_until_all_know(lab, again, "killed", image, has_tag=False)
        for node in (first, second):
            wait_until(
                f"{node.name} has found dead what was n3 before",
                lambda node=node: node.rykte.alive_hosts()["n3"] == {again.namespace.address},
                timeout_s=_SEEN_S,
            )

    def test_late_joiner(self, lab: Lab) -> None:
        """A node that joins later can pull from the existing nodes, and they can pull from it."""
        image = push(lab, "late")
        lab.nodes["n1"].pull("team/late:v1")
        joiner = lab.add_node("n4")
        lab.start_containerds("n4")
        lab.start_mirrors("n4")
        wait_until_all_know(lab, lab.nodes["n1"], "late", image)
        pull_without_upstream(lab, joiner, "late", image)
        wait_until_all_know(lab, joiner, "late", image, has_tag=False)
        lab.nodes["n1"].rykte.stop()
        pull_without_upstream(lab, lab.nodes["n2"], "late", image)
