"""A kubeadm cluster that reaches no registry, run as docs/how-to/air-gap.md says, from the install to the uninstall.

The tests build on each other. Only one of the two nodes imports the workload, so the other must get it from its peer.
"""

import json
import tarfile
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import pytest

from lab.built_image import BuiltImage, build_image
from lab.docs.blocks import shell_blocks
from lab.images import OCI_CONFIG, TestBlob, TestImage, build_manifest, write_archive
from lab.kubernetes.api import CORE
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM
from lab.kubernetes.helm import CHART
from lab.kubernetes.images import data_image, pause_image
from lab.kubernetes.node import Node
from lab.kubernetes.release import Release
from lab.waiting import wait_until
from tests.e2e.test_cluster import assert_nothing_is_left, files, wait_for_pull_error
from tests.e2e.test_day_two import error_of

pytestmark = pytest.mark.timeout(900)  # the first test also waits for the cluster and the image

PAGE = "docs/how-to/air-gap.md"
#: The importer's kubelet deletes unused images, so that node is not the control plane.
PULLER, IMPORTER = "n1", "n2"
#: The names that the page uses.
APP, RYKTE = "registry.example/app:1", "site.example/rykte"
OLD_VERSION, NEW_VERSION = "1.0", "2.0"


def image_of(config: Mapping[str, Any], layers: Sequence[TestBlob]) -> TestImage:
    config_blob = TestBlob(json.dumps(config).encode(), OCI_CONFIG)
    manifest = build_manifest(config_blob, layers)
    blobs = {blob.digest: blob for blob in (manifest, config_blob, *layers)}
    return TestImage(manifest, (manifest,), (config_blob,), tuple(layers), blobs)


def app_built_on(day: str) -> TestImage:
    image = pause_image(day.encode())
    return image_of({**json.loads(image.config.content), "created": f"{day}T00:00:00Z"}, image.layers)


def rykte_archive(built: BuiltImage, version: str) -> bytes:
    """Return an archive of Rykte's image, with a top layer that only this version has."""
    layers = []
    with tarfile.open(built.archive) as archive:
        for descriptor in built.manifest["layers"]:
            file = archive.extractfile(f"./blobs/{descriptor['digest'].replace(':', '/')}")
            assert file is not None
            layers.append(TestBlob(file.read(), descriptor["mediaType"]))

    top = data_image(version.encode())
    config = built.config
    config["rootfs"]["diff_ids"] += json.loads(top.config.content)["rootfs"]["diff_ids"]
    return write_archive({f"{RYKTE}:{version}": image_of(config, [*layers, *top.layers])})


def paste_on(node: Node, block: str, archives: Mapping[str, bytes] | None = None) -> None:
    """Run a shell block as root on the node, in a directory that has these files."""
    for name, content in (archives or {}).items():
        (node.root / "root" / name).write_bytes(content)
    node.run("bash", "-ec", f"cd /root\n{block}")


def import_rykte(node: Node, built: BuiltImage, version: str) -> None:
    (block,) = shell_blocks(PAGE, "What each node needs", {"TAG": version})
    paste_on(node, block, {"rykte.tar": rykte_archive(built, version)})


def import_image(node: Node, name: str, image: TestImage) -> None:
    (block,) = shell_blocks(PAGE, "Import an image")
    paste_on(node, block, {"app.tar": write_archive({name: image})})


def import_and_pin_app(node: Node, image: TestImage) -> None:
    (pin,) = shell_blocks(PAGE, "Pin an image")
    import_image(node, APP, image)
    paste_on(node, pin)


def wait_for_tag(mirrors: Release, node: str, name: str, image: TestImage) -> None:
    """Wait until the gossip has brought the news of an import to this node."""

    def would_choose_image() -> bool:
        explanation = mirrors.ask(node, f"explain?image={name}")
        if explanation["digest"] != str(image.digest):
            raise LookupError(explanation)  # for the report of a failure
        return True

    wait_until(f"{node} would choose {image.digest} for {name}", would_choose_image, timeout_s=30)


def digest_of_new_pod(cluster: Cluster, node: str, image: str) -> str:
    """Start a pod with the pull policy `Always`, delete it again, and return the digest that it ran."""
    cluster.run_pod("workload", node, image, container={"imagePullPolicy": "Always"})
    try:
        wait_until(f"{image} runs on {node}", partial(cluster.pod_runs, "workload"), timeout_s=30)
        (status,) = cluster.api.get(f"{CORE}/namespaces/default/pods/workload")["status"]["containerStatuses"]
    finally:
        cluster.run("kubectl", "delete", "pod/workload")
    return str(status["imageID"].partition("@")[2])


def upgrade_commands() -> list[str]:
    """Return the pre-pull and the upgrade of upgrade.md."""
    placeholders = {"IMAGE": f"{RYKTE}:{NEW_VERSION}", "TAG": NEW_VERSION}
    return shell_blocks("docs/how-to/upgrade.md", "Upgrade", placeholders)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A cluster whose nodes have the images of Kubernetes, and can get no others."""
    with Cluster((PULLER, IMPORTER), KUBEADM) as cluster:
        cluster.system.namespace.cut()
        cluster.upstream.namespace.cut()
        yield cluster


@pytest.fixture(scope="module")
def built(cluster: Cluster) -> BuiltImage:
    return build_image(cluster.directory)


@pytest.fixture(scope="module")
def certs_before(cluster: Cluster) -> dict[str, object]:
    """The hosts.toml files of each node before the chart was installed."""
    return {name: files(node.certs) for name, node in cluster.nodes.items()}


@pytest.fixture(scope="module")
def mirrors(cluster: Cluster, built: BuiltImage, certs_before: object) -> Release:
    """The chart, installed by the page's commands, which include `helm test`."""
    for node in cluster.nodes.values():
        import_rykte(node, built, OLD_VERSION)

    # The nodes share the machine's disk, however full it is.
    chart = f"{CHART} --set containerd.minFreeDisk=1"
    (install,) = shell_blocks(PAGE, "Install", {"TAG": OLD_VERSION, "CHART": chart})
    cluster.paste(install, directory=cluster.directory)

    release = Release(cluster, built, is_pushed=True)
    wait_until("all mirrors know each other", release.stands, timeout_s=120)
    return release


@pytest.fixture(scope="module")
def old_build() -> TestImage:
    return app_built_on("2024-01-01")


@pytest.fixture(scope="module")
def new_build() -> TestImage:
    return app_built_on("2024-02-01")


def test_a_pod_waits_for_the_import(cluster: Cluster, mirrors: Release, old_build: TestImage) -> None:
    """A pod's events ask for the import. After it, the image runs on a node that has not imported it."""
    cluster.run_pod("early", PULLER, APP)
    wait_for_pull_error(cluster, "early", "424 rykte: no node has delivered this tag; import the image")
    cluster.run("kubectl", "delete", "pod/early")

    import_and_pin_app(cluster.nodes[IMPORTER], old_build)
    wait_for_tag(mirrors, PULLER, APP, old_build)

    assert digest_of_new_pod(cluster, PULLER, APP) == str(old_build.digest)


def test_a_copy_is_completed(cluster: Cluster, mirrors: Release, old_build: TestImage) -> None:
    """The page's command fetches a layer that a node's copy lacks, and the page's checks then pass."""
    check, complete = shell_blocks(PAGE, "Check the copies")
    node = cluster.nodes[PULLER]
    (layer,) = old_build.layers
    node.run("ctr", "--namespace=k8s.io", "content", "delete", str(layer.digest))
    wait_until("containerd has deleted the layer", lambda: not node.has_blob(layer.digest), timeout_s=30)

    paste_on(node, complete)

    assert node.has_blob(layer.digest)
    print(cluster.paste(check))


def test_a_tag_is_replaced(cluster: Cluster, mirrors: Release, new_build: TestImage) -> None:
    """A node that has the old build gets the new one, which its peer has imported under the same tag."""
    import_and_pin_app(cluster.nodes[IMPORTER], new_build)
    wait_for_tag(mirrors, PULLER, APP, new_build)

    assert digest_of_new_pod(cluster, PULLER, APP) == str(new_build.digest)


def test_a_rollback_needs_its_own_tag(
    cluster: Cluster, mirrors: Release, old_build: TestImage, new_build: TestImage
) -> None:
    """An old archive loses under its tag, even on the node that has imported it. It runs under a new tag."""
    (roll_back,) = shell_blocks(PAGE, "Replace an image")

    paste_on(cluster.nodes[IMPORTER], roll_back, {"app-old.tar": write_archive({APP: old_build})})
    wait_for_tag(mirrors, PULLER, f"{APP}-rollback", old_build)

    assert digest_of_new_pod(cluster, PULLER, f"{APP}-rollback") == str(old_build.digest)
    assert digest_of_new_pod(cluster, IMPORTER, APP) == str(new_build.digest)


def test_the_kubelet_spares_a_pinned_image(cluster: Cluster, mirrors: Release, new_build: TestImage) -> None:
    """After a pull with `Always`, the page's pin still holds, but one on the image's own name is as good as none."""
    node = cluster.nodes[IMPORTER]
    unpinned, own_name_pinned = "registry.example/unpinned:1", "registry.example/own-name:1"
    for name in (unpinned, own_name_pinned):
        import_image(node, name, pause_image(name.encode()))
    node.run("ctr", "--namespace=k8s.io", "images", "label", own_name_pinned, "io.cri-containerd.pinned=pinned")
    for name in (APP, own_name_pinned):
        digest_of_new_pod(cluster, IMPORTER, name)

    # The kubelet removes ended containers only every minute, and keeps their images until then.
    wait_until("no container uses the images", lambda: not node.has_containers("workload"), timeout_s=60)

    def image_names() -> set[str]:
        return set(node.run("ctr", "--namespace=k8s.io", "images", "list", "--quiet").split())

    # The old build, which has the tag for the rollback, must have lost its pin to the new one.
    node.collect_images(until=lambda: image_names().isdisjoint({unpinned, own_name_pinned, f"{APP}-rollback"}))

    assert APP in image_names()
    assert [digest for digest in new_build.blobs if not node.has_blob(digest)] == []


def test_an_upgrade_without_the_pre_pull(cluster: Cluster, mirrors: Release, built: BuiltImage) -> None:
    """The node that lacks the new image is locked out. The doctor names the rollback, and that frees the node."""
    _, upgrade = upgrade_commands()
    (roll_back,) = shell_blocks(PAGE, "If a node is locked out")
    import_rykte(cluster.nodes[IMPORTER], built, NEW_VERSION)

    def diagnosis_of_lockout() -> str:
        report = error_of(cluster, "rykte", "doctor")
        if f"error: node-locked-out: {PULLER}" not in report:
            raise LookupError(report)  # for the report of a failure
        return report

    cluster.paste(upgrade)
    print(report := wait_until("the doctor finds the locked-out node", diagnosis_of_lockout, timeout_s=60))
    assert "helm rollback" in report

    cluster.paste(roll_back)
    wait_until("all mirrors are back", mirrors.stands, timeout_s=120)


def test_an_upgrade_with_the_pre_pull(cluster: Cluster, mirrors: Release) -> None:
    """After the pre-pull, each node runs the new image, which only one of them has imported."""
    pre_pull, upgrade = upgrade_commands()
    new_image = f"{RYKTE}:{NEW_VERSION}"
    wait_until(
        "the restarted mirrors have exchanged their filters", partial(mirrors.knows, PULLER, new_image), timeout_s=60
    )

    cluster.paste(pre_pull + upgrade)

    wait_until("all mirrors are upgraded", mirrors.stands, timeout_s=120)
    selector = "--selector=app.kubernetes.io/component=mirror"
    images = mirrors.kubectl("get", "pods", selector, "--output=jsonpath={.items[*].spec.containers[*].image}")
    assert set(images.split()) == {new_image}


def test_the_uninstall(cluster: Cluster, mirrors: Release, certs_before: dict[str, object]) -> None:
    """The uninstall needs no registry either, and leaves certs.d as it was."""
    (uninstall,) = shell_blocks(PAGE, "Uninstall")

    cluster.paste(uninstall)

    assert_nothing_is_left(cluster, certs_before)
