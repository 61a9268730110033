"""The chart's main path on a kubeadm cluster with two nodes: install, a pod from a peer, upgrade and uninstall.

The mirrors trust each other because they share a key. The install generates that key, and an upgrade must keep it.

This is the presubmit's only test on Kubernetes. The steps build on each other, so they are one test.
"""

from collections.abc import Iterator

import pytest

from lab.built_image import build_image
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.release import Release
from lab.nodes import leftovers
from lab.nodes.containerd import LTS
from tests.e2e.certs_dirs import CertsDirs, assert_uninstall_left_nothing
from tests.e2e.workloads import push_runnable_image, registry_refusing

NODES = ("n1", "n2")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(NODES) as cluster:
        yield cluster
    assert leftovers.remains(cluster.name) == {}


def assert_nodes_run_the_long_term_release_of_containerd(cluster: Cluster) -> None:
    runtimes = cluster.kubectl("get", "nodes", "--output=jsonpath={..containerRuntimeVersion}").split()

    # The kubelet says `containerd://2.3.9` for the lab's `containerd-2.3`.
    series = [runtime.replace("://", "-").rpartition(".")[0] for runtime in runtimes]
    assert series == [LTS] * len(NODES), runtimes


def start_a_pod_from_a_peers_copy(cluster: Cluster, rykte: Release) -> None:
    image = push_runnable_image(cluster, "workload").name
    cluster.run_pod("first", "n1", image)
    cluster.wait_for_pod("first")

    with registry_refusing(cluster, NODES):
        cluster.run_pod("second", "n2", image)
        cluster.wait_for_pod("second")

    assert rykte.bytes_from_peers("n2") > 0


def replace_all_mirrors_by_an_upgrade(rykte: Release) -> None:
    old_pods = rykte.mirror_pod_names()

    rykte.install({"podAnnotations": {"round": "2"}})

    assert rykte.mirror_pod_names().isdisjoint(old_pods)


def test_from_install_to_uninstall(cluster: Cluster, original_certs_dirs: CertsDirs) -> None:
    """With the chart's defaults, a pod starts from a peer's copy, an upgrade keeps the key, and nothing is left."""
    assert_nodes_run_the_long_term_release_of_containerd(cluster)
    rykte = Release(cluster, build_image(cluster.directory))

    rykte.install()
    keys = rykte.read_gossip_keys()
    assert keys

    start_a_pod_from_a_peers_copy(cluster, rykte)

    replace_all_mirrors_by_an_upgrade(rykte)
    assert rykte.read_gossip_keys() == keys

    rykte.uninstall()
    assert_uninstall_left_nothing(cluster, original_certs_dirs)
