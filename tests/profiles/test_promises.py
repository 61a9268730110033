"""Rykte keeps its promises on the nodes of each Kubernetes distribution.

Whether the mirror works depends on how a distribution sets its nodes up: one lets containerd delete layers after
unpacking them, and another writes hosts.toml itself. A *profile* in `lab/profiles` describes such a set-up.

For each profile, the chart is installed on two nodes with real containerds, and the test plays the kubelet. The
`HOLDER` gets images from the registry, and the `PULLER` should get them from the holder. There are two registries with
the same images: a public one, and a company's, which needs a login.

The nodes take a while to set up, so one test goes through all promises. Begin with that test, at the end of the file.
Each promise has a section with its steps, so the function in a traceback tells you which promise is broken.
"""

import json
import shutil
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from app.content.containerd.api import ContainerdApi
from app.doctor.diagnosis import FAULTS, Severity
from app.node.node import MAX_DIAGNOSIS_AGE_S
from app.oci.key import Digest
from lab.images import build_image, tar_layer
from lab.nodes.command import run
from lab.nodes.cri import Call
from lab.nodes.holders import wait_until_granted
from lab.nodes.image import MEBIBYTE, Image
from lab.nodes.node import Node
from lab.nodes.upstream import LOGIN
from lab.profiles.profile import PROFILES
from lab.waiting import wait_until, wait_until_equal
from tests.file_snapshots import CA_FILE, FileState
from tests.profiles.containers import container_environment
from tests.profiles.installation import COMPANY_PORT, COMPANY_REGISTRY, PUBLIC_PORT, PUBLIC_REGISTRY, Installation

HOLDER = "n1"
PULLER = "n2"
#: The kubelet's pause after the first failed attempt of a pull.
BACK_OFF_S = 10
#: Nothing listens on this port, so a connection that is redirected to it is refused.
CLOSED_PORT = 1
#: A profile lists its known shortcomings in `limits`. This one means that the kubelet lets the disk get so full that
#: the mirror gives up the layers that it keeps for other nodes.
LAYERS_DROPPED = "layers-dropped"
#: Of the files that these pulls download, only a layer is larger than this.
MAX_METADATA_BYTES = 100_000


@pytest.fixture(params=PROFILES)
def cluster(request: pytest.FixtureRequest) -> Iterator[Installation]:
    """The two nodes of one profile. Nothing runs yet."""
    with Installation(request.param) as installation:
        yield installation


def push_new_image(cluster: Installation, repository: str, *, variant: str = "", size: int = 20_000) -> Image:
    """Let the tag `v1` point to a new image, in both registries. Another `variant` gives another image."""
    image = Image.of(f"{repository} {variant}", size)
    cluster.upstream.push(image, repository, "v1")
    return image


def start_pull(node: Node, name: str, *, company_login: str = LOGIN) -> Call:
    login = company_login if name.startswith(COMPANY_REGISTRY) else ""
    timeout_s = 120
    return Call(node.containerd.socket, "PullImage", name, timeout_s, login)


def assert_pull_gives(node: Node, name: str, image: Image) -> None:
    """Pull the name, and assert that containerd now has this image under it."""
    outcome = start_pull(node, name).outcome()
    assert outcome.ok, outcome.message

    with closing(ContainerdApi(node.containerd.socket, "k8s.io")) as api:
        assert [str(record.target.digest) for record in api.images() if record.name == name] == [image.digest]


def give_to_holder(cluster: Installation, name: str, image: Image) -> None:
    """Let the holder pull an image, and wait until the puller knows about the name and all blobs."""
    holder = cluster.nodes[HOLDER]
    assert_pull_gives(holder, name, image)

    # Even if containerd discards layers, the mirror keeps them.
    holder.collect_garbage()
    assert holder.has_whole(image)

    repository = name.rpartition(":")[0]
    references = [name, *(f"{repository}@{digest}" for digest in image.digests)]

    def unknown_references() -> list[str]:
        mirror_of_puller = cluster.nodes[PULLER].rykte
        return [reference for reference in references if HOLDER not in mirror_of_puller.holders(reference)]

    wait_until_equal(f"the parts of {name} whose holder the puller does not know", unknown_references, [])


# --- Before the install


def pull_rykte_image_on_each_node(cluster: Installation) -> Image:
    """Before the install, each node pulls the pod's image. That also shows whether its containerd discards layers."""
    image = push_new_image(cluster, "rykte")
    for node in cluster.nodes.values():
        assert_pull_gives(node, f"{PUBLIC_REGISTRY}/rykte:v1", image)

    holder = cluster.nodes[HOLDER]
    holder.collect_garbage()
    has_discarded_layers = not holder.has_whole(image)
    assert has_discarded_layers == cluster.profile.discards_layers
    return image


def import_an_outdated_archive(cluster: Installation) -> dict[str, Image]:
    """If the distribution imports archives, the puller imports an old image for a tag that the holder has pulled.

    Returns {name: current image}, which `assert_pulls_work_in_an_outage` pulls later. The import is more
    recent than the pull, but the puller must still get the holder's image then.
    """
    if not cluster.profile.imports_archives:
        return {}

    name = f"{PUBLIC_REGISTRY}/preloaded:v1"
    current_image = push_new_image(cluster, "preloaded")
    assert_pull_gives(cluster.nodes[HOLDER], name, current_image)
    cluster.nodes[PULLER].containerd.import_as_k3s(name, build_image([tar_layer({"data": b"old"})]))
    return {name: current_image}


# --- Promise 1: a node copies a layer even while the other node is still downloading it


def wait_until_downloading(node: Node) -> None:
    wait_until(
        f"{node.name} has downloaded more than a manifest or a config could have",
        lambda: [file.stat().st_size for file in node.containerd.content.glob("ingest/*/data")],
        satisfies=lambda sizes: any(size > MAX_METADATA_BYTES for size in sizes),
        timeout_s=20,
    )


def assert_running_download_is_shared(cluster: Installation) -> None:
    image = push_new_image(cluster, "shared", size=12 * MEBIBYTE)

    # The registry is slow until both nodes have begun, so the holder can't have finished by then.
    cluster.upstream.namespace.slow_down(megabit_per_s=4)
    pulls = []
    for node in (cluster.nodes[HOLDER], cluster.nodes[PULLER]):
        pulls.append(start_pull(node, f"{PUBLIC_REGISTRY}/shared:v1"))
        wait_until_downloading(node)
    cluster.upstream.namespace.full_speed()

    error_messages = [pull.outcome().message for pull in pulls]
    assert error_messages == ["", ""]  # a pull that succeeds has no message
    for node in cluster.nodes.values():
        assert node.has_whole(image)
    # The holder counts bytes as `growing` if it has sent them from a file that containerd was still writing.
    assert cluster.nodes[HOLDER].rykte.read_metric("rykte_sent_bytes_total", source="growing")


# --- Promise 2: many pods that start at once all get the right image


def assert_parallel_pulls_get_the_right_images(cluster: Installation) -> None:
    """The puller makes as many pulls at once as its kubelet allows. The images are easy to confuse."""
    puller = cluster.nodes[PULLER]
    prefix = f"{COMPANY_REGISTRY}/busy"
    # The holder has an older image for the tag `web:v1`.
    give_to_holder(cluster, f"{prefix}/web:v1", push_new_image(cluster, "busy/web", variant="old"))

    # All images have the same base, two are in the same repository, and one is pulled under two tags.
    base_layers = Image.of("base", 200_000).layers
    image_by_name = {}
    for reference in ("web:v1", "web:v2", "api:v1", "db:v1", "cache:v1"):
        repository, _, tag = reference.partition(":")
        image = Image(base_layers + Image.of(reference, 20_000).layers)
        cluster.upstream.push(image, f"busy/{repository}", tag, "latest")
        image_by_name[f"{prefix}/{reference}"] = image

    # There is a pod for each image, a second replica of `web:v1`, and a pod with `api:latest`. Each push has also set
    # the tag `latest`, so that name means the same image as `api:v1`.
    pulled_names = [*image_by_name, f"{prefix}/web:v1", f"{prefix}/api:latest"]
    image_by_name[f"{prefix}/api:latest"] = image_by_name[f"{prefix}/api:v1"]

    limit = cluster.profile.max_parallel_pulls
    with ThreadPoolExecutor(len(pulled_names) if limit == "unlimited" else limit) as kubelet:
        outcomes = list(kubelet.map(lambda name: start_pull(puller, name).outcome(), pulled_names))

    expected_ids = [image_by_name[name].config.digest for name in pulled_names]
    assert [outcome.image_id for outcome in outcomes] == expected_ids, outcomes
    assert_mirror_lists_these_pulls(puller, image_by_name)


def assert_mirror_lists_these_pulls(node: Node, image_by_name: dict[str, Image]) -> None:
    """Each image is listed as done, under one of its own names. Other pulls from `busy/` are not listed."""
    wait_until_equal("the running pulls", lambda: node.rykte.api("pulls")["running"], [], timeout_s=20)
    listed_pulls = [pull for pull in node.rykte.api("pulls")["finished"] if "/busy/" in pull["image"]]

    assert {pull["state"] for pull in listed_pulls} == {"done"}
    assert {pull["digest"] for pull in listed_pulls} == {image.digest for image in image_by_name.values()}
    for pull in listed_pulls:
        assert pull["image"] in image_by_name
        assert pull["digest"] == image_by_name[pull["image"]].digest
    assert not node.rykte.read_metric("rykte_pulls_total", outcome="failed")


# --- Promise 3: a node serves its layers until its disk is as full as the kubelet allows


def fill_disk_almost_to_image_gc(cluster: Installation, node: Node) -> None:
    """Fill the disk as old images do, to 2 % below the point at which the kubelet removes them."""
    mirror_container = cluster.mirror_pod["containers"][0]
    min_free_percent = int(container_environment(node, mirror_container)["RYKTE_MIN_FREE_DISK"])
    assert min_free_percent >= cluster.profile.eviction_free_percent, "kept layers must not cause evictions"

    usage = shutil.disk_usage(node.containerd.root)
    wanted_used_bytes = usage.total * (cluster.profile.image_gc_used_percent - 2) // 100
    run("fallocate", "--length", str(wanted_used_bytes - usage.used), str(node.containerd.root / "old-images"))


def fill_the_disks_unless_that_drops_layers(cluster: Installation) -> None:
    """The following steps then show that the nodes still share layers."""
    if LAYERS_DROPPED not in cluster.profile.limits:
        for node in cluster.nodes.values():
            fill_disk_almost_to_image_gc(cluster, node)


# --- Promise 4: layers come from the holder, but a tag that moves leads to the new image


def assert_puller_uses_holder_and_follows_tag(cluster: Installation, registry: str) -> None:
    puller = cluster.nodes[PULLER]
    name = f"{registry}/app:v1"
    old_image = push_new_image(cluster, "app", variant=f"{registry} old")
    give_to_holder(cluster, name, old_image)

    # The registry loses the layers, so they can only come from the holder.
    cluster.upstream.remove_from_repository("app", [Digest.parse(layer.digest) for layer in old_image.layers])
    assert_pull_gives(puller, name, old_image)

    # The tag moves to an image that no node has.
    new_image = push_new_image(cluster, "app", variant=f"{registry} new")
    assert_pull_gives(puller, name, new_image)


# --- Promise 5: pulls work while the registries are down, but a wrong password fails while they are up


def give_holder_an_image_of_each_registry(cluster: Installation) -> dict[str, Image]:
    images = {}
    for registry in (PUBLIC_REGISTRY, COMPANY_REGISTRY):
        name = f"{registry}/needed:v1"
        images[name] = push_new_image(cluster, "needed", variant=name)
        give_to_holder(cluster, name, images[name])
        wait_until_granted(images[name].digest, holder=cluster.nodes[HOLDER])
    return images


def assert_wrong_password_is_refused(cluster: Installation, name: str) -> None:
    """The holder has the image. In an outage a retry could get it, so the kubelet's retry must fail here too."""
    puller = cluster.nodes[PULLER]
    assert not start_pull(puller, name, company_login="puller:wrong").outcome().ok
    time.sleep(BACK_OFF_S)
    assert not start_pull(puller, name, company_login="puller:wrong").outcome().ok


def assert_pulls_work_in_an_outage(cluster: Installation, held_images: dict[str, Image]) -> None:
    puller = cluster.nodes[PULLER]
    for port in (PUBLIC_PORT, COMPANY_PORT):
        cluster.upstream.namespace.redirect(port, CLOSED_PORT)

    # The pod's container `watch-hosts` writes a hosts.toml that names the mirror before the registry and again after
    # it. So when the registry fails, containerd comes back to the mirror, and the first attempt works.
    # A distribution that writes hosts.toml itself names the mirror only once, so a pull needs a second attempt.
    container_names = [container["name"] for container in cluster.mirror_pod["containers"]]
    if "watch-hosts" not in container_names:
        for name in held_images:
            assert not start_pull(puller, name).outcome().ok
        time.sleep(BACK_OFF_S)

    with ThreadPoolExecutor() as kubelet:
        pulls = [kubelet.submit(assert_pull_gives, puller, name, image) for name, image in held_images.items()]
    for pull in pulls:
        pull.result()  # raises if the pull has failed

    cluster.upstream.namespace.restore_connectivity()
    wait_until(
        "the mirror has seen the end of the outage",
        lambda: puller.rykte.api("status")["registries"],
        satisfies=lambda states: "down" not in states.values(),
        timeout_s=40,
    )


# --- Promise 6: `helm test` reports the profile's known shortcomings, and nothing else
#
# `helm test` runs `rykte doctor`, which inspects each node and reports each problem as a named *finding*. The keys of a
# profile's `limits` are the findings to expect.


def assert_helm_test_finds_only(cluster: Installation, expected_findings: Collection[str]) -> None:
    results = cluster.helm_test()
    reports = json.loads(results["doctor"].stdout)["nodes"]

    skipped_checks = {report["node"]: report["skipped"] for report in reports}
    assert skipped_checks == {HOLDER: [], PULLER: []}
    assert {finding["name"] for report in reports for finding in report["findings"]} == set(expected_findings)

    # A mere notice does not fail the doctor.
    should_fail = any(FAULTS[name].severity != Severity.NOTICE for name in expected_findings)
    has_failed = results["doctor"].returncode != 0
    assert has_failed == should_fail
    assert results["explain"].returncode == 0


def assert_helm_test_finds_only_known_shortcomings(cluster: Installation) -> None:
    limits = cluster.profile.limits.keys()
    assert_helm_test_finds_only(cluster, limits - {LAYERS_DROPPED})

    # For such a profile, promise 3 has left the disks empty. The finding must appear once a disk is full.
    if LAYERS_DROPPED in limits:
        holder = cluster.nodes[HOLDER]
        fill_disk_almost_to_image_gc(cluster, holder)
        wait_until(
            "the holder has dropped layers",
            lambda: holder.rykte.api("status")["store"],
            satisfies=lambda store: store["dropped_layers"],
            timeout_s=20,
        )
        time.sleep(MAX_DIAGNOSIS_AGE_S)  # until then, the node repeats its last diagnosis
        assert_helm_test_finds_only(cluster, limits)


# --- Promise 7: an uninstall restores the nodes' files, and leaves only the CA's certificate


def assert_only_the_ca_file_is_new(cluster: Installation, original_files: dict[Path, FileState]) -> None:
    files = cluster.snapshot_writable_host_paths()
    certs_dirs = [path for path in original_files if path.parent not in original_files]
    for certs_dir in certs_dirs:
        del files[certs_dir / CA_FILE]

    assert files == original_files


# --- The test


def test_the_promises_hold_from_install_to_uninstall(cluster: Installation) -> None:
    cluster.boot()
    rykte_image = pull_rykte_image_on_each_node(cluster)
    held_images = import_an_outdated_archive(cluster)
    original_files = cluster.snapshot_writable_host_paths()
    cluster.install()

    assert_running_download_is_shared(cluster)
    assert_parallel_pulls_get_the_right_images(cluster)

    fill_the_disks_unless_that_drops_layers(cluster)
    assert_puller_uses_holder_and_follows_tag(cluster, PUBLIC_REGISTRY)
    assert_puller_uses_holder_and_follows_tag(cluster, COMPANY_REGISTRY)

    held_images |= give_holder_an_image_of_each_registry(cluster)
    assert_wrong_password_is_refused(cluster, f"{COMPANY_REGISTRY}/needed:v1")
    assert_pulls_work_in_an_outage(cluster, held_images)

    assert_helm_test_finds_only_known_shortcomings(cluster)
    # No container has crashed along the way.
    assert [name for name, process in cluster.containers.items() if not process.is_running()] == []

    # The pods restore the files when they stop, so Helm's uninstall hook finds nothing left to change.
    cluster.stop_pods()
    assert_only_the_ca_file_is_new(cluster, original_files)
    cluster.run_uninstall_hook()
    assert_only_the_ca_file_is_new(cluster, original_files)

    # Without Rykte, the node pulls from both registries as before.
    for registry in (PUBLIC_REGISTRY, COMPANY_REGISTRY):
        assert_pull_gives(cluster.nodes[PULLER], f"{registry}/rykte:v1", rykte_image)
