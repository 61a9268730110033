"""Tests for when a run of `kubectl rykte pre-pull` ends: `progress.py`, `pod_status.py`, `quota.py` and `run.py`.

The command creates a DaemonSet whose pods make the kubelets pull images, and polls these pods and their events. It
*skips* a node that stays blocked, and *releases* a finished node by patching it out of the DaemonSet.

Most tests describe what the API server has from which second on, and play that *timeline* in virtual time. The run is
for the nodes n1 and n2. `tests/e2e/test_pre_pull.py` runs the command on a cluster.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
import pytest

from app.plugin.kubectl import KubectlError
from app.plugin.kubernetes_objects import Pod
from app.plugin.pre_pull.daemon_set import Spec, build_daemon_set
from app.plugin.pre_pull.display import ProgressLog
from app.plugin.pre_pull.label_selectors import spec_for_selector
from app.plugin.pre_pull.pod_status import PullStatus, Stage
from app.plugin.pre_pull.progress import PrePullProgress, PrePullState
from app.plugin.pre_pull.run import wait_for_images
from app.plugin.terminal import Terminal

TIMEOUT_S = 600
#: The first poll is at 1 s. A node that is blocked from then on is skipped at the first poll over 30 s later.
SKIPPED_AT_S = 32
DAEMON_SET_UID = "own"
#: In place of a container's reason to wait.
HAS_IMAGE = ""


# -- Kubernetes objects --


def _daemon_set(desired_pods: int, nodes: Sequence[str] = (), workload_spec: Spec | None = None) -> Spec:
    """Return the run's DaemonSet as the API server has it, after its controller has counted the nodes."""
    manifest = build_daemon_set("a", workload_spec or {}, images=["a:1"], nodes=nodes, sleeper_image=None, overrides={})
    manifest["metadata"] |= {"uid": DAEMON_SET_UID, "generation": 1, "resourceVersion": "7"}
    return manifest | {"status": {"observedGeneration": 1, "desiredNumberScheduled": desired_pods}}


def _container_status(name: str, waiting_reason: str) -> Spec:
    return {
        "name": name,
        "imageID": "a@b" if waiting_reason == HAS_IMAGE else "",
        "state": {"waiting": {"reason": waiting_reason, "message": "why"}},
    }


def _pod(node: str, *waiting_reasons: str, **status: object) -> Pod:
    """Return the pod of a node, with a container for each reason. The node's name is the pod's name and UID too."""
    containers = [_container_status(f"image-{number}", reason) for number, reason in enumerate(waiting_reasons)]
    pod = {
        "metadata": {"name": node, "uid": node},
        "spec": _daemon_set(desired_pods=1, nodes=[node])["spec"]["template"]["spec"],
        "status": {**status, "containerStatuses": containers},
    }
    return msgspec.convert(pod, Pod)


def _event(uid: str, reason: str, message: str = "", version: str = "new") -> Spec:
    """Return an event of the object with this UID. The `version` "old" marks an event from before the run."""
    name = "rykte-pull-a" if uid == DAEMON_SET_UID else uid
    subject = {"uid": uid, "kind": "ReplicaSet", "name": name, "fieldPath": "spec.containers{image-0}"}
    return {"metadata": {"resourceVersion": version}, "involvedObject": subject, "reason": reason, "message": message}


def _n2_with_injected_init_container(waiting_reason: str) -> Pod:
    """A service mesh has added an init container to the pod."""
    return _pod("n2", "PodInitializing", initContainerStatuses=[_container_status("mesh", waiting_reason)])


N1_DONE = _pod("n1", HAS_IMAGE)
N1_CREATING = _pod("n1", "ContainerCreating")
N2_DONE = _pod("n2", HAS_IMAGE)
N2_CREATING = _pod("n2", "ContainerCreating")
N2_FULL = _pod("n2", conditions=[{"type": "PodScheduled", "status": "False", "message": "Too many pods. More"}])
N2_EVICTED = _pod(
    "n2",
    "ContainerCreating",
    conditions=[{"type": "DisruptionTarget", "status": "True", "reason": "DeletionByTaintManager"}],
)

N2_PULLING = _event("n2", "Pulling")
N2_HAS_NO_ADDRESS = _event("n2", "FailedCreatePodSandBox", "sandbox: failed to allocate: no IP addresses available")
QUOTA_REFUSES_OUR_POD = _event(DAEMON_SET_UID, "FailedCreate", "exceeded quota: few")


# -- playing a timeline --


@dataclass(frozen=True)
class Poll:
    """What the API server has at one moment."""

    pods: list[Pod]
    events: list[Spec] = field(default_factory=list)


#: What the API server has, by the second from which it does. None means that it does not respond.
Timeline = dict[int, Poll | None]


class FinishedRun(NamedTuple):
    state: PrePullState
    ended_at_s: float


def _play(timeline: Timeline, desired_pods: int = 2) -> FinishedRun:
    progress = PrePullProgress(named_nodes=["n1", "n2"], old_event_versions={"old"})
    now_s = 0.0

    def sleep(seconds: float) -> None:
        nonlocal now_s
        now_s += seconds

    def poll() -> PrePullState:
        current = timeline[max(second for second in timeline if second <= now_s)]
        if current is None:
            raise KubectlError("no response")
        return progress.record_poll(_daemon_set(desired_pods), current.pods, current.events, now_s)

    state = wait_for_images(poll, show=lambda *_: None, timeout_s=TIMEOUT_S, clock=lambda: now_s, sleep=sleep)
    return FinishedRun(state, ended_at_s=now_s)


def _assert_incomplete_without_pull_error(state: PrePullState, status_of_n2: str) -> None:
    """`status_of_n2` is the node's stage, and the beginning of the reason for it."""
    assert not state.is_complete
    assert state.end_reason
    assert not state.has_pull_error
    assert " ".join(state.lacking_nodes["n2"]).startswith(status_of_n2)


# -- runs without a failed pull --


@pytest.mark.parametrize(
    ("timeline", "ends_at_s"),
    [
        pytest.param(
            {0: Poll([N1_DONE, N2_CREATING], [N2_PULLING]), 500: Poll([_pod("n2", "CreateContainerError")])},
            500,
            id="a slow pull, whose container then can't be created",
        ),
        pytest.param(
            {0: Poll([N1_DONE, _pod("n2", "CreateContainerConfigError")])}, 1, id="the pulled container lacks a Secret"
        ),
        pytest.param({0: Poll([N1_DONE, N2_FULL]), 5: None, 100: Poll([N2_DONE])}, 100, id="the API server is away"),
        pytest.param(
            {0: Poll([N1_DONE, N2_FULL]), 20: Poll([N1_DONE, N2_CREATING]), 400: Poll([N2_DONE])},
            400,
            id="the node is full for a moment",
        ),
    ],
)
def test_the_run_is_complete_as_soon_as_all_nodes_have_the_images(timeline: Timeline, ends_at_s: int) -> None:
    state, ended_at_s = _play(timeline)

    assert ended_at_s == ends_at_s
    assert state.is_complete
    assert not state.end_reason
    assert not state.has_pull_error


@pytest.mark.parametrize(
    ("poll", "status_of_n2"),
    [
        pytest.param(Poll([N1_DONE, N2_CREATING], [N2_HAS_NO_ADDRESS, N2_PULLING]), "pulling", id="one failed sandbox"),
        pytest.param(
            Poll([N1_DONE, _pod("n2", "ContainerCreating", podIP="10.0.0.2")], [N2_HAS_NO_ADDRESS]),
            "waiting",
            id="an address after a failed sandbox",
        ),
        pytest.param(
            Poll([N1_DONE, _pod("n2", HAS_IMAGE, "ContainerCreating")], [N2_PULLING]), "pulling", id="one of two images"
        ),
        # Without the event `Pulling`, nothing shows that the kubelet has begun.
        pytest.param(Poll([N1_DONE, _pod("n2")]), "waiting", id="a late kubelet"),
        pytest.param(Poll([N1_DONE, _pod("n2")], [N2_PULLING]), "waiting", id="the event comes before the status"),
        pytest.param(Poll([N1_DONE, N2_CREATING]), "waiting", id="a late sandbox"),
        pytest.param(Poll([N1_DONE]), "waiting it has no pod", id="a late controller"),
        pytest.param(
            Poll([N1_DONE, _n2_with_injected_init_container("PodInitializing")]), "waiting", id="a slow init container"
        ),
    ],
)
def test_a_node_that_is_only_late_is_awaited_until_the_timeout(poll: Poll, status_of_n2: str) -> None:
    state, ended_at_s = _play({0: poll})

    assert ended_at_s == TIMEOUT_S
    _assert_incomplete_without_pull_error(state, status_of_n2)


@pytest.mark.parametrize(
    ("poll", "reason"),
    [
        pytest.param(Poll([N1_DONE, N2_FULL]), "the pod is not scheduled: Too many pods", id="full"),
        pytest.param(
            Poll([N1_DONE, N2_CREATING], [N2_HAS_NO_ADDRESS]),
            "the pod can't start: failed to allocate: no IP",
            id="no address",
        ),
        pytest.param(Poll([N1_DONE, N2_EVICTED], [N2_PULLING]), "the node is not", id="the node is lost"),
        pytest.param(
            Poll([N1_DONE, _n2_with_injected_init_container("CrashLoopBackOff")]),
            "the init container mesh",
            id="an init container fails",
        ),
        pytest.param(
            Poll([N1_DONE, _n2_with_injected_init_container("ErrImagePull")]),
            "the init container mesh",
            id="an init container lacks its image",
        ),
    ],
)
def test_a_node_that_stays_blocked_is_skipped(poll: Poll, reason: str) -> None:
    state, ended_at_s = _play({0: poll})

    assert ended_at_s == SKIPPED_AT_S
    _assert_incomplete_without_pull_error(state, f"skipped {reason}")


def test_the_run_ends_if_a_quota_still_refuses_pods_after_the_last_one_is_done() -> None:
    timeline: Timeline = {0: Poll([N1_CREATING], [QUOTA_REFUSES_OUR_POD]), 99: Poll([N1_DONE], [QUOTA_REFUSES_OUR_POD])}

    state, ended_at_s = _play(timeline)

    assert ended_at_s == 130, "about 30 s after n1 is done"
    _assert_incomplete_without_pull_error(state, "waiting")


def test_the_run_stops_at_once_when_the_quota_refuses_a_pod_of_another_workload() -> None:
    """Neither a refusal from before the run counts, nor that of one of the run's own pods."""
    old_refusal = _event("web", "FailedCreate", "exceeded quota: few", version="old")
    new_refusal = _event("web", "FailedCreate", "exceeded quota: few", version="new")
    timeline: Timeline = {
        0: Poll([N2_CREATING], [QUOTA_REFUSES_OUR_POD, old_refusal]),
        50: Poll([N2_CREATING], [QUOTA_REFUSES_OUR_POD, new_refusal]),
    }

    state, ended_at_s = _play(timeline)

    assert ended_at_s == 50
    assert "replicaset/web" in state.end_reason
    assert state.must_delete
    assert not state.has_pull_error


def test_a_kubectl_that_keeps_failing_ends_the_run_before_its_timeout() -> None:
    """The timeout may be endless."""
    with pytest.raises(KubectlError):
        _play({0: Poll([N2_CREATING]), 5: None})


# -- failed pulls --

THIRD_FAILURE_AT_S = 45


def _n2_fails_three_times(other_pods: list[Pod]) -> Timeline:
    reasons = {
        0: "ErrImagePull",
        5: "ImagePullBackOff",
        15: "ErrImagePull",
        20: "ImagePullBackOff",
        THIRD_FAILURE_AT_S: "ErrImagePull",
    }
    return {second: Poll([_pod("n2", reason), *other_pods]) for second, reason in reasons.items()}


@pytest.mark.parametrize("other_pods", [[], [N1_DONE], [N1_CREATING]], ids=["alone", "n1 is done", "n1 is creating"])
def test_the_third_failed_pull_of_a_node_ends_the_run(other_pods: list[Pod]) -> None:
    state, ended_at_s = _play(_n2_fails_three_times(other_pods))

    assert ended_at_s == THIRD_FAILURE_AT_S
    assert state.has_pull_error
    assert state.lacking_nodes["n2"] == PullStatus(Stage.FAILED, "why")


def test_the_run_goes_on_for_the_other_nodes_if_one_has_shown_that_the_image_exists() -> None:
    timeline = _n2_fails_three_times([N1_DONE, _pod("n3", "ContainerCreating")])

    assert _play(timeline, desired_pods=3).ended_at_s == TIMEOUT_S


@pytest.mark.parametrize(
    ("other_pods", "is_error"), [pytest.param([], True, id="alone"), pytest.param([N1_DONE], False, id="n1 is done")]
)
def test_one_failed_pull_counts_at_the_timeout_only_if_no_node_has_the_images(
    other_pods: list[Pod], is_error: bool
) -> None:
    """The error stays in the pod's status during the next attempt, which may well succeed."""
    state, ended_at_s = _play({0: Poll([_pod("n2", "ErrImagePull"), *other_pods])})

    assert ended_at_s == TIMEOUT_S
    assert state.has_pull_error == is_error


@pytest.mark.parametrize("stage", [Stage.FAILED, Stage.PULLING])
def test_the_reasons_of_other_nodes_do_not_crowd_a_pull_error_out_of_the_log(
    capsys: pytest.CaptureFixture[str], stage: Stage
) -> None:
    blocked = {f"n{number}": PullStatus(Stage.BLOCKED, f"no address in 10.0.{number}.0/24") for number in range(9)}
    state = PrePullState(node_count=10, lacking_nodes=blocked | {"n9": PullStatus(stage, "not found")})

    ProgressLog(Terminal()).show(state, 0)

    assert f"n9: {stage} (not found)" in capsys.readouterr().out


# -- releasing nodes --


def _finish_and_release_pod(progress: PrePullProgress, daemon_set: Spec, done_pod: Pod) -> PrePullState:
    """Poll the finished pod, apply the patch as Kubernetes would, and poll again when the pod has gone."""
    progress.record_poll(daemon_set, [done_pod], events=[], now=0)

    patch = progress.next_patch(daemon_set)
    assert patch is not None
    daemon_set["metadata"] |= patch["metadata"]
    daemon_set["spec"]["template"]["spec"] |= patch["spec"]["template"]["spec"]
    daemon_set["status"]["desiredNumberScheduled"] -= 1

    return progress.record_poll(daemon_set, pods=[], events=[], now=0)


@pytest.mark.parametrize(
    ("named_nodes", "workload_spec", "excluded_nodes"),
    [
        pytest.param(["n1", "n2"], {}, [], id="named nodes"),
        pytest.param([], {}, [["n1"], ["n2"]], id="all nodes"),
        pytest.param([], spec_for_selector("pool=gpu"), [["n1"], ["n2"]], id="nodes with a label"),
    ],
)
def test_a_finished_node_is_released_once_and_still_counts(
    named_nodes: list[str], workload_spec: Spec, excluded_nodes: list[list[str]]
) -> None:
    progress = PrePullProgress(named_nodes, old_event_versions=())
    daemon_set = _daemon_set(desired_pods=2, nodes=named_nodes, workload_spec=workload_spec)
    progress.record_poll(daemon_set, [N1_CREATING, N2_CREATING], events=[], now=0)
    assert progress.next_patch(daemon_set) is None

    for done_count, done_pod in enumerate([N1_DONE, N2_DONE], start=1):
        state = _finish_and_release_pod(progress, daemon_set, done_pod)
        assert state.done_count == done_count
        assert state.node_count == 2
        assert progress.next_patch(daemon_set) is None

    node_affinity = daemon_set["spec"]["template"]["spec"]["affinity"]["nodeAffinity"]
    (term,) = node_affinity["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"]
    assert [requirement["values"] for requirement in term.get("matchFields", ())] == excluded_nodes
    selects_by_label = "matchExpressions" in term
    assert selects_by_label == bool(workload_spec)


def test_the_patch_that_only_wakes_the_controller_after_a_refusal_leaves_the_pods_alone() -> None:
    """No node is released yet. An empty term in the affinity would match no node, and so delete all pods."""
    progress = PrePullProgress(named_nodes=[], old_event_versions=())
    daemon_set = _daemon_set(desired_pods=2)
    progress.record_poll(daemon_set, [N2_CREATING], [QUOTA_REFUSES_OUR_POD], now=0)

    patch = progress.next_patch(daemon_set)

    assert patch is not None
    assert "spec" not in patch


@pytest.mark.parametrize(
    ("error", "lacks_registry"),
    [
        ("unexpected status from HEAD request to https://a.test/v2/a/manifests/1: 503 Service Unavailable", True),
        ("424 rykte: a.test fails with: timeout", True),
        ("dial tcp 10.0.0.1:443: connect: connection refused", True),
        ("429 Too Many Requests", True),
        ("a.test:500/a:1: not found", False),
        ("failed to fetch oauth token: unexpected status: 401 Unauthorized", False),
        pytest.param("[401 Unauthorized, 503 Service Unavailable]", False, id="one of two secrets is refused"),
        pytest.param(
            "the cause is unknown (maybe login, certificate, proxy or timeout; see the log)", False, id="a hint"
        ),
    ],
)
def test_only_a_failure_of_the_registry_lets_a_pre_pull_do_without_its_approval(
    error: str, lacks_registry: bool
) -> None:
    state = PrePullState(lacking_nodes={"n1": PullStatus(Stage.FAILED, error)})

    assert state.has_failed_by_outage is lacks_registry


@pytest.mark.parametrize(
    ("statuses", "is_outage"),
    [
        pytest.param([], False, id="no node lacks the images"),
        pytest.param([PullStatus(Stage.PULLING, "503 Service Unavailable")], False, id="the kubelet still tries"),
        pytest.param(
            [PullStatus(Stage.FAILED, "503 Service Unavailable"), PullStatus(Stage.SKIPPED, "Too many pods")],
            True,
            id="another node is full",
        ),
        pytest.param(
            [PullStatus(Stage.FAILED, "503 Service Unavailable"), PullStatus(Stage.FAILED, "401 Unauthorized")],
            False,
            id="another node is refused",
        ),
    ],
)
def test_only_failed_nodes_decide_whether_the_registry_is_down(statuses: list[PullStatus], is_outage: bool) -> None:
    state = PrePullState(lacking_nodes={f"n{number}": status for number, status in enumerate(statuses)})

    assert state.has_failed_by_outage is is_outage
