"""Which nodes an upgrade or a rollback in an air gap waits for, and what the operator reads if they lack the image."""

import pytest

from app.kubernetes.image_spread import ImageSpread, Operation, assess_spread
from tests.app.kubernetes.daemon_set_pods import (
    BACKING_OFF,
    HAS_IMAGE,
    MIRRORS_NAME,
    NEXT_IMAGE,
    NODE_DOWN,
    NODE_FULL,
    PULL_FAILED,
    PULLING,
    REJECTED,
    Document,
    mirror,
    puller,
    pullers_daemon_set,
)

#: The node n1, which has the next image.
IMPORTER = (mirror("n1"), puller("n1", HAS_IMAGE))


def assess(*pods: Document, node_count: int = 2, operation: Operation = Operation.UPGRADE) -> ImageSpread:
    return assess_spread(NEXT_IMAGE, operation, MIRRORS_NAME, pullers_daemon_set(node_count), iter(pods))


# -- which nodes are awaited --


@pytest.mark.parametrize("operation", Operation)
def test_a_ready_mirror_with_another_image_is_awaited(operation: Operation) -> None:
    spread = assess(*IMPORTER, mirror("n2"), puller("n2", PULLING), operation=operation)

    assert spread.obstacles.keys() == {"n2"}
    assert spread.describe_progress() == f"1 of 2 nodes have {NEXT_IMAGE}"


def test_a_change_of_other_values_does_not_wait_for_a_node_that_is_down() -> None:
    spread = assess(mirror("n1", NEXT_IMAGE, is_ready=False), puller("n1", NODE_DOWN), node_count=1)

    assert not spread.obstacles
    assert spread.describe_progress() == f"no node has to wait for {NEXT_IMAGE}"


@pytest.mark.parametrize(
    ("operation", "awaited"),
    [(Operation.UPGRADE, {"n2", "n3"}), (Operation.ROLLBACK, set()), (Operation.UNINSTALL, set())],
)
def test_only_an_upgrade_waits_for_a_mirror_that_is_not_ready_or_stopping(
    operation: Operation, awaited: set[str]
) -> None:
    stopping = mirror("n3")
    stopping["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    pods = [mirror("n2", is_ready=False), puller("n2", NODE_DOWN), stopping, puller("n3", PULL_FAILED)]

    assert assess(*IMPORTER, *pods, node_count=3, operation=operation).obstacles.keys() == awaited


def test_a_broken_mirror_does_not_hold_up_an_upgrade_if_its_node_has_the_image() -> None:
    assert not assess(*IMPORTER, mirror("n2", is_ready=False), puller("n2", HAS_IMAGE)).obstacles


def test_a_node_without_a_mirror_of_this_release_is_not_awaited() -> None:
    pod_without_owner = {"metadata": {"name": "debug"}}

    assert not assess(*IMPORTER, mirror("n2", owner="other"), puller("n2", PULLING), pod_without_owner).obstacles


def test_a_node_that_the_next_values_exclude_is_not_awaited() -> None:
    assert not assess(*IMPORTER, mirror("n2", is_ready=False), node_count=1).obstacles


@pytest.mark.parametrize(
    "pullers",
    [
        pytest.param({}, id="no DaemonSet"),
        pytest.param(pullers_daemon_set(0, observed_generation=0), id="no status yet"),
        pytest.param(pullers_daemon_set(1), id="no pod yet"),
    ],
)
def test_a_node_without_a_puller_is_awaited_until_all_pullers_exist(pullers: Document) -> None:
    spread = assess_spread(NEXT_IMAGE, Operation.UPGRADE, MIRRORS_NAME, pullers, [mirror("n1")])

    assert "- n1: the hook's pod was not created" in spread.describe_failure()


def test_the_puller_of_an_earlier_attempt_proves_nothing() -> None:
    spread = assess(*IMPORTER, mirror("n2"), puller("n2", HAS_IMAGE, uid="deleted"))

    assert spread.obstacles.keys() == {"n2"}


# -- the text of a failure --


@pytest.mark.parametrize(
    ("is_mirror_ready", "status", "reason"),
    [
        pytest.param(False, NODE_DOWN, "the node is down", id="down"),
        pytest.param(False, PULL_FAILED, "the mirror is not ready", id="locked out"),
        pytest.param(True, PULL_FAILED, "the pull has failed (n2: 424 rykte: no node", id="failed pull"),
        pytest.param(True, NODE_FULL, "the node does not take the hook's pod (n2: Too many pods)", id="full"),
        pytest.param(True, REJECTED, "the node does not take the hook's pod (n2: DiskPressure)", id="rejected"),
        pytest.param(True, PULLING, "the hook's pod is still starting or pulling", id="slow"),
    ],
)
def test_a_failure_says_why_a_node_lacks_the_image(is_mirror_ready: bool, status: Document, reason: str) -> None:
    spread = assess(*IMPORTER, mirror("n2", is_ready=is_mirror_ready), puller("n2", status))

    assert f"\n- n2: {reason}" in spread.describe_failure()


def test_a_failure_has_one_line_for_all_nodes_with_the_same_cause() -> None:
    statuses = {"n4": NODE_DOWN, "n3": PULLING, "n2": NODE_DOWN}
    pods = [pod for node, status in statuses.items() for pod in (mirror(node), puller(node, status))]

    first, *nodes, _advice = assess(*IMPORTER, *pods, node_count=4).describe_failure().splitlines()

    assert first == f"the upgrade has not begun, and no mirror was stopped: these nodes lack the image {NEXT_IMAGE}."
    assert nodes == ["- n2, n4: the node is down", "- n3: the hook's pod is still starting or pulling"]


@pytest.mark.parametrize(
    ("operation", "may_skip_hooks"),
    [(Operation.UPGRADE, True), (Operation.ROLLBACK, True), (Operation.UNINSTALL, False)],
)
def test_a_failure_says_how_to_go_on_unless_that_would_leave_the_nodes_files(
    operation: Operation, may_skip_hooks: bool
) -> None:
    spread = assess(*IMPORTER, mirror("n2"), puller("n2", PULLING), operation=operation)

    assert ("--no-hooks" in spread.describe_failure()) is may_skip_hooks


def test_if_no_node_has_the_image_the_failure_quotes_the_kubelet_and_does_not_offer_to_go_on() -> None:
    spread = assess(mirror("n1"), puller("n1", BACKING_OFF), mirror("n2"), puller("n2", PULL_FAILED))

    assert f"no node has the image {NEXT_IMAGE}. Correct its name or tag" in spread.describe_failure()
    assert "424 rykte: no node has delivered this tag" in spread.describe_failure()
    assert "--no-hooks" not in spread.describe_failure()


def test_the_image_does_not_count_as_missing_before_a_pull_has_failed() -> None:
    assert not assess(mirror("n1"), puller("n1", PULLING), node_count=1).error_if_nowhere
