"""Pulls by real containerds through the mirrors of three nodes and a later fourth one, with a real registry.

The tests check the result in containerd and the requests to the registry. Each test has its own image.
"""

import json
from collections.abc import Callable, Iterator

import pytest

from lab.built_image import PYTHON_VERSION
from lab.nodes.command import run
from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_forgotten, wait_until_known, wait_until_served
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import NAME, Request
from lab.waiting import wait_until, wait_until_equal


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """Three nodes. The tag of `test_removed_image` is immutable, so that a mirror serves it as long as it exists."""
    with Lab(release, ("n1", "n2", "n3"), immutable_tags="team/removed:") as lab:
        yield lab


@pytest.fixture
def lab(shared_lab: Lab) -> Iterator[Lab]:
    """A running lab whose mirrors know each other."""
    shared_lab.heal()
    shared_lab.start_mirrors()
    return shared_lab


def requests_during(lab: Lab, act: Callable[[], object]) -> list[Request]:
    """Return the requests that reached the registry while `act` ran."""
    before = len(lab.upstream.requests())
    act()
    return lab.upstream.requests()[before:]


def served_by_peers(node: Node) -> float:
    """Return how many requests this node's mirror served from peers."""
    return node.rykte.sample("rykte_mirror_requests_total", outcome="hit", source="peer")


def test_peers_serve_while_upstream_is_stopped(lab: Lab):
    """After one node has pulled an image, the others can pull it by tag and digest while the registry is stopped."""
    image = Image.of("peers", 1000, 4 * MEBIBYTE, 12 * MEBIBYTE)
    lab.upstream.push(image, "team/peers", "v1")
    first, second, third = lab.nodes["n1"], lab.nodes["n2"], lab.nodes["n3"]
    first.pull("team/peers:v1")
    wait_until_served("team/peers:v1", *image.digests, holder=first, at=lab.nodes_except(first))
    lab.upstream.process.stop()
    calls = [second.start_pull("team/peers:v1"), third.start_pull(f"team/peers@{image.digest}")]
    assert [outcome for call in calls if not (outcome := call.outcome()).ok] == []
    assert second.has_whole(image)
    assert third.has_whole(image)
    assert second.points_to("team/peers:v1") == image.digest
    wait_until("the hits are counted", lambda: served_by_peers(second) > 0 and served_by_peers(third) > 0)


def test_peers_serve_ctr(lab: Lab):
    """`ctr` can pull from a peer, like the kubelet."""
    image = Image.of("ctr", 1000, MEBIBYTE)
    lab.upstream.push(image, "team/ctr", "v1")
    lab.nodes["n3"].pull("team/ctr:v1")
    wait_until_served("team/ctr:v1", *image.digests, holder=lab.nodes["n3"], at=lab.nodes_except(lab.nodes["n3"]))
    lab.upstream.process.stop()
    lab.nodes["n1"].pull_by_ctr(f"team/ctr@{image.digest}")
    assert lab.nodes["n1"].has_whole(image)


def head(node: Node, repository: str, image: Image, reference: str) -> int:
    """Return the status of a node's mirror for the tag or for some content of `image`."""
    is_blob = reference in image.digests and reference != image.digest
    return node.rykte.registry("HEAD", f"{repository}/{'blobs' if is_blob else 'manifests'}/{reference}").status


def wait_until_collected(node: Node, repository: str, image: Image, digest: str) -> None:
    """Wait until containerd's garbage collection has deleted the file. Then the mirror must not serve it."""
    wait_until(f"garbage collection has taken {digest}", lambda: not node.has_file(digest), timeout_s=30)
    wait_until_equal(f"{digest} is not served any more", lambda: head(node, repository, image, digest), 404)


def test_removed_image(lab: Lab):
    """After an image is removed, its node stops serving it, and all other nodes know this within 90 s."""
    image, node, tag = Image.of("removed", 1000, MEBIBYTE), lab.nodes["n1"], f"{NAME}/team/removed:v1"
    lab.upstream.push(image, "team/removed", "v1")
    node.pull("team/removed:v1")
    for reference in (tag, *image.digests):
        wait_until_known(reference, holder=node, at=lab.nodes_except(node))
    assert {head(node, "team/removed", image, reference) for reference in ("v1", *image.digests)} == {200}
    node.remove("team/removed:v1")
    wait_until_equal("the tag is not served any more", lambda: head(node, "team/removed", image, "v1"), 404)
    for digest in image.digests:
        wait_until_collected(node, "team/removed", image, digest)
    for reference in (tag, *image.digests):
        wait_until_forgotten(reference, holder=node, at=lab.nodes_except(node), timeout_s=90)


def test_nobody_has_it(lab: Lab):
    """If no node has an image, the mirror responds with 404 and an OCI error, and the registry is used."""
    image = Image.of("nobody", 1000, MEBIBYTE)
    lab.upstream.push(image, "team/nobody", "v1")
    node = lab.nodes["n2"]
    answer = node.rykte.registry("GET", "team/nobody/manifests/v1")
    assert answer.status == 404
    assert json.loads(answer.body)["errors"][0]["code"] == "MANIFEST_UNKNOWN"
    answer = node.rykte.registry("GET", f"team/nobody/blobs/{image.layers[1].digest}")
    assert answer.status == 404
    assert json.loads(answer.body)["errors"][0]["code"] == "BLOB_UNKNOWN"
    asked = requests_during(lab, lambda: node.pull("team/nobody:v1"))
    assert node.has_whole(image)
    assert any(image.layers[1].digest in request.path for request in asked)


def test_unknown_image_everywhere(lab: Lab):
    """If no node and no registry has an image, the pull ends with `NOT_FOUND`."""
    outcome = lab.nodes["n2"].try_pull("team/nothing:v1")
    assert not outcome.ok
    assert "not found" in outcome.message


def kill(node: Node) -> None:
    """Kill the mirror's master and worker at once."""
    node.rykte.process.kill()


def cut(node: Node) -> None:
    """Cut the node's link."""
    node.namespace.cut()


@pytest.mark.parametrize("fault", [kill, cut])
def test_serving_mirror_lost_mid_layer(lab: Lab, fault: Callable[[Node], None]):
    """If a mirror is lost while it serves a layer, the rest comes from another holder, not from the registry."""
    repository, size = f"team/{fault.__name__}", 64 * MEBIBYTE
    image = Image.of(fault.__name__, size)
    lab.upstream.push(image, repository, "v1")
    holders, puller = [lab.nodes["n1"], lab.nodes["n2"]], lab.nodes["n3"]
    for holder in holders:
        holder.pull(f"{repository}:v1")
    for holder in holders:
        wait_until_served(f"{repository}:v1", *image.digests, holder=holder, at=lab.nodes_except(holder))
    for holder in holders:
        holder.namespace.slow_down(megabit_per_s=20)  # together, they need 13 s for the layer
    before = {holder: holder.namespace.sent_bytes() for holder in holders}

    def failovers() -> float:
        return puller.rykte.sample("rykte_relay_failovers_total")

    former = failovers()

    def serving() -> Node | None:
        sent = {holder: holder.namespace.sent_bytes() - before[holder] for holder in holders}
        return next((holder for holder in holders if sent[holder] > 8 * MEBIBYTE), None)

    def pull() -> None:
        call = puller.start_pull(f"{repository}@{image.digest}", timeout_s=90)
        lost = wait_until("a holder is serving the layer", serving, timeout_s=20)
        (other,) = (holder for holder in holders if holder is not lost)
        assert not call.is_done()
        fault(lost)
        assert lost.namespace.sent_bytes() - before[lost] < size
        # Only now speed up the other holder. Otherwise it could send the rest before the lost one is missed.
        wait_until("the lost holder is missed", lambda: failovers() > former, timeout_s=20)
        other.namespace.slow_down(megabit_per_s=10_000)  # `full_speed` would drop the waiting packets
        outcome = call.outcome()
        assert outcome.ok, outcome

    with lab.without_upstream():
        pull()
    assert puller.has_whole(image)


def test_containerd_restarted(lab: Lab):
    """After a restart of containerd, its old content is served, and the other nodes find new content."""
    old, new = Image.of("restart-old", 1000, MEBIBYTE), Image.of("restart-new", 1000, MEBIBYTE)
    lab.upstream.push(old, "team/restart", "old")
    lab.upstream.push(new, "team/restart", "new")
    node, mirror = lab.nodes["n1"], lab.nodes["n1"].rykte.process.pid
    node.pull("team/restart:old")
    node.containerd.process.kill()
    lab.start_containerds("n1")
    node.pull("team/restart:new")
    lab.upstream.process.stop()
    wait_until_served("team/restart:old", *old.digests, holder=node, at=lab.nodes_except(node))
    wait_until_served("team/restart:new", *new.digests, holder=node, at=lab.nodes_except(node))
    lab.nodes["n2"].pull(f"team/restart@{new.digest}")
    lab.nodes["n3"].pull(f"team/restart@{old.digest}")
    assert lab.nodes["n2"].has_whole(new)
    assert lab.nodes["n3"].has_whole(old)
    assert node.rykte.process.is_running()
    assert node.rykte.process.pid == mirror


def test_new_layer_is_found_during_the_pull(lab: Lab):
    """Other nodes find a layer after its download, while the pull still runs."""
    image, node = Image.of("landing", 1000, 2000), lab.nodes["n1"]
    first, second = (layer.digest for layer in image.layers)
    lab.upstream.push(image, "team/landing", "v1")
    # A slow link would not do: the chunks of a large layer may take all download slots, and then the small one waits.
    with lab.upstream.refusing(node.namespace, 600, second, kind="wait"):
        call = node.start_pull("team/landing:v1")
        try:
            wait_until_known(first, holder=node, at=lab.nodes_except(node))
            assert not node.has_file(second)
        finally:
            call.cancel()
            call.outcome()


def test_late_joiner(lab: Lab):
    """A node that joins later can pull from the existing nodes, and they can pull from it."""
    image, own = Image.of("late", 1000, 4 * MEBIBYTE), Image.of("late-own", 1000, MEBIBYTE)
    lab.upstream.push(image, "team/late", "v1")
    lab.upstream.push(own, "team/late", "own")
    lab.nodes["n1"].pull("team/late:v1")
    joiner = lab.add_node("n4")
    lab.start_containerds("n4")
    lab.start_mirrors("n4")
    wait_until_served("team/late:v1", *image.digests, holder=lab.nodes["n1"], at=lab.nodes_except(lab.nodes["n1"]))
    lab.pull_from_peers(joiner, f"team/late@{image.digest}")
    assert joiner.has_whole(image)
    joiner.pull("team/late:own")
    wait_until_served("team/late:own", *own.digests, holder=joiner, at=lab.nodes_except(joiner))
    lab.upstream.process.stop()
    lab.nodes["n2"].pull(f"team/late@{own.digest}")
    assert lab.nodes["n2"].has_whole(own)


def test_mirrors_have_the_python_of_the_image(lab: Lab):
    """These pulls meet the version of Python that ships, whichever runs the tests."""
    assert run(f"/proc/{lab.nodes['n1'].rykte.process.pid}/exe", "--version").startswith(f"Python {PYTHON_VERSION}.")
