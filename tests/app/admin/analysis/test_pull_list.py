"""Tests for `/api/v1/pulls`, which lists the image pulls of all nodes, and finds a pull by its id.

Each node records its own pulls. The asked node collects these *reports* from the others, and merges them.

`fleet_of(4)` is a made-up cluster of `node-0` to `node-3`, each of which has finished one pull: `node-0` from the
registry, and the others from peers. `set_report` changes what a node reports, and `get_json` asks `node-0`.
"""

import time

import pytest
from msgspec.structs import replace

from app.admin.documents import Traffic
from app.admin.reporting.pull_history import Totals
from lab.fakes.admin import FakeFleet
from tests.app.admin.fleet import WEB, FleetOf, finished_pull, get_json, refuse_connections, running_pull, set_report


def _id_of_finished_pull(fleet: FakeFleet, *, node: int) -> str:
    return fleet.mirrors[node].state.finished[0].id


def test_the_limit_keeps_the_oldest_running_and_the_latest_finished_pulls(
    fleet_of: FleetOf,
) -> None:
    fleet = fleet_of(4)
    for number in range(4):
        running = running_pull(f"node-{number}", f"{WEB}-running")
        finished = finished_pull(f"node-{number}", f"{WEB}-finished")
        # The higher the number, the older is the running pull, and the more recent the finished one.
        set_report(fleet, node=number, running=[replace(running, began_at=9 - number)])
        set_report(fleet, node=number, finished=[replace(finished, began_at=number)])
    refuse_connections(fleet, node=3)  # or its pulls would come first

    response = get_json(fleet, "pulls", scope="cluster", limit=2)

    assert [pull["node"] for pull in response["running"]] == ["node-2", "node-1"]
    assert [pull["node"] for pull in response["finished"]] == ["node-2", "node-1"]
    assert response["running_total"] == 3  # includes the pull that the limit has cut off
    assert response["unknown_nodes"] == 1


@pytest.mark.parametrize(
    ("search", "nodes"),
    [
        pytest.param("docker.io/redis", ["node-1"], id="a name without library/ and without a tag"),
        pytest.param("0000000a", ["node-10"], id="an id"),
        pytest.param("node-1", ["node-1"], id="a node, but not one with a longer name"),
        pytest.param("10", [], id="no part of a node's name or of a digest"),
    ],
)
def test_the_search_finds_pulls_by_image_id_or_node(fleet_of: FleetOf, search: str, nodes: list[str]) -> None:
    fleet = fleet_of(11)
    for number in range(11):
        set_report(fleet, node=number, finished=[])
    set_report(fleet, node=1, finished=[finished_pull("node-1", "docker.io/library/redis:7")])
    set_report(fleet, node=10, finished=[replace(finished_pull("node-10", WEB), id="0000000a", digest="sha256:1010")])

    assert [pull["node"] for pull in get_json(fleet, "pulls", scope="cluster", q=search)["finished"]] == nodes


def test_a_single_pull_says_what_took_the_most_time(fleet_of: FleetOf) -> None:
    fleet = fleet_of(2)

    cause = get_json(fleet, f"pulls/{_id_of_finished_pull(fleet, node=0)}")["cause"]

    assert cause["kind"] == "registry"
    assert cause["headline"] == "The download from the registry took the most time"
    assert cause["evidence"][1].startswith("The registry sent")


def test_a_pull_of_another_node_is_found(fleet_of: FleetOf) -> None:
    fleet = fleet_of(2)

    assert get_json(fleet, f"pulls/{_id_of_finished_pull(fleet, node=1)}")["node"] == "node-1"


def test_an_unknown_id_is_an_error(fleet_of: FleetOf) -> None:
    assert "no node reports a pull 'nope'" in get_json(fleet_of(2), "pulls/nope")["error"]


def test_the_error_for_an_unknown_id_counts_the_missing_reports(fleet_of: FleetOf) -> None:
    """With `wait=0`, node-0 responds before the two others have reported, so one of them may still know the id.

    A *rollout* is a group of pulls, which the API finds by the id of any of them.
    """
    response = get_json(fleet_of(3), "rollouts/nope", wait=0)

    assert "the reports of 2 of 3 nodes are missing" in response["error"]


def test_an_unknown_id_may_belong_to_a_mirror_that_has_just_started(fleet_of: FleetOf) -> None:
    fleet = fleet_of(2)
    set_report(fleet, node=1, started_at=time.time())

    error = get_json(fleet, "pulls/nope")["error"]

    assert error.startswith("the pull 'nope' may not be known yet. The mirror of node-1 has just started")


def test_a_rollout_is_found_by_another_id_if_its_first_node_was_never_seen(fleet_of: FleetOf) -> None:
    fleet = fleet_of(3)
    fleet.mirrors[1].fail()
    dead_id = _id_of_finished_pull(fleet, node=1)

    rollout = get_json(fleet, f"rollouts/{dead_id}", also=f"nope,{_id_of_finished_pull(fleet, node=2)}")

    assert sorted(pull["node"] for pull in rollout["pulls"]) == ["node-0", "node-2"]
    assert rollout["incomplete"] == ["node-1"]


def _nodes_with_gap(fleet: FakeFleet) -> list[str]:
    """Let node-0 get an image from node-1 at the time 1000. Return the nodes that may hide a pull of this rollout."""
    pull = replace(finished_pull("node-0", WEB, parent="node-1"), began_at=1000, seconds=5)
    set_report(fleet, node=0, finished=[pull])
    return get_json(fleet, f"rollouts/{pull.id}")["incomplete"]


@pytest.mark.parametrize(
    ("started_at", "has_all_pulls", "nodes_with_gap"),
    [
        pytest.param(900, True, [], id="it reports all since before the rollout"),
        pytest.param(900, False, ["node-1"], id="its report is cut, or of an older mirror"),
        pytest.param(1100, True, ["node-1"], id="it has started since"),
    ],
)
def test_a_sender_with_only_later_pulls_has_a_gap_unless_it_reports_all(
    fleet_of: FleetOf, started_at: float, has_all_pulls: bool, nodes_with_gap: list[str]
) -> None:
    fleet = fleet_of(2)
    later_pull = replace(finished_pull("node-1", "quay.io/other:1"), began_at=2000)
    set_report(fleet, node=1, started_at=started_at, has_all_pulls=has_all_pulls, finished=[later_pull])

    assert _nodes_with_gap(fleet) == nodes_with_gap


@pytest.mark.parametrize(
    ("saved_at", "restarted_at", "nodes_with_gap"),
    [
        pytest.param(800, 900, [], id="before the rollout"),
        pytest.param(990, 1100, ["node-1"], id="during it"),
        pytest.param(1100, 1200, [], id="after it"),
    ],
)
def test_a_time_without_a_mirror_counts_only_for_the_rollouts_in_it(
    fleet_of: FleetOf, saved_at: float, restarted_at: float, nodes_with_gap: list[str]
) -> None:
    """The new mirror of node-1 has found a pull that came after its predecessor's last history."""
    fleet = fleet_of(2)
    run = Totals("earlier", "node-1", started_at=1, saved_at=saved_at, was_pulling=False, traffic=Traffic())
    set_report(fleet, node=1, started_at=restarted_at, previous_pull_at=saved_at + 10, ended_runs=[run], finished=[])

    assert _nodes_with_gap(fleet) == nodes_with_gap
