"""Tests for the DaemonSet of `kubectl rykte pre-pull`, whose pods make the kubelets pull images.

The pods must pull as those of the user's workload would, but never run a program of the images.
`tests/chart/test_pre_pull.py` compares them with the chart's.
"""

import json

import pytest

from app.plugin.pre_pull.daemon_set import NAME_LABEL, Spec, build_daemon_set, parse_overrides
from app.plugin.pre_pull.label_selectors import spec_for_selector
from app.plugin.workloads import selector_text

MAX_LABEL_LENGTH = 63


def _daemon_set_for(workload: str, workload_spec: Spec) -> Spec:
    return build_daemon_set(workload, workload_spec, images=["a:1"], nodes=(), sleeper_image=None, overrides={})


def test_the_pods_copy_from_the_workload_only_what_decides_a_pull() -> None:
    node_affinity = spec_for_selector("f")["affinity"]
    copied_as_is = {
        "imagePullSecrets": [{"name": "a"}],
        "serviceAccountName": "b",
        "runtimeClassName": "c",
        "nodeSelector": {"kubernetes.io/os": "linux", "d": "e"},
    }
    # Each value that must not be copied has the word "private".
    workload_spec = {
        **copied_as_is,
        "affinity": {**node_affinity, "podAffinity": "private"},
        "tolerations": [{"key": "gpu"}],
        "containers": [{"imagePullPolicy": "Always", "resources": {"limits": {"private": 1}}}],
        "priorityClassName": "private",
        "volumes": [{"name": "private"}],
    }

    pod_spec = _daemon_set_for("DaemonSet/agent", workload_spec)["spec"]["template"]["spec"]

    assert {key: pod_spec[key] for key in copied_as_is} == copied_as_is
    assert pod_spec["affinity"] == node_affinity
    assert pod_spec["tolerations"][0] == {"key": "gpu"}
    assert pod_spec["containers"][0]["imagePullPolicy"] == "Always"
    assert "private" not in str(pod_spec)


def test_workloads_with_long_and_similar_names_get_different_names_that_fit_into_a_label() -> None:
    common_start = "Deployment/" + "a." * 100

    first = _daemon_set_for(f"{common_start}1", {})["metadata"]["labels"][NAME_LABEL]
    second = _daemon_set_for(f"{common_start}2", {})["metadata"]["labels"][NAME_LABEL]

    assert first != second
    assert len(first) <= MAX_LABEL_LENGTH
    assert len(second) <= MAX_LABEL_LENGTH


def test_each_requirement_of_a_label_selector_keeps_its_meaning_in_the_node_affinity() -> None:
    node_affinity = spec_for_selector("a=1, b==2,c!=3,x.io/d,!e,f in (4, 5),g notin (6)")["affinity"]["nodeAffinity"]

    (term,) = node_affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    assert selector_text(term) == "a in (1),b in (2),c notin (3),x.io/d,!e,f in (4,5),g notin (6)"


@pytest.mark.parametrize("text", ["a b", "!a=1", "a in 1", "a,"])
def test_an_invalid_selector_is_refused_since_it_could_choose_too_many_nodes(text: str) -> None:
    with pytest.raises(ValueError, match="is no label selector"):
        spec_for_selector(text)


def _daemon_set_with_overrides(overrides: Spec) -> Spec:
    parsed = parse_overrides(json.dumps(overrides))
    return build_daemon_set("a", {}, images=["a:1", "b:1"], nodes=(), sleeper_image="rykte", overrides=parsed)


def test_overrides_add_labels_but_can_not_remove_the_one_that_the_selector_needs() -> None:
    daemon_set = _daemon_set_with_overrides({"metadata": {"labels": {"team": "shop", NAME_LABEL: None}}})

    selector_labels = daemon_set["spec"]["selector"]["matchLabels"]
    assert daemon_set["spec"]["template"]["metadata"]["labels"] == {"team": "shop", **selector_labels}


def test_overrides_reach_each_container_and_keep_its_other_settings() -> None:
    resources = {"requests": {"cpu": "10m"}, "limits": {"cpu": None}}  # None removes a key
    overrides = {"metadata": {"labels": {"team": "shop"}}, "spec": {"containers": {"resources": resources}}}

    template = _daemon_set_with_overrides(overrides)["spec"]["template"]

    assert template["metadata"]["labels"]["team"] == "shop", "both parts of the overrides apply together"
    containers = [*template["spec"]["initContainers"], *template["spec"]["containers"]]
    assert len(containers) == 3, "one init container, and a container for each image"
    for container in containers:
        assert container["resources"] == {"requests": {"cpu": "10m", "memory": "4Mi"}, "limits": {"memory": "64Mi"}}


@pytest.mark.parametrize(
    "pod_spec",
    [
        {"containers": {"command": None}},
        {"containers": {"env": None}},
        {"containers": {"lifecycle": None}},
        {"containers": {"startupProbe": None}},
        {"containers": {"volumeMounts": None}},
        {"containers": []},
        {"initContainers": []},
        {"ephemeralContainers": []},
        {"volumes": []},
        None,
    ],
    ids=str,
)
def test_overrides_that_could_start_a_program_of_the_image_are_refused(pod_spec: Spec | None) -> None:
    with pytest.raises(ValueError, match=r"must|give the parts"):
        parse_overrides(json.dumps({"spec": pod_spec}))
