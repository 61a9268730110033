"""Nodes whose containerd discards layers, as on EKS: the mirror keeps them with their images, while there is room."""

import re
import shutil
from collections.abc import Iterator
from contextlib import closing

import pytest

from app.content.containerd.api import ContainerdApi
from app.doctor.containerd import parse_version
from app.oci.key import Digest
from lab.nodes.command import run
from lab.nodes.containerd import Release
from lab.nodes.holders import wait_until_known
from lab.nodes.http import ask
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import NAME
from lab.waiting import wait_until, wait_until_equal
from tests.integration.doctor_reports import wait_for_faults

_CONTAINERD_METRICS_PORT = 1338


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """Two nodes that discard layers and have small disks, and the node `plain`, which does not."""
    with Lab(release, ("n1", "n2", "plain")) as lab:
        for name in ("n1", "n2"):
            lab.nodes[name].containerd.discard_layers()
            run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=100m", "disk", str(lab.nodes[name].containerd.root))
        with lab.nodes["plain"].containerd.config.open("a") as config:
            config.write(f'\n[metrics]\n  address = ":{_CONTAINERD_METRICS_PORT}"\n')
        yield lab


@pytest.fixture
def lab(shared_lab: Lab) -> Lab:
    shared_lab.heal()
    shared_lab.start_mirrors()
    return shared_lab


def _push(lab: Lab, name: str, image: Image | None = None) -> Image:
    image = image or Image.of(name, 1000, 2 * MEBIBYTE, 3000)
    lab.upstream.push(image, name, "v1")
    return image


def _pull(node: Node, name: str) -> None:
    """Pull an image, and let containerd delete what nobody keeps."""
    node.pull(f"{name}:v1")
    node.collect_garbage()


def _pull_from(lab: Lab, holder: Node, node: Node, name: str, image: Image) -> None:
    """Like `_pull`, but by digest and without the registry."""
    wait_until_known(*image.digests, holder=holder, at=node)
    lab.pull_from_peers(node, f"{name}@{image.digest}")
    node.collect_garbage()


def _files(node: Node, image: Image) -> list[bool]:
    """Return for the manifest, the config and each layer whether the node has it."""
    return [node.has_file(digest) for digest in image.digests]


def _wait_for_status(node: Node, **wanted: int) -> None:
    wait_until(f"the status has {wanted}", lambda: wanted.items() <= node.rykte.api("status")["store"].items())


def _wait_for_faults(node: Node, *checks: str) -> None:
    wait_until(
        str(checks), lambda: tuple(each["name"] for each in node.rykte.diagnose()["findings"]) == checks, timeout_s=30
    )


def test_pull_from_a_node_that_discards(lab: Lab):
    """Later pulls need no second download, and work without the registry. The layers go with the image."""
    n1, n2, _ = lab.nodes.values()
    image = _push(lab, "kept")
    size = sum(layer.size for layer in image.layers)
    _pull(n1, "kept")
    _wait_for_status(n1, kept_bytes=size, incomplete_images=0)
    _pull_from(lab, n1, n2, "kept", image)
    n1.remove("kept:v1")
    wait_until("no blob is left", lambda: not any(_files(n1, image)))
    _wait_for_status(n1, kept_bytes=0)

    lab.upstream.process.stop()
    _pull_from(lab, n2, n1, "kept", image)
    assert n1.has_whole(image)
    for node in (n1, n2):
        node.remove(f"kept@{image.digest}")
    _wait_for_faults(n1)


def test_shared_layers(lab: Lab):
    """A layer stays as long as one image has it, also if the pull of that image did not download it."""
    node = lab.nodes["n1"]
    first = _push(lab, "first")
    second = _push(lab, "second", Image((*first.layers[:2], *Image.of("second", 1000).layers)))
    _pull(node, "first")
    _pull(node, "second")
    node.remove("first:v1")
    node.collect_garbage()
    assert _files(node, first) == [False, False, True, True, False]
    assert node.has_whole(second)
    node.remove("second:v1")


def test_image_of_another_namespace(lab: Lab):
    """A pull that finds all files downloads nothing. Its layers stay when the other namespace removes the image."""
    node = lab.nodes["n1"]
    image = _push(lab, "foreign")
    options = ("--hosts-dir", str(node.containerd.certs), "--snapshotter", node.containerd.snapshotter)
    node.containerd.ctr("image", "pull", *options, f"{NAME}/foreign:v1", namespace="other")
    node.rykte.stop()  # so that the collector is surely faster than the mirror
    _pull(node, "foreign")
    lab.start_mirrors()
    _wait_for_status(node, kept_bytes=sum(layer.size for layer in image.layers), incomplete_images=0)
    node.containerd.ctr("image", "remove", "--sync", f"{NAME}/foreign:v1", namespace="other")
    assert node.has_whole(image)
    node.remove("foreign:v1")


def test_small_disk(lab: Lab):
    """Kept layers make way for a pull that needs their room, and for other files. The doctor says so."""
    node = lab.nodes["n1"]
    disk = node.containerd.root
    # Without the mirror, the second pull fills the disk up to 85 MiB.
    first, second = (_push(lab, name, Image.of(name, size * MEBIBYTE)) for name, size in (("a", 25), ("b", 30)))
    _pull(node, "a")
    assert node.has_whole(first)
    _pull(node, "b")
    assert _files(node, first) == [True, True, False]
    wait_until_equal("the new layer is dropped too", lambda: _files(node, second), [True, True, False])
    node.remove("b:v1")

    third = _push(lab, "c", Image.of("c", 10 * MEBIBYTE))
    _pull(node, "c")
    assert node.has_whole(third)
    (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free - 10 * MEBIBYTE))
    wait_until_equal("the layer makes way for the file", lambda: _files(node, third), [True, True, False])
    (disk / "filler").unlink()
    _wait_for_status(node, kept_bytes=0, dropped_layers=2)
    _wait_for_faults(node, "layers-dropped")
    for name in ("a", "c"):
        node.remove(f"{name}:v1")
    _wait_for_status(node, dropped_layers=0)


def test_cancelled_pull(lab: Lab):
    """After a cancelled pull, no blob is left."""
    node = lab.nodes["n1"]
    image = _push(lab, "cancelled")
    with lab.upstream.refusing(node.namespace, 60, image.layers[-1].digest, kind="wait"):
        pull = node.start_pull("cancelled:v1")
        wait_until("a layer is kept", lambda: node.rykte.api("status")["store"]["kept_bytes"])
        pull.cancel()
        assert not pull.outcome().ok
    wait_until("no blob is left", lambda: node.collect_garbage() or not any(_files(node, image)))


def test_mirror_starts_during_a_pull(lab: Lab):
    """A mirror that has seen no request of a pull keeps its layers too."""
    node = lab.nodes["n1"]
    image = _push(lab, "running")
    node.rykte.stop()
    with lab.upstream.refusing(node.namespace, 60, image.layers[-1].digest, kind="wait"):
        pull = node.start_pull("running:v1")
        wait_until("the first layer is there", lambda: node.has_file(image.layers[0].digest))
        lab.start_mirrors()
        wait_until("it is kept", lambda: node.rykte.api("status")["store"]["kept_bytes"])
    node.finish_pull(pull)  # it may have failed, since the registry has closed the connection
    _pull(node, "running")
    assert node.has_whole(image)
    node.remove("running:v1")


def test_settings_that_the_doctor_reads(lab: Lab, release: Release):
    """The list in `config_path` is no fault on a node that discards. All but containerd 2.0 to 2.3 report that."""
    node = lab.nodes["n1"]
    is_reported = not (2, 0) <= parse_version(release.check()) < (2, 4)
    options = (
        *("--api", "http://127.0.0.1:1", "--containerd-socket", node.containerd.socket),
        *("--containerd-config", "/nonexistent" if is_reported else node.containerd.config),
    )
    wait_for_faults(lambda: node.rykte.doctor(*options)[1], "node-unreachable")


def test_no_links_to_change(lab: Lab):
    """The client sends no update without a mask, after which containerd would delete the config and the snapshots."""
    node = lab.nodes["n1"]
    image = _push(lab, "masked")
    _pull(node, "masked")
    with closing(ContainerdApi(node.containerd.socket, "k8s.io")) as api:
        api.link(Digest.parse(image.digest))
    node.collect_garbage()
    assert node.has_whole(image)
    node.remove("masked:v1")


def test_node_that_does_not_discard(lab: Lab):
    """If containerd keeps the layers itself, the mirror writes only the confirmations of tags."""
    node = lab.nodes["plain"]
    for name in ("plain-1", "plain-2"):
        image = _push(lab, name)
        node.pull(f"{name}:v1")
        wait_until_known(*image.digests, holder=node, at=lab.nodes["n1"])
    metrics = ask(node.namespace, _CONTAINERD_METRICS_PORT, "GET", "/v1/metrics").body.decode()
    counters = re.findall(
        r'^grpc_server_started_total{grpc_method="(\w+)",grpc_service="containerd.* [1-9]', metrics, re.M
    )
    reads = {"Info", "List", "ListResources", "ListStatuses", "Get", "Read", "Subscribe", "Version", "Plugins"}
    assert {"Info"} <= set(counters) <= {*reads, "Update"}
    assert set(re.findall(r"rykte\.(\w+)", node.containerd.ctr("content", "list"))) <= {"confirmed"}
    _wait_for_status(node, kept_bytes=0, incomplete_images=0)


def test_turned_off(lab: Lab):
    """Without the option, kept layers are deleted and new ones are not kept. The status and the doctor say so."""
    node = lab.nodes["n2"]
    before, after = _push(lab, "before"), _push(lab, "after")
    _pull(node, "before")
    node.rykte.stop()
    node.rykte.options = ("--keep-layers", "false")
    try:
        lab.start_mirrors()
        wait_until_equal("only the layers are deleted", lambda: _files(node, before), [True, True, False, False, False])
        _pull(node, "after")
        assert _files(node, after) == [True, True, False, False, False]
        _wait_for_status(node, kept_bytes=0, incomplete_images=2)
        _wait_for_faults(node, "layers-discarded")
    finally:
        node.rykte.stop()
        node.rykte.options = ()
