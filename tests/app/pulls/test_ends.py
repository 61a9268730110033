"""Tests for how the table notices the end of a pull, and whether the pull has succeeded.

containerd reports neither. A pull is done when its image is stored, and has failed when its lease ends without an
image. The table waits a moment before it says so, so the tests let a few seconds pass after the last step.
"""

import pytest

from app.content.values import Image
from app.pulls.record import Pull, PullState
from app.pulls.settings import ABANDONED_TIMEOUT_S
from app.source import Kind
from app.telemetry.metrics import sum_series
from lab.images import TestBlob, build_index
from tests.app.pulls.pulling_node import IMAGE, MB, TAG, PullingNode, query

FIRST_LAYER, _, LAST_LAYER = IMAGE.layers
ARM_IMAGE = build_index({"linux/arm64": IMAGE})


def _assert_states(node: PullingNode, *states: str) -> None:
    """Check the states of all pulls, finished ones first, and that the metrics count each finished pull."""
    assert [pull.state for pull in node.pulls.finished + node.pulls.running] == list(states)
    for outcome in "done", "failed":
        assert node.metric("rykte_pulls_total", outcome=outcome, fell_back="no") == states.count(outcome)


def _download_all_layers(node: PullingNode) -> None:
    for layer in IMAGE.layers:
        node.request(layer)
        node.commit(layer)


@pytest.mark.parametrize(("is_image_stored", "final_state"), [(True, "done"), (False, "failed")])
def test_a_pull_with_all_its_bytes_is_done_only_if_its_image_appears(
    node: PullingNode, is_image_stored: bool, final_state: str
) -> None:
    node.begin_pull()
    _download_all_layers(node)
    node.pass_time(60)  # containerd unpacks
    _assert_states(node, "running")

    node.end_all_leases()
    node.pass_time(1)  # the news of the image may come a little after the end of the lease
    _assert_states(node, "running")

    if is_image_stored:
        node.store_image()
    node.pass_time(5)
    _assert_states(node, final_state)
    assert not node.pulls.needs_poll


def _write_file_without_record(node: PullingNode, blob: TestBlob) -> None:
    node.store.damage(blob.digest, blob.content)  # writes the file, and tells nobody


@pytest.mark.parametrize(("is_layer_stored", "final_state"), [(True, "done"), (False, "failed")])
def test_the_files_decide_about_a_pull_into_another_namespace(
    node: PullingNode, is_layer_stored: bool, final_state: str
) -> None:
    """The mirror sees no lease, image or progress in other namespaces of containerd."""
    for kind, blob in (Kind.MANIFEST, IMAGE.manifest), (Kind.BLOB, IMAGE.config):
        node.record_request(query(kind, blob.digest))
        _write_file_without_record(node, blob)
    node.record_request(query(Kind.BLOB, LAST_LAYER.digest))
    node.store.unshared = {LAST_LAYER.digest}  # the download exists, but the mirror can't read it
    node.pass_time(20)
    _assert_states(node, "running")

    node.store.unshared.clear()
    if is_layer_stored:
        _write_file_without_record(node, LAST_LAYER)
    node.pass_time(3)

    _assert_states(node, final_state)


def test_a_pull_fails_with_its_lease_although_its_download_stays_and_the_retry_has_its_own_record(
    node: PullingNode,
) -> None:
    node.create_lease("first", IMAGE.digest)
    pull = node.begin_pull()
    node.request(FIRST_LAYER)
    node.pass_time(30)
    _assert_states(node, "running")

    node.end_all_leases()
    node.pass_time(10)
    _assert_states(node, "failed")
    assert pull.state == PullState.FAILED
    assert pull.seconds(node.clock()) == pytest.approx(30)

    _download_all_layers(node)
    node.store_image()
    node.pass_time(5)
    _assert_states(node, "failed", "done")


def test_a_pull_without_progress_runs_as_long_as_its_lease(node: PullingNode) -> None:
    """The pull may be waiting for one of containerd's download slots."""
    pull = node.begin_pull()
    node.request(FIRST_LAYER)
    node.pass_time(100)
    assert pull.state is PullState.RUNNING

    node.discard_pulls()
    node.pass_time(3)
    assert pull.state is PullState.FAILED


def test_the_pull_of_a_remote_snapshotter_fails_if_its_lease_ends_without_an_image(node: PullingNode) -> None:
    node.store.remote_snapshotter = "soci"
    pull = node.begin_pull()
    node.pass_time(10)

    node.discard_pulls()
    node.pass_time(3)

    assert pull.state == PullState.FAILED
    assert pull.from_registry < MB  # no layer is counted


def test_an_image_that_was_stored_before_a_pull_does_not_end_it(node: PullingNode) -> None:
    """Each listing of the store repeats all names, also that of an image whose layers are being pulled again."""
    pull = node.begin_pull()
    node.pulls.record_image(TAG, Image(TAG.image_name, IMAGE.target, updated_at=node.clock() - 60))

    node.pass_time(5)

    assert pull.state is PullState.RUNNING


def test_containerd_is_asked_for_the_image_if_the_lease_ends_before_the_store_reports_it(node: PullingNode) -> None:
    node.resolve(TAG, lease="own")
    node.begin_pull()

    node.store.put_image(TAG.image_name, IMAGE, updated_at=node.clock())  # the table is not told
    node.end_all_leases()
    node.pass_time(5)

    _assert_states(node, "done")


def test_an_immediate_retry_has_its_own_record_although_it_requests_no_manifest(node: PullingNode) -> None:
    node.resolve(TAG, lease="first")
    first_attempt = node.begin_pull()
    node.pass_time(1)
    node.end_all_leases()

    node.resolve(TAG, lease="second")
    node.request(FIRST_LAYER)

    assert first_attempt.state == PullState.FAILED
    assert [pull.name for pull in node.pulls.running] == [TAG.image_name]


def test_the_pull_of_a_killed_client_ends_after_a_timeout_and_then_the_polls_stop(node: PullingNode) -> None:
    """The client's lease stays for a day."""
    node.resolve(TAG, lease="left behind")
    node.begin_pull()

    node.clock.now += ABANDONED_TIMEOUT_S - 5
    node.pass_time(1)
    _assert_states(node, "running")

    node.pass_time(5)
    _assert_states(node, "failed")
    assert not node.pulls.needs_poll


def test_of_several_attempts_without_a_manifest_the_latest_is_listed_with_its_cause(node: PullingNode) -> None:
    for backoff_s in 10, 40:
        node.request(IMAGE.top, kind=Kind.MANIFEST)
        node.end_all_leases()
        node.pass_time(backoff_s)

    assert sum_series(node.metrics.pulls) == 2
    (pull,) = node.pulls.finished
    assert "no manifest has arrived" in pull.problem


# -- containerd downloads an index, and then requests no manifest --


def _download_index(node: PullingNode) -> None:
    node.request(ARM_IMAGE.top, kind=Kind.MANIFEST)
    node.commit(ARM_IMAGE.top)


def _end_only_pull(node: PullingNode) -> Pull:
    node.end_all_leases()
    node.pass_time(3)
    (pull,) = node.pulls.finished
    return pull


@pytest.mark.parametrize("is_image_stored", [False, True], ids=["no image", "containerd 2.1 stores the image anyway"])
def test_a_pull_that_ends_at_its_index_has_failed_for_its_platform(node: PullingNode, is_image_stored: bool) -> None:
    _download_index(node)
    if is_image_stored:
        node.store_image(ARM_IMAGE)

    pull = _end_only_pull(node)

    assert pull.state is PullState.FAILED
    assert "platform" in pull.problem


def test_a_pull_that_ends_at_its_index_has_not_failed_if_the_node_has_the_manifest(node: PullingNode) -> None:
    _download_index(node)
    node.store.put_blob(IMAGE.manifest.content)
    node.store_image(ARM_IMAGE)

    pull = _end_only_pull(node)

    assert pull.state is not PullState.FAILED
    assert "platform" not in (pull.problem or "")


def test_a_pull_has_not_failed_if_it_requests_its_manifest_long_after_the_index(node: PullingNode) -> None:
    _download_index(node)
    node.pass_time(60)
    node.begin_pull(IMAGE)
    node.store_image(ARM_IMAGE)

    pull = _end_only_pull(node)

    assert pull.state is not PullState.FAILED
    assert "platform" not in (pull.problem or "")
