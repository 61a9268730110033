"""Tests for when the retry of a failed pull has no deadline.

A pull whose peers are too slow *falls back* to the registry. If the registry then sends nothing, the pull fails, and
its retry would fail in the same way. So the retry's deadline is *waived*: it stays with its peers, however slow.
"""

import pytest

from app.deadline.retries import RetryWatcher
from app.deadline.states import DeadlineState
from app.pulls.record import FallbackReason, Pull, PullState
from lab.images import TestImage, build_index
from tests.app.pulls.pulling_node import IMAGE, MB, PullingNode

LAYER = IMAGE.layers[0]
#: A retry can come before the table has noticed the failure, or after that.
with_and_without_pause = pytest.mark.parametrize("pause_s", [0, 10])


class NodeWithRetries(PullingNode):
    def __init__(self) -> None:
        super().__init__()
        self.watcher = RetryWatcher(self.pulls)

    def request_layer(self, attempt: Pull, fallback_reason: FallbackReason | None) -> None:
        """Let containerd request `LAYER`. With a reason, the mirror leaves it to the registry."""
        self.request(LAYER)
        attempt.parts[LAYER.digest].fallback_reason = fallback_reason

    def is_waived(self, attempt: Pull) -> bool:
        return self.watcher.deadline_of(attempt).state is DeadlineState.WAIVED


@with_and_without_pause
@pytest.mark.parametrize("image", [IMAGE, build_index({"linux/amd64": IMAGE})], ids=["manifest", "index"])
@pytest.mark.parametrize(
    ("fallback_reason", "received_bytes", "is_waived"),
    [
        pytest.param(None, MB, False, id="cancelled"),
        pytest.param(FallbackReason.DEADLINE, MB, False, id="fell back, got bytes, and was cancelled"),
        pytest.param(FallbackReason.DEADLINE, 0, True, id="fell back, and got nothing"),
    ],
)
def test_a_retry_has_its_own_record_and_no_deadline_if_the_registry_has_sent_nothing(
    fallback_reason: FallbackReason | None, received_bytes: int, is_waived: bool, image: TestImage, pause_s: float
) -> None:
    node = NodeWithRetries()
    first_attempt = node.begin_pull(image)
    node.request_layer(first_attempt, fallback_reason)
    node.set_progress(LAYER, received_bytes)
    node.pass_time(0.2)
    node.discard_pulls()
    node.pass_time(pause_s)

    retry = node.begin_pull(image)

    assert first_attempt.state == PullState.FAILED
    assert node.pulls.running == [retry]
    assert node.is_waived(retry) is is_waived


@pytest.mark.parametrize("reason", list(FallbackReason))
@with_and_without_pause
def test_the_deadline_is_waived_only_if_a_peer_may_have_the_refused_layer(
    reason: FallbackReason, pause_s: float
) -> None:
    peer_may_have_it = reason in (FallbackReason.DEADLINE, FallbackReason.PEERS_FAILED, FallbackReason.BUSY)
    node = NodeWithRetries()
    node.request_layer(node.begin_pull(), reason)
    node.discard_pulls()  # before the layer has got a byte
    node.pass_time(pause_s)

    retry = node.begin_pull()

    assert node.is_waived(retry) is peer_may_have_it


def test_the_waiver_outlasts_a_retry_that_fails_without_falling_back() -> None:
    node = NodeWithRetries()
    for fallback_reason in FallbackReason.DEADLINE, None:
        node.request_layer(node.begin_pull(), fallback_reason)
        node.discard_pulls()
        node.pass_time(10)

    third_attempt = node.begin_pull()

    assert node.is_waived(third_attempt)
