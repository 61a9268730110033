"""The chart's main path on a kubeadm cluster with two nodes: install, a pod from a peer, upgrade and uninstall.

This is the presubmit's only test on Kubernetes. The steps build on each other, so they are one test.
"""

from collections.abc import Iterator
from functools import partial

import pytest

from lab.built_image import build_image
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.release import Release
from lab.nodes import leftovers
from lab.nodes.containerd import LTS
from lab.waiting import wait_until
from tests.e2e.test_cluster import assert_nothing_is_left, files, pushed, upstream_blocked

NODES = ("n1", "n2")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(NODES) as cluster:
        yield cluster
    assert leftovers.remains(cluster.name) == {}


def test_from_install_to_uninstall(cluster: Cluster) -> None:
    """With the chart's defaults, a pod starts from a peer's copy, an upgrade keeps the key, and nothing is left."""
    mirrors = Release(cluster, build_image(cluster.directory))
    runtimes = mirrors.kubectl("get", "nodes", "--output=jsonpath={..containerRuntimeVersion}").split()
    assert [each.replace("://", "-").rpartition(".")[0] for each in runtimes] == [LTS] * len(NODES), runtimes
    certs_before = {name: files(node.certs) for name, node in cluster.nodes.items()}
    mirrors.install_plain()
    read_key = partial(mirrors.kubectl, "get", "secret/rykte-gossip", "--output=jsonpath={.data.keys}")
    key = read_key()
    assert key

    image = pushed(cluster, "workload")
    cluster.run_pod("first", "n1", image)
    wait_until("the pod on n1 runs", partial(cluster.pod_runs, "first"), timeout_s=60)
    with upstream_blocked(cluster, refusing=NODES):
        cluster.run_pod("second", "n2", image)
        wait_until("the pod on n2 runs without the registry", partial(cluster.pod_runs, "second"), timeout_s=60)
    assert mirrors.bytes_from_peers("n2") > 0

    pods_before = {pod.name for pod in mirrors.pods()}
    mirrors.install_plain(podAnnotations={"round": "2"})
    assert pods_before.isdisjoint(pod.name for pod in mirrors.pods())
    assert read_key() == key

    mirrors.uninstall()
    assert_nothing_is_left(cluster, certs_before)
