"""Upgrades from the charts and images of earlier releases, and the rollbacks, while all nodes pull from each other.

Each release must use what the other has stored: the key, the Lease by which mirrors find each other, the files in
certs.d, and containerd's labels. 0.1.0-rc.4 has another protocol version, and no TLS. With 0.1.0-rc.5, only containerd
talks to its mirror without TLS.

The commands are those of the docs. Each test goes from the install to the uninstall, since its steps build on each
other.
"""

import re
import time
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from lab.built_image import BuiltImage, build_image
from lab.docs.blocks import shell_blocks
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.helm import set_options
from lab.kubernetes.images import pause_image
from lab.kubernetes.node import Node
from lab.kubernetes.registry import VENDOR_REGISTRY
from lab.kubernetes.release import IMAGE, NAME, NAMESPACE, REPOSITORY, TAG, Release
from lab.nodes.cri import Call
from lab.previous_release import PREVIOUS_PROTOCOL_COMMIT, RC5_COMMIT, export_source
from lab.waiting import wait_until_equal
from tests.e2e.certs_dirs import CertsDirs, assert_uninstall_left_nothing, wait_for_hosts_toml
from tests.e2e.cross_pulls import CrossPulls
from tests.e2e.tenants_pods import assert_pod_is_refused, assert_pod_starts, image_name
from tests.e2e.tenants_registry import REGISTRY, TenantsRegistry, running_registry
from tests.e2e.workloads import create_pull_secret, pull, push_runnable_image, registry_refusing

pytestmark = pytest.mark.timeout(900)  # includes the cluster and the images

NODES = ("n1", "n2")
#: containerd may ask only the mirror, and never a registry.
AIR_GAP = {"containerd.hosts.upstream": False}
#: Two starts of the same pod differ by a few seconds. A pull that has to wait for a poll of `watch-hosts` loses 10 s.
MAX_EXTRA_REFUSAL_S = 4


class OldRelease(NamedTuple):
    chart: Path
    #: The tag of its image in the nodes' registry.
    tag: str


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(NODES) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def built_image(cluster: Cluster) -> BuiltImage:
    return build_image(cluster.directory)


@pytest.fixture(scope="module")
def rykte(cluster: Cluster, built_image: BuiltImage, original_certs_dirs: CertsDirs) -> Release:
    """The release, which is not installed yet."""
    return Release(cluster, built_image)


@pytest.fixture(scope="module")
def rc5(rykte: Release, tmp_path_factory: pytest.TempPathFactory) -> OldRelease:
    return build_old_release(rykte, RC5_COMMIT, tmp_path_factory.mktemp("rc5"))


def build_old_release(rykte: Release, commit: str, source: Path) -> OldRelease:
    export_source(commit, source)
    tag = f"commit-{commit[:8]}"
    rykte.push_image(build_image(source, source=source), tag)
    return OldRelease(source / "helm", tag)


def install_old_release(cluster: Cluster, rykte: Release, old: OldRelease, values: Mapping[str, Any]) -> None:
    lab_values = {
        "image.repository": f"{VENDOR_REGISTRY}/{REPOSITORY}",
        "image.tag": old.tag,
        "containerd.minFreeDisk": 1,  # the nodes share the machine's disk, however full it is
    }
    rykte.ensure_uninstalled()  # creates the namespace
    cluster.helm("install", NAME, str(old.chart), f"--namespace={NAMESPACE}", *set_options({**lab_values, **values}))
    rykte.wait_until_ready()


def roll_back(cluster: Cluster, rykte: Release) -> None:
    cluster.helm("rollback", NAME, f"--namespace={NAMESPACE}")
    rykte.wait_until_ready()


# --- 0.1.0-rc.4


def read_stored_objects(rykte: Release) -> tuple[str, str]:
    """Return the key, and the UID of the Lease."""
    return rykte.read_gossip_keys(), rykte.kubectl("get", "leases", "--output=jsonpath={.items[*].metadata.uid}")


def assert_n2_gets_from_n1(cluster: Cluster, rykte: Release, image: str) -> None:
    bytes_before = rykte.bytes_from_peers("n2")
    with registry_refusing(cluster, NODES):
        pull(cluster.nodes["n2"], image)
    assert rykte.bytes_from_peers("n2") > bytes_before


def test_an_upgrade_and_its_rollback_fail_no_pull_and_lose_nothing(
    cluster: Cluster, rykte: Release, original_certs_dirs: CertsDirs, tmp_path: Path
) -> None:
    rc4 = build_old_release(rykte, PREVIOUS_PROTOCOL_COMMIT, tmp_path)
    install_old_release(cluster, rykte, rc4, {"bootstrap.kind": "lease"})
    wait_until_equal("the key and the Lease exist", lambda: all(read_stored_objects(rykte)), True, timeout_s=60)
    stored = read_stored_objects(rykte)
    from_before = push_runnable_image(cluster, "before").name
    pull(cluster.nodes["n1"], from_before)

    pre_pull, upgrade = shell_blocks("docs/how-to/operate.md", "Upgrade", {"IMAGE": IMAGE, "TAG": TAG})
    with CrossPulls(cluster, "upgrade").running_without_failure():
        cluster.run_shell(pre_pull + upgrade)
        rykte.wait_until_ready()

    assert read_stored_objects(rykte) == stored
    rykte.helm_test()
    rykte.wait_until_granted("n2", from_before)
    assert_n2_gets_from_n1(cluster, rykte, from_before)
    from_between = push_runnable_image(cluster, "between").name
    pull(cluster.nodes["n1"], from_between)

    with CrossPulls(cluster, "rollback").running_without_failure():
        cluster.run_shell(pre_pull.replace(IMAGE, f"{VENDOR_REGISTRY}/{REPOSITORY}:{rc4.tag}"))
        roll_back(cluster, rykte)

    assert read_stored_objects(rykte) == stored
    rykte.wait_until_holder_is_known("n2", from_between)
    assert_n2_gets_from_n1(cluster, rykte, from_between)
    rykte.uninstall()
    assert_uninstall_left_nothing(cluster, original_certs_dirs)


# --- 0.1.0-rc.5


def schemes_of_the_mirror(cluster: Cluster) -> set[str]:
    """Return how the hosts.toml files of all nodes name the mirror: with `http`, `https` or both."""
    files = [file for node in cluster.nodes.values() for file in node.certs_dir.glob("*/hosts.toml")]
    return {scheme for file in files for scheme in re.findall(r"(\w+)://127\.0\.0\.1:", file.read_text())}


@pytest.fixture
def tenants_registry(cluster: Cluster) -> Iterator[TenantsRegistry]:
    """Only the Secret `team` can read the repository `private`."""
    create_pull_secret(cluster, "team", REGISTRY, login="team:password")
    images = {repository: pause_image(repository.encode()) for repository in ("first", "public", "private")}
    registry = TenantsRegistry(images, lambda login, repository: repository != "private" or login == "team:password")
    with running_registry(cluster, registry):
        yield registry


def test_the_upgrade_of_rc5_fails_no_pull_and_its_images_start_in_an_outage(
    cluster: Cluster, rykte: Release, rc5: OldRelease, original_certs_dirs: CertsDirs, tenants_registry: TenantsRegistry
) -> None:
    install_old_release(cluster, rykte, rc5, {})
    for name, node in cluster.nodes.items():
        assert_pod_starts(cluster, name, "first", secret=None)
        wait_for_hosts_toml(node, REGISTRY, timeout_s=60)
    assert_pod_starts(cluster, "n1", "public", secret=None)
    assert_pod_starts(cluster, "n1", "private", secret="team")
    key = rykte.read_gossip_keys()
    pre_pull, upgrade = shell_blocks("docs/how-to/operate.md", "Upgrade", {"IMAGE": IMAGE, "TAG": TAG})

    with CrossPulls(cluster, "rc5").running_without_failure():
        cluster.run_shell(pre_pull + upgrade)
        rykte.wait_until_ready()
        assert schemes_of_the_mirror(cluster) == {"https"}

        roll_back(cluster, rykte)
        assert schemes_of_the_mirror(cluster) == {"http"}

        # Unlike the docs' command, this one also passes on the old chart's defaults, of which some are gone.
        rykte.start_upgrade("--reuse-values", f"--set=image.tag={TAG}")
        rykte.wait_until_ready()
        assert schemes_of_the_mirror(cluster) == {"https"}

        rykte.restart_mirrors()
        assert rykte.read_gossip_keys() == key

        # n1 has pulled these images only with rc.5, and n2 has never had them.
        rykte.wait_until_granted("n2", image_name("public"))
        tenants_registry.is_down = True
        assert_pod_starts(cluster, "n2", "public", secret=None)
        assert_pod_is_refused(cluster, "n2", "private", secret=None)
        assert_pod_starts(cluster, "n2", "private", secret="team")

        rykte.uninstall()

    assert_uninstall_left_nothing(cluster, original_certs_dirs)


def try_pull_and_remove(node: Node, image: str) -> bool:
    has_pulled = node.pull(image).outcome().ok
    Call(node.socket, "RemoveImage", image, timeout_s=30).outcome()
    return has_pulled


def measure_refusal_s(cluster: Cluster, rykte: Release, image: str) -> float:
    """Replace the pod of n2 twice, and return the shorter time for which n2 could not pull this image of n1."""
    try_pull = partial(try_pull_and_remove, cluster.nodes["n2"], image)
    wait_until_equal("n2 can pull", try_pull, True, timeout_s=30)

    refusals_s = []
    for _ in range(2):
        rykte.kubectl("delete", "pod", rykte.ready_pod_on("n2").name, "--wait=false")
        wait_until_equal("n2 can pull while its mirror is gone", try_pull, False, timeout_s=30)
        refused_at = time.monotonic()
        wait_until_equal("n2 can pull through its new mirror", try_pull, True, timeout_s=60)
        refusals_s.append(time.monotonic() - refused_at)
        rykte.wait_until_ready()

    print(f"n2 has refused pulls for {refusals_s} s")
    return min(refusals_s)


def test_in_an_air_gap_no_node_is_locked_out_or_refuses_pulls_longer_than_with_rc5(
    cluster: Cluster, rykte: Release, rc5: OldRelease, built_image: BuiltImage, original_certs_dirs: CertsDirs
) -> None:
    # Before the air gap closes, only n1 gets the workload, and today's image under a tag that n2 has never had.
    install_old_release(cluster, rykte, rc5, {})
    image = push_runnable_image(cluster, "air-gap").name
    pull(cluster.nodes["n1"], image)
    rykte.push_image(built_image, "imported")
    pull(cluster.nodes["n1"], f"{VENDOR_REGISTRY}/{REPOSITORY}:imported")
    cluster.helm("upgrade", NAME, str(rc5.chart), f"--namespace={NAMESPACE}", "--reuse-values", *set_options(AIR_GAP))
    rykte.wait_until_ready()
    old_refusal_s = measure_refusal_s(cluster, rykte, image)

    rykte.start_upgrade("--reset-then-reuse-values", "--set=image.tag=imported")
    rykte.wait_until_ready()
    assert schemes_of_the_mirror(cluster) == {"https"}
    assert measure_refusal_s(cluster, rykte, image) < old_refusal_s + MAX_EXTRA_REFUSAL_S

    # In an air gap, the blocks outlast their pod, so the old release has to replace those with TLS.
    roll_back(cluster, rykte)
    assert schemes_of_the_mirror(cluster) == {"http"}
    rykte.wait_until_holder_is_known("n2", image)
    pull(cluster.nodes["n2"], image)
    rykte.uninstall()
    assert_uninstall_left_nothing(cluster, original_certs_dirs)
