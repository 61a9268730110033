"""Whether new nodes keep pulling before their mirror runs."""

import pytest

from app.admin.reporting.new_nodes import Arrival, arrival_of, early_nodes
from app.content.values import ContentInfo, Sandbox
from app.oci.key import Digest

_IMAGE = Digest.of(b"config")


@pytest.mark.parametrize(
    ("is_workload", "stored_at", "started_at", "wanted"),
    [
        pytest.param(True, 1005, 1010, Arrival(1000, has_pulled_early=True), id="before the mirror"),
        pytest.param(True, 1015, 1010, Arrival(1000, has_pulled_early=False), id="after the mirror"),
        pytest.param(False, 1005, 1010, Arrival(1000, has_pulled_early=False), id="a DaemonSet"),
        pytest.param(True, 500, 1010, Arrival(1000, has_pulled_early=False), id="on the disk at the boot"),
        pytest.param(True, 1005, 5000, None, id="an install or upgrade on an old node"),
    ],
)
def test_arrival(is_workload: bool, stored_at: int, started_at: int, wanted: Arrival | None) -> None:
    """Only a workload's pull between the first pod and the mirror's start is early."""
    pods = [Sandbox(1000, False, frozenset({Digest.of(b"gone")})), Sandbox(1004, is_workload, frozenset({_IMAGE}))]
    assert arrival_of(pods, {_IMAGE: ContentInfo(1, committed_at=stored_at)}, started_at) == wanted


def test_a_host_without_pods() -> None:
    """A plain host is never a new node."""
    assert arrival_of([], {}, 1000) is None


@pytest.mark.parametrize(
    ("joins", "installed_at", "wanted"),
    [("eee", 0, 3), ("ewewe", 0, 3), ("ee", 0, 0), ("wweww", 0, 0), ("eeeeewww", 0, 0), ("eeeee", 3.5, 0)],
)
def test_early_nodes(joins: str, installed_at: float, wanted: int) -> None:
    """Three of the five latest nodes must be early (e) and not wait (w). Nodes from before the install don't count."""
    arrivals = {f"n{at}": Arrival(at, each == "e") for at, each in enumerate(joins, 1)}
    assert len(early_nodes(arrivals, installed_at)) == wanted
