"""Tests for `SpeedSamples`. A sample measures a registry's speed by the growth of containerd's files."""

import pytest

from app.deadline.samples import SpeedSamples
from app.limits import PIECE_BYTES
from tests.app.pulls.pulling_node import IMAGE, MB, REGISTRY, PullingNode

FIRST_LAYER, SECOND_LAYER, _ = IMAGE.layers


def test_a_sample_lasts_from_the_first_request_for_a_layer_to_the_last_byte() -> None:
    node = PullingNode()
    samples = SpeedSamples(node.pulls, node.clock)
    node.begin_pull()
    node.pass_time(1)
    assert not samples.latest

    node.request(FIRST_LAYER)
    node.request(SECOND_LAYER)
    node.set_progress(FIRST_LAYER, 5 * MB)
    node.pass_time(1)
    sample = samples.latest[REGISTRY]
    assert sample.written_bytes == 5 * MB
    assert sample.unwritten_bytes == 2 * PIECE_BYTES  # each download may have a piece that its file does not show yet
    assert not sample.is_over

    node.commit(FIRST_LAYER)
    node.commit(SECOND_LAYER)
    node.pass_time(1)
    assert sample.written_bytes == 20 * MB
    assert sample.unwritten_bytes == 0
    assert sample.is_over
    assert sample.duration_s == pytest.approx(1)
