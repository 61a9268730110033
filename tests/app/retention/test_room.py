"""The rules for the room that kept layers may take."""

import pytest

from app.content.values import Disk
from app.oci.key import Digest
from app.retention.room import measurement_interval_s, shortage_bytes, spareness

GB = 10**9


@pytest.mark.parametrize(("free", "download", "short"), [(16, 0, -0.5), (15, 0, 0.5), (15, 0.05, 0.6), (16, 1e6, -0.3)])
def test_shortage(free: int, download: float, short: float) -> None:
    """The reserve is between the kubelet's two limits. A download counts twice, but a huge claim counts little."""
    assert shortage_bytes(Disk(100 * GB, free * GB), 15, int(download * GB)) == pytest.approx(short * GB)


@pytest.mark.parametrize("free", [16, 30, 100])
def test_measured_before_the_limit_of_the_kubelet(free: int) -> None:
    """A disk that gets 2 GB/s is measured again while 15 % are free, but not much earlier."""
    assert free * GB - 2 * GB * measurement_interval_s(Disk(100 * GB, free * GB), 15) == pytest.approx(15 * GB)


def test_nodes_that_drop_at_once() -> None:
    """If equal nodes all drop half of their layers at the same moment, each layer keeps a copy."""
    names = {f"n{number}" for number in range(20)}
    layers = [Digest.of(b"%d" % number) for number in range(100)]
    left = set()
    for name in names:
        left.update(sorted(layers, key=lambda layer: spareness(layer, name, names - {name}))[:50])
    assert left == set(layers)


def test_last_copy_goes_last() -> None:
    """A layer with one other holder is more spare than one with none, whichever of the two holders comes first."""
    layer = Digest.of(b"layer")
    assert min(spareness(layer, "a", ["b"]), spareness(layer, "b", ["a"])) > spareness(layer, "a", [])
