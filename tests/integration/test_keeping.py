"""On a node whose containerd discards layers, as on EKS, the mirror keeps them while the disk has room.

Each node's mirror serves the layers in containerd's content store to its peers. But with `discard_unpacked_layers`,
containerd deletes a layer's file as soon as it has unpacked the layer, so peers would get nothing. The mirror therefore
*keeps* the layer: it puts a label on the image's manifest, which containerd's garbage collector follows. When the disk
gets full, the mirror *drops* kept layers again, by removing such labels.

The nodes n1 and n2 have real containerds that discard layers, each on a disk of 100 MiB. A test's image has three
layers by default. The mirror's status counts `kept_bytes`, `dropped_layers`, and `incomplete_images`, which lack a
layer. The tests share their nodes and compare these totals exactly, so each test removes its images.
"""

import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, closing
from typing import Any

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
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until, wait_until_equal
from tests.integration.doctor_reports import wait_for_faults

CONTAINERD_METRICS_PORT = 1338
DISK_MIB = 100
#: What `stored_parts` returns for an image whose layers are all gone.
WITHOUT_LAYERS = {"manifest", "config"}


@pytest.fixture(scope="module")
def shared_lab(release: Release) -> Iterator[Lab]:
    """The nodes n1 and n2 discard layers and have small disks. The node `plain` has neither, but serves metrics."""
    with Lab(release, ("n1", "n2", "plain")) as lab:
        for name in ("n1", "n2"):
            containerd = lab.nodes[name].containerd
            containerd.configure_discarding()
            run("mount", "--mkdir", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "disk", str(containerd.root))
        with lab.nodes["plain"].containerd.config.open("a") as config:
            config.write(f'\n[metrics]\n  address = ":{CONTAINERD_METRICS_PORT}"\n')
        yield lab


@pytest.fixture
def lab(shared_lab: Lab) -> Lab:
    """All programs run."""
    shared_lab.repair_and_start()
    shared_lab.start_mirrors()
    return shared_lab


def push_new_image(lab: Lab, repository: str, layer_sizes: Sequence[int] = (1000, 2 * MEBIBYTE, 3000)) -> Image:
    image = Image.of(repository, *layer_sizes)
    lab.upstream.push(image, repository, "v1")
    return image


def pull_and_collect_garbage(node: Node, repository: str) -> None:
    """Pull an image, and let containerd delete each layer that the mirror does not keep."""
    node.pull(f"{repository}:v1")
    node.collect_garbage()


def pull_from_peer_and_collect_garbage(lab: Lab, repository: str, image: Image, *, holder: Node, puller: Node) -> None:
    """Pull by digest, while the registry is stopped."""
    wait_until_known(*image.digests, holder=holder, at=puller)
    lab.pull_from_peers(puller, f"{repository}@{image.digest}")
    puller.collect_garbage()


def stored_parts(node: Node, image: Image) -> set[str]:
    """Return those of `manifest`, `config`, `layer 0`, `layer 1` and so on whose file the node has."""
    digest_by_part = {"manifest": image.digest, "config": image.config.digest}
    digest_by_part |= {f"layer {number}": layer.digest for number, layer in enumerate(image.layers)}
    return {part for part, digest in digest_by_part.items() if node.has_file(digest)}


def wait_for_stored_parts(node: Node, image: Image, expected: set[str]) -> None:
    wait_until_equal(f"the image's files on {node.name}", lambda: stored_parts(node, image), expected)


def layer_bytes(image: Image) -> int:
    return sum(layer.size for layer in image.layers)


def store_status(node: Node) -> Any:
    return node.rykte.api("status")["store"]


def wait_for_store_status(node: Node, **expected: int) -> None:
    wait_until(
        f"the status of {node.name}'s store has {expected}",
        lambda: store_status(node),
        satisfies=lambda status: expected.items() <= status.items(),
    )


def wait_until_a_layer_is_kept(node: Node) -> None:
    wait_until("a layer is kept", lambda: store_status(node), satisfies=lambda status: status["kept_bytes"])


def wait_for_findings(node: Node, expected: list[str]) -> None:
    """Wait until `rykte doctor`, which checks a node, has exactly these findings. Ignore the topics that it skips."""
    wait_until_equal(
        "the doctor's findings",
        lambda: [finding["name"] for finding in node.rykte.diagnose()["findings"]],
        expected,
        timeout_s=30,
    )


def last_layer_delayed(lab: Lab, node: Node, image: Image) -> AbstractContextManager[None]:
    """Let the node's pull hang: the registry sends the last layer only after a minute."""
    return lab.upstream.delaying_responses(node.namespace, delay_s=60, path=image.layers[-1].digest)


# A layer stays as long as an image needs it, and as long as the disk has room.


def test_layers_are_kept_for_peers_until_their_image_is_removed(lab: Lab) -> None:
    n1, n2, _ = lab.nodes.values()
    image = push_new_image(lab, "kept")

    # n1 keeps the layers that it gets from the registry, and serves them to n2.
    pull_and_collect_garbage(n1, "kept")
    wait_for_store_status(n1, kept_bytes=layer_bytes(image), incomplete_images=0)
    pull_from_peer_and_collect_garbage(lab, "kept", image, holder=n1, puller=n2)

    # The layers go with the image.
    n1.remove("kept:v1")
    wait_for_stored_parts(n1, image, set())
    wait_for_store_status(n1, kept_bytes=0)

    # n2 has kept the layers that it got from a peer.
    lab.upstream.process.stop()
    pull_from_peer_and_collect_garbage(lab, "kept", image, holder=n2, puller=n1)
    assert n1.has_whole(image)

    for node in (n1, n2):
        node.remove(f"kept@{image.digest}")
    wait_for_findings(n1, ["registry-down"])  # the last pull has proved that


def test_a_shared_layer_stays_until_its_last_image_is_removed(lab: Lab) -> None:
    node = lab.nodes["n1"]
    first = push_new_image(lab, "first")
    # The second image shares two layers with the first, so its own pull does not download them.
    second = Image((first.layers[0], first.layers[1], *Image.of("second", 1000).layers))
    lab.upstream.push(second, "second", "v1")
    pull_and_collect_garbage(node, "first")
    pull_and_collect_garbage(node, "second")

    node.remove("first:v1")
    node.collect_garbage()

    assert stored_parts(node, first) == {"layer 0", "layer 1"}
    assert node.has_whole(second)
    node.remove("second:v1")


def test_layers_that_another_namespace_has_downloaded_are_kept_too(lab: Lab) -> None:
    """containerd's namespaces share their files, so our pull finds all layers, and downloads nothing."""
    node = lab.nodes["n1"]
    image = push_new_image(lab, "foreign")
    options = ("--hosts-dir", str(node.containerd.certs_dir), "--snapshotter", node.containerd.snapshotter)
    node.containerd.ctr("image", "pull", *options, f"{REGISTRY}/foreign:v1", containerd_namespace="other")

    node.rykte.stop()  # so that the garbage collector is surely faster than the mirror
    pull_and_collect_garbage(node, "foreign")
    lab.start_mirrors()

    wait_for_store_status(node, kept_bytes=layer_bytes(image), incomplete_images=0)
    node.containerd.ctr("image", "remove", "--sync", f"{REGISTRY}/foreign:v1", containerd_namespace="other")
    assert node.has_whole(image)
    node.remove("foreign:v1")


def test_kept_layers_are_dropped_when_the_disk_gets_full(lab: Lab) -> None:
    node = lab.nodes["n1"]
    first = push_new_image(lab, "a", layer_sizes=[25 * MEBIBYTE])
    second = push_new_image(lab, "b", layer_sizes=[30 * MEBIBYTE])
    pull_and_collect_garbage(node, "a")
    assert node.has_whole(first)

    # A pull needs the room. Even without kept layers, it fills 85 of the 100 MiB: 25 + 30 unpacked, and 30 downloaded.
    pull_and_collect_garbage(node, "b")
    assert stored_parts(node, first) == WITHOUT_LAYERS
    wait_for_stored_parts(node, second, WITHOUT_LAYERS)
    node.remove("b:v1")

    # Another program needs the room.
    third = push_new_image(lab, "c", layer_sizes=[10 * MEBIBYTE])
    pull_and_collect_garbage(node, "c")
    assert node.has_whole(third)
    disk = node.containerd.root
    (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free - 10 * MEBIBYTE))  # leaves a tenth free
    wait_for_stored_parts(node, third, WITHOUT_LAYERS)
    (disk / "filler").unlink()

    # The dropped layers of a and c are reported as long as these images exist.
    wait_for_store_status(node, kept_bytes=0, dropped_layers=2)
    wait_for_findings(node, ["layers-dropped"])
    node.remove("a:v1")
    node.remove("c:v1")
    wait_for_store_status(node, dropped_layers=0)


# The mirror keeps layers already while their pull is running.


def test_a_cancelled_pull_leaves_no_kept_layer(lab: Lab) -> None:
    node = lab.nodes["n1"]
    image = push_new_image(lab, "cancelled")

    with last_layer_delayed(lab, node, image):
        pull = node.start_pull("cancelled:v1")
        wait_until_a_layer_is_kept(node)
        pull.cancel()
        assert not pull.outcome().ok

    def parts_after_garbage_collection() -> set[str]:
        node.collect_garbage()
        return stored_parts(node, image)

    wait_until_equal("the image's files", parts_after_garbage_collection, set())


def test_a_mirror_that_starts_during_a_pull_keeps_its_layers(lab: Lab) -> None:
    node = lab.nodes["n1"]
    image = push_new_image(lab, "running")
    node.rykte.stop()

    with last_layer_delayed(lab, node, image):
        pull = node.start_pull("running:v1")
        wait_until("the first layer is there", lambda: node.has_file(image.layers[0].digest))
        lab.start_mirrors()
        wait_until_a_layer_is_kept(node)
    # The end of the delay closes the connection to the registry, so the pull may need a second attempt.
    node.finish_pull(pull)
    pull_and_collect_garbage(node, "running")

    assert node.has_whole(image)
    node.remove("running:v1")


# Keeping has no side effects, and can be switched off.


def test_a_list_in_config_path_is_no_fault_on_a_node_that_discards(lab: Lab, release: Release) -> None:
    """The lab's discarding containerds have a list of directories as their `config_path`.

    Some containerds can't read such a list, but one that discards layers can. The doctor must find that out itself.
    """
    node = lab.nodes["n1"]
    # Only containerd 2.0 to 2.3 don't report their settings. All others must work without the file.
    needs_config_file = (2, 0) <= parse_version(release.verified_version()) < (2, 4)
    config_file = node.containerd.config if needs_config_file else "/nonexistent"
    without_mirror = ("--api", "http://127.0.0.1:1")

    def run_doctor() -> Any:
        _exit_code, report = node.rykte.doctor(
            *without_mirror, "--containerd-socket", node.containerd.socket, "--containerd-config", config_file
        )
        return report

    # The only fault is that the doctor can't reach the mirror, which `without_mirror` has caused on purpose.
    wait_for_faults(run_doctor, "node-unreachable")


def test_an_empty_change_of_a_manifests_labels_removes_nothing(lab: Lab) -> None:
    """An update that names no label replaces all labels. containerd would then delete the config and the snapshots."""
    node = lab.nodes["n1"]
    image = push_new_image(lab, "masked")
    pull_and_collect_garbage(node, "masked")

    with closing(ContainerdApi(node.containerd.socket, "k8s.io")) as api:
        # `link` is the call by which the mirror changes the labels. Here it names no layer at all.
        api.link(Digest.parse(image.digest), keep=(), drop=(), forget=())
    node.collect_garbage()

    assert node.has_whole(image)
    node.remove("masked:v1")


def called_api_methods(node: Node) -> set[str]:
    """Return the methods of containerd's own API that were called at least once, according to its metrics."""
    metrics = ask(node.namespace, CONTAINERD_METRICS_PORT, "GET", "/v1/metrics").body.decode()
    counter_above_zero = r'^grpc_server_started_total{grpc_method="(\w+)",grpc_service="containerd.* [1-9]'
    return set(re.findall(counter_above_zero, metrics, re.MULTILINE))


def test_no_label_for_keeping_is_written_if_containerd_does_not_discard(lab: Lab) -> None:
    """The mirror's only writes there are the labels of confirmations and grants, which keep no layer."""
    node = lab.nodes["plain"]
    reads = {"Info", "List", "ListResources", "ListStatuses", "Get", "Read", "Subscribe", "Version", "Plugins"}
    # To learn whether an image is public, the mirror makes a transfer, for which it creates and deletes a lease.
    calls_of_a_check = {"Transfer", "Create", "Delete"}

    for repository in ("plain-1", "plain-2"):
        image = push_new_image(lab, repository)
        node.pull(f"{repository}:v1")
        wait_until_known(*image.digests, holder=node, at=lab.nodes["n1"])

    methods = called_api_methods(node)
    assert "Info" in methods  # so the metrics do show the mirror's calls
    assert methods - reads - calls_of_a_check <= {"Update"}
    our_labels = set(re.findall(r"rykte\.(\w+)", node.containerd.ctr("content", "list")))
    assert our_labels <= {"confirmed", "grant"}
    wait_for_store_status(node, kept_bytes=0, incomplete_images=0)


def test_with_keep_layers_off_old_and_new_layers_are_discarded(lab: Lab) -> None:
    node = lab.nodes["n2"]
    old_image = push_new_image(lab, "before")
    new_image = push_new_image(lab, "after")
    pull_and_collect_garbage(node, "before")

    node.rykte.stop()
    node.rykte.options = ("--keep-layers", "false")
    try:
        lab.start_mirrors()
        wait_for_stored_parts(node, old_image, WITHOUT_LAYERS)

        pull_and_collect_garbage(node, "after")
        assert stored_parts(node, new_image) == WITHOUT_LAYERS
        wait_for_store_status(node, kept_bytes=0, incomplete_images=2)
        wait_for_findings(node, ["layers-discarded"])
    finally:
        node.rykte.stop()
        node.rykte.options = ()
