"""A real API server accepts the chart's objects with strict validation, and admits its pods.

`tests/chart` only renders the chart, so it would miss a misspelt field, or a pod that an admission rule refuses. These
tests send the objects to a server. There are no kubelets, so no pod runs. `MATRIX` has the named sets of values that
`tests/chart` uses.

With the value `prePull`, the chart has extra pods that pull images in advance.
"""

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import yaml

from lab.kubernetes.api import APPS, CORE
from lab.kubernetes.helm import CHART, MINIMAL_VALUES, rendered, set_options
from lab.programs import program
from lab.waiting import wait_until
from tests.chart.matrix import CLUSTER_WIDE, FOREIGN, GKE, MATRIX, PRE_PULL
from tests.e2e.api_server import ApiServer

#: The namespace of the objects that `rendered` returns.
NAMESPACE = "mirrors"
DAEMON_SETS = f"{APPS}/namespaces/{NAMESPACE}/daemonsets"


@pytest.fixture(scope="module")
def server() -> Iterator[ApiServer]:
    with ApiServer() as server:
        # In a cluster, a controller creates this account. Without it, pods are refused.
        server.create_account(NAMESPACE, "default")
        yield server


def pod_manifest(spec: dict[str, Any]) -> str:
    return json.dumps({"metadata": {"name": "a"}, "spec": spec})


# --- Strict validation


def top_level_field(manifest: str, name: str) -> str:
    match = re.search(rf"^{name}: (\S+)$", manifest, re.MULTILINE)
    assert match is not None, manifest
    return match[1]


def path_for_creating(manifest: str) -> str:
    """Return the API's path for this kind of object, such as `/apis/apps/v1/namespaces/mirrors/daemonsets`."""
    api_version = top_level_field(manifest, "apiVersion")
    group_path = CORE if api_version == "v1" else f"/apis/{api_version}"

    kind = top_level_field(manifest, "kind")
    plural = re.sub("ys$", "ies", f"{kind.lower()}s")
    if kind.startswith(CLUSTER_WIDE):
        return f"{group_path}/{plural}"
    return f"{group_path}/namespaces/{NAMESPACE}/{plural}"


@pytest.mark.parametrize("values_name", MATRIX)
def test_the_server_accepts_every_object(server: ApiServer, values_name: str) -> None:
    _oldest_kubernetes, values = MATRIX[values_name]
    # A pod is refused if its account does not exist, and a dry run creates none.
    chart = re.sub(r"(?m)^  serviceAccountName: .*$", "  serviceAccountName: default", rendered(values))
    manifests = [document for document in re.split(r"(?m)^---$", chart) if "kind:" in document]
    assert len(manifests) > 4, "even the smallest release has more objects"

    # The server does not know the custom resources of other projects.
    built_in = [manifest for manifest in manifests if top_level_field(manifest, "kind") not in FOREIGN]
    errors = [server.dry_run_error(path_for_creating(manifest), manifest) for manifest in built_in]

    assert [error for error in errors if error] == []


@pytest.mark.parametrize(
    ("right", "wrong", "error"),
    [
        pytest.param("hostPort: 7950", "hostPorts: 7950", "unknown field", id="unknown field"),
        pytest.param("containerPort: 7950", "containerPort: 70000", "must be between 1 and 65535", id="invalid port"),
    ],
)
def test_the_dry_run_does_find_mistakes(server: ApiServer, right: str, wrong: str, error: str) -> None:
    daemon_set = next(manifest for manifest in rendered({}).split("\n---\n") if "kind: DaemonSet" in manifest)

    assert error in server.dry_run_error(DAEMON_SETS, daemon_set.replace(right, wrong))


# --- Pod Security


def test_a_restricted_namespace_admits_the_pre_pull_pods_but_not_the_mirrors(server: ApiServer) -> None:
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    server.request("POST", f"{CORE}/namespaces", {"metadata": {"name": "strict", "labels": labels}})
    server.create_account("strict", "default")
    server.create_account("strict", "rykte")
    objects = filter(None, yaml.safe_load_all(rendered({"prePull": PRE_PULL})))
    workloads = {item["metadata"]["name"]: item for item in objects if item["kind"] in ("DaemonSet", "Deployment")}

    def error_for_pod_of(workload: str) -> str:
        pod = pod_manifest(workloads[workload]["spec"]["template"]["spec"])
        return server.dry_run_error(f"{CORE}/namespaces/strict/pods", pod)

    # A mirror needs the node's files. The other two workloads come from the entries of `PRE_PULL`.
    assert "violates PodSecurity" in error_for_pod_of("rykte")
    assert error_for_pod_of("rykte-pull-vllm-openai") == ""
    assert error_for_pod_of("rykte-pull-vault") == ""


# --- A managed cluster, as a cloud provider runs it
#
# Such a cluster restricts critical pods, and has nodes on which no mirror can run. The chart must cope with both.

MANAGED_NAMESPACE = f"{CORE}/namespaces/managed"
REQUIRED_AFFINITY = "requiredDuringSchedulingIgnoredDuringExecution"
#: One ordinary node, and three kinds of nodes that can't run a mirror.
LABELS_BY_NODE = {
    "ordinary": {},
    "fargate": {"eks.amazonaws.com/compute-type": "fargate"},
    "auto-mode": {"eks.amazonaws.com/compute-type": "auto"},
    "virtual": {"type": "virtual-kubelet"},
}


@pytest.fixture
def managed_cluster(server: ApiServer) -> ApiServer:
    """The server with those nodes, the controllers that create pods, and the namespace `managed`."""
    server.start_controllers("daemonset", "deployment", "replicaset", "job")
    server.create_account("managed", "default")
    for name, labels in LABELS_BY_NODE.items():
        metadata = {"name": name, "labels": {"kubernetes.io/os": "linux", **labels}}
        server.request("POST", f"{CORE}/nodes", {"metadata": metadata})

    # `ApiServer` has GKE's rule: a critical pod needs a ResourceQuota that allows it. So the chart must bring one.
    critical_pod = {"priorityClassName": "system-node-critical", "containers": [{"name": "a", "image": "a"}]}
    assert "insufficient quota" in server.dry_run_error(f"{MANAGED_NAMESPACE}/pods", pod_manifest(critical_pod))
    return server


@contextmanager
def helm_running(server: ApiServer, *arguments: str) -> Iterator[None]:
    """Run Helm in the namespace `managed` during the block, and then wait until it has succeeded."""
    environment = {"KUBECONFIG": str(server.kubeconfig), "HOME": str(server.kubeconfig.parent)}
    with subprocess.Popen([program("helm"), "--namespace=managed", *arguments], env=environment) as process:
        try:
            yield
            assert process.wait() == 0
        finally:
            process.kill()


def wait_for_admitted_pod(server: ApiServer, component: str) -> dict[str, Any]:
    path = f"{MANAGED_NAMESPACE}/pods?labelSelector=app.kubernetes.io/component={component}"
    pods = wait_until(f"a pod of {component} is admitted", lambda: server.request("GET", path)["items"], timeout_s=30)
    return pods[0]


def let_pod_succeed(server: ApiServer, component: str) -> None:
    """Wait for this component's pod, and report its success as a kubelet would."""
    pod = wait_for_admitted_pod(server, component)
    path = f"{MANAGED_NAMESPACE}/pods/{pod['metadata']['name']}/status"
    server.request("PUT", path, pod | {"status": {"phase": "Succeeded"}})


def assert_one_critical_pod_for_the_ordinary_node(server: ApiServer, *, daemon_set: str, component: str) -> None:
    pod_spec = wait_for_admitted_pod(server, component)["spec"]
    assert pod_spec["priorityClassName"] == "system-node-critical"

    # The controller binds each pod to its node by an affinity.
    node_term = pod_spec["affinity"]["nodeAffinity"][REQUIRED_AFFINITY]["nodeSelectorTerms"][0]
    assert node_term["matchFields"][0]["values"] == ["ordinary"]

    status = wait_until(
        f"the controller has counted the nodes of {daemon_set}",
        lambda: server.request("GET", f"{APPS}/namespaces/managed/daemonsets/{daemon_set}")["status"],
        satisfies=lambda status: status["desiredNumberScheduled"] > 0,
        timeout_s=30,
    )
    assert status["desiredNumberScheduled"] == 1


def test_a_managed_cluster_admits_all_pods_from_install_to_uninstall(
    managed_cluster: ApiServer,
) -> None:
    server = managed_cluster
    # A node must match only one of a user's terms, and each of these two matches the virtual node. So the chart has to
    # add its exclusions to both.
    users_terms = [{"matchExpressions": [{"key": key, "operator": "Exists"}]} for key in ("type", "kubernetes.io/os")]
    values = {
        **MINIMAL_VALUES,
        **GKE,
        "affinity.nodeAffinity": {REQUIRED_AFFINITY: {"nodeSelectorTerms": users_terms}},
        "startupTaint.enabled": True,
        "prePull": PRE_PULL,
        "admissionPolicies.enabled": False,  # the policy would apply to the other tests too
    }

    with helm_running(server, "install", "rykte", str(CHART), *set_options(values)):
        assert_one_critical_pod_for_the_ordinary_node(server, daemon_set="rykte", component="mirror")
        wait_for_admitted_pod(server, "untaint")
        wait_for_admitted_pod(server, "pre-pull")

    with helm_running(server, "test", "rykte"):
        let_pod_succeed(server, "test")

    with helm_running(server, "uninstall", "rykte"):
        assert_one_critical_pod_for_the_ordinary_node(server, daemon_set="rykte-uninstall", component="uninstall")
        let_pod_succeed(server, "uninstall-wait")
    assert server.request("GET", f"{MANAGED_NAMESPACE}/resourcequotas")["items"] == []
