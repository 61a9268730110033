"""Tests for finding the pools in which a pod would start."""

import msgspec
import pytest

from app.admin.documents import NodeInfo, NodeState
from app.plugin.kubernetes_objects import KubernetesNode, PodSpec
from app.plugin.starts.placement import Placement
from tests.app.plugin.fake_kubectl import Json

#: Each node is the only one of the pool with its name.
TAINTS_BY_NODE = {
    "shop": [],
    "spot": [{"key": "spot", "effect": "PreferNoSchedule"}],
    "gpu": [{"key": "gpu", "value": "large", "effect": "NoSchedule"}],
}
MIRRORS = [NodeInfo(name, "", "", NodeState.HEALTHY, pool=name, platform="linux/amd64") for name in TAINTS_BY_NODE]
NODES = [
    msgspec.convert({"metadata": {"name": name, "labels": {"pool": name}}, "spec": {"taints": taints}}, KubernetesNode)
    for name, taints in TAINTS_BY_NODE.items()
]


def _affinity(operator: str, *values: str) -> Json:
    return _requiring({"matchExpressions": [{"key": "pool", "operator": operator, "values": values}]})


def _requiring(*terms: Json) -> Json:
    return {
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
    }


@pytest.mark.parametrize(
    ("spec", "pools"),
    [
        pytest.param({"nodeName": "gpu"}, ["gpu"], id="it has a node"),
        pytest.param({}, ["shop", "spot"], id="no constraint"),
        pytest.param({"nodeSelector": {"pool": "spot"}}, ["spot"], id="a selector"),
        pytest.param({"nodeSelector": {"pool": "gpu"}}, [], id="a selector without the toleration"),
        pytest.param(_affinity("In", "shop", "other"), ["shop"], id="In"),
        pytest.param(_affinity("NotIn", "shop"), ["spot"], id="NotIn"),
        pytest.param(_affinity("DoesNotExist"), [], id="DoesNotExist"),
        pytest.param(
            _requiring({"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["spot"]}]}),
            ["spot"],
            id="the name of a node",
        ),
        pytest.param({"tolerations": [{"operator": "Exists"}]}, ["shop", "spot", "gpu"], id="it tolerates all"),
        pytest.param({"tolerations": [{"key": "gpu", "value": "large"}]}, ["shop", "spot", "gpu"], id="its value"),
        pytest.param({"tolerations": [{"key": "gpu", "value": "small"}]}, ["shop", "spot"], id="another value"),
        pytest.param({"tolerations": [{"key": "arm", "operator": "Exists"}]}, ["shop", "spot"], id="another key"),
        pytest.param(
            {"tolerations": [{"effect": "NoExecute", "operator": "Exists"}]}, ["shop", "spot"], id="another effect"
        ),
    ],
)
def test_a_pod_is_judged_in_the_pools_that_could_get_it(spec: Json, pools: list[str]) -> None:
    groups = Placement(MIRRORS, NODES).groups_for(msgspec.convert(spec, PodSpec))

    assert [group.pool for group in groups] == pools


def test_without_the_list_of_nodes_a_pod_without_a_node_is_judged_in_all_pools() -> None:
    assert len(Placement(MIRRORS, []).groups_for(PodSpec(node_selector={"pool": "spot"}))) == 3


@pytest.mark.parametrize(
    ("spec", "fits_silent_mirror", "lacks_mirror"),
    [
        pytest.param({"nodeName": "spot"}, True, False, id="it is on the silent node"),
        pytest.param({"nodeSelector": {"pool": "spot"}}, True, False, id="only the silent node fits"),
        pytest.param({"nodeSelector": {"pool": "arm"}}, False, False, id="no node fits"),
        pytest.param({"nodeName": "windows"}, False, True, id="its node has no mirror"),
    ],
)
def test_a_silent_mirror_is_told_from_an_absent_one(spec: Json, fits_silent_mirror: bool, lacks_mirror: bool) -> None:
    silent = NodeInfo("spot", "", "", NodeState.PENDING)
    placement = Placement([MIRRORS[0], silent], NODES)
    pod_spec = msgspec.convert(spec, PodSpec)

    assert placement.groups_for(pod_spec) == []
    assert placement.fits_silent_mirror(pod_spec) is fits_silent_mirror
    assert placement.lacks_mirror(pod_spec) is lacks_mirror
