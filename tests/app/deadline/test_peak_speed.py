"""Tests for `PeakSpeed`, which limits the speed that a node expects from a registry to what its own link has carried.

A node leaves other nodes for the registry if it expects the registry to be much faster. That expectation comes from the
fastest nodes of the cluster, so a node with a slow link would switch in vain. But a low peak may also be the fault of
slow senders. So the limit applies only for an hour after a real download from that registry (a `SpeedSample`).
"""

from math import inf

import pytest

from app.deadline.peak_speed import PeakSpeed
from app.deadline.samples import SpeedSample

MB = 1_000_000
REGISTRY = "r"
TWO_HOURS_S = 7200
NO_LIMIT = inf


@pytest.fixture
def peak_speed() -> PeakSpeed:
    """A node that has received 50 MB in one second, and 10 MB in the next."""
    peak_speed = PeakSpeed()
    for now, total_bytes in (0, 0), (1, 50 * MB), (2, 60 * MB):
        peak_speed.record_total(now, total_bytes)
    return peak_speed


def test_a_download_with_hardly_any_bytes_sets_no_limit(peak_speed: PeakSpeed) -> None:
    """Such a download shows an outage of the registry, and says nothing about the link."""
    peak_speed.record_sample(REGISTRY, SpeedSample(number=0, began_at=0.0, measured_at=3.0, written_bytes=1000))

    assert peak_speed.max_expected_rate(REGISTRY, now=3) == NO_LIMIT


def test_the_peak_is_the_limit_only_for_a_recently_tried_registry(peak_speed: PeakSpeed) -> None:
    # An earlier download with hardly any bytes does not keep the next one from counting.
    peak_speed.record_sample(REGISTRY, SpeedSample(number=0, began_at=0.0, measured_at=3.0, written_bytes=1000))
    peak_speed.record_sample(REGISTRY, SpeedSample(number=1, began_at=0.0, measured_at=3.0, written_bytes=30 * MB))

    # The peak is a little above 50 MB/s, since it allows for 3 MB that containerd may not have written yet.
    assert peak_speed.max_expected_rate(REGISTRY, now=3) == pytest.approx(50 * MB, rel=0.1)
    assert peak_speed.max_expected_rate("other", now=3) == NO_LIMIT
    assert peak_speed.max_expected_rate(REGISTRY, now=TWO_HOURS_S) == NO_LIMIT
