"""The objects around the mirror pods: their account and roles, the key, Services and NetworkPolicy."""

import base64

import pytest

from tests.chart.manifests import (
    Spec,
    all_pods,
    find_object,
    mirror_pod,
    names_of,
    objects_of_kind,
)
from tests.chart.matrix import REQUIRED, SUPPORTED_NODES

RELEASE_LABELS = {"app.kubernetes.io/name": "rykte", "app.kubernetes.io/instance": "rykte"}

# -- Rights -------------------------------------------------------------------


def test_by_default_only_the_hosts_writer_has_a_token_and_it_may_only_get_nodes(render):
    objects = render()

    pod = mirror_pod(objects)
    assert pod["automountServiceAccountToken"] is False
    (token,) = (volume["name"] for volume in pod["volumes"] if "projected" in volume)
    assert [each["name"] for each in pod["containers"] if token in names_of(each["volumeMounts"])] == ["watch-hosts"]
    (role,) = objects_of_kind(objects, "ClusterRole")
    assert role["rules"] == [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}]


@pytest.mark.parametrize(
    ("switched_off", "other_roles"),
    [
        ("topology.poolFromAPI", {"rykte-key", "rykte-test", "rykte-uninstall"}),
        ("containerd.hosts.write", {"rykte-key", "rykte-test"}),
    ],
)
def test_a_pod_that_reads_no_pool_has_neither_a_token_nor_a_role(render, switched_off, other_roles):
    objects = render({switched_off: False})

    assert find_object(objects, "ServiceAccount")["automountServiceAccountToken"] is False
    assert not any("projected" in volume for volume in mirror_pod(objects)["volumes"])
    roles = objects_of_kind(objects, "Role") + objects_of_kind(objects, "ClusterRole")
    assert {role["metadata"]["name"] for role in roles} == other_roles


def test_with_the_lease_bootstrapper_the_mirrors_may_create_leases_but_use_only_their_own(render):
    objects = render({"bootstrap.kind": "lease"})

    assert mirror_pod(objects)["automountServiceAccountToken"]
    leases = {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"]}
    assert find_object(objects, "Role")["rules"] == [
        {**leases, "verbs": ["create"]},
        {**leases, "resourceNames": ["rykte"], "verbs": ["get", "update"]},
    ]


def test_to_get_their_zone_from_the_api_the_mirrors_may_read_nodes(render):
    objects = render({"topology.fromAPI": True, "topology.poolFromAPI": False})

    assert mirror_pod(objects)["automountServiceAccountToken"]
    (role,) = objects_of_kind(objects, "ClusterRole")
    assert role["metadata"]["name"] == "mirrors-rykte"
    assert role["rules"] == [{"apiGroups": [""], "resources": ["nodes"], "verbs": ["get"]}]


# -- The cluster's key --------------------------------------------------------


@pytest.mark.parametrize(
    "keys",
    [
        pytest.param("BBBBBBBBBBBBBBBBBBBBBB==", id="one key"),
        pytest.param("BBBBBBBBBBBBBBBBBBBBBB==\nAAAAAAAAAAAAAAAAAAAAAA==\n", id="two keys during a change"),
    ],
)
def test_the_secret_has_the_keys_that_the_operator_gives(render, keys):
    secret = find_object(render({"gossip.key": keys}), "Secret", "rykte-gossip")

    assert base64.b64decode(secret["data"]["keys"]).decode() == keys


def test_the_chart_has_no_secret_if_the_operator_names_an_existing_one(render):
    assert objects_of_kind(render({"gossip.existingSecret": "mine"}), "Secret") == []


def test_no_pod_with_the_key_runs_on_a_node_that_the_affinity_locks_out(render):
    """A kubelet may read the Secrets of its node's pods, so a hostile node would learn the new key."""
    not_node_7 = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["node-7"]}]}
    affinity = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [not_node_7]}}}

    objects = render({"affinity": affinity, "gossip.existingSecret": "new-keys"})

    pods_with_the_key = [pod["spec"] for pod in all_pods(objects) if "new-keys" in str(pod["spec"])]
    assert len(pods_with_the_key) == 2  # the mirrors, and `helm test`
    for pod in pods_with_the_key:
        assert pod["affinity"] == {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [not_node_7 | SUPPORTED_NODES]}}}


# -- Services -----------------------------------------------------------------


def test_the_service_of_the_peers_is_headless_and_includes_pods_that_are_not_ready(render):
    service = find_object(render(), "Service", "rykte-peers")["spec"]

    assert service["clusterIP"] == "None"
    assert service["publishNotReadyAddresses"] is True
    assert service["ipFamilyPolicy"] == "PreferDualStack"


def test_the_service_for_metrics_is_headless(render):
    # Helm can't upgrade an earlier release if this Service has the old name `rykte-metrics`.
    service = find_object(render(), "Service", "rykte-monitoring")

    assert service["spec"]["clusterIP"] == "None"
    assert service["metadata"]["labels"]["rykte/service"] == "metrics"  # a user's own ServiceMonitor may select it


# -- NetworkPolicy ------------------------------------------------------------


def pods_of_component(component: str) -> Spec:
    return {"podSelector": {"matchLabels": {**RELEASE_LABELS, "app.kubernetes.io/component": component}}}


def test_by_default_other_pods_can_only_reach_the_metrics(render):
    policy = find_object(render(), "NetworkPolicy")["spec"]

    registry_port = {"protocol": "TCP", "port": 7950}
    gossip_ports = [{"protocol": "TCP", "port": 7946}, {"protocol": "UDP", "port": 7946}]
    metrics_port = {"protocol": "TCP", "port": 7951}
    assert policy["policyTypes"] == ["Ingress"]
    assert policy["ingress"] == [
        {"from": [pods_of_component("mirror")], "ports": [registry_port, *gossip_ports]},
        {"from": [pods_of_component("test")], "ports": [registry_port]},
        {"ports": [metrics_port]},
    ]


def test_values_can_admit_the_nodes_and_restrict_who_reads_the_metrics(render):
    prometheus = {"namespaceSelector": {"matchLabels": {"a": "b"}}}

    objects = render({"networkPolicy.nodeCIDRs": ["10.0.0.0/8"], "networkPolicy.metricsFrom": [prometheus]})

    _peers_rule, clients_rule, metrics_rule = find_object(objects, "NetworkPolicy")["spec"]["ingress"]
    assert {"ipBlock": {"cidr": "10.0.0.0/8"}} in clients_rule["from"]
    assert metrics_rule["from"] == [prometheus]
