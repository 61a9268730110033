"""An upgrade from the previous release's chart and image, and the rollback, while all nodes pull from each other.

The two releases have different protocol versions, and the previous one has no TLS. Each must use what the other has
stored: the key, the Lease by which mirrors find each other, the files in certs.d, and containerd's labels. The commands
are those of the docs. The steps build on each other, so they are one test.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.built_image import build_image
from lab.docs.blocks import shell_blocks
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.helm import set_options
from lab.kubernetes.registry import VENDOR_REGISTRY
from lab.kubernetes.release import IMAGE, NAME, NAMESPACE, REPOSITORY, TAG, Release
from lab.previous_release import PREVIOUS_PROTOCOL_COMMIT, export_source
from lab.waiting import wait_until_equal
from tests.e2e.certs_dirs import CertsDirs, assert_uninstall_left_nothing
from tests.e2e.cross_pulls import CrossPulls
from tests.e2e.workloads import pull, push_runnable_image, registry_refusing

NODES = ("n1", "n2")
PREVIOUS_TAG = "previous"
PREVIOUS_VALUES = {
    "image.repository": f"{VENDOR_REGISTRY}/{REPOSITORY}",
    "image.tag": PREVIOUS_TAG,
    "containerd.minFreeDisk": 1,  # the nodes share the machine's disk, however full it is
    "bootstrap.kind": "lease",
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(NODES) as cluster:
        yield cluster


def install_previous_release(cluster: Cluster, rykte: Release, source: Path) -> None:
    export_source(PREVIOUS_PROTOCOL_COMMIT, source)
    rykte.push_image(build_image(source, source=source), PREVIOUS_TAG)
    rykte.ensure_uninstalled()  # creates the namespace
    cluster.helm("install", NAME, str(source / "helm"), f"--namespace={NAMESPACE}", *set_options(PREVIOUS_VALUES))
    rykte.wait_until_ready()


def read_stored_objects(rykte: Release) -> tuple[str, str]:
    """Return the key, and the UID of the Lease."""
    return rykte.read_gossip_keys(), rykte.kubectl("get", "leases", "--output=jsonpath={.items[*].metadata.uid}")


def assert_n2_gets_from_n1(cluster: Cluster, rykte: Release, image: str) -> None:
    bytes_before = rykte.bytes_from_peers("n2")
    with registry_refusing(cluster, NODES):
        pull(cluster.nodes["n2"], image)
    assert rykte.bytes_from_peers("n2") > bytes_before


def test_an_upgrade_and_its_rollback_fail_no_pull_and_lose_nothing(
    cluster: Cluster, original_certs_dirs: CertsDirs, tmp_path: Path
) -> None:
    rykte = Release(cluster, build_image(cluster.directory))
    install_previous_release(cluster, rykte, tmp_path)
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
        cluster.run_shell(pre_pull.replace(IMAGE, f"{VENDOR_REGISTRY}/{REPOSITORY}:{PREVIOUS_TAG}"))
        cluster.helm("rollback", NAME, f"--namespace={NAMESPACE}")
        rykte.wait_until_ready()

    assert read_stored_objects(rykte) == stored
    rykte.wait_until_holder_is_known("n2", from_between)
    assert_n2_gets_from_n1(cluster, rykte, from_between)
    rykte.uninstall()
    assert_uninstall_left_nothing(cluster, original_certs_dirs)
