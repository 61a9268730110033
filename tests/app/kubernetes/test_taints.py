"""Tests for deciding when a new node loses its start-up taint, which keeps pods away until the node's mirror runs.

The taint is *due* for removal when the mirror's pod is ready, when its image can't be pulled, or after a timeout. The
tests report Kubernetes objects as `rykte untaint` does. Their times are seconds since the creation of the node n1.
"""

from datetime import UTC, datetime
from typing import Any

import pytest

from app.kubernetes.taints import NOT_READY_TIMEOUT_S, RemovalReason, StartupTaints

OUR_KEY = "example.test/rykte"
#: How long a node waits for its mirror after it has become Ready.
TIMEOUT_S = 60
#: The Unix time of second 0.
NODE_CREATED_AT = 1_000_000


@pytest.fixture
def taints() -> StartupTaints:
    return StartupTaints(OUR_KEY, ready_timeout_s=TIMEOUT_S)


def _timestamp(second: float) -> str:
    return datetime.fromtimestamp(NODE_CREATED_AT + second, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _report_node(
    taints: StartupTaints,
    *,
    now: float = 0,
    ready_since: float | None = 0,
    keys: tuple[str, ...] = (OUR_KEY,),
    uid: str = "1",
) -> None:
    """Report n1 with taints that have these keys. With `ready_since=None`, the node is not Ready."""
    status = "False" if ready_since is None else "True"
    node = {
        "metadata": {"name": "n1", "uid": uid, "creationTimestamp": _timestamp(0)},
        "spec": {"taints": [{"key": key} for key in keys]},
        "status": {
            "conditions": [{"type": "Ready", "status": status, "lastTransitionTime": _timestamp(ready_since or 0)}]
        },
    }
    taints.update_node(node, NODE_CREATED_AT + now)


def _mirror_pod(*, node: str = "n1", is_ready: bool = True, **metadata: str) -> dict[str, Any]:
    return {
        "metadata": {"name": "mirror", "uid": "mirror-uid", **metadata},
        "spec": {"nodeName": node},
        "status": {"conditions": [{"type": "Ready", "status": str(is_ready)}]},
    }


def _reasons_for_removal(taints: StartupTaints, *, now: float) -> list[RemovalReason]:
    """Return the reason why the taint of n1 is due, or an empty list if it is not due."""
    return [removal.reason for removal in taints.due_removals(NODE_CREATED_AT + now)]


@pytest.mark.parametrize(
    ("latest_pod", "reasons"),
    [
        pytest.param(_mirror_pod(), [RemovalReason.MIRROR_READY], id="ready"),
        pytest.param(_mirror_pod(node="n2"), [], id="on another node"),
        pytest.param(_mirror_pod(is_ready=False), [], id="not ready"),
        pytest.param(_mirror_pod(deletionTimestamp=_timestamp(0)), [], id="stopping"),
    ],
)
def test_the_taint_is_due_while_the_own_mirror_is_ready(
    taints: StartupTaints, latest_pod: dict[str, Any], reasons: list[RemovalReason]
) -> None:
    _report_node(taints)
    taints.update_pod(_mirror_pod())  # an earlier state of the pod, which must not count any more

    taints.update_pod(latest_pod)

    assert _reasons_for_removal(taints, now=1) == reasons


@pytest.mark.parametrize(
    ("ready_since", "first_seen_at", "deadline"),
    [
        pytest.param(20, 20, 20 + TIMEOUT_S, id="usual"),
        pytest.param(20, 70, 20 + TIMEOUT_S, id="rykte untaint has restarted"),
        pytest.param(9000, 20, 20 + TIMEOUT_S, id="the node's clock is ahead"),
        pytest.param(-9000, 20, 0 + TIMEOUT_S, id="the node's clock is behind"),
        pytest.param(None, 20, 20 + NOT_READY_TIMEOUT_S, id="never ready"),
    ],
)
def test_neither_a_wrong_clock_nor_an_update_of_the_node_delays_the_timeout(
    taints: StartupTaints, ready_since: float | None, first_seen_at: float, deadline: float
) -> None:
    _report_node(taints, ready_since=ready_since, now=first_seen_at)
    _report_node(taints, ready_since=ready_since, now=first_seen_at + 5)

    assert _reasons_for_removal(taints, now=deadline - 1) == []
    assert _reasons_for_removal(taints, now=deadline) == [RemovalReason.TIMEOUT]


def test_a_new_node_with_an_old_name_does_not_inherit_the_deadline(taints: StartupTaints) -> None:
    _report_node(taints, uid="1", ready_since=0, now=0)

    _report_node(taints, uid="2", ready_since=50, now=50)

    assert _reasons_for_removal(taints, now=40 + TIMEOUT_S) == []


def _event(
    name: str, *, count: int, pod_uid: str = "mirror-uid", message: str = "Failed to pull image"
) -> dict[str, Any]:
    """Return an Event of the kubelet. It counts repetitions of one error, and makes a new Event for another error."""
    return {"metadata": {"name": name}, "involvedObject": {"uid": pod_uid}, "message": message, "count": count}


@pytest.mark.parametrize(
    ("events", "reasons"),
    [
        pytest.param([_event("a", count=1)], [], id="one failure"),
        pytest.param([_event("a", count=2)], [RemovalReason.PULL_FAILED], id="two failures in one event"),
        pytest.param([_event("a", count=1), _event("b", count=1)], [RemovalReason.PULL_FAILED], id="two events"),
        pytest.param([_event("a", count=2, pod_uid="another")], [], id="another pod"),
        pytest.param([_event("a", count=2, message="Error: ImagePullBackOff")], [], id="no failed pull"),
    ],
)
def test_the_taint_is_due_after_the_second_failed_pull_of_the_mirror(
    taints: StartupTaints, events: list[dict[str, Any]], reasons: list[RemovalReason]
) -> None:
    _report_node(taints)
    taints.update_pod(_mirror_pod(is_ready=False))

    # When a watch starts anew, it reports each Event again. That must not count as another failure.
    for event in events + events:
        taints.update_event(event)

    assert _reasons_for_removal(taints, now=1) == reasons


def test_the_patch_tests_the_node_and_the_key_before_it_removes_a_taint(taints: StartupTaints) -> None:
    _report_node(taints, keys=("other", OUR_KEY), uid="1")

    (removal,) = taints.due_removals(NODE_CREATED_AT + TIMEOUT_S)
    taints.record_attempt(removal.node, NODE_CREATED_AT + TIMEOUT_S)  # `rykte untaint` does this first

    assert taints.removal_patch(removal.node) == [
        {"op": "test", "path": "/metadata/uid", "value": "1"},
        {"op": "test", "path": "/spec/taints/1/key", "value": OUR_KEY},
        {"op": "remove", "path": "/spec/taints/1"},
    ]


def test_attempts_are_repeated_with_doubling_pauses_until_the_taint_is_gone(taints: StartupTaints) -> None:
    _report_node(taints, keys=("other", OUR_KEY))
    (removal,) = taints.due_removals(NODE_CREATED_AT + 60)

    taints.record_attempt(removal.node, NODE_CREATED_AT + 60)
    assert _reasons_for_removal(taints, now=60) == []
    assert _reasons_for_removal(taints, now=61) == [RemovalReason.TIMEOUT]

    taints.record_attempt(removal.node, NODE_CREATED_AT + 61)
    assert _reasons_for_removal(taints, now=62) == []
    assert _reasons_for_removal(taints, now=63) == [RemovalReason.TIMEOUT]

    _report_node(taints, keys=("other",), now=63)
    assert _reasons_for_removal(taints, now=1000) == []
