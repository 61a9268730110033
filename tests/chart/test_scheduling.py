"""The nodes that the chart's pods may run on, and the quotas that allow their priority."""

from typing import Any

import pytest

from tests.chart.conftest import Objects, only
from tests.chart.matrix import AUTOSCALED, GKE, PRE_PULL, REQUIRED, SUPPORTED_NODES

POOL = {"key": "pool", "operator": "In", "values": ["a"]}
BY_NAME = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["node-7"]}]}
PREFERRED = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": BY_NAME}]}


def pods(objects: Objects) -> list[dict[str, Any]]:
    """Return the specs of all pods and pod templates."""
    specs = (each.get("spec", {}).get("template", each).get("spec", {}) for each in objects)
    return [each for each in specs if "containers" in each]


@pytest.mark.parametrize(
    ("given", "terms"),
    [
        (None, [SUPPORTED_NODES]),
        (PREFERRED, [SUPPORTED_NODES]),
        (
            {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [POOL]}, BY_NAME, {}]}},
            [{"matchExpressions": [POOL, *SUPPORTED_NODES["matchExpressions"]]}, BY_NAME | SUPPORTED_NODES, {}],
        ),
    ],
)
def test_no_pod_runs_on_a_virtual_node(render, given, terms):
    """Each pod keeps the user's node affinity, and each term that can match a node leaves out the virtual ones."""
    objects = render({**AUTOSCALED, "prePull": PRE_PULL, "affinity.nodeAffinity": given})
    expected = (given or {}) | {REQUIRED: {"nodeSelectorTerms": terms}}
    assert [pod["affinity"]["nodeAffinity"] for pod in pods(objects)] == [expected] * 8


@pytest.mark.parametrize("suffix", ["", "-uninstall"])
def test_rules_about_other_pods_stay(render, suffix):
    """The mirrors and the uninstall also keep the rest of the user's affinity."""
    given = {"podAntiAffinity": {REQUIRED: [{"topologyKey": "a", "labelSelector": {"matchLabels": {"b": "1"}}}]}}
    pod = only(render({"affinity": given}), "DaemonSet", suffix)["spec"]["template"]["spec"]
    assert pod["affinity"] == given | {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [SUPPORTED_NODES]}}}


def test_critical_priority_on_gke(render):
    """The mirrors and the uninstall are critical, and each has a quota that exists as long as its account."""
    objects = render(GKE)
    scope = {"scopeName": "PriorityClass", "operator": "In", "values": ["system-node-critical"]}
    for suffix in ("", "-uninstall"):
        pod = only(objects, "DaemonSet", suffix)["spec"]["template"]["spec"]
        assert pod["priorityClassName"] == "system-node-critical"
        quota = only(objects, "ResourceQuota", suffix)
        assert quota["spec"] == {"scopeSelector": {"matchExpressions": [scope]}}
        account = only(objects, "ServiceAccount", suffix)
        assert quota["metadata"].get("annotations") == account["metadata"].get("annotations")


@pytest.mark.parametrize("values", [{}, GKE | {"priorityClassName": ""}])
def test_no_needless_quota(render, values):
    """There is no quota by default or without a class, since a namespace's admin may not create one."""
    assert "ResourceQuota" not in {each["kind"] for each in render(values)}
