"""Tests for the rules that say how much of the disk the kept layers may take, and which layer goes first.

The disk has 100 GB. The kubelet removes unused images below 16 GB free, and evicts pods below 15 GB. The mirror keeps a
*reserve* of 15.5 GB free, and the *shortage* is what it must drop for that.
"""

import pytest

from app.content.values import Disk
from app.oci.key import Digest
from app.retention.room import measurement_interval_s, shortage_bytes, spareness

GB = 10**9
MIN_FREE_PERCENT = 15


def _disk(free_gb: int) -> Disk:
    return Disk(100 * GB, free_gb * GB)


@pytest.mark.parametrize(
    ("free_gb", "download_gb", "shortage_gb"),
    [
        pytest.param(16, 0, -0.5, id="above the reserve"),
        pytest.param(15, 0, 0.5, id="below the reserve"),
        pytest.param(15, 0.05, 0.6, id="a download counts twice, for its unpacked files"),
        pytest.param(16, 1e6, -0.3, id="a huge download counts only 0.2 GB"),
    ],
)
def test_the_shortage_is_what_is_missing_for_the_reserve_and_the_downloads(
    free_gb: int, download_gb: float, shortage_gb: float
) -> None:
    shortage = shortage_bytes(_disk(free_gb), MIN_FREE_PERCENT, download_bytes=int(download_gb * GB))

    assert shortage == pytest.approx(shortage_gb * GB)


@pytest.mark.parametrize("free_gb", [16, 30, 100])
def test_a_disk_that_fills_at_2_gb_per_second_is_measured_again_just_when_pods_would_be_evicted(free_gb: int) -> None:
    interval_s = measurement_interval_s(_disk(free_gb), MIN_FREE_PERCENT)

    free_gb_at_next_measurement = free_gb - 2 * interval_s
    assert free_gb_at_next_measurement == pytest.approx(15)


def test_each_layer_keeps_a_copy_if_equal_nodes_all_drop_half_of_their_layers_at_once() -> None:
    nodes = {f"n{number}" for number in range(20)}
    layers = [Digest.of(b"%d" % number) for number in range(100)]

    remaining = set()
    for node in nodes:
        least_spare_first = sorted(layers, key=lambda layer: spareness(layer, node, holders=nodes - {node}))
        remaining.update(least_spare_first[:50])

    assert remaining == set(layers)


def test_a_layer_with_another_holder_is_dropped_before_a_last_copy_on_both_of_its_nodes() -> None:
    layer = Digest.of(b"layer")
    last_copy = spareness(layer, "a", holders=[])

    assert spareness(layer, "a", holders=["b"]) > last_copy
    assert spareness(layer, "b", holders=["a"]) > last_copy
