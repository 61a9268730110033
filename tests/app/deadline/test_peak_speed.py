"""Tests for `PeakSpeed`: a node can't expect more from a registry than the best speed that its own link has shown."""

from math import inf

import pytest

from app.deadline.peak_speed import PeakSpeed
from app.deadline.samples import SpeedSample

MB = 1_000_000
REGISTRY = "r"
TWO_HOURS_S = 7200


@pytest.fixture
def peak_speed() -> PeakSpeed:
    """A node that has received 50 MB in one second, and 10 MB in the next."""
    peak_speed = PeakSpeed()
    for now, total_bytes in (0, 0), (1, 50 * MB), (2, 60 * MB):
        peak_speed.record_total(now, total_bytes)
    return peak_speed


def test_a_download_with_hardly_any_bytes_sets_no_limit(peak_speed: PeakSpeed) -> None:
    peak_speed.record_sample(REGISTRY, SpeedSample(0, began_at=0.0, measured_at=3.0, written_bytes=1000))

    assert peak_speed.max_expected_rate(REGISTRY, now=3) == inf


def test_the_best_speed_is_the_limit_for_a_registry_that_the_node_has_recently_tried(peak_speed: PeakSpeed) -> None:
    peak_speed.record_sample(REGISTRY, SpeedSample(1, began_at=0.0, measured_at=3.0, written_bytes=30 * MB))

    assert peak_speed.max_expected_rate(REGISTRY, now=3) == pytest.approx(50 * MB, rel=0.1)
    assert peak_speed.max_expected_rate("other", now=3) == inf
    assert peak_speed.max_expected_rate(REGISTRY, now=TWO_HOURS_S) == inf
