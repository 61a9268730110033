"""A real API server accepts the chart's objects with strict validation, and admits its pods."""

import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
import yaml

from lab.kubernetes.helm import CHART, NEEDED, rendered
from lab.programs import program
from lab.waiting import wait_until
from tests.chart.matrix import CLUSTER_WIDE, FOREIGN, GKE, MATRIX, PRE_PULL, REQUIRED
from tests.e2e.api_server import ApiServer


@pytest.fixture(scope="module")
def server() -> Iterator[ApiServer]:
    """An API server with the release's namespace and its default account."""
    with ApiServer() as server:
        server.admin("POST", "/api/v1/namespaces", {"metadata": {"name": "mirrors"}})
        server.account("mirrors", "default")  # a controller creates it in a cluster, and pods are refused without it
        yield server


def collection(document: str) -> str | None:
    """Return the API path for creating the object in this document, or None for a custom resource."""
    version = re.search(r"^apiVersion: (\S+)$", document, re.MULTILINE)
    kind = re.search(r"^kind: (\S+)$", document, re.MULTILINE)
    assert version is not None, document
    assert kind is not None, document
    if kind[1] in FOREIGN:
        return None
    root = f"/apis/{version[1]}" if "/" in version[1] else f"/api/{version[1]}"
    plural = re.sub("ys$", "ies", f"{kind[1].lower()}s")
    return f"{root}/{plural}" if kind[1].startswith(CLUSTER_WIDE) else f"{root}/namespaces/mirrors/{plural}"


@pytest.mark.parametrize("name", MATRIX)
def test_every_object_is_accepted(server: ApiServer, name: str) -> None:
    """The API server accepts every object with strict validation, as a dry run."""
    # A pod is refused if its account does not exist, and a dry run creates none.
    chart = re.sub(r"(?m)^  serviceAccountName: .*$", "  serviceAccountName: default", rendered(MATRIX[name][1]))
    documents = [each for each in re.split(r"^---$", chart, flags=re.MULTILINE) if "kind:" in each]
    assert len(documents) > 4
    places = [(place, text) for text in documents if (place := collection(text)) is not None]
    assert [problem for place, text in places if (problem := server.check(place, text))] == []


def test_the_check_finds_errors(server: ApiServer) -> None:
    """The API server refuses an unknown field and an invalid port, so its check is effective."""
    text = next(each for each in rendered({}).split("\n---\n") if "kind: DaemonSet" in each)
    place = "/apis/apps/v1/namespaces/mirrors/daemonsets"
    assert "unknown field" in server.check(place, text.replace("hostPort: 7950", "hostPorts: 7950"))
    assert "must be between 1 and 65535" in server.check(
        place, text.replace("containerPort: 7950", "containerPort: 70000")
    )


def test_pre_pull_pods_are_restricted(server: ApiServer) -> None:
    """A namespace with the Pod Security Standard `restricted` accepts the pre-pull pods, but not the mirrors."""
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    server.admin("POST", "/api/v1/namespaces", {"metadata": {"name": "strict", "labels": labels}})
    for account in ("default", "rykte"):
        server.account("strict", account)
    problems = {
        each["metadata"]["name"]: server.check(
            "/api/v1/namespaces/strict/pods",
            json.dumps({"metadata": {"name": "a"}, "spec": each["spec"]["template"]["spec"]}),
        )
        for each in yaml.safe_load_all(rendered({"prePull": PRE_PULL}))
        if each and each["kind"] in ("DaemonSet", "Deployment")
    }
    assert "violates PodSecurity" in problems["rykte"]
    assert problems["rykte-pull-vllm-openai"] == problems["rykte-pull-vault"] == ""


#: The labels of an ordinary node, and of those that can't run a mirror.
NODES = {
    "real": {},
    "fargate": {"eks.amazonaws.com/compute-type": "fargate"},
    "auto-mode": {"eks.amazonaws.com/compute-type": "auto"},
    "virtual": {"type": "virtual-kubelet"},
}
MANAGED = "/api/v1/namespaces/managed"


@contextmanager
def helm_running(server: ApiServer, *words: str) -> Iterator[None]:
    """Run Helm in the namespace `managed` during the block, and then wait until it has succeeded."""
    variables = {"KUBECONFIG": str(server.kubeconfig), "HOME": str(server.kubeconfig.parent)}
    with subprocess.Popen([program("helm"), "--namespace=managed", *words], env=variables) as process:
        try:
            yield
            assert process.wait() == 0
        finally:
            process.kill()


def admitted_pod(server: ApiServer, component: str) -> dict[str, Any]:
    """Wait until this component has a pod, and return it."""
    path = f"{MANAGED}/pods?labelSelector=app.kubernetes.io/component={component}"
    return wait_until(f"a pod of {component} is admitted", lambda: server.admin("GET", path)["items"][0], timeout_s=30)


def finish_pod(server: ApiServer, component: str) -> None:
    """Report that this component's pod has succeeded, as its kubelet would."""
    pod = admitted_pod(server, component)
    server.admin("PUT", f"{MANAGED}/pods/{pod['metadata']['name']}/status", pod | {"status": {"phase": "Succeeded"}})


def assert_critical_on_the_real_node(server: ApiServer, daemon_set: str, component: str) -> None:
    """The DaemonSet has a critical pod for the ordinary node, and wants no others."""
    pod = admitted_pod(server, component)["spec"]
    assert pod["priorityClassName"] == "system-node-critical"
    assert pod["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"][0]["matchFields"][0]["values"] == ["real"]
    path = f"/apis/apps/v1/namespaces/managed/daemonsets/{daemon_set}"
    assert (
        wait_until(
            "it has a status", lambda: server.admin("GET", path)["status"]["desiredNumberScheduled"], timeout_s=30
        )
        == 1
    )


def test_a_managed_cluster(server: ApiServer) -> None:
    """With GKE's rule for priorities, all pods from install to uninstall are admitted, and virtual nodes get none."""
    server.start_controllers("daemonset", "deployment", "replicaset", "job")
    server.account("managed", "default")
    for name, labels in NODES.items():
        metadata = {"name": name, "labels": {"kubernetes.io/os": "linux", **labels}}
        server.admin("POST", "/api/v1/nodes", {"metadata": metadata})
    critical = {"priorityClassName": "system-node-critical", "containers": [{"name": "a", "image": "a"}]}
    refusal = server.check(f"{MANAGED}/pods", json.dumps({"metadata": {"name": "a"}, "spec": critical}))
    assert "insufficient quota" in refusal

    terms = [{"matchExpressions": [{"key": key, "operator": "Exists"}]} for key in ("type", "kubernetes.io/os")]
    values = {
        **NEEDED,
        **GKE,
        "affinity.nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}},
        "startupTaint.enabled": True,
        "prePull": PRE_PULL,
        "admissionPolicies.enabled": False,  # they would apply to the other tests too
    }
    settings = [f"--set-json={name}={json.dumps(value)}" for name, value in values.items()]
    with helm_running(server, "install", "rykte", str(CHART), *settings):
        assert_critical_on_the_real_node(server, "rykte", "mirror")
        admitted_pod(server, "untaint")
        admitted_pod(server, "pre-pull")
    with helm_running(server, "test", "rykte"):
        finish_pod(server, "test")
    with helm_running(server, "uninstall", "rykte"):
        assert_critical_on_the_real_node(server, "rykte-uninstall", "uninstall")
        finish_pod(server, "uninstall-wait")
    assert server.admin("GET", f"{MANAGED}/resourcequotas")["items"] == []
