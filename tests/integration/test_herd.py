"""Nodes that pull the same new image at the same time share one download from the registry.

The simulation and `make bench NAME=herd` show how many bytes that saves. On a busy machine, any node may stop waiting.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from lab.nodes.herd import pull_everywhere, unpack_and_discard
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.upstream import NAME
from lab.waiting import wait_until

#: Large enough that all nodes start to pull before the registry has sent them.
_LAYERS = (8 * MEBIBYTE, 8 * MEBIBYTE, 5 * MEBIBYTE, 100)
_UPLINK_MEGABIT_PER_S = 100


@pytest.fixture
def herd(shared_lab: Lab) -> Iterator[Lab]:
    """Three nodes, and a registry with a slow link. The mirrors are new, so they know no earlier speed."""
    shared_lab.heal()
    for node in shared_lab.nodes.values():
        node.rykte.stop()
    shared_lab.start_mirrors()
    shared_lab.upstream.namespace.slow_down(_UPLINK_MEGABIT_PER_S)
    yield shared_lab
    shared_lab.upstream.namespace.full_speed()
    shared_lab.heal()


def test_two_images_at_once(herd: Lab) -> None:
    """Nodes copy growing layers from each other, and all get the right images, also if they pull two at once."""
    images = [Image.of(f"herd/{herd.release.label}-once-{number}", *_LAYERS) for number in range(2)]
    for node, pulls in pull_everywhere(herd, *images).items():
        assert [pull.outcome().message for pull in pulls] == ["", ""]
        assert all(node.has_whole(image) for image in images)
    assert any(node.rykte.sample("rykte_sent_bytes_total", source="growing") for node in herd.nodes.values())


def test_the_downloading_node_skips_a_layer(herd: Lab) -> None:
    """If the downloading node skips a layer that it has unpacked, another node gets that layer without delay."""
    (root, other, _), uplink = herd.nodes.values(), herd.upstream.namespace
    name = f"herd/{herd.release.label}-skipped"
    image = Image.of(name, 100, 40 * MEBIBYTE)
    base, top = (layer.digest for layer in image.layers)
    unpack_and_discard(herd, root, Image(image.layers[:1]))
    herd.upstream.push(image, name, "v1")
    uplink.slow_down(_UPLINK_MEGABIT_PER_S // 20)  # the last layer would take more than a minute
    pulls = [root.start_pull(f"{name}:v1", timeout_s=240)]
    wait_until("the root has begun", lambda: root.has_file(image.config.digest), timeout_s=20)
    pulls.append(other.start_pull(f"{name}:v1", timeout_s=240))
    wait_until("the skipped layer has arrived", lambda: other.has_file(base), timeout_s=40)
    assert not root.has_file(top)
    uplink.full_speed()
    assert [pull.outcome().message for pull in pulls] == ["", ""]


def test_masqueraded_traffic(herd: Lab) -> None:
    """If all traffic between the nodes gets another source address, they share downloads and refuse no message."""
    image, nodes = Image.of(f"herd/{herd.release.label}-masqueraded", *_LAYERS), herd.nodes.values()
    with ExitStack() as stack:
        for node in nodes:
            node.rykte.stop()  # a connection that is open already would keep its address
            stack.enter_context(node.namespace.masqueraded())
        logged = {node: node.rykte.process.log.stat().st_size for node in nodes}
        herd.start_mirrors()
        for node, (pull,) in pull_everywhere(herd, image).items():
            assert pull.outcome().message == ""
            assert node.has_whole(image)
        assert any(node.rykte.sample("rykte_sent_bytes_total", source="growing") for node in nodes)
        for node, offset in logged.items():
            assert b"message refused" not in node.rykte.process.log.read_bytes()[offset:]


def test_a_pull_into_another_namespace(herd: Lab) -> None:
    """A pull into a containerd namespace that the mirror does not serve asks no coordinator, so nobody waits for it."""
    name, node = f"herd/{herd.release.label}-namespace", herd.nodes["n1"]
    herd.upstream.push(Image.of(name, *[2 * MEBIBYTE] * 8), name, "v1")
    ctr, reference = node.containerd.ctr, f"{NAME}/{name}:v1"
    ctr("image", "pull", "--hosts-dir", str(node.containerd.certs), reference, namespace="x")
    ctr("image", "remove", "--sync", reference, namespace="x")
    # On a busy machine, some requests arrive before the mirror has seen containerd's files for them.
    assert node.rykte.sample("rykte_herd_wait_seconds_count") < 8


def test_a_download_from_before_a_power_cut(herd: Lab) -> None:
    """If a node continues a half-written layer with a hole, the other nodes don't copy it, and their pulls work."""
    name, (damaged, *others) = f"herd/{herd.release.label}-hole", herd.nodes.values()
    image, uplink = Image.of(name, 24 * MEBIBYTE), herd.upstream.namespace
    herd.upstream.push(image, name, "v1")
    uplink.slow_down(8)  # the layer would take 25 s
    lost = damaged.start_pull(f"{name}:v1", timeout_s=240)
    files = damaged.containerd.content / "ingest"

    def half_written() -> list[Path]:
        return [each for each in files.glob("*/data") if each.stat().st_size >= 2 * MEBIBYTE]

    (data,) = wait_until("a part is written", half_written, timeout_s=60)
    damaged.containerd.process.kill()
    damaged.rykte.kill()
    lost.outcome()
    with data.open("r+b") as file:
        file.seek(MEBIBYTE)
        file.write(bytes(4096))
    herd.start_containerds()
    herd.start_mirrors()
    written, resumed = data.stat().st_size, damaged.start_pull(f"{name}:v1", timeout_s=240)
    wait_until("the download continues", lambda: data.stat().st_size > written, timeout_s=60)
    pulls = [node.start_pull(f"{name}:v1", timeout_s=240) for node in others]
    wait_until(
        "the others have begun", lambda: all(node.has_file(image.config.digest) for node in others), timeout_s=60
    )
    uplink.slow_down(_UPLINK_MEGABIT_PER_S)
    assert [pull.outcome().message for pull in pulls] == ["", ""]
    assert all(node.has_whole(image) for node in others)
    resumed.outcome()


def test_the_downloading_node_gets_wrong_bytes(herd: Lab) -> None:
    """After its first attempt, the other nodes no longer copy from it, although it begins its retry before them."""
    name, (bad, *others) = f"herd/{herd.release.label}-wrong", herd.nodes.values()
    image = Image.of(name, *_LAYERS[:2])
    herd.upstream.push(image, name, "v1")
    herd.upstream.namespace.slow_down(_UPLINK_MEGABIT_PER_S // 4)  # the layers take 5 s
    downloads = bad.containerd.content / "ingest"

    # The config is smaller than this offset, and so stays right.
    with herd.upstream.refusing(bad.namespace, 3 * MEBIBYTE, "/blobs/", kind="flip"):
        assert "unexpected commit digest" in bad.try_pull(f"{name}:v1", timeout_s=240).message
        wait_until(
            "the node warns", lambda: b"did not store its download" in bad.rykte.process.log.read_bytes(), timeout_s=20
        )
        retry = bad.start_pull(f"{name}:v1", timeout_s=240)
        wait_until(
            "it has begun",
            lambda: any(each.stat().st_size > MEBIBYTE for each in downloads.glob("*/data")),
            timeout_s=60,
        )
        pulls = [node.start_pull(f"{name}:v1", timeout_s=240) for node in others]
        errors = [pull.outcome().message for pull in pulls]
        bad.finish_pull(retry)

    assert errors == ["", ""]
    assert all(node.has_whole(image) for node in others)


def test_the_downloading_node_fails(herd: Lab) -> None:
    """If the downloading node's containerd is killed, no other pull fails. Before, the status shows who copies."""
    (root, *others), uplink = herd.nodes.values(), herd.upstream.namespace
    name = f"herd/{herd.release.label}-killed"
    image = Image.of(name, *_LAYERS[:3])

    def shown(key: str) -> set[str]:
        return {name for node in herd.nodes.values() for name in node.rykte.api("status")["sharing"][key]}

    herd.upstream.push(image, name, "v1")
    uplink.slow_down(2)  # the first pieces of the layers need about 13 s
    lost = root.start_pull(f"{name}:v1", timeout_s=240)
    wait_until("the root has begun", lambda: root.has_file(image.config.digest), timeout_s=20)
    pulls = [node.start_pull(f"{name}:v1", timeout_s=240) for node in others]
    wait_until("the status shows who waits", lambda: shown("waits_for") and shown("awaited_by"), timeout_s=15)
    uplink.slow_down(8)  # the layers would take 22 s
    wait_until("the status shows who copies", lambda: shown("parents") and shown("children"), timeout_s=20)
    root.containerd.process.kill()
    lost.outcome()
    uplink.slow_down(_UPLINK_MEGABIT_PER_S)
    assert [pull.outcome().message for pull in pulls] == ["", ""]
    assert all(node.has_whole(image) for node in others)
