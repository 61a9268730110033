"""The chart's other objects and notes: accounts, Secret, Services, NetworkPolicy, test pod and ServiceMonitor."""

import base64
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest
import yaml

from lab.kubernetes.helm import rendered
from tests.chart.conftest import CHART, NEWEST, Render, only
from tests.chart.matrix import NODE_PORT, PRE_PULL, REQUIRED, SUPPORTED_NODES

FIRST, SECOND = "BBBBBBBBBBBBBBBBBBBBBB==", "AAAAAAAAAAAAAAAAAAAAAA=="
LABELS = {"app.kubernetes.io/name": "rykte", "app.kubernetes.io/instance": "rykte"}


def has_token(render: Render, values: dict[str, Any]) -> bool:
    """Return whether the mirrors have a token for the API server."""
    token: bool = only(render(values), "DaemonSet")["spec"]["template"]["spec"]["automountServiceAccountToken"]
    return token


def test_the_account_has_no_rights(render):
    """By default the mirrors have neither a token nor a role. Only the Jobs and the test have roles."""
    objects = render()
    assert only(objects, "ServiceAccount")["automountServiceAccountToken"] is False
    roles = {each["metadata"]["name"] for each in objects if each["kind"].endswith("Role")}
    assert roles == {"rykte-key", "rykte-test", "rykte-uninstall"}


def test_rights_for_the_lease(render):
    """With the bootstrapper `lease`, the mirrors may create Leases, and read and change only their own."""
    values = {"bootstrap.kind": "lease"}
    assert has_token(render, values)
    leases = {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"]}
    assert only(render(values), "Role")["rules"] == [
        {**leases, "verbs": ["create"]},
        {**leases, "resourceNames": ["rykte"], "verbs": ["get", "update"]},
    ]


def test_rights_for_nodes(render):
    """The mirrors may read nodes to get the zone."""
    values = {"topology.fromAPI": True}
    assert has_token(render, values)
    (role,) = (each for each in render(values) if each["kind"] == "ClusterRole")
    assert role["metadata"]["name"] == "mirrors-rykte"
    assert role["rules"] == [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}]


def secret(render: Render, values: dict[str, Any]) -> str:
    """Return the cluster's keys."""
    return base64.b64decode(only(render(values), "Secret", "-gossip")["data"]["keys"]).decode()


def test_given_keys(render):
    """The operator can set one key, or several while the key is changed."""
    assert secret(render, {"gossip.key": FIRST}) == FIRST
    several = f"{FIRST}\n{SECOND}\n"
    assert secret(render, {"gossip.key": several}) == several
    assert "Secret" not in {each["kind"] for each in render({"gossip.existingSecret": "mine"})}


def test_no_pod_with_the_key_runs_on_a_locked_out_node(render):
    """All pods that mount the key have the node affinity, since a kubelet may read the Secrets of its node's pods."""
    terms = [{"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["node-7"]}]}]
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
    specs = [each.get("spec", {}) for each in render({"affinity": affinity, "gossip.existingSecret": "new-keys"})]
    pods = [spec.get("template", {}).get("spec", spec) for spec in specs]
    expected = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [terms[0] | SUPPORTED_NODES]}}}
    assert [pod.get("affinity") for pod in pods if "new-keys" in str(pod)] == [expected] * 2


def test_services(render):
    """Peers and metrics have headless Services. Peers include pods that are not ready. nodePort prefers its node."""
    objects = render({**NODE_PORT, "access.nodePort": 31000})
    peers, registry = (only(objects, "Service", suffix)["spec"] for suffix in ("-peers", "-registry"))
    assert (peers["clusterIP"], peers["publishNotReadyAddresses"]) == ("None", True)
    # Helm can't upgrade an earlier release if this Service has the old name `-metrics`
    assert only(objects, "Service", "-monitoring")["spec"]["clusterIP"] == "None"
    assert registry["trafficDistribution"] == "PreferSameNode"
    assert registry["ports"][0]["nodePort"] == 31000
    assert "internalTrafficPolicy" not in registry
    assert {peers["ipFamilyPolicy"], registry["ipFamilyPolicy"]} == {"PreferDualStack"}


def test_network_policy(render):
    """The NetworkPolicy protects the registry and the gossip. It can also restrict who reads the metrics."""

    def pods(component: str) -> dict[str, Any]:
        return {"podSelector": {"matchLabels": {**LABELS, "app.kubernetes.io/component": component}}}

    registry, gossip = {"protocol": "TCP", "port": 7950}, [{"protocol": each, "port": 7946} for each in ("TCP", "UDP")]
    policy = only(render(), "NetworkPolicy")["spec"]
    assert policy["policyTypes"] == ["Ingress"]
    assert policy["ingress"] == [
        {"from": [pods("mirror")], "ports": [registry, *gossip]},
        {"from": [pods("test")], "ports": [registry]},
        {"ports": [{"protocol": "TCP", "port": 7951}]},
    ]
    prometheus = {"namespaceSelector": {"matchLabels": {"a": "b"}}}
    values = {"networkPolicy.nodeCIDRs": ["10.0.0.0/8"], "networkPolicy.metricsFrom": [prometheus]}
    _, clients, metrics = only(render(values), "NetworkPolicy")["spec"]["ingress"]
    assert {"ipBlock": {"cidr": "10.0.0.0/8"}} in clients["from"]
    assert metrics["from"] == [prometheus]


def commands_of_the_test(objects: list[dict[str, Any]]) -> list[str]:
    """Return the commands of `helm test`. Its `--logs` needs them in one container of one pod."""
    (pod,) = (each for each in objects if each["kind"] == "Pod")
    (container,) = pod["spec"]["containers"]
    return list(container["args"])


def test_test_pod(render):
    """`helm test` runs the doctor on all nodes, and pulls an image that they have. The NetworkPolicy allows its pod."""
    objects = render({"image.repository": "team/rykte", "image.tag": "v1"})
    pod = only(objects, "Pod", "-test")
    key = "--key-file=/etc/rykte/cluster-key/keys"
    assert commands_of_the_test(objects) == [
        f"rykte doctor --nodes=rykte-peers:7950 --daemonset=rykte --timeout=60 {key}",
        f"rykte explain team/rykte:v1 --measure --no-layers --mirror=http://rykte-peers:7950 {key}",
    ]
    assert {**LABELS, "app.kubernetes.io/component": "test"}.items() <= pod["metadata"]["labels"].items()
    assert pod["spec"]["securityContext"]["supplementalGroups"] == [0]
    assert [each["secret"]["secretName"] for each in pod["spec"]["volumes"]] == ["rykte-gossip"]
    assert pod["spec"]["automountServiceAccountToken"] is True
    assert pod["spec"]["serviceAccountName"] == only(objects, "RoleBinding", "-test")["subjects"][0]["name"]
    assert only(objects, "Role", "-test")["rules"] == [
        {"apiGroups": ["apps"], "resources": ["daemonsets"], "resourceNames": ["rykte"], "verbs": ["get"]},
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]},
    ]


@pytest.mark.parametrize(("commands", "status", "said"), [(["true", "echo b"], 0, "b"), (["false", "echo b"], 1, "")])
def test_the_test_stops_at_a_failure(render, tmp_path, commands, status, said):
    """The pod of `helm test` ignores an injected agent, and runs its commands in order until one fails."""
    (tmp_path / "sitecustomize.py").write_text("print('the agent was loaded')")
    injected = {"PYTHONPATH": str(tmp_path)}
    _python, *script = only(render({}), "Pod", "-test")["spec"]["containers"][0]["command"]
    done = subprocess.run(
        [sys.executable, *script, *commands], env=injected, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout.strip()) == (status, said)


@pytest.mark.parametrize(
    ("image", "strict", "pulls"),
    [
        ("reg.test:5000/team/rykte", ["other.test", "reg.test/team"], False),
        ("team/rykte", ["docker.io/tea"], True),
        ("team/rykte", ["docker.io/team/rykte"], False),
        ("registry-1.docker.io/team/rykte", ["https://index.docker.io/v1/"], False),
    ],
)
def test_the_test_pulls_no_strict_image(render, image, strict, pulls):
    """`helm test` pulls no strict image, because the mirrors don't serve it.

    Docker Hub's other names are recognized, too.
    """
    objects = render({"image.repository": image, "strictRegistries": strict})
    assert len(commands_of_the_test(objects)) == 1 + pulls


@pytest.mark.parametrize(
    ("values", "pulls"),
    [
        ({"mirroredRegistries": ["docker.io"]}, False),
        ({"mirroredRegistries": ["docker.io", "https://reg.test:5000"]}, True),
        ({"mirroredRegistries": ["docker.io", "_default"]}, True),
        ({"registryFilters": ["^reg.test:5000/team/rykte$"]}, False),
        ({"registryFilters": ["^docker.io/", ":latest$"]}, True),
        ({"resolveTags": False}, False),
        ({"image.repository": "localhost:5001/rykte"}, False),
        ({"resolveTags": False, "image.digest": f"sha256:{'0' * 64}"}, True),
    ],
)
def test_the_test_pulls_no_excluded_image(render, values, pulls):
    """`helm test` does not pull its image if the values keep the mirrors from serving it."""
    objects = render({"image.repository": "reg.test:5000/team/rykte", "image.tag": "v1", **values})
    assert len(commands_of_the_test(objects)) == 1 + pulls


def test_service_monitor(render):
    """A ServiceMonitor finds only the Service with the metrics."""
    values = {"enabled": True, "interval": "15s", "labels": {"release": "prom"}}
    monitor = only(render({f"serviceMonitor.{name}": value for name, value in values.items()}), "ServiceMonitor")
    assert monitor["spec"]["selector"]["matchLabels"] == {**LABELS, "rykte/service": "metrics"}
    assert monitor["spec"]["endpoints"] == [{"port": "metrics", "interval": "15s"}]
    assert monitor["metadata"]["labels"]["release"] == "prom"


Notes = Callable[..., str]


@pytest.fixture(scope="module")
def notes(tmp_path_factory: pytest.TempPathFactory) -> Notes:
    """Return a function that renders the notes. `helm template` omits NOTES.txt, so a copy of the chart includes it in
    a normal template.
    """
    chart = tmp_path_factory.mktemp("chart") / "rykte"
    shutil.copytree(CHART, chart)
    (chart / "templates/notes.yaml").write_text('notes: {{ include "rykte/templates/NOTES.txt" . | toJson }}')

    def notes(values: dict[str, Any] | None = None, kubernetes: str = NEWEST) -> str:
        documents = yaml.safe_load_all(rendered(values or {}, kubernetes, chart))
        (found,) = (each["notes"] for each in documents if "notes" in each)
        return str(found)

    return notes


@pytest.mark.helm
def test_notes(notes):
    """The notes explain how to label the namespace, how to test, and where the key is."""
    found = notes()
    for wanted in (
        "kubectl label namespace mirrors pod-security.kubernetes.io/enforce=privileged",
        "helm test rykte -n mirrors --logs",
        r"config_path. It must be the directory\n +/etc/containerd/certs.d",
        r"kubectl -n mirrors exec daemonset/rykte -- rykte status --cluster\n",
        "Secret rykte-gossip",
        "--set strictRegistries=",
    ):
        assert re.search(wanted, found)
    assert "does not write hosts.toml files" not in found


@pytest.mark.helm
def test_notes_on_who_decides(notes):
    """The notes name the default's consequence until a registry is listed. They warn if containerd never asks that."""
    assert "--set strictRegistries=" in notes()
    listed = {"strictRegistries": ["reg.test"]}
    assert "Registries" not in notes(listed)
    assert "images of strictRegistries can't be pulled" in notes({**listed, "containerd.hosts.upstream": False})


@pytest.mark.helm
def test_notes_in_an_air_gap(notes):
    """Only in an air gap, the notes have the pre-pull for the next upgrade, and the way back without it."""
    in_air_gap = notes({"containerd.hosts.upstream": False, "fullnameOverride": "p2p"})

    assert "kubectl rykte pre-pull daemonset/p2p -n mirrors NEW_IMAGE --require-all" in in_air_gap
    assert "helm rollback rykte -n mirrors" in in_air_gap
    assert "--require-all" not in notes()


@pytest.mark.helm
def test_notes_without_the_policy(notes):
    """Without the policy, the notes say what to check. They name `DenyServiceExternalIPs` only where it helps."""
    assert "WARNING" not in notes()
    found = notes(kubernetes="1.28.0")
    assert "--service-node-port-range" in found
    assert "LoadBalancers" in found
    assert "DenyServiceExternalIPs" not in found
    assert "DenyServiceExternalIPs" in notes({"access.kind": "hostNetwork", "admissionPolicies.enabled": False})


@pytest.mark.helm
def test_notes_on_pre_pull(notes):
    """The notes have the command that waits for each entry of `prePull`."""
    assert "prePull" not in notes()
    assert re.findall(r"kubectl -n mirrors rollout status (\S+-pull-\S+)", notes({"prePull": PRE_PULL})) == [
        "daemonset/rykte-pull-vllm-openai",
        "deployment/rykte-pull-vault",
    ]


@pytest.mark.helm
def test_notes_on_limits(notes):
    """The notes warn of open mirrors, and say what the chart does not do."""
    found = notes({"access.open": True})
    assert "The mirrors are open" in found
    assert "Secret" not in found
    found = notes({"containerd.hosts.write": False})
    assert "does not write hosts.toml files" in found
    assert "rykte mirror add --key-file" in found
