"""A pull from a holder that is much too slow goes to the registry, if the registry can deliver.

`make bench NAME=slowdown` measures the times.
"""

from collections.abc import Iterator

import pytest

from lab.nodes.herd import sent_bytes
from lab.nodes.holders import wait_until_known
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.upstream import NAME
from lab.waiting import wait_until


@pytest.fixture
def lab(shared_lab: Lab) -> Iterator[Lab]:
    """Two running nodes."""
    shared_lab.heal()
    shared_lab.start_mirrors("n1", "n2")
    yield shared_lab
    shared_lab.heal()


def held_by_a_slow_node(lab: Lab, name: str, *mebibytes: int, megabit_per_s: int = 8) -> Image:
    """Return an image that n1 has, and sends slowly."""
    image, holder = Image.of(name, *(size * MEBIBYTE for size in mebibytes)), lab.nodes["n1"]
    lab.upstream.push(image, name, "v1")
    holder.pull(f"{name}:v1")
    wait_until_known(f"{NAME}/{name}:v1", *image.digests, holder=holder, at=lab.nodes["n2"])
    holder.namespace.slow_down(megabit_per_s)
    return image


def test_the_registry_takes_over(lab: Lab) -> None:
    """containerd gets the rest of the layer from the registry, and the metrics show where the bytes came from."""
    image, node = held_by_a_slow_node(lab, "late", 30), lab.nodes["n2"]
    before = sent_bytes(lab, image), node.rykte.sample("rykte_registry_bytes_total")
    node.pull("late:v1")
    assert node.has_whole(image)
    wait_until(
        "it is counted", lambda: node.rykte.sample("rykte_pulls_total", outcome="done", fell_back="yes"), timeout_s=30
    )
    counted = node.rykte.sample("rykte_registry_bytes_total") - before[1]
    assert counted == pytest.approx(sent_bytes(lab, image) - before[0], rel=0.02)
    assert counted > 10 * MEBIBYTE


@pytest.mark.parametrize(("mebibytes", "megabit_per_s"), [([11], 8), ([1] * 4, 2)], ids=["late", "stalled"])
def test_the_registry_refuses_the_layers(lab: Lab, mebibytes: list[int], megabit_per_s: int) -> None:
    """If the registry responds, but refuses the layers, the second attempt gets them from the slow holder."""
    name, node = f"refused-{megabit_per_s}", lab.nodes["n2"]
    image = held_by_a_slow_node(lab, name, *mebibytes, megabit_per_s=megabit_per_s)
    with lab.upstream.refusing(node.namespace, 403, "/blobs/"):
        if not node.try_pull(f"{name}:v1").ok:
            node.pull(f"{name}:v1")
    assert node.has_whole(image)


def test_the_registry_is_down(lab: Lab) -> None:
    """Without the registry, the first attempt gets the image from the slow holder."""
    image, node = held_by_a_slow_node(lab, "outage", 10), lab.nodes["n2"]
    lab.upstream.process.kill()
    node.rykte.stop()  # it would trust its last check for some seconds
    lab.start_mirrors("n2")
    wait_until_known(*image.digests, holder=lab.nodes["n1"], at=node)
    lab.pull_from_peers(node, f"outage@{image.digest}")
    assert node.has_whole(image)
