"""When a node loses its start-up taint."""

from datetime import UTC, datetime
from typing import Any

import pytest

from app.kubernetes.taints import NOT_READY_TIMEOUT_S, RemovalReason, StartupTaints

_CREATED = 1_000_000


def _time(seconds: float) -> str:
    return datetime.fromtimestamp(_CREATED + seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _node(*keys: str, ready_at: float | None = 0, uid: str = "1") -> dict[str, Any]:
    ready = {"type": "Ready", "status": str(ready_at is not None), "lastTransitionTime": _time(ready_at or 0)}
    return {
        "metadata": {"name": "n1", "uid": uid, "creationTimestamp": _time(0)},
        "spec": {"taints": [{"key": each} for each in keys]},
        "status": {"conditions": [ready]},
    }


def _pod(node: str = "n1", ready: str = "True", **metadata: str) -> dict[str, Any]:
    status = {"conditions": [{"type": "Ready", "status": ready}]}
    return {"metadata": {"name": "mirror", "uid": "pod", **metadata}, "spec": {"nodeName": node}, "status": status}


def _due(taints: StartupTaints, seconds: float) -> list[bool]:
    """Return for each node that is due whether its mirror is ready."""
    return [reason is RemovalReason.MIRROR_READY for _, reason in taints.due_removals(_CREATED + seconds)]


@pytest.fixture
def taints() -> StartupTaints:
    return StartupTaints("ours", 60)


@pytest.mark.parametrize(
    ("pod", "due"),
    [(_pod(), [True]), (_pod("n2"), []), (_pod(ready="False"), []), (_pod(deletionTimestamp=_time(0)), [])],
)
def test_only_a_ready_mirror_counts(taints: StartupTaints, pod: dict[str, Any], due: list[bool]) -> None:
    """Before the timeout, the node's own mirror has to be ready, and must not be stopping."""
    taints.update_node(_node("ours"), _CREATED)
    taints.update_pod(_pod())
    taints.update_pod(pod)
    assert _due(taints, 1) == due


@pytest.mark.parametrize(
    ("ready_at", "seen_at", "deadline"),
    [(20, 20, 80), (20, 70, 80), (9000, 20, 80), (-9000, 20, 60), (None, 20, 20 + NOT_READY_TIMEOUT_S)],
    ids=["usual", "remover restarted", "clock ahead", "clock behind", "never ready"],
)
def test_timeout(taints: StartupTaints, ready_at: float | None, seen_at: float, deadline: float) -> None:
    """The wait begins when the node is Ready. Neither a wrong clock nor an update of the node makes it longer."""
    for now in (seen_at, seen_at + 5):
        taints.update_node(_node("ours", ready_at=ready_at), _CREATED + now)
    assert (_due(taints, deadline - 1), _due(taints, deadline)) == ([], [False])


@pytest.mark.parametrize(
    ("counts", "uid", "message", "is_due"),
    [
        ([1], "pod", "Failed to pull image", False),
        ([2], "pod", "Failed to pull image", True),
        ([1, 1], "pod", "Failed to pull image", True),
        ([2], "another pod", "Failed to pull image", False),
        ([2], "pod", "Error: ImagePullBackOff", False),
    ],
)
def test_failed_pulls(taints: StartupTaints, counts: list[int], uid: str, message: str, is_due: bool) -> None:
    """The second failed pull of the mirror's own pod ends the wait, also if its error differs from the first."""
    taints.update_node(_node("ours"), _CREATED)
    taints.update_pod(_pod(ready="False"))
    for name, count in [*enumerate(counts)] * 2:  # a new list reports each Event again
        event = {"metadata": {"name": name}, "involvedObject": {"uid": uid}, "message": message, "count": count}
        taints.update_event(event)
    assert [reason for _, reason in taints.due_removals(_CREATED + 1)] == (
        [RemovalReason.PULL_FAILED] if is_due else []
    )


def test_new_node_with_an_old_name(taints: StartupTaints) -> None:
    """A node does not inherit the deadline of the one that it replaces."""
    taints.update_node(_node("ours"), _CREATED)
    taints.update_node(_node("ours", ready_at=50, uid="2"), _CREATED + 50)
    assert _due(taints, 100) == []


def test_attempts_go_on_until_the_taint_is_gone(taints: StartupTaints) -> None:
    """The patch checks each taint that it removes. Attempts are repeated with back-off, until the node changes."""
    taints.update_node(_node("other", "ours"), _CREATED)
    ((node, _),) = taints.due_removals(_CREATED + 60)
    taints.record_attempt(node, _CREATED + 60)
    assert taints.removal_patch(node) == [
        {"op": "test", "path": "/metadata/uid", "value": "1"},
        {"op": "test", "path": "/spec/taints/1/key", "value": "ours"},
        {"op": "remove", "path": "/spec/taints/1"},
    ]
    assert (_due(taints, 60), _due(taints, 61)) == ([], [False])
    taints.record_attempt(node, _CREATED + 61)
    assert (_due(taints, 62), _due(taints, 63)) == ([], [False])
    taints.update_node(_node("other"), _CREATED + 63)
    assert _due(taints, 1000) == []
