"""The value `prePull`: each entry becomes sleeping pods that use its images."""

import re
from typing import Any

import pytest

from app import __version__
from app.plugin.pre_pull.daemon_set import build_daemon_set
from lab.kubernetes.helm import refusal
from tests.chart.conftest import Render, only
from tests.chart.matrix import NO_INJECTION, PRE_PULL, REQUIRED, SUPPORTED_NODES

GOOD = {"images": ["redis:8"]}


def entries(render: Render, values: dict[str, Any]) -> dict[str, Any]:
    """Return the specs of the entries' objects, by name."""
    found = (each for each in render(values) if each["metadata"]["labels"]["app.kubernetes.io/component"] == "pre-pull")
    return {each["metadata"]["name"]: each["spec"] for each in found}


def test_nothing_by_default(render):
    """Without entries, there are no pods and no Service for them."""
    assert entries(render, {}) == {}
    assert "rykte-local" not in {each["metadata"]["name"] for each in render()}


def test_all_matching_nodes(render):
    """An entry runs on the mirrors' nodes that match it. It has its own pull secrets, and those of Rykte's image."""
    node_affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}}
    values = {"imagePullSecrets": [{"name": "own"}, {"name": "hub"}], "affinity": {**node_affinity, "podAffinity": {}}}
    spec = only(render({"prePull": PRE_PULL, **values}), "DaemonSet", "-pull-vllm-openai")["spec"]
    pod = spec["template"]["spec"]
    assert pod["nodeSelector"] == {"kubernetes.io/os": "linux", "pool": "gpu"}
    required = {REQUIRED: {"nodeSelectorTerms": [SUPPORTED_NODES]}}
    assert pod["affinity"] == {"nodeAffinity": node_affinity["nodeAffinity"] | required}
    assert pod["tolerations"] == PRE_PULL[0]["tolerations"]
    assert pod["imagePullSecrets"] == [{"name": "hub"}, {"name": "own"}]
    assert spec["updateStrategy"]["rollingUpdate"]["maxUnavailable"] == "100%"


def test_copies(render):
    """With `copies`, the pods are on different nodes, and in different zones if possible."""
    spec = only(render({"prePull": PRE_PULL}), "Deployment", "-pull-vault")["spec"]
    pod = spec["template"]["spec"]
    assert (spec["replicas"], spec["strategy"]["rollingUpdate"]) == (3, {"maxUnavailable": "100%", "maxSurge": 0})
    assert pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] == [
        {"topologyKey": "kubernetes.io/hostname", "labelSelector": spec["selector"]}
    ]
    (spread,) = pod["topologySpreadConstraints"]
    assert (spread["topologyKey"], spread["whenUnsatisfiable"]) == ("topology.kubernetes.io/zone", "ScheduleAnyway")
    assert (pod["nodeSelector"], "tolerations" in pod) == ({"kubernetes.io/os": "linux"}, False)


def test_the_pods_only_sleep(render):
    """Each image has a container that runs a program of Rykte's image. The pods have no token and can be evicted."""
    for entry, spec in zip(PRE_PULL, entries(render, {"prePull": PRE_PULL}).values(), strict=True):
        pod = spec["template"]["spec"]
        assert [each["image"] for each in pod["containers"]] == entry["images"]
        assert {tuple(each["command"]) for each in pod["containers"]} == {("/dev/rykte/sleep-$(POD_UID)", "-P")}
        for each in (*pod["initContainers"], *pod["containers"]):
            assert {"name": "POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}} in each["env"]
        assert [each["image"] for each in pod["initContainers"]] == [f"registry.example/rykte:{__version__}"]
        assert pod["automountServiceAccountToken"] is False
        assert spec["template"]["metadata"]["annotations"] == {
            "cluster-autoscaler.kubernetes.io/safe-to-evict": "true",
            **NO_INJECTION,
        }


def test_the_command_has_the_same_safety_settings(render):
    """The pods of `kubectl rykte pre-pull` differ only in their names, nodes and resources, and wait for no mirror."""

    def settings(template: dict[str, Any]) -> list[Any]:
        pod = dict(template["spec"])
        (container,), (init,) = pod.pop("containers"), pod.pop("initContainers")
        own = {"name", "resources", "nodeSelector", "affinity", "tolerations"}
        shared = [{key: value for key, value in each.items() if key not in own} for each in (pod, container)]
        command = [*init["command"], *init.get("args", ())][:3]
        return [template["metadata"]["annotations"], *shared, command, init["securityContext"], init["volumeMounts"]]

    (chart,) = entries(render, {"prePull": [GOOD]}).values()
    assert settings(build_daemon_set("a", {}, GOOD["images"], (), "rykte", {})["spec"]["template"]) == settings(
        chart["template"]
    )


def test_the_pods_can_reach_their_mirror(render):
    """The pods wait for a Service that leads only to the ready mirror of their node. The NetworkPolicy allows that."""
    objects = render({"prePull": [GOOD], "ports.metrics": 9000, "networkPolicy.metricsFrom": [{"podSelector": {}}]})
    template = only(objects, "DaemonSet", "-pull-redis")["spec"]["template"]
    assert template["spec"]["initContainers"][0]["args"][1:] == ["--host=rykte-local", "--port=9000"]
    service = only(objects, "Service", "-local")["spec"]
    assert (service["internalTrafficPolicy"], service["ports"][0]["port"]) == ("Local", 9000)
    assert "publishNotReadyAddresses" not in service
    allowed = only(objects, "NetworkPolicy")["spec"]["ingress"][2]["from"][1]["podSelector"]["matchLabels"]
    assert allowed.items() <= template["metadata"]["labels"].items()


def test_names(render):
    """Each entry has a valid name and a selector of its own. The name does not depend on the tag."""
    images = ["a.example:5000/team/app:1", "app:2", "app-2", "team/my__app.v2", f"{'a' * 39}-{'b' * 60}"]
    found = entries(render, {"prePull": [{"images": [image]} for image in images]})
    assert found.keys() == {f"rykte-pull-{name}" for name in ("app", "app--2", "app-2", "my-app-v2", "a" * 39)}
    assert len({str(spec["selector"]) for spec in found.values()}) == len(images)


@pytest.mark.helm
@pytest.mark.parametrize(
    "entry",
    [
        "redis:8",
        {},
        {"image": "redis:8"},
        {"images": "redis:8"},
        {"images": []},
        {"images": ["redis:8", "redis:8"]},
        *({"images": [image]} for image in ("", "Redis", "https://a.example/b", "redis:", "redis@sha256:...", "a b")),
        *({**GOOD, "copies": copies} for copies in (0, 1.5, "3")),
        {**GOOD, "nodeSelector": {"gpu": True}},
        {**GOOD, "nodeSelector": {"pool=gpu": ""}},
        {**GOOD, "tolerations": [{"operator": "exists"}]},
        {**GOOD, "imagePullSecrets": ["hub"]},
    ],
    ids=str,
)
def test_invalid_entries(entry):
    """The schema refuses an invalid entry, and names it."""
    assert re.search(r"prePull[./]1\b", refusal({"prePull": [GOOD, entry]}))
