"""Pulls by real containerds through the mirrors of three nodes, with a real registry.

To show that the holders deliver, a test stops the registry before its pull. The image then needs a grant, which the
holder has earned by its own pull. The mirror resolves the name only after the registry has failed for 10 s.

The tests share one lab, so each has an image of its own. `Image.of` takes a seed and the size of each layer in
bytes. `lab.upstream` is the registry, and `node.rykte` a node's mirror.
"""

import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from lab.built_image import PYTHON_VERSION, ROOT
from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_forgotten, wait_until_granted, wait_until_known, wait_until_served
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until, wait_until_equal


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """Three nodes. The tags of `team/removed` are immutable, so that a mirror serves them as long as they exist."""
    with Lab(release, ("n1", "n2", "n3"), immutable_tags="team/removed:") as lab:
        yield lab


@pytest.fixture
def lab(shared_lab: Lab) -> Lab:
    """A running lab whose mirrors know each other."""
    shared_lab.repair_and_start()
    shared_lab.start_mirrors()
    return shared_lab


def pull_and_announce(lab: Lab, holder: Node, tag: str, image: Image) -> None:
    """Let the holder pull `repository:tag`, and wait until it would serve the image to all other nodes."""
    holder.pull(tag)
    wait_until_granted(image.digest, holder=holder)
    wait_until_served(tag, *image.digests, holder=holder, at=lab.nodes_except(holder))


def test_peers_serve_by_tag_and_by_digest_while_the_registry_is_stopped(lab: Lab):
    holder, by_tag, by_digest = lab.nodes["n1"], lab.nodes["n2"], lab.nodes["n3"]
    image = Image.of("peers", 1000, 4 * MEBIBYTE, 12 * MEBIBYTE)
    lab.upstream.push(image, "team/peers", "v1")
    pull_and_announce(lab, holder, "team/peers:v1", image)
    lab.stop_upstream()

    calls = [by_tag.start_pull("team/peers:v1"), by_digest.start_pull(f"team/peers@{image.digest}")]
    outcomes = [call.outcome() for call in calls]

    assert all(outcome.ok for outcome in outcomes), outcomes
    assert by_tag.points_to("team/peers:v1") == image.digest
    for node in by_tag, by_digest:
        assert node.has_whole(image)
        wait_until(
            f"{node.name} counts a request as served by a peer",
            partial(node.rykte.read_metric, "rykte_mirror_requests_total", outcome="hit", source="peer"),
            satisfies=lambda hits: hits > 0,
        )


def test_ctr_can_pull_from_a_peer(lab: Lab):
    holder, puller = lab.nodes["n3"], lab.nodes["n1"]
    image = Image.of("ctr", 1000, MEBIBYTE)
    lab.upstream.push(image, "team/ctr", "v1")
    pull_and_announce(lab, holder, "team/ctr:v1", image)
    lab.stop_upstream()

    puller.pull_by_ctr(f"team/ctr@{image.digest}")

    assert puller.has_whole(image)


def test_a_removed_image_is_no_longer_served_or_announced(lab: Lab):
    node = lab.nodes["n1"]
    others = lab.nodes_except(node)
    image = Image.of("removed", 1000, MEBIBYTE)
    advertised = f"{REGISTRY}/team/removed:v1", *(f"{REGISTRY}/team/removed@{digest}" for digest in image.digests)

    def status_of(reference: str) -> int:
        kind = "manifests" if reference in ("v1", image.digest) else "blobs"
        return node.rykte.status_of(f"team/removed/{kind}/{reference}")

    lab.upstream.push(image, "team/removed", "v1")
    node.pull("team/removed:v1")
    wait_until_known(*advertised, holder=node, at=others)
    assert {status_of(reference) for reference in ("v1", *image.digests)} == {200}

    node.remove("team/removed:v1")

    # The tag goes at once, and each blob when containerd's garbage collection has deleted it.
    wait_until_equal("the mirror's status for the tag", partial(status_of, "v1"), 404)
    for digest in image.digests:
        wait_until_equal(f"whether containerd still has {digest}", partial(node.has_file, digest), False, timeout_s=30)
        wait_until_equal(f"the mirror's status for {digest}", partial(status_of, digest), 404)
    for reference in advertised:
        wait_until_forgotten(reference, holder=node, at=others, timeout_s=90)


def test_an_image_that_no_node_has_comes_from_the_registry(lab: Lab):
    node = lab.nodes["n2"]
    image = Image.of("nobody", 1000, MEBIBYTE)
    layer_digest = image.layers[1].digest
    lab.upstream.push(image, "team/nobody", "v1")

    # The mirror's 404 has the error code that a registry would send.
    for path, oci_code in ("manifests/v1", "MANIFEST_UNKNOWN"), (f"blobs/{layer_digest}", "BLOB_UNKNOWN"):
        answer = node.rykte.registry("GET", f"team/nobody/{path}")
        assert answer.status == 404
        assert json.loads(answer.body)["errors"][0]["code"] == oci_code

    # containerd then gets the layer from the registry.
    requests = lab.upstream.requests_during(lambda: node.pull("team/nobody:v1"))
    assert node.has_whole(image)
    assert any(layer_digest in request.path for request in requests)


def test_an_image_that_not_even_the_registry_has_is_not_found(lab: Lab):
    outcome = lab.nodes["n2"].try_pull("team/nothing:v1")

    assert not outcome.ok
    assert "not found" in outcome.message


def kill_mirror(node: Node) -> None:
    node.rykte.process.kill()


def cut_link(node: Node) -> None:
    node.namespace.cut()


@pytest.mark.parametrize("lose_holder", [kill_mirror, cut_link])
def test_a_second_holder_finishes_a_layer_if_the_first_is_lost(lab: Lab, lose_holder: Callable[[Node], None]):
    holders = [lab.nodes["n1"], lab.nodes["n2"]]
    puller = lab.nodes["n3"]
    repository = f"team/{lose_holder.__name__}"
    layer_bytes = 64 * MEBIBYTE
    image = Image.of(repository, layer_bytes)
    lab.upstream.push(image, repository, "v1")
    for holder in holders:
        pull_and_announce(lab, holder, f"{repository}:v1", image)
    for holder in holders:
        holder.namespace.slow_down(megabit_per_s=20)  # together, they need 13 s for the layer

    # A failover is a switch to another holder in the middle of a blob.
    sent_before = {holder.name: holder.namespace.sent_bytes() for holder in holders}
    count_failovers = partial(puller.rykte.read_metric, "rykte_relay_failovers_total")
    failovers_before = count_failovers()

    def sent_by_holder() -> dict[str, int]:
        return {holder.name: holder.namespace.sent_bytes() - sent_before[holder.name] for holder in holders}

    with lab.without_upstream():
        call = puller.start_pull(f"{repository}@{image.digest}", timeout_s=90)
        sent = wait_until(
            "a holder has sent 8 MiB of the layer",
            sent_by_holder,
            satisfies=lambda sent: max(sent.values()) > 8 * MEBIBYTE,
            timeout_s=30,
        )
        # Lose the holder that has sent more, in the middle of the layer.
        spare, serving = sorted(holders, key=lambda holder: sent[holder.name])
        assert not call.is_done()

        lose_holder(serving)
        assert sent_by_holder()[serving.name] < layer_bytes

        # Speed up the spare holder only after the failover. Otherwise it could send the rest before the loss shows.
        wait_until(
            f"the puller counts more than {failovers_before} failovers",
            count_failovers,
            satisfies=lambda failovers: failovers > failovers_before,
            timeout_s=20,
        )
        spare.namespace.slow_down(megabit_per_s=10_000)  # `full_speed` would drop the waiting packets
        outcome = call.outcome()

    assert outcome.ok, outcome
    assert puller.has_whole(image)


def test_a_mirror_serves_old_and_new_images_after_containerd_restarts(lab: Lab):
    node = lab.nodes["n1"]
    mirror_pid = node.rykte.process.pid
    old = Image.of("restart-old", 1000, MEBIBYTE)
    new = Image.of("restart-new", 1000, MEBIBYTE)
    lab.upstream.push(old, "team/restart", "old")
    lab.upstream.push(new, "team/restart", "new")
    node.pull("team/restart:old")
    wait_until_granted(old.digest, holder=node)

    node.containerd.process.kill()
    lab.start_containerds(node.name)
    node.pull("team/restart:new")

    wait_until_served("team/restart:old", *old.digests, holder=node, at=lab.nodes_except(node))
    wait_until_served("team/restart:new", *new.digests, holder=node, at=lab.nodes_except(node))

    # A pull that comes before the mirror has connected again earns no grant, so the registry must approve this one.
    requests = lab.upstream.requests_during(lambda: lab.nodes["n2"].pull(f"team/restart@{new.digest}"))
    assert lab.nodes["n2"].has_whole(new)
    # The holder may still be checking whether the image is public, with a HEAD for a blob that does not exist.
    assert [request for request in requests if any(f"/blobs/{digest}" in request.path for digest in new.digests)] == []

    lab.stop_upstream()
    lab.nodes["n3"].pull(f"team/restart@{old.digest}")
    assert lab.nodes["n3"].has_whole(old)
    assert node.rykte.process.is_running()
    assert node.rykte.process.pid == mirror_pid


def test_other_nodes_find_a_downloaded_layer_while_its_pull_still_runs(lab: Lab):
    node = lab.nodes["n1"]
    image = Image.of("landing", 1000, 2000)
    quick_layer, delayed_layer = image.layers
    lab.upstream.push(image, "team/landing", "v1")
    delay_s = 600

    # A slow link would not do: the chunks of a large layer may take all download slots, and then the small one waits.
    with lab.upstream.delaying_responses(node.namespace, delay_s=delay_s, path=delayed_layer.digest):
        call = node.start_pull("team/landing:v1")
        try:
            for other in lab.nodes_except(node):
                status = partial(other.rykte.status_of, f"team/landing/blobs/{quick_layer.digest}")
                wait_until_equal(f"the status for the layer at {other.name}", status, 200)
            assert not node.has_file(delayed_layer.digest)
        finally:
            call.cancel()
            call.outcome()


def test_a_node_that_joins_later_pulls_from_the_others_and_serves_them(lab: Lab):
    holder, puller = lab.nodes["n1"], lab.nodes["n2"]
    holders_image = Image.of("late", 1000, 4 * MEBIBYTE)
    joiners_image = Image.of("late-own", 1000, MEBIBYTE)
    lab.upstream.push(holders_image, "team/late", "v1")
    lab.upstream.push(joiners_image, "team/late", "own")
    holder.pull("team/late:v1")

    joiner = lab.add_node("n4")
    lab.start_containerds(joiner.name)
    lab.start_mirrors(joiner.name)

    wait_until_served("team/late:v1", *holders_image.digests, holder=holder, at=lab.nodes_except(holder))
    lab.pull_from_peers(joiner, f"team/late@{holders_image.digest}")
    assert joiner.has_whole(holders_image)

    pull_and_announce(lab, joiner, "team/late:own", joiners_image)
    lab.stop_upstream()
    puller.pull(f"team/late@{joiners_image.digest}")
    assert puller.has_whole(joiners_image)


def test_the_labs_mirrors_run_with_the_python_build_of_the_image(lab: Lab):
    mirrors_python = Path(f"/proc/{lab.nodes['n1'].rykte.process.pid}/exe").resolve()
    (record,) = mirrors_python.parents[1].glob(f"conda-meta/python-{PYTHON_VERSION}.*.json")

    assert json.loads(record.read_text())["sha256"] in (ROOT / "image/conda.lock").read_text()
