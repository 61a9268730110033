"""The pods of `kubectl rykte pre-pull`. `tests/chart/test_pre_pull.py` compares them with the chart's."""

import json

import pytest

from app.plugin.pre_pull.daemon_set import NAME_LABEL, Spec, build_daemon_set, parse_overrides
from app.plugin.pre_pull.label_selectors import spec_for_selector
from app.plugin.workloads import selector_text

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


def pod_spec(source: Spec, *nodes: str) -> Spec:
    return build_daemon_set("DaemonSet/agent", source, ["a:1"], nodes, None, {})["spec"]["template"]["spec"]


def test_what_comes_from_the_workload() -> None:
    """The pods get all that decides a pull, and neither its priority, volumes, resources nor other affinities."""
    taken = {"imagePullSecrets": [{"name": "a"}], "serviceAccountName": "b", "runtimeClassName": "c"}
    taken |= {"nodeSelector": {"kubernetes.io/os": "linux", "d": "e"}, "affinity": spec_for_selector("f")["affinity"]}
    container = {"imagePullPolicy": "Always", "resources": {"limits": {"private": 1}}}
    source = taken | {"priorityClassName": "private", "volumes": [{"name": "private"}], "containers": [container]}
    source |= {"affinity": {**taken["affinity"], "podAffinity": "private"}, "tolerations": [{"key": "gpu"}]}
    spec = pod_spec(source)
    assert {key: spec[key] for key in taken} == taken
    assert (spec["tolerations"][0], spec["containers"][0]["imagePullPolicy"]) == ({"key": "gpu"}, "Always")
    assert "private" not in str(spec)


def test_names() -> None:
    """Workloads with long and similar names get different DaemonSets, whose names fit into a label."""
    names = {
        build_daemon_set(f"Deployment/{'a.' * 100}{end}", {}, ["a"], (), None, {})["metadata"]["labels"][NAME_LABEL]
        for end in "12"
    }
    assert [len(each) <= 63 for each in names] == [True, True]


def test_selectors() -> None:
    """Each kind of requirement keeps its meaning."""
    spec = spec_for_selector("a=1, b==2,c!=3,x.io/d,!e,f in (4, 5),g notin (6)")
    (term,) = spec["affinity"]["nodeAffinity"][REQUIRED]["nodeSelectorTerms"]
    assert selector_text(term) == "a in (1),b in (2),c notin (3),x.io/d,!e,f in (4,5),g notin (6)"


@pytest.mark.parametrize("text", ["a b", "!a=1", "a in 1", "a,"])
def test_wrong_selectors(text: str) -> None:
    """A mistake must not choose more nodes than were meant."""
    with pytest.raises(ValueError, match="is no label selector"):
        spec_for_selector(text)


def test_overrides() -> None:
    """They reach each container, keep the other settings, and can't take the pods' own label away."""
    resources = {"requests": {"cpu": "10m"}, "limits": {"cpu": None}}
    change = {
        "metadata": {"labels": {"team": "shop", NAME_LABEL: None}},
        "spec": {"containers": {"resources": resources}},
    }
    manifest = build_daemon_set("a", {}, ["a:1", "b:1"], (), "rykte", parse_overrides(json.dumps(change)))
    template = manifest["spec"]["template"]
    assert template["metadata"]["labels"] == {"team": "shop", **manifest["spec"]["selector"]["matchLabels"]}
    wanted = {"requests": {"cpu": "10m", "memory": "4Mi"}, "limits": {"memory": "64Mi"}}
    assert [each["resources"] for kind in ("initContainers", "containers") for each in template["spec"][kind]] == [
        wanted
    ] * 3


@pytest.mark.parametrize(
    "pod",
    [
        *({"containers": {name: None}} for name in ("command", "env", "lifecycle", "startupProbe", "volumeMounts")),
        *({name: []} for name in ("containers", "initContainers", "ephemeralContainers", "volumes")),
        None,
    ],
    ids=str,
)
def test_overrides_run_no_code(pod: Spec | None) -> None:
    """Whatever could start a program of the image is refused."""
    with pytest.raises(ValueError, match=r"must|give the parts"):
        parse_overrides(json.dumps({"spec": pod}))
