"""Tools that render the chart without the cluster apply all its objects, also the hooks, at each upgrade."""

from typing import Any

import pytest

from tests.chart.conftest import Objects, Render, only
from tests.chart.matrix import MATRIX, SERF


def immutable(objects: Objects) -> dict[str, Any]:
    """Return the specs that Kubernetes refuses to change, by the name of their object."""
    return {each["metadata"]["name"]: each["spec"] for each in objects if each["kind"] in ("Pod", "Job")}


def test_two_renderings_are_equal(render: Render) -> None:
    """Nothing in the chart is random, so a tool that applies it again changes nothing."""
    assert render() == render({"global.unused": "only makes Helm run again"})


@pytest.mark.parametrize("values", [{}, SERF], ids=["default", "serf"])
def test_a_job_creates_the_key(render: Render, values: dict[str, Any]) -> None:
    """The Secret is empty. A Job writes the key, and has no right to any other object."""
    objects = render(values)
    assert "data" not in only(objects, "Secret", "-gossip")
    pod = only(objects, "Job", "-key")["spec"]["template"]["spec"]
    assert pod["containers"][0]["command"] == ["rykte", "init-secret", "rykte-gossip"]
    assert pod["serviceAccountName"] == only(objects, "RoleBinding", "-key")["subjects"][0]["name"] == "rykte-key"
    assert only(objects, "Role", "-key")["rules"] == [
        {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["rykte-gossip"], "verbs": ["get", "update"]}
    ]


@pytest.mark.parametrize("values", [{"gossip.key": "AAAAAAAAAAAAAAAAAAAAAA=="}, {"gossip.existingSecret": "mine"}])
def test_no_job_for_a_given_key(render: Render, values: dict[str, Any]) -> None:
    """If the operator gives the key, there is neither the Job nor its account."""
    assert [each for each in render(values) if each["metadata"]["name"].startswith("rykte-key")] == []


@pytest.mark.parametrize("values", [{"image.tag": "next"}, {"uninstall.timeout": "1m"}, MATRIX["everything"][1]])
def test_a_changed_pod_or_job_has_a_new_name(render: Render, values: dict[str, Any]) -> None:
    """An upgrade never changes the spec of a Pod or Job, since `kubectl apply` would fail."""
    before, after = immutable(render()), immutable(render(values))
    assert before != after
    assert [name for name in before.keys() & after.keys() if before[name] != after[name]] == []


def test_long_names(render: Render) -> None:
    """The names of Pods and Jobs fit into a label, also if the release has the longest name."""
    assert [len(name) for name in immutable(render({"fullnameOverride": "a" * 52}))] == [63] * 3
