"""The pods of `kubectl rykte pre-pull`. `tests/chart/test_pre_pull.py` compares them with the chart's."""

import pytest

from app.plugin.sleepers import LABEL, Lack, Sleepers, Spec, daemon_set, selector_text, spec_for_selector

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


def pod_spec(source: Spec, *nodes: str) -> Spec:
    return daemon_set("DaemonSet/agent", source, ["a:1"], nodes, None)["spec"]["template"]["spec"]


def pod(*reasons: str) -> Spec:
    """Return a pod on n1 whose containers wait for these reasons. One without a reason has been created."""
    statuses = [
        {
            "name": str(number),
            "imageID": "" if reason else "a@b",
            "state": {"waiting": {"reason": reason, "message": "why"}},
        }
        for number, reason in enumerate(reasons)
    ]
    spec = pod_spec({}, "n1") | {"nodeName": "n1"}
    return {"metadata": {"name": "pod"}, "spec": spec, "status": {"containerStatuses": statuses}}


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
        daemon_set(f"Deployment/{'a.' * 100}{end}", {}, ["a"], (), None)["metadata"]["labels"][LABEL] for end in "12"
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


def test_all_images_count() -> None:
    """A node is done when the kubelet has come to each container, even if it can't create one."""
    assert Sleepers().record([pod("", "ContainerCreating")]) == {"n1": Lack("", is_pulling=True)}
    assert Sleepers().record([pod("", "CreateContainerError")]) == {"n1": None}


def test_attempts_count_and_polls_do_not() -> None:
    """An error stays in the status during the next download. Only the third failed attempt is final."""
    sleepers = Sleepers()
    for reason in (["ErrImagePull"] * 100 + ["ImagePullBackOff"] * 100) * 2:
        assert sleepers.record([pod(reason)]) == {"n1": Lack("why", is_pulling=True)}
    assert sleepers.record([pod("ErrImagePull")]) == {"n1": Lack("why", is_final=True)}
