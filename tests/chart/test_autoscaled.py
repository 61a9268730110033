"""The mirrors in the host's network, and the remover of the start-up taint."""

import pytest
import yaml

from app.commands.untaint import untaint
from app.config.config import Config
from app.kubernetes.taints import KEY_SUFFIX
from lab.kubernetes.helm import refusal
from tests.chart.conftest import CHART, only
from tests.chart.matrix import AUTOSCALED

KEY = "startup-taint.cluster-autoscaler.kubernetes.io/rykte"


def test_the_values_file_turns_all_on():
    """The values file has the values that these tests use."""
    values = yaml.safe_load((CHART / "values-autoscaled.yaml").read_text())
    assert {f"{part}.{name}": value for part in values for name, value in values[part].items()} == AUTOSCALED


@pytest.mark.parametrize("address", ["10.0.0.7", "fd00::7"])
def test_mirror_listens_on_the_nodes_address(render, address):
    """In the host's network, no port is open on all interfaces, and containerd uses loopback."""
    objects = render({**AUTOSCALED, "ports.registry": 5001})
    pod = only(objects, "DaemonSet")["spec"]["template"]["spec"]
    environ: dict[str, str] = {}
    for each in pod["containers"][0]["env"]:  # the kubelet replaces only variables that come earlier in the list
        known = environ.get("RYKTE_ADVERTISE_ADDR", "unknown")
        field = each.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
        value = {"status.hostIP": address, "spec.nodeName": "n1"}.get(field, each.get("value", ""))
        environ[each["name"]] = value.replace("$(RYKTE_ADVERTISE_ADDR)", known)
    config = Config.from_options({}, environ)
    assert [config.registry_addr, config.metrics_addr, config.gossip_addr] == [(address, n) for n in (5001, 7951, 7946)]
    assert (pod["hostNetwork"], pod["dnsPolicy"]) == (True, "ClusterFirstWithHostNet")
    assert "--mirror=http://127.0.0.1:5001" in pod["containers"][1]["args"]
    assert pod["containers"][0]["ports"] == [
        {"name": "registry", "containerPort": 5001},
        {"name": "metrics", "containerPort": 7951},
    ]
    assert "NetworkPolicy" not in {each["kind"] for each in objects}


def test_only_the_remover_may_change_nodes(render):
    """The mirrors get no token for the taint."""
    objects = render(AUTOSCALED)
    assert not only(objects, "DaemonSet")["spec"]["template"]["spec"]["automountServiceAccountToken"]
    role, binding = (each for each in objects if each["kind"].startswith("ClusterRole"))
    assert [each["name"] for each in binding["subjects"]] == ["rykte-untaint"]
    rules = [*role["rules"], *only(objects, "Role", "-untaint")["rules"]]
    assert [(each["resources"], each["verbs"]) for each in rules] == [
        (["nodes"], ["list", "watch", "patch"]),
        (["events"], ["create"]),
        (["pods", "events"], ["list", "watch"]),
    ]


def test_remover_finds_the_mirrors(render):
    """The command accepts the chart's arguments, which select the pods of the DaemonSet."""
    objects = render(AUTOSCALED)
    (container,) = only(objects, "Deployment", "-untaint")["spec"]["template"]["spec"]["containers"]
    given = untaint.make_context("untaint", container["args"]).params
    assert (given["taint_key"], given["namespace"], given["timeout"]) == (KEY, "mirrors", 60)
    assert container["readinessProbe"]["tcpSocket"] == {"port": given["ready_port"]}
    selector = only(objects, "DaemonSet")["spec"]["selector"]["matchLabels"]
    assert dict(each.split("=") for each in given["labels"]) == selector


@pytest.mark.parametrize(("kind", "suffix"), [("DaemonSet", ""), ("Deployment", "-untaint")])
def test_the_taint_is_always_tolerated(render, kind, suffix):
    """The mirror and the remover run on a tainted node, whatever tolerations the operator has set."""
    objects = render({**AUTOSCALED, "tolerations": [], "startupTaint.tolerations": []})
    assert only(objects, kind, suffix)["spec"]["template"]["spec"]["tolerations"] == [
        {"key": KEY, "operator": "Exists"}
    ]


@pytest.mark.helm
def test_only_keys_that_the_doctor_knows():
    """The chart refuses a key by which neither the doctor nor the alert would find a blocked node."""
    assert f"must end in {KEY_SUFFIX}" in refusal({"startupTaint.key": "example.org/mirror"})
    assert not refusal({"startupTaint.key": f"readiness.k8s.io{KEY_SUFFIX}"})
