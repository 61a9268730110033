"""The samples of a registry's speed."""

import pytest

from app.deadline.samples import SpeedSamples
from app.limits import PIECE_BYTES
from tests.app.pulls.scene import IMAGE, MB, REGISTRY, PullScene

FIRST, SECOND, _ = IMAGE.layers


def test_a_sample() -> None:
    """A sample lasts from the first request for a layer to the last byte, and knows what the files may hide."""
    scene = PullScene()
    samples = SpeedSamples(scene.pulls, scene.clock)
    scene.begin()
    scene.wait(1)
    assert not samples.latest
    for layer in (FIRST, SECOND):
        scene.request(layer)
    scene.grow(FIRST, 5 * MB)
    scene.wait(1)
    sample = samples.latest[REGISTRY]
    assert (sample.written_bytes, sample.unwritten_bytes, sample.is_over) == (5 * MB, 2 * PIECE_BYTES, False)
    for layer in (FIRST, SECOND):
        scene.commit(layer)
    scene.wait(1)
    assert (sample.written_bytes, sample.unwritten_bytes, sample.is_over) == (20 * MB, 0, True)
    assert sample.duration_s == pytest.approx(1)
