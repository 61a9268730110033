"""Tests for which workloads and images `kubectl rykte doctor` judges, and for its report in an air gap.

The cluster has one mirror without images, so each image that is judged gets a finding. `reg.test` and Docker Hub are in
an air gap. `test_survey.py` has mirrors with images and grants.
"""

import json
from typing import Any

import msgspec
import pytest

from app.admin.reporting.own_copies import CopyList, TagCopy
from app.doctor.diagnosis import FAULTS, Diagnosis, Finding
from app.oci.key import parse_image_name
from app.plugin.outcome import ExitCode
from lab.fakes.admin import FakeFleet, fake_mirror
from tests.app.plugin.fake_kubectl import FakeKubectl, Json, run_plugin
from tests.app.plugin.starts.objects import metadata, pod, pod_spec, workload

GONE = "reg.test/gone:1"
DIGEST = f"sha256:{'1' * 64}"
PODS = "unfinished-pods"


@pytest.fixture
def fleet() -> FakeFleet:
    return FakeFleet([fake_mirror(0)], air_gaps=["reg.test", "docker.io"])


def _report() -> Any:
    return json.loads(run_plugin("doctor", "--json").stdout)


def _needs() -> list[str]:
    """Return the beginning of each finding in the air gap, such as `job/shop/web needs IMAGE`."""
    return [finding["what"].partition(": ")[0] for finding in _report()["air_gap"]["findings"]]


def _condition(name: str) -> Json:
    return {"conditions": [{"type": name, "status": "True"}]}


def test_a_workload_without_its_image_is_named_with_the_fix(kubectl: FakeKubectl) -> None:
    job = workload("nightly", pod_spec(GONE, GONE))
    kubectl.set_list("cronjobs.batch", job | {"spec": {"jobTemplate": {"spec": job["spec"]}}})

    result = run_plugin("doctor")

    assert result.stdout.splitlines() == [
        "warning: image-absent: in the air gap",
        f"  cronjob/shop/nightly needs {GONE}: no running mirror has it",
        f"  {FAULTS['image-absent'].meaning}",
        f"  Fix: {FAULTS['image-absent'].fix}",
        "1 workload, if the registries failed now: 0 would start, 1 would not",
        "1 node inspected",
    ]
    assert result.exit_code == ExitCode.FAULT


def test_an_absent_image_that_has_a_registry_is_no_fault(kubectl: FakeKubectl) -> None:
    kubectl.set_list("deployments.apps", workload("web", pod_spec("other.test/gone:1")))

    result = run_plugin("doctor")

    assert result.stdout.startswith("notice: image-on-no-node: in an outage\n  deployment/shop/web needs other.test/")
    assert "healthy" not in result.stdout
    assert result.exit_code == ExitCode.OK


@pytest.mark.parametrize(
    ("spec", "image"),
    [
        pytest.param(pod_spec("redis"), "docker.io/library/redis:latest", id="a short name"),
        pytest.param(pod_spec(f"reg.test/web:2@{DIGEST}"), f"reg.test/web@{DIGEST}", id="a tag and a digest"),
        pytest.param({"initContainers": [{"image": GONE}]}, GONE, id="an init container"),
        pytest.param({"volumes": [{"image": {"reference": GONE}}]}, GONE, id="an image volume"),
        pytest.param({"ephemeralContainers": [{"image": GONE}]}, None, id="a container for debugging"),
        pytest.param(pod_spec(GONE, policy="Never"), None, id="it is never pulled"),
        pytest.param(pod_spec("${IMAGE},x\nrest"), None, id="an invalid name"),
    ],
)
def test_each_image_that_a_start_pulls_is_judged(kubectl: FakeKubectl, spec: Json, image: str | None) -> None:
    kubectl.set_list(PODS, pod("web", spec))

    assert _needs() == ([f"pod/shop/web needs {image}"] if image else [])


@pytest.mark.parametrize(
    ("resource", "fields", "is_named"),
    [
        pytest.param("deployments.apps", {"replicas": 0}, True, id="a Deployment that is scaled to zero"),
        pytest.param("statefulsets.apps", {"owner": "Database/db"}, True, id="an operator's StatefulSet"),
        pytest.param("replicasets.apps", {"owner": "Rollout/web"}, True, id="the ReplicaSet of another controller"),
        pytest.param("replicasets.apps", {"owner": "Rollout/web", "replicas": 0}, False, id="its old revision"),
        pytest.param("replicasets.apps", {"replicas": 0}, True, id="a ReplicaSet without an owner, scaled to zero"),
        pytest.param("jobs.batch", {"status": _condition("Suspended")}, True, id="a Job that has yet to run"),
        pytest.param("jobs.batch", {"status": _condition("Complete")}, False, id="a finished Job"),
        pytest.param("jobs.batch", {"status": _condition("Failed")}, False, id="a Job that has given up"),
        pytest.param("daemonsets.apps", {"status": {"desiredNumberScheduled": 0}}, False, id="a DaemonSet for no node"),
    ],
)
def test_a_workload_without_pods_is_named_if_it_may_start_some(
    kubectl: FakeKubectl, resource: str, fields: Json, is_named: bool
) -> None:
    kubectl.set_list(resource, workload("web", pod_spec(GONE), **fields))

    assert bool(_needs()) is is_named


@pytest.mark.parametrize(
    ("fields", "images"),
    [
        pytest.param({}, ["reg.test/rewritten:1"], id="the pods show what a webhook has made of the template"),
        pytest.param({"paused": True}, [GONE, "reg.test/rewritten:1"], id="the pods may be older than the template"),
    ],
)
def test_a_deployment_stands_for_its_pods(kubectl: FakeKubectl, fields: Json, images: list[str]) -> None:
    kubectl.set_list("deployments.apps", workload("web", pod_spec(GONE), **fields))
    kubectl.set_list("replicasets.apps", workload("web-1", pod_spec(GONE), owner="Deployment/web"))
    kubectl.set_list(PODS, *(pod(name, pod_spec("reg.test/rewritten:1"), owner="ReplicaSet/web-1") for name in "ab"))

    assert _needs() == [f"deployment/shop/web needs {image}" for image in images]


def test_pods_that_are_replaced_only_on_deletion_do_not_hide_the_new_image(kubectl: FakeKubectl) -> None:
    kubectl.set_list("statefulsets.apps", workload("db", pod_spec(GONE), updateStrategy={"type": "OnDelete"}))
    kubectl.set_list(PODS, pod("db-0", pod_spec("reg.test/old:1"), owner="StatefulSet/db"))

    assert f"statefulset/shop/db needs {GONE}" in _needs()


def test_a_running_job_does_not_hide_the_new_image_of_its_cronjob(kubectl: FakeKubectl) -> None:
    new = workload("nightly", pod_spec(GONE))
    old = pod_spec("reg.test/old:1")
    kubectl.set_list("cronjobs.batch", new | {"spec": {"jobTemplate": {"spec": new["spec"]}}})
    kubectl.set_list("jobs.batch", workload("nightly-1", old, owner="CronJob/nightly"))
    kubectl.set_list(PODS, pod("nightly-1-a", old, owner="Job/nightly-1"))

    assert f"cronjob/shop/nightly needs {GONE}" in _needs()


def test_one_long_name_does_not_make_the_other_workloads_unknown(kubectl: FakeKubectl) -> None:
    longest = f"{'.'.join(['a' * 63] * 4)}/{'b' * 255}@sha512:{'1' * 128}"
    kubectl.set_list(PODS, pod("odd", pod_spec(longest)), pod("web", pod_spec(GONE)))

    assert _report()["workloads"]["failing"] == ["pod/shop/odd", "pod/shop/web"]


def test_pods_that_never_start_elsewhere_are_left_out(kubectl: FakeKubectl) -> None:
    deleted = pod("deleted", pod_spec(GONE)) | {"metadata": metadata("deleted") | {"deletionTimestamp": "2026"}}
    kubectl.set_list(PODS, pod("static", pod_spec(GONE), owner="Node/node-0"), deleted)

    assert _needs() == []


def test_a_circle_of_owners_ends(kubectl: FakeKubectl) -> None:
    kubectl.set_list("jobs.batch", workload("loop", pod_spec(GONE), owner="Job/loop"))
    kubectl.set_list(PODS, pod("web", pod_spec(GONE), owner="Job/loop"))

    assert _needs() == [f"job/shop/loop needs {GONE}"]


def test_each_of_thousands_of_images_is_named(kubectl: FakeKubectl) -> None:
    apps = [workload(f"app-{number}", pod_spec(f"reg.test/app:{number}")) for number in range(2000)]
    kubectl.set_list("deployments.apps", *apps)

    assert run_plugin("doctor").stdout.count(" needs reg.test/app:") == 2000


def test_a_pod_on_a_node_without_a_mirror_is_named(kubectl: FakeKubectl) -> None:
    kubectl.set_list(PODS, pod("web", pod_spec(GONE), node="node-7"))

    (finding,) = _report()["workloads"]["diagnosis"]["findings"]

    assert finding["name"] == "image-excluded"
    assert finding["what"] == f"pod/shop/web needs {GONE}: its node has no mirror"


# -- doubt is neither a finding nor health --


def test_an_image_is_not_absent_while_a_node_that_may_have_it_does_not_say(
    kubectl: FakeKubectl, fleet: FakeFleet
) -> None:
    kubectl.set_list("deployments.apps", workload("web", pod_spec(GONE)))
    # The mirror does not ask so many nodes.
    fleet.holders[parse_image_name(GONE).fingerprint] = [fake_mirror(number).member for number in range(1, 10)]

    result = run_plugin("doctor")

    assert result.stdout.splitlines() == [
        "not inspected: workloads: deployment/shop/web: unknown: a node that may have it does not respond, or has just"
        " joined",
        "1 workload, if the registries failed now: 0 would start, 1 unknown",
        "1 node inspected",
    ]
    assert result.exit_code == ExitCode.NO_ANSWER


def test_the_pods_of_an_older_mirror_are_unknown(kubectl: FakeKubectl, fleet: FakeFleet) -> None:
    kubectl.set_list(PODS, pod("web", pod_spec(GONE)))
    fleet.mirrors[0].state = msgspec.structs.replace(fleet.mirrors[0].state, pool=None, platform=None)

    workloads = _report()["workloads"]

    assert workloads["unknown"] == ["pod/shop/web"]
    assert workloads["diagnosis"]["findings"] == [], "a node does fit the pod"


def test_workloads_that_the_user_may_not_list_are_unknown(kubectl: FakeKubectl) -> None:
    kubectl.permit_listing_only_in("rykte")

    result = run_plugin("doctor")

    assert "not inspected: workloads: some are unknown: you need `list` on deployments.apps" in result.stdout
    assert "healthy" not in result.stdout
    assert result.exit_code == ExitCode.NO_ANSWER


def test_if_kubectl_fails_the_rest_of_the_report_stays(kubectl: FakeKubectl) -> None:
    kubectl.fail_listing("jobs.batch")

    result = run_plugin("doctor")

    assert result.stdout.startswith("not inspected: workloads: some are unknown: kubectl has")
    assert result.stdout.endswith("1 node inspected\n")
    assert result.exit_code == ExitCode.NO_ANSWER


@pytest.mark.parametrize("may_list", [True, False])
def test_a_nodes_suspicion_about_grants_stays_unless_all_workloads_are_judged(
    kubectl: FakeKubectl, fleet: FakeFleet, may_list: bool
) -> None:
    fleet.api.node_doctor.refresh = lambda _max_age_s: Diagnosis((Finding("images-without-grant", "some images"),))
    if not may_list:
        kubectl.permit_listing_only_in("rykte")

    assert ("notice: images-without-grant" in run_plugin("doctor").stdout) is not may_list


# -- the rest of the report in an air gap --


def test_the_report_says_which_nodes_have_not_listed_their_copies(kubectl: FakeKubectl, fleet: FakeFleet) -> None:
    fleet.mirrors[0].copies = None

    result = run_plugin("doctor")

    assert result.stdout.splitlines() == [
        "not inspected: air gap: the copies on node-0 are unknown, so images may be unprotected or absent",
        "1 node inspected",
    ]
    assert result.exit_code == ExitCode.NO_ANSWER


def test_an_unprotected_image_is_named_but_is_no_fault(kubectl: FakeKubectl, fleet: FakeFleet) -> None:
    copy = TagCopy("reg.test/web:1", "linux/amd64", "b", is_import=True, is_pinned_and_whole=True)
    fleet.mirrors[0].copies = CopyList("linux/amd64", [copy])

    result = run_plugin("doctor")

    assert result.stdout.splitlines()[:2] == [
        "notice: image-unprotected: in the air gap",
        "  reg.test/web:1: pinned and whole only on node-0; imported on node-0",
    ]
    assert result.exit_code == ExitCode.OK
