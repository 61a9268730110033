"""The pulls of a cluster, through the API."""

from msgspec.structs import replace

from lab.fakes.admin import fake_pull
from tests.app.admin.fleet import WEB, FleetOf, change, get


def test_pulls(fleet_of: FleetOf) -> None:
    """The lists of pulls are sorted and limited, and say what is missing."""
    fleet = fleet_of(4)
    for number in range(4):
        running, done = (fake_pull(f"node-{number}", f"{WEB}{share}", share) for share in (0.5, 1))
        change(
            fleet, number, running=[replace(running, began_at=9 - number)], finished=[replace(done, began_at=number)]
        )
    fleet.mirrors[3].fault = "refuses"
    pulls = get(fleet, "pulls", scope="cluster", limit=2)
    assert [each["node"] for each in (*pulls["running"], *pulls["finished"])] == ["node-2", "node-1"] * 2
    assert (pulls["running_total"], pulls["unknown_nodes"]) == (3, 1)


def test_one_pull(fleet_of: FleetOf) -> None:
    """A pull is found on any node, and has its cause."""
    fleet = fleet_of(2)
    own, other = (each.state.finished[0].id for each in fleet.mirrors)
    cause = get(fleet, f"pulls/{own}")["cause"]
    assert (cause["kind"], cause["headline"]) == ("registry", "The download from the registry took the most time")
    assert cause["evidence"][1].startswith("The registry sent")
    assert get(fleet, f"pulls/{other}")["node"] == "node-1"
    assert "no node reports a pull 'nope'" in get(fleet, "pulls/nope")["error"]


def test_a_pull_may_be_in_a_missing_report(fleet_of: FleetOf) -> None:
    """If a pull is not found, the error says how many reports are missing."""
    assert "the reports of 2 of 3 nodes are missing" in get(fleet_of(3), "rollouts/nope", wait=0)["error"]
