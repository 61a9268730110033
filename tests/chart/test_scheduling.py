"""The nodes that the chart's pods may run on, and the quotas that allow their priority.

Some nodes can't run a mirror, such as the virtual ones of Fargate. So the chart adds `SUPPORTED_NODES` to the node
affinity that the user gives. Kubernetes joins the *terms* of an affinity with "or", so each term needs the addition.
"""

import pytest

from tests.chart.manifests import all_pods, find_object, find_pod_spec, objects_of_kind
from tests.chart.matrix import AUTOSCALED, GKE, PRE_PULL, REQUIRED, SUPPORTED_NODES

IN_POOL_A = {"key": "pool", "operator": "In", "values": ["a"]}
NOT_NODE_7 = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["node-7"]}]}
#: An empty term matches no node, and must stay that way.
NO_NODE = {}

DAEMON_SETS = ["rykte", "rykte-uninstall"]


@pytest.mark.parametrize(
    ("users_node_affinity", "expected_terms"),
    [
        pytest.param(None, [SUPPORTED_NODES], id="no affinity"),
        pytest.param(
            {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": NOT_NODE_7}]},
            [SUPPORTED_NODES],
            id="only a preference",
        ),
        pytest.param(
            {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [IN_POOL_A]}, NOT_NODE_7, NO_NODE]}},
            [
                {"matchExpressions": [IN_POOL_A, *SUPPORTED_NODES["matchExpressions"]]},
                NOT_NODE_7 | SUPPORTED_NODES,
                NO_NODE,
            ],
            id="three terms",
        ),
    ],
)
def test_every_pod_keeps_the_users_node_affinity_and_avoids_virtual_nodes(render, users_node_affinity, expected_terms):
    objects = render({**AUTOSCALED, "prePull": PRE_PULL, "affinity.nodeAffinity": users_node_affinity})

    pods = all_pods(objects)
    expected = (users_node_affinity or {}) | {REQUIRED: {"nodeSelectorTerms": expected_terms}}
    assert len(pods) == 8  # mirror, remover of the taint, key, test, two for the pre-pull, two for the uninstall
    for pod in pods:
        assert pod["spec"]["affinity"]["nodeAffinity"] == expected, pod["metadata"]["labels"]


@pytest.mark.parametrize("name", DAEMON_SETS)
def test_a_daemon_set_also_keeps_the_users_rules_about_other_pods(render, name):
    affinity = {"podAntiAffinity": {REQUIRED: [{"topologyKey": "a", "labelSelector": {"matchLabels": {"b": "1"}}}]}}

    pod = find_pod_spec(render({"affinity": affinity}), "DaemonSet", name)

    assert pod["affinity"] == affinity | {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [SUPPORTED_NODES]}}}


@pytest.mark.parametrize("name", DAEMON_SETS)
def test_on_gke_a_daemon_set_has_a_quota_that_allows_its_critical_priority(render, name):
    objects = render(GKE)

    assert find_pod_spec(objects, "DaemonSet", name)["priorityClassName"] == "system-node-critical"
    quota = find_object(objects, "ResourceQuota", name)
    scope = {"scopeName": "PriorityClass", "operator": "In", "values": ["system-node-critical"]}
    assert quota["spec"] == {"scopeSelector": {"matchExpressions": [scope]}}

    # With the same annotations for Helm's hooks, the quota exists as long as the pods' account.
    account = find_object(objects, "ServiceAccount", name)
    assert quota["metadata"].get("annotations") == account["metadata"].get("annotations")


@pytest.mark.parametrize("values", [{}, GKE | {"priorityClassName": ""}], ids=["default", "GKE without a priority"])
def test_there_is_no_needless_quota_since_a_namespaces_admin_may_not_create_one(render, values):
    assert objects_of_kind(render(values), "ResourceQuota") == []
