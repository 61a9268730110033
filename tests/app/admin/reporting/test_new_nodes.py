"""Tests for noticing that new nodes pull *early*: their first workloads pull images before Rykte's mirror runs.

When a node joins the cluster, Kubernetes starts the mirror and the workloads at the same time. Pulls that win this race
go to the registry, and gain nothing from the cluster. The operator can prevent that, and so should be told.

The mirror was not there to see those pulls. So each new node derives its `Arrival` from the times at which containerd
has created pods and stored blobs. `early_nodes` then judges the arrivals of the whole cluster. Times are in seconds.
"""

import pytest

from app.admin.reporting.new_nodes import Arrival, arrival_of, early_nodes
from app.content.values import ContentInfo, Sandbox
from app.oci.key import Digest

#: A node counts as having joined when it has created its first pod.
JOINED_AT = 1000


def _arrival(*, image_stored_at: int, mirror_started_at: int, is_workload: bool = True) -> Arrival | None:
    """Return the arrival of a node whose second pod uses an image that containerd has stored at the given time."""
    image = Digest.of(b"config")
    first_pod = Sandbox(created_at=JOINED_AT, is_workload=False, images=frozenset({Digest.of(b"gone")}))
    second_pod = Sandbox(created_at=JOINED_AT + 4, is_workload=is_workload, images=frozenset({image}))
    contents = {image: ContentInfo(1, committed_at=image_stored_at)}
    return arrival_of([first_pod, second_pod], contents, mirror_started_at)


# -- the arrival of one node --


@pytest.mark.parametrize(
    ("image_stored_at", "is_early"),
    [
        pytest.param(JOINED_AT + 5, True, id="before the mirror"),
        pytest.param(JOINED_AT + 15, False, id="after the mirror"),
        pytest.param(JOINED_AT - 500, False, id="on the disk at the boot"),
    ],
)
def test_only_a_pull_between_first_pod_and_mirror_is_early(image_stored_at: int, is_early: bool) -> None:
    arrival = _arrival(image_stored_at=image_stored_at, mirror_started_at=JOINED_AT + 10)

    assert arrival == Arrival(JOINED_AT, has_pulled_early=is_early)


def test_the_pull_of_a_daemonset_is_not_early() -> None:
    """A DaemonSet's pod, such as the network plugin, may have to run before the mirror can."""
    arrival = _arrival(image_stored_at=JOINED_AT + 5, mirror_started_at=JOINED_AT + 10, is_workload=False)

    assert arrival == Arrival(JOINED_AT, has_pulled_early=False)


def test_an_install_or_upgrade_on_an_old_node_is_no_arrival() -> None:
    """A node is new only if its mirror starts within 600 s after its first pod."""
    assert _arrival(image_stored_at=JOINED_AT + 5, mirror_started_at=JOINED_AT + 4000) is None


def test_a_host_without_pods_is_never_a_new_node() -> None:
    assert arrival_of(pods=[], contents={}, started_at=1000) is None


# -- the arrivals of the cluster: one or two early nodes may be chance --


def _arrivals_each_second(joins: str) -> dict[str, Arrival]:
    """Return an arrival for each word, from second 1 on. A node either pulls `early`, or `waits` for its mirror."""
    return {
        f"n{second}": Arrival(joined_at=second, has_pulled_early=word == "early")
        for second, word in enumerate(joins.split(), start=1)
    }


@pytest.mark.parametrize(
    ("joins", "reported_count"),
    [
        ("early early early", 3),
        ("early waits early waits early", 3),
        ("early early", 0),
        ("waits waits early waits waits", 0),
        ("early early early early early waits waits waits", 0),
    ],
)
def test_early_nodes_are_reported_if_three_of_the_latest_five_are(joins: str, reported_count: int) -> None:
    assert len(early_nodes(_arrivals_each_second(joins), installed_at=0)) == reported_count


def test_nodes_from_before_the_install_do_not_count() -> None:
    """Only the nodes of seconds 4 and 5 have joined after the install, and two are too few."""
    arrivals = _arrivals_each_second("early early early early early")

    assert early_nodes(arrivals, installed_at=3.5) == []
