"""Tests for finding a node's pool, whose nodes have the same identity at a registry."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from app.kubernetes.api import KubernetesApi, KubernetesError
from app.kubernetes.pool import read_pool
from lab.fakes.kubernetes import FakeKubernetes, write_account
from tests.app.kubernetes.tls_server import serve_over_tls

NODE_PATH = "/api/v1/nodes/n1"
AKS = {"kubernetes.azure.com/cluster": "MC_shop", "kubernetes.azure.com/kubelet-identity-client-id": "1234"}
AKS_POOL = "kubernetes.azure.com/kubelet-identity-client-id=1234"


@pytest.fixture
def server() -> FakeKubernetes:
    return FakeKubernetes()


@pytest.fixture
def api(server: FakeKubernetes, tmp_path: Path) -> Iterator[KubernetesApi]:
    write_account(tmp_path)
    with serve_over_tls(server.wsgi, tmp_path) as api:
        yield api


@pytest.mark.parametrize(
    ("labels", "pool"),
    [
        pytest.param({"eks.amazonaws.com/nodegroup": "a"}, "eks.amazonaws.com/nodegroup=a", id="EKS"),
        pytest.param({"alpha.eksctl.io/nodegroup-name": "a"}, "alpha.eksctl.io/nodegroup-name=a", id="eksctl"),
        pytest.param(
            {"karpenter.sh/nodepool": "spot", "karpenter.k8s.aws/ec2nodeclass": "a"},
            "karpenter.k8s.aws/ec2nodeclass=a",
            id="Karpenter's class has the role",
        ),
        pytest.param({"karpenter.sh/nodepool": "a"}, "karpenter.sh/nodepool=a", id="Karpenter without that label"),
        pytest.param({"cloud.google.com/gke-nodepool": "a"}, "cloud.google.com/gke-nodepool=a", id="GKE"),
        pytest.param({"kops.k8s.io/instancegroup": "a"}, "kops.k8s.io/instancegroup=a", id="kOps"),
        pytest.param({**AKS, "kubernetes.azure.com/agentpool": "a"}, AKS_POOL, id="AKS"),
        pytest.param({**AKS, "karpenter.sh/nodepool": "a"}, AKS_POOL, id="AKS with auto-provisioning"),
        pytest.param(
            {**AKS, "kubernetes.azure.com/kubelet-identity-client-id": "", "karpenter.sh/nodepool": "a"},
            "kubernetes.azure.com/cluster=MC_shop",
            id="AKS with a service principal",
        ),
        pytest.param(
            {"kubernetes.azure.com/cluster": "shop", "kubernetes.azure.com/agentpool": "a"},
            "",
            id="self-managed on Azure",
        ),
        pytest.param(None, "", id="no labels"),
    ],
)
def test_the_label_that_names_the_nodes_identity_is_its_pool(
    api: KubernetesApi, server: FakeKubernetes, labels: dict[str, str] | None, pool: str
) -> None:
    taints = [{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]
    server.objects[NODE_PATH] = {"metadata": {"name": "n1", "labels": labels}, "spec": {"taints": taints}}

    assert read_pool(api, "n1") == pool


@pytest.mark.parametrize(
    ("labels", "pool"),
    [
        pytest.param({"team": "b", "group": "a"}, "group=a", id="the first one counts"),
        pytest.param({"team": "b", "group": ""}, "team=b", id="an empty one does not"),
        pytest.param({**AKS, "group": "a"}, AKS_POOL, id="the cloud's label wins"),
        pytest.param({"other": "a"}, "", id="none of them"),
    ],
)
def test_the_operator_can_name_further_labels(
    api: KubernetesApi, server: FakeKubernetes, labels: dict[str, str], pool: str
) -> None:
    server.objects[NODE_PATH] = {"metadata": {"name": "n1", "labels": labels}}

    assert read_pool(api, "n1", further_labels=["group", "team"]) == pool


@pytest.mark.parametrize("taint", ["karpenter.sh/unregistered", "node.cloudprovider.kubernetes.io/uninitialized"])
def test_a_node_that_may_still_get_its_labels_has_no_pool_yet(
    api: KubernetesApi, server: FakeKubernetes, taint: str
) -> None:
    server.objects[NODE_PATH] = {"metadata": {"name": "n1"}, "spec": {"taints": [{"key": taint}]}}

    with pytest.raises(KubernetesError, match=taint):
        read_pool(api, "n1")


def test_a_missing_node_has_no_pool(api: KubernetesApi) -> None:
    with pytest.raises(KubernetesError, match="nodes n1 does not exist"):
        read_pool(api, "n1")
