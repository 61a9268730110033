"""A retry has no deadline if the registry has refused the attempt before it."""

import pytest

from app.deadline.retries import RetryWatcher
from app.deadline.states import DeadlineState
from app.pulls.record import FallbackReason, PullState
from lab.images import TestImage, build_index
from tests.app.pulls.scene import IMAGE, MB, PullScene

FIRST = IMAGE.layers[0]


@pytest.mark.parametrize("pause_s", [0, 10])
@pytest.mark.parametrize("image", [IMAGE, build_index({"linux/amd64": IMAGE})], ids=["manifest", "index"])
@pytest.mark.parametrize("end", ["cancelled", "fell back and cancelled", "fell back and refused"])
def test_another_attempt(end: str, image: TestImage, pause_s: float) -> None:
    """Each attempt has its own record. It has no deadline if the registry has refused what fell back to it."""
    scene = PullScene()
    watcher = RetryWatcher(scene.pulls)
    first = scene.begin(image)
    scene.request(FIRST)
    first.parts[FIRST.digest].fallback_reason = FallbackReason.DEADLINE if "fell back" in end else None
    scene.grow(FIRST, 0 if "refused" in end else MB)
    scene.wait(0.2)
    scene.cancel()
    scene.wait(pause_s)
    second = scene.begin(image)
    assert (first.state, scene.pulls.running, watcher.deadline_of(second).state is DeadlineState.WAIVED) == (
        PullState.FAILED,
        [second],
        "refused" in end,
    )


@pytest.mark.parametrize("why", list(FallbackReason))
@pytest.mark.parametrize("pause_s", [0, 10])
def test_a_holder_may_have_had_it(why: FallbackReason, pause_s: float) -> None:
    """If the registry refuses a layer for which holders were given up, the next attempt is patient with them."""
    scene = PullScene()
    watcher = RetryWatcher(scene.pulls)
    first = scene.begin()
    scene.request(FIRST)
    first.parts[FIRST.digest].fallback_reason = why
    scene.cancel()
    scene.wait(pause_s)
    assert (watcher.deadline_of(scene.begin()).state is DeadlineState.WAIVED) == (
        why in (FallbackReason.DEADLINE, FallbackReason.PEERS_FAILED, FallbackReason.BUSY)
    )


def test_the_waiver_outlasts_a_failed_retry() -> None:
    """If the attempt without a deadline fails too, although nothing fell back, the third one has no deadline either."""
    scene = PullScene()
    watcher = RetryWatcher(scene.pulls)
    for reason in FallbackReason.DEADLINE, None:
        attempt = scene.begin()
        scene.request(FIRST)
        attempt.parts[FIRST.digest].fallback_reason = reason
        scene.cancel()
        scene.wait(10)
    assert watcher.deadline_of(scene.begin()).state is DeadlineState.WAIVED
