"""Rollouts with the parallel chunks that docs/how-to/large-images.md advises, from a registry with slow connections."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.nodes.containerd import ADVISED_CHUNKS, ADVISED_CRI_CHUNKS, Release
from lab.nodes.herd import pull_everywhere
from lab.nodes.holders import wait_until_known
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.waiting import wait_until

pytestmark = pytest.mark.containerd("containerd-2.4")

#: A chunk then takes 2 s, which is the longest that the page advises.
CONNECTION_MBIT = 32


@pytest.fixture
def shared_lab(release: Release) -> Iterator[Lab]:
    """Three running nodes with the default options. Each test has new ones, which know no speed of the registry."""
    with Lab(release, ("n1", "n2", "n3")) as lab:
        for node in lab.nodes.values():
            node.containerd.use_chunks()
        lab.heal()
        lab.start_mirrors()
        yield lab


def peak_bytes(node: Node) -> int:
    """Return the most memory that the node's containerd has had."""
    return 1024 * int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{node.containerd.process.pid}/status").read_text())[1])


def test_the_page_advises_these_settings() -> None:
    """The tests of this file are about the settings that users copy."""
    page = (Path(__file__).parents[2] / "docs/how-to/large-images.md").read_text()
    assert ADVISED_CHUNKS in page
    assert ADVISED_CRI_CHUNKS in page


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "images",
    [
        pytest.param([Image.of("huge", 3_000_000_000)], id="a layer of 3 GB"),
        pytest.param([Image.of("many", *[2 * MEBIBYTE, 18 * MEBIBYTE] * 20)], id="40 layers"),
        pytest.param([Image.of(name, 70 * MEBIBYTE, 20 * MEBIBYTE, MEBIBYTE) for name in "abc"], id="three images"),
    ],
)
def test_one_download(shared_lab: Lab, images: list[Image]) -> None:
    """No pull fails, the registry sends about one copy in chunks, and containerd keeps no huge layer in memory."""
    upstream = shared_lab.upstream
    layers = [layer for image in images for layer in image.layers]
    with upstream.slow_connections(CONNECTION_MBIT):
        calls = pull_everywhere(shared_lab, *images, timeout_s=800)
        outcomes = [call.outcome() for each in calls.values() for call in each]
    copies = upstream.namespace.sent_bytes() / sum(layer.size for layer in layers)
    peaks_mb = [peak_bytes(node) // 1_000_000 for node in calls]
    print(f"{max(each.seconds for each in outcomes):.0f} s, {copies:.2f} copies, containerds with {peaks_mb} MB")
    assert all(each.ok for each in outcomes), outcomes
    assert sum(each.status == 206 for each in upstream.requests()) > 1.5 * len(layers)
    assert copies <= 1.1
    assert max(peaks_mb) < 1000


def test_nodes_that_discard_layers(release: Release) -> None:
    """With the CRI plugin's settings, the registry sends about one copy in chunks, and a later node needs none."""
    image = Image.of("discarded", 70 * MEBIBYTE)
    (layer,) = image.layers
    with Lab(release, ("n1", "n2", "n3")) as lab:
        *first_nodes, later = lab.nodes.values()
        for node in lab.nodes.values():
            node.containerd.discard_layers_and_use_chunks()
        lab.heal()
        lab.start_mirrors()
        lab.upstream.push(image, "discarded", "v1")

        with lab.upstream.slow_connections(CONNECTION_MBIT):
            calls = [node.start_pull("discarded:v1", timeout_s=120) for node in first_nodes]
            outcomes = [call.outcome() for call in calls]
        assert all(each.ok for each in outcomes), outcomes
        assert sum(each.status == 206 and layer.digest in each.path for each in lab.upstream.requests()) >= 8
        assert lab.upstream.namespace.sent_bytes() <= 1.1 * layer.size

        for node in first_nodes:
            node.collect_garbage()
        wait_until_known(*image.digests, holder=first_nodes[0], at=later)
        lab.pull_from_peers(later, f"discarded@{image.digest}")


@pytest.mark.parametrize("is_silent", [False, True], ids=["its processes are killed", "its machine vanishes"])
def test_the_root_dies(shared_lab: Lab, is_silent: bool) -> None:
    """The other nodes finish a layer of which the root has passed on some chunks."""
    image = Image.of("orphan", 200 * MEBIBYTE)
    upstream = shared_lab.upstream
    with upstream.slow_connections(CONNECTION_MBIT):
        calls = pull_everywhere(shared_lab, image)
        wait_until(
            "the layer is shared", lambda: any(it.namespace.sent_bytes() > 30 * MEBIBYTE for it in calls), timeout_s=60
        )
        address = next(each.client for each in upstream.requests() if image.layers[0].digest in each.path)
        root = next(node for node in calls if node.namespace.address == address)
        if is_silent:
            root.namespace.cut()
        root.rykte.process.kill()
        root.containerd.process.kill()
        outcomes = {node: call.outcome() for node, (call,) in calls.items()}
    print(f"{upstream.namespace.sent_bytes() / image.layers[0].size:.2f} copies")
    assert not outcomes.pop(root).ok
    assert all(outcome.ok and node.has_whole(image) for node, outcome in outcomes.items()), outcomes


def test_an_outage(shared_lab: Lab) -> None:
    """While the registry is down, two nodes get a tag's layers of several chunks from the third."""
    image = Image.of("held", 70 * MEBIBYTE, 20 * MEBIBYTE)
    holder, *others = shared_lab.nodes.values()
    shared_lab.upstream.push(image, "held", "v1")
    holder.pull("held:v1")
    for node in others:
        wait_until_known(*image.digests, holder=holder, at=node)
    shared_lab.upstream.process.stop()
    calls = [node.start_pull("held:v1", timeout_s=120) for node in others]
    outcomes = [call.outcome() for call in calls]
    assert all(each.ok for each in outcomes), outcomes
    assert all(node.has_whole(image) for node in others)
