"""The chart also works with tools that run `helm template` and apply the result, as Argo CD does.

Such a tool can't look into the cluster while it renders, and applies all objects at each upgrade, including the hooks.
So a random key in a template would change each time, and a changed Pod or Job would be refused as immutable.
"""

from typing import Any

import pytest

from tests.chart.manifests import (
    Objects,
    Render,
    Spec,
    find_object,
    find_pod_spec,
)
from tests.chart.matrix import SERF, matrix_values


def pod_and_job_specs(objects: Objects) -> dict[str, Spec]:
    return {each["metadata"]["name"]: each["spec"] for each in objects if each["kind"] in ("Pod", "Job")}


def test_nothing_in_the_chart_is_random(render: Render) -> None:
    first = render()
    second = render({"global.unused": "only makes Helm run again"})  # the results of Helm are cached

    assert first == second


@pytest.mark.parametrize("values", [{}, SERF], ids=["default", "serf"])
def test_a_job_writes_the_key_into_the_empty_secret_and_has_no_other_right(
    render: Render, values: dict[str, Any]
) -> None:
    objects = render(values)

    assert "data" not in find_object(objects, "Secret", "rykte-gossip")
    pod = find_pod_spec(objects, "Job", "rykte-key")
    assert pod["containers"][0]["command"] == ["rykte", "init-secret", "rykte-gossip"]
    assert pod["serviceAccountName"] == "rykte-key"
    assert find_object(objects, "RoleBinding", "rykte-key")["subjects"][0]["name"] == "rykte-key"
    assert find_object(objects, "Role", "rykte-key")["rules"] == [
        {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["rykte-gossip"], "verbs": ["get", "update"]}
    ]


@pytest.mark.parametrize(
    "values",
    [
        pytest.param({"gossip.key": "AAAAAAAAAAAAAAAAAAAAAA=="}, id="in the values"),
        pytest.param({"gossip.existingSecret": "mine"}, id="in a Secret"),
    ],
)
def test_if_the_operator_gives_the_key_there_is_neither_that_job_nor_its_account(
    render: Render, values: dict[str, Any]
) -> None:
    names = [each["metadata"]["name"] for each in render(values)]

    assert [name for name in names if name.startswith("rykte-key")] == []


@pytest.mark.parametrize(
    "new_values",
    [
        pytest.param({"image.tag": "next"}, id="image"),
        pytest.param({"uninstall.timeout": "1m"}, id="timeout of one Job"),
        pytest.param(matrix_values("everything"), id="everything"),
    ],
)
def test_a_changed_pod_or_job_has_a_new_name(render: Render, new_values: dict[str, Any]) -> None:
    before = pod_and_job_specs(render())

    after = pod_and_job_specs(render(new_values))

    assert before != after
    kept_names = before.keys() & after.keys()
    assert [name for name in kept_names if before[name] != after[name]] == []


def test_the_names_of_pods_and_jobs_are_truncated_to_the_63_characters_of_a_label(render: Render) -> None:
    longest_name = "a" * 52

    names = pod_and_job_specs(render({"fullnameOverride": longest_name})).keys()

    assert [len(name) for name in names] == [63, 63, 63]  # for the key, the test and the uninstall
