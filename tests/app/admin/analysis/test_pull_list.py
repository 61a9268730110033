"""Tests for `/api/v1/pulls`, which lists the pulls in the reports of all nodes, and finds a pull by its id."""

from msgspec.structs import replace

from lab.fakes.admin import FakeFleet, fake_pull
from tests.app.admin.fleet import WEB, FleetOf, get_json, set_report


def _id_of_finished_pull(fleet: FakeFleet, *, node: int) -> str:
    return fleet.mirrors[node].state.finished[0].id


def test_the_list_has_the_oldest_running_and_the_latest_finished_pulls_and_counts_what_it_omits(
    fleet_of: FleetOf,
) -> None:
    fleet = fleet_of(4)
    for number in range(4):
        running = fake_pull(f"node-{number}", f"{WEB}-running", share=0.5)
        finished = fake_pull(f"node-{number}", f"{WEB}-finished", share=1)
        # The higher the number, the older is the running pull, and the more recent the finished one.
        set_report(fleet, node=number, running=[replace(running, began_at=9 - number)])
        set_report(fleet, node=number, finished=[replace(finished, began_at=number)])
    fleet.mirrors[3].fault = "refuses"

    response = get_json(fleet, "pulls", scope="cluster", limit=2)

    assert [pull["node"] for pull in response["running"]] == ["node-2", "node-1"]
    assert [pull["node"] for pull in response["finished"]] == ["node-2", "node-1"]
    assert response["running_total"] == 3
    assert response["unknown_nodes"] == 1


def test_a_single_pull_has_its_cause(fleet_of: FleetOf) -> None:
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


def test_the_error_for_an_unknown_id_says_how_many_reports_are_missing(fleet_of: FleetOf) -> None:
    response = get_json(fleet_of(3), "rollouts/nope", wait=0)

    assert "the reports of 2 of 3 nodes are missing" in response["error"]
