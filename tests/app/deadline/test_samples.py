"""Tests for `SpeedSamples`, which measures how fast this node downloads from a registry.

containerd fetches those bytes itself, so we can only watch its files grow. One such measurement is a *sample*. The test
plays containerd on a `PullingNode`, with layers of 10 MB.
"""

import pytest

from app.deadline.samples import SpeedSamples
from app.limits import PIECE_BYTES
from tests.app.pulls.pulling_node import IMAGE, MB, REGISTRY, PullingNode

FIRST_LAYER, SECOND_LAYER, _ = IMAGE.layers


def test_a_sample_lasts_from_the_first_layer_request_to_the_last_byte() -> None:
    node = PullingNode()
    samples = SpeedSamples(node.pulls, node.clock)

    # The manifest and the config are too small to measure.
    node.begin_pull()
    node.pass_time(1)
    assert not samples.latest

    # Two layers download for a second. containerd writes in pieces, so each may have one that its file lacks yet.
    node.request(FIRST_LAYER)
    node.request(SECOND_LAYER)
    node.set_progress(FIRST_LAYER, 5 * MB)
    node.pass_time(1)
    sample = samples.latest[REGISTRY]
    assert sample.written_bytes == 5 * MB
    assert sample.unwritten_bytes == 2 * PIECE_BYTES
    assert not sample.is_over

    # Both layers are complete. The idle second after that must not count.
    node.commit(FIRST_LAYER)
    node.commit(SECOND_LAYER)
    node.pass_time(1)
    assert sample.written_bytes == 20 * MB
    assert sample.unwritten_bytes == 0
    assert sample.is_over
    assert sample.duration_s == pytest.approx(1)
