"""Nodes that pull the same new image at the same time share one download from the registry."""

import time
from collections.abc import Iterator

import pytest

from tests.real.lab.cri import Call
from tests.real.lab.image import MEBIBYTE, Image
from tests.real.lab.lab import Lab
from tests.real.lab.node import Node
from tests.real.lab.waiting import eventually

#: Large enough that all nodes start to pull before the registry has sent them.
_LAYERS = (8 * MEBIBYTE, 8 * MEBIBYTE, 5 * MEBIBYTE, 100)
_UPLINK_MEGABIT_PER_S = 100
#: containerd 2 goes to the registry if a mirror sends no response head for this long.
_HEAD_TIMEOUT_S = 30


@pytest.fixture
def herd(shared_lab: Lab) -> Iterator[Lab]:
    """Three nodes, and a registry with a slow link."""
    shared_lab.heal()
    shared_lab.start_mirrors()
    shared_lab.upstream.namespace.slow_down(_UPLINK_MEGABIT_PER_S)
    yield shared_lab
    shared_lab.upstream.namespace.full_speed()
    shared_lab.heal()


def _pull(lab: Lab, *images: Image) -> dict[Node, list[Call]]:
    """Start to pull all images on all nodes."""
    for image in images:
        lab.upstream.push(image, image.layers[0].seed, "v1")
    return {
        node: [node.start_pull(f"{image.layers[0].seed}:v1", timeout_s=240) for image in images]
        for node in lab.nodes.values()
    }


def _sent_times(lab: Lab, image: Image) -> dict[str, int]:
    """Return how often the registry sent each large layer completely."""
    sent = {layer.digest: 0 for layer in image.layers if layer.size > MEBIBYTE}
    for request in lab.upstream.requests():
        digest = request.path.rpartition("/")[2].partition("?")[0]
        if digest in sent:
            sent[digest] += request.sent_bytes
    return {
        digest: round(sent[digest] / next(each.size for each in image.layers if each.digest == digest))
        for digest in sent
    }


def test_each_layer_is_downloaded_once(herd: Lab) -> None:
    """The registry sends each layer once, and all nodes get the right images, also if they pull two at once."""
    images = [Image.of(f"herd/{herd.release.label}-{number}", *_LAYERS) for number in range(2)]
    for node, pulls in _pull(herd, *images).items():
        assert [pull.outcome().message for pull in pulls] == ["", ""]
        assert all(node.has_whole(image) for image in images)
    for image in images:
        assert set(_sent_times(herd, image).values()) == {1}


def test_long_wait_for_a_layer(herd: Lab) -> None:
    """Nodes wait for a layer even if the downloading node begins it only after containerd's time limit for a head."""
    for node in herd.nodes.values():
        node.rykte.stop()  # so that they forget the usual speed, and don't replace the downloading node
    herd.start_mirrors()
    image, uplink = Image.of(f"herd/{herd.release.label}-long", *[13 * MEBIBYTE] * 6), herd.upstream.namespace
    uplink.slow_down(8)  # needs 41 s for the first three layers
    pulls = _pull(herd, image)
    time.sleep(_HEAD_TIMEOUT_S + 4)
    uplink.slow_down(_UPLINK_MEGABIT_PER_S)
    for node, (pull,) in pulls.items():
        assert pull.outcome().message == ""
        assert node.has_whole(image)
    assert set(_sent_times(herd, image).values()) == {1}


def test_the_downloading_node_fails(herd: Lab) -> None:
    """If the downloading node's containerd is killed, another node continues, and no other pull fails."""
    image, uplink = Image.of(f"herd/{herd.release.label}-killed", *_LAYERS), herd.upstream.namespace
    uplink.slow_down(_UPLINK_MEGABIT_PER_S // 5)  # so that the download takes long enough to be seen
    pulls = _pull(herd, image)
    roots: list[Node] = []

    def has_begun() -> bool:
        roots[:] = [node for node in pulls if node.rykte.api("status")["sharing"]["children"]]
        return bool(roots)

    eventually(has_begun, 60, "a node shares its download")
    roots[0].containerd.process.kill()
    uplink.slow_down(_UPLINK_MEGABIT_PER_S)
    for node, (pull,) in pulls.items():
        outcome = pull.outcome()
        if node is not roots[0]:
            assert outcome.message == ""
            assert node.has_whole(image)
