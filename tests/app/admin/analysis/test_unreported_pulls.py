"""Tests for the pulls of a mirror that ends while a client is watching.

In `fleet`, node-1 and node-2 pull `WEB`. node-1 has begun first and is at 50 %, and node-2 is done. The tests ask
node-0, which has seen that once.
"""

from dataclasses import replace as replace_member

import pytest
from msgspec.structs import replace

from lab.fakes.admin import FakeFleet, FakeMirror
from lab.fakes.clock import FakeClock
from tests.app.admin.fleet import WEB, FleetOf, finished_pull, get_json, running_pull, set_report

RUNNING = replace(running_pull("node-1", WEB), id="running", began_at=100)
DONE = replace(finished_pull("node-2", WEB), id="done", began_at=101)


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def fleet(fleet_of: FleetOf, clock: FakeClock) -> FakeFleet:
    fleet = fleet_of(3, clock=clock)
    set_report(fleet, node=0, finished=[])
    set_report(fleet, node=1, running=[RUNNING], finished=[])
    set_report(fleet, node=2, finished=[DONE])
    get_json(fleet, "pulls", scope="cluster")
    clock.now += 1  # the reports are now due again
    return fleet


def _ids(fleet: FakeFleet) -> dict[str, list[str]]:
    response = get_json(fleet, "pulls", scope="cluster")
    return {name: [pull["id"] for pull in response[name]] for name in ("running", "finished", "lost") if response[name]}


def _refuse(mirror: FakeMirror) -> None:
    mirror.fault = "refuses"


def _restart(mirror: FakeMirror) -> None:
    mirror.member = replace_member(mirror.member, name="next-start")
    mirror.state = replace(mirror.state, running=[], finished=[])


@pytest.mark.parametrize("end", [FakeMirror.fail, FakeMirror.stop, _refuse, _restart])
def test_a_running_pull_stays_in_its_rollout_as_lost(fleet: FakeFleet, end) -> None:
    end(fleet.mirrors[1])

    rollout = get_json(fleet, "rollouts/running")

    assert [pull["id"] for pull in rollout["pulls"]] == ["done"]
    assert [pull["id"] for pull in rollout["lost"]] == ["running"]
    assert rollout["incomplete"] == ["node-1"]
    assert "It is unknown whether node-1 got the image" in rollout["summary"]
    assert _ids(fleet) == {"finished": ["done"], "lost": ["running"]}


@pytest.mark.parametrize("end", [FakeMirror.fail, _restart])
def test_a_finished_pull_stays_as_it_has_ended(fleet: FakeFleet, end) -> None:
    end(fleet.mirrors[2])

    assert _ids(fleet) == {"running": ["running"], "finished": ["done"]}
    assert get_json(fleet, "pulls/done")["state"] == "done"


def test_a_pull_that_its_next_mirror_reports_is_listed_once(fleet: FakeFleet) -> None:
    _restart(fleet.mirrors[1])
    set_report(fleet, node=1, finished=[replace(RUNNING, state="done")])

    assert _ids(fleet) == {"finished": ["done", "running"]}


def test_the_nodes_next_attempt_joins_the_rollout_of_the_lost_pull(fleet: FakeFleet) -> None:
    _restart(fleet.mirrors[1])
    set_report(fleet, node=1, finished=[replace(RUNNING, id="again", state="done", began_at=105)])

    rollout = get_json(fleet, "rollouts/running")

    assert {pull["id"] for pull in rollout["pulls"]} == {"done", "again"}
    assert "It is unknown" not in rollout["summary"]


def test_a_pull_is_no_longer_lost_when_its_mirror_responds_again(fleet: FakeFleet, clock: FakeClock) -> None:
    _refuse(fleet.mirrors[1])
    assert "lost" in _ids(fleet)

    fleet.mirrors[1].fault = ""
    clock.now += 10

    assert _ids(fleet) == {"running": ["running"], "finished": ["done"]}


def test_a_lost_pull_is_forgotten_after_ten_minutes(fleet: FakeFleet, clock: FakeClock) -> None:
    fleet.mirrors[1].fail()
    assert "lost" in _ids(fleet)

    clock.now += 601

    assert _ids(fleet) == {"finished": ["done"]}


def test_the_list_of_one_node_has_no_pulls_of_others(fleet: FakeFleet) -> None:
    for mirror in fleet.mirrors[1:]:
        mirror.fail()
    assert _ids(fleet) == {"finished": ["done"], "lost": ["running"]}

    response = get_json(fleet, "pulls", scope="node")

    assert response["finished"] == response["lost"] == []


def test_the_kept_pulls_are_limited_in_size(fleet_of: FleetOf) -> None:
    fleet = fleet_of(30)
    large = replace(RUNNING, parts=RUNNING.parts * 60)  # over 100 kB
    for node in range(1, 30):
        set_report(fleet, node=node, running=[large], finished=[])
    get_json(fleet, "pulls", scope="cluster")

    for mirror in fleet.mirrors[1:]:
        mirror.fail()

    assert 0 < len(_ids(fleet)["lost"]) < 20
