"""The values for a cluster whose nodes come and go: helm/values-autoscaled.yaml.

A new node's first pods should already pull through the mirror. So the mirror runs in the host's network, and the node
starts with a *start-up taint* that keeps other pods away. The *remover*, a Deployment that runs `rykte untaint`, takes
the taint off when the node's mirror is ready.
"""

import pytest
import yaml

from app.commands.untaint import untaint
from app.config.config import Config
from app.kubernetes.taints import KEY_SUFFIX
from lab.kubernetes.helm import CHART, refusal
from tests.chart.manifests import (
    Spec,
    find_object,
    find_pod_spec,
    hosts_writer,
    mirror_container,
    mirror_pod,
    names_of,
    objects_of_kind,
)
from tests.chart.matrix import AUTOSCALED

TAINT_KEY = "startup-taint.cluster-autoscaler.kubernetes.io/rykte"


def environment_on_node(container: Spec, node_address: str) -> dict[str, str]:
    """Return a container's variables as the kubelet of the node `n1` would set them."""
    pod_fields = {"status.hostIP": node_address, "spec.nodeName": "n1"}
    variables: dict[str, str] = {}
    for variable in container["env"]:
        field_path = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
        value = pod_fields.get(field_path, variable.get("value", ""))

        # The kubelet replaces only variables that come earlier in the list.
        for name, earlier_value in variables.items():
            value = value.replace(f"$({name})", earlier_value)
        variables[variable["name"]] = value
    return variables


def test_the_values_file_has_the_values_of_these_tests():
    groups = yaml.safe_load((CHART / "values-autoscaled.yaml").read_text())

    values_by_path = {f"{group}.{name}": value for group in groups for name, value in groups[group].items()}

    assert values_by_path == AUTOSCALED


@pytest.mark.parametrize("node_address", ["10.0.0.7", "fd00::7"])
def test_the_mirror_listens_on_the_nodes_address_instead_of_all_interfaces(render, node_address):
    mirror = mirror_container(mirror_pod(render({**AUTOSCALED, "ports.registry": 5001})))

    config = Config.from_options({}, environment_on_node(mirror, node_address))

    assert config.registry_addr == (node_address, 5001)
    assert config.metrics_addr == (node_address, 7951)
    assert config.gossip_addr == (node_address, 7946)


def test_the_mirror_is_in_the_hosts_network_and_containerd_uses_loopback(render):
    objects = render({**AUTOSCALED, "ports.registry": 5001})

    pod = mirror_pod(objects)
    assert pod["hostNetwork"] is True
    assert pod["dnsPolicy"] == "ClusterFirstWithHostNet"
    assert "--mirror=http://127.0.0.1:5001" in hosts_writer(pod)["args"]
    assert mirror_container(pod)["ports"] == [
        {"name": "registry", "containerPort": 5001},
        {"name": "metrics", "containerPort": 7951},
    ]
    assert objects_of_kind(objects, "NetworkPolicy") == []


def test_only_the_remover_may_change_nodes(render):
    objects = render(AUTOSCALED)

    assert not mirror_pod(objects)["automountServiceAccountToken"]
    roles_by_name = {role["metadata"]["name"]: role for role in objects_of_kind(objects, "ClusterRole")}
    roles_by_account = {
        account: roles_by_name[binding["roleRef"]["name"]]
        for binding in objects_of_kind(objects, "ClusterRoleBinding")
        for account in names_of(binding["subjects"])
    }
    assert roles_by_account.keys() == {"rykte", "rykte-untaint"}
    assert [rule["verbs"] for rule in roles_by_account["rykte"]["rules"]] == [["get"]]

    cluster_role = roles_by_account["rykte-untaint"]
    rules = cluster_role["rules"] + find_object(objects, "Role", "rykte-untaint")["rules"]
    assert [(rule["resources"], rule["verbs"]) for rule in rules] == [
        (["nodes"], ["list", "watch", "patch"]),
        (["events"], ["create"]),
        (["pods", "events"], ["list", "watch"]),
    ]


def test_the_remover_accepts_its_arguments_and_selects_the_mirror_pods(render):
    objects = render(AUTOSCALED)
    (remover,) = find_pod_spec(objects, "Deployment", "rykte-untaint")["containers"]

    options = untaint.make_context("untaint", remover["args"]).params

    assert options["taint_key"] == TAINT_KEY
    assert options["namespace"] == "mirrors"
    assert options["timeout"] == 60
    assert remover["readinessProbe"]["tcpSocket"] == {"port": options["ready_port"]}
    selected_labels = dict(label.split("=") for label in options["labels"])
    assert selected_labels == find_object(objects, "DaemonSet")["spec"]["selector"]["matchLabels"]


@pytest.mark.parametrize(
    ("kind", "name"),
    [pytest.param("DaemonSet", "rykte", id="mirror"), pytest.param("Deployment", "rykte-untaint", id="remover")],
)
def test_the_taint_is_tolerated_even_if_the_values_have_no_tolerations(render, kind, name):
    objects = render({**AUTOSCALED, "tolerations": [], "startupTaint.tolerations": []})

    assert find_pod_spec(objects, kind, name)["tolerations"] == [{"key": TAINT_KEY, "operator": "Exists"}]


@pytest.mark.helm
def test_the_taints_key_must_have_the_suffix_by_which_the_doctor_and_the_alert_find_a_blocked_node():
    assert f"must end in {KEY_SUFFIX}" in refusal({"startupTaint.key": "example.org/mirror"})
    assert refusal({"startupTaint.key": f"readiness.k8s.io{KEY_SUFFIX}"}) == ""
