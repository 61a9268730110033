"""Tests for how `kubectl rykte status` and `doctor` correct the mirrors' list of nodes by what Kubernetes knows.

The mirrors know only each other. They don't see a node whose mirror never started, and can't tell a broken node from
one that was deleted or is being updated. Here, the mirrors (`fleet`) run on node-0 to node-2, so node-7 is a node that
only the fake `kubectl` knows.
"""

import json
import time
from typing import Any

import pytest
from msgspec.structs import replace

from app.admin.documents import DiagnosisInfo, SkippedTopic
from app.admin.reporting.new_nodes import Arrival
from app.plugin.outcome import ExitCode
from lab.fakes.admin import FakeFleet
from tests.app.plugin.fake_kubectl import (
    Container,
    FakeKubectl,
    mirror_pod,
    node_object,
    pending_mirror_pod,
    run_plugin,
    time_ago,
)
from tests.app.plugin.node_api import StubApi, output_lines

#: A pod may take three minutes to start or to stop. These ages are well below and above that.
NEW_S = 5
OVERDUE_S = 900

for_status_and_doctor = pytest.mark.parametrize("command", ["status", "doctor"])


# -- a mirror that the others know, but that is silent --


def test_the_doctor_blames_the_silent_node(kubectl: FakeKubectl, fleet: FakeFleet) -> None:
    fleet.mirrors[2].fault = "refuses"

    result = run_plugin("doctor")

    assert output_lines(result)[:2] == ["error: node-unreachable: node-2", "node-2: Connection refused"]
    assert result.exit_code == ExitCode.FAULT


@for_status_and_doctor
@pytest.mark.parametrize("nodes_with_pod", [[0, 1], [0, 1, 2]], ids=["its pod is gone", "its pod lingers"])
def test_a_silent_mirror_is_no_fault_once_its_node_is_deleted(
    kubectl: FakeKubectl, fleet: FakeFleet, command: str, nodes_with_pod: list[int]
) -> None:
    fleet.mirrors[2].fault = "refuses"
    kubectl.set_pods(*(mirror_pod(number) for number in nodes_with_pod))
    assert run_plugin(command).exit_code == ExitCode.FAULT

    kubectl.set_nodes(node_object(0), node_object(1))
    result = run_plugin(command)

    assert "node-2" not in result.stdout
    assert result.exit_code == ExitCode.OK


@pytest.mark.parametrize("command", ["images", "pulls", "pulls shop/web"])
def test_a_list_lacks_the_report_of_a_silent_node_only_until_that_is_deleted(
    kubectl: FakeKubectl, fleet: FakeFleet, command: str
) -> None:
    fleet.mirrors[1].fault = fleet.mirrors[2].fault = "refuses"

    kubectl.set_nodes(node_object(0), node_object(1))
    one_is_deleted = run_plugin(*command.split())
    kubectl.set_nodes(node_object(0))
    both_are_deleted = run_plugin(*command.split())

    assert "This leaves out 1 node." in one_is_deleted.stdout
    assert one_is_deleted.exit_code == ExitCode.NO_ANSWER
    assert "leaves out" not in both_are_deleted.stdout
    assert both_are_deleted.exit_code == ExitCode.OK


def _watch_three_times(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> list[dict[str, Any]]:
    """Return the documents of `pulls --watch`, which gets a Ctrl-C in its third pause of 0.5 s."""
    real_sleep = time.sleep
    pauses = []

    def sleep(seconds: float) -> None:
        if seconds != 0.5:  # a wait for kubectl
            real_sleep(seconds)
            return
        pauses.append(seconds)
        if len(pauses) == 3:
            raise KeyboardInterrupt

    monkeypatch.setattr(time, "sleep", sleep)
    result = run_plugin("pulls", *arguments, "--watch", "--json")
    return [json.loads(line) for line in result.stdout.splitlines()]


@pytest.mark.parametrize("arguments", [[], ["shop/web"]], ids=["all pulls", "a search"])
def test_a_watch_does_not_miss_the_report_of_a_deleted_node(
    kubectl: FakeKubectl, fleet: FakeFleet, monkeypatch: pytest.MonkeyPatch, arguments: list[str]
) -> None:
    fleet.mirrors[1].fault = fleet.mirrors[2].fault = "refuses"
    kubectl.set_nodes(node_object(0), node_object(1))

    documents = _watch_three_times(monkeypatch, *arguments)

    assert [document["unknown_nodes"] for document in documents] == [1, 1, 1]


def test_a_watch_does_not_list_the_kubernetes_nodes_for_each_update(
    kubectl: FakeKubectl, fleet: FakeFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    fleet.mirrors[2].fault = "refuses"

    _watch_three_times(monkeypatch)

    assert len(kubectl.calls("get nodes")) == 1


def test_the_versions_count_a_silent_node_only_until_that_is_deleted(kubectl: FakeKubectl, fleet: FakeFleet) -> None:
    fleet.mirrors[1].fault = fleet.mirrors[2].fault = "refuses"
    kubectl.set_nodes(node_object(0), node_object(1))

    result = run_plugin("version", "--json")

    assert sum(json.loads(result.stdout)["mirrors"].values()) == 2


@for_status_and_doctor
@pytest.mark.parametrize(("age_s", "code"), [(NEW_S, ExitCode.OK), (OVERDUE_S, ExitCode.FAULT)], ids=["new", "overdue"])
def test_a_silent_mirror_is_no_fault_while_its_pod_is_starting(
    kubectl: FakeKubectl, fleet: FakeFleet, command: str, age_s: int, code: ExitCode
) -> None:
    fleet.mirrors[2].fault = "refuses"
    kubectl.set_pods(mirror_pod(0), pending_mirror_pod(2, age_s=age_s, containers=[Container()]))

    assert run_plugin(command).exit_code == code


def test_a_running_pod_whose_node_is_known_only_by_its_stopped_mirror_is_missing(
    kubectl: FakeKubectl, fleet: FakeFleet
) -> None:
    """The pod's new mirror has not joined. "stopped" would send the operator to start a pod that runs."""
    fleet.mirrors[2].stop()
    kubectl.set_pods(mirror_pod(0), mirror_pod(1), mirror_pod(2))

    status = run_plugin("status")

    assert "missing: node-2" in output_lines(status)
    assert status.exit_code == ExitCode.FAULT


# -- a node that the mirrors don't know --

NOT_SCHEDULED = {"bound_node": "", "scheduling_reason": "Unschedulable", "init_containers": [], "containers": []}
RUNNING = {"containers": [Container()]}


@pytest.mark.parametrize(
    ("pod", "state", "pod_status"),
    [
        pytest.param({"age_s": NEW_S}, "starting", "PodInitializing", id="new"),
        pytest.param({"age_s": NEW_S, **NOT_SCHEDULED}, "starting", "Unschedulable", id="new, not scheduled"),
        pytest.param({"age_s": NEW_S, **RUNNING}, "starting", "Running, not ready", id="new, running"),
        pytest.param(
            {"age_s": NEW_S, "init_containers": [Container("own", waits="CreateContainerError")]},
            "missing",
            "Init:CreateContainerError",
            id="new, an init container fails",
        ),
        pytest.param(
            {"age_s": NEW_S, "containers": [Container(waits="RunContainerError")]},
            "missing",
            "RunContainerError",
            id="new, a container fails",
        ),
        pytest.param({"age_s": NEW_S, "phase": "Failed", "reason": "Evicted"}, "missing", "Evicted", id="new, evicted"),
        pytest.param({"age_s": OVERDUE_S}, "missing", "PodInitializing", id="overdue"),
        pytest.param({"age_s": OVERDUE_S, **NOT_SCHEDULED}, "missing", "Unschedulable", id="overdue, not scheduled"),
        pytest.param({"age_s": OVERDUE_S, **RUNNING}, "missing", "Running, not ready", id="overdue, running"),
        pytest.param({"age_s": OVERDUE_S, **RUNNING, "ready": "True"}, "missing", "Running", id="overdue, ready"),
    ],
)
def test_an_unknown_node_is_listed_with_its_pods_status_and_is_a_fault_unless_starting(
    kubectl: FakeKubectl, pod: dict[str, Any], state: str, pod_status: str
) -> None:
    kubectl.set_pods(mirror_pod(0), pending_mirror_pod(7, **pod))

    status = run_plugin("status")
    doctor = run_plugin("doctor")

    expected_code = ExitCode.FAULT if state == "missing" else ExitCode.OK
    assert status.exit_code == expected_code
    assert f"nodes 3 healthy, 1 {state}" in output_lines(status)
    assert f"{state}: node-7" in output_lines(status)
    assert f"pod is {pod_status}." in status.stdout

    assert doctor.exit_code == expected_code
    assert f"node-7: The status of the mirror's pod is {pod_status}." in doctor.stdout
    assert output_lines(doctor)[-1] == "3 nodes inspected"


@pytest.mark.parametrize(("command", "text"), [("status", "starting: node-0"), ("doctor", "in-transition: node-0")])
def test_while_all_mirrors_are_starting_there_is_no_fault_but_no_answer_either(
    kubectl: FakeKubectl, command: str, text: str
) -> None:
    kubectl.set_pods(pending_mirror_pod(0, age_s=NEW_S))

    result = run_plugin(command)

    assert text in result.stdout
    assert result.exit_code == ExitCode.NO_ANSWER


@pytest.mark.parametrize(
    ("grace_period_ended_s_ago", "state", "code"),
    [
        pytest.param(-30, "stopping", ExitCode.OK, id="within its grace period"),
        pytest.param(OVERDUE_S, "missing", ExitCode.FAULT, id="stuck, as on a dead node"),
    ],
)
def test_a_terminating_pod_is_no_fault_unless_it_stays(
    kubectl: FakeKubectl, grace_period_ended_s_ago: int, state: str, code: ExitCode
) -> None:
    kubectl.set_pods(mirror_pod(0), mirror_pod(7, deleted_at=time_ago(grace_period_ended_s_ago)))

    result = run_plugin("status")

    assert f"{state}: node-7" in output_lines(result)
    assert result.exit_code == code


@pytest.mark.parametrize(("reason", "code"), [("PodInitializing", ExitCode.OK), ("ImagePullBackOff", ExitCode.FAULT)])
def test_beside_an_old_pod_the_new_one_decides_and_the_node_is_listed_once(
    kubectl: FakeKubectl, reason: str, code: ExitCode
) -> None:
    new_pod = pending_mirror_pod(1, age_s=NEW_S, name="new", init_containers=[Container("agent-config", waits=reason)])
    kubectl.set_pods(mirror_pod(0), new_pod, mirror_pod(1))

    result = run_plugin("status", "--json")

    assert result.exit_code == code
    assert len(json.loads(result.stdout)["nodes"]) == 3


# -- the start-up taint, which keeps pods off a new node until `rykte untaint` removes it --

STARTUP_TAINT = "a.test/rykte"


@for_status_and_doctor
@pytest.mark.parametrize(
    ("number", "node"),
    [
        pytest.param(1, {"taints": f"gpu {STARTUP_TAINT}", "ready_changed_s_ago": 100}, id="ready, with a mirror"),
        pytest.param(
            9, {"taints": STARTUP_TAINT, "is_ready": False, "ready_changed_s_ago": 400}, id="unready, without a mirror"
        ),
    ],
)
def test_a_node_that_keeps_the_taint_for_too_long_is_blocked(
    kubectl: FakeKubectl, command: str, number: int, node: dict[str, Any]
) -> None:
    kubectl.set_nodes(node_object(0), node_object(number, **node))

    result = run_plugin(command)

    assert f"blocked: node-{number}" in result.stdout
    assert result.exit_code == ExitCode.FAULT


@for_status_and_doctor
@pytest.mark.parametrize(
    ("number", "node"),
    [
        pytest.param(1, {"taints": STARTUP_TAINT, "ready_changed_s_ago": 5}, id="it has only just become ready"),
        pytest.param(
            9, {"taints": STARTUP_TAINT, "is_ready": False, "ready_changed_s_ago": 100}, id="unready nodes get longer"
        ),
        pytest.param(1, {"taints": "rykte/seed", "ready_changed_s_ago": 400}, id="another taint"),
    ],
)
def test_a_node_is_not_blocked_without_an_overdue_taint(
    kubectl: FakeKubectl, command: str, number: int, node: dict[str, Any]
) -> None:
    kubectl.set_nodes(node_object(0), node_object(number, **node))

    result = run_plugin(command)

    assert f"blocked: node-{number}" not in result.stdout
    assert result.exit_code == ExitCode.OK


@for_status_and_doctor
def test_the_taint_is_also_found_when_one_node_is_chosen(kubectl: FakeKubectl, command: str) -> None:
    assert run_plugin(command, "--node=node-0").exit_code == ExitCode.OK
    kubectl.set_nodes(node_object(0, taints=STARTUP_TAINT))

    result = run_plugin(command, "--node=node-0")

    assert f"The taint {STARTUP_TAINT}" in result.stdout
    assert result.exit_code == ExitCode.FAULT


def test_an_old_node_whose_taint_is_gone_at_a_second_look_is_not_blocked(kubectl: FakeKubectl) -> None:
    """The node may have been tainted just now, so `rykte untaint` gets a moment."""
    kubectl.set_nodes(node_object(0, taints=STARTUP_TAINT))
    kubectl.change_nodes_after_next_read(node_object(0))

    assert run_plugin("status").exit_code == ExitCode.OK


# -- nodes that have just started --


def test_a_diagnosis_that_names_no_node_is_shown_all_the_same(
    kubectl: FakeKubectl, fleet: FakeFleet, stub_api: StubApi
) -> None:
    """The mirror's gossip starts between the command's two requests, so only the second response names the node."""
    stub_api.documents["/api/v1/doctor"] = iter(
        [DiagnosisInfo(findings=[], skipped=[SkippedTopic("peers", "not yet")])]
    )
    stub_api.respond_with(fleet.app.test_client().get("/api/v1/nodes").data)
    kubectl.forward_ports_to(f"127.0.0.1:{stub_api.port}")

    result = run_plugin("doctor", "--node=node-0")

    assert "not inspected: peers: not yet" in result.stdout
    assert result.exit_code == ExitCode.NO_ANSWER


@for_status_and_doctor
def test_new_nodes_that_pull_before_their_mirror_runs_get_a_notice(
    kubectl: FakeKubectl, fleet: FakeFleet, command: str
) -> None:
    for mirror in fleet.mirrors:
        mirror.state = replace(mirror.state, arrival=Arrival(time.time(), has_pulled_early=True))

    result = run_plugin(command)

    assert "notice: pulls-before-mirror: node-0, node-1, node-2" in output_lines(result)
    assert "docs/how-to/autoscaled-clusters.md" in result.stdout
    assert result.exit_code == ExitCode.OK
