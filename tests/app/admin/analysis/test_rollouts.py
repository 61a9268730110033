"""Tests for grouping pulls into *rollouts*: the pulls of one image at about the same time, as in a Deployment.

Rykte knows nothing about pods, so it infers rollouts from names and times:

- A pull continues a rollout of its image if it begins at most 20 s after the earlier pulls have ended.
- A node that pulls the image again begins a new rollout, unless its first pull has failed.
- A node that has started during a pull has missed the tag. Such a pull joins the latest rollout of its repository.

The API names a rollout by the id of its first pull, and finds it by the id of any of its pulls. In the tests, a made-up
cluster of four nodes reports the pulls, and the expected rollouts are lists of their ids.
"""

from typing import Any

import pytest
from msgspec.structs import replace

from app.admin.documents import (
    PullInfo,
)
from lab.fakes.admin import FakeFleet
from tests.app.admin.fleet import FleetOf, finished_pull, frozen_clock, get_json, set_report

APP_V1 = "a.test/app:v1"
APP_V2 = "a.test/app:v2"
#: A mirror that has missed the request for the tag knows only the repository.
APP_WITHOUT_TAG = "a.test/app"


def _pull(pull_id: str, *, node: int, at: float, image: str = APP_V1, seconds: float = 5, **fields: Any) -> PullInfo:
    """Return a finished pull that downloads for `seconds` from `at` on, and then unpacks for one second.

    With `resolving_s`, the pull has begun that much earlier than `at`, by resolving its tag.
    """
    pull = finished_pull(f"node-{node}", image)
    return replace(pull, id=pull_id, began_at=at, seconds=seconds, unpacking_s=1, **fields)


def _fleet_with_pulls(fleet_of: FleetOf, pulls: list[PullInfo]) -> FakeFleet:
    fleet = fleet_of(4, clock=frozen_clock)
    for number, mirror in enumerate(fleet.mirrors):
        set_report(fleet, node=number, finished=[pull for pull in pulls if pull.node == mirror.name])
    return fleet


@pytest.mark.parametrize(
    ("pulls", "rollouts"),
    [
        pytest.param([_pull("a", node=0, at=100), _pull("b", node=1, at=101)], [["a", "b"]], id="together"),
        pytest.param([_pull("a", node=0, at=100), _pull("b", node=1, at=130)], [["a"], ["b"]], id="much later"),
        pytest.param(
            [_pull("a", node=0, at=100), _pull("b", node=1, at=130, resolving_s=30)],
            [["a", "b"]],
            id="a long wait for the tag",
        ),
        pytest.param(
            [_pull("a", node=0, at=100), _pull("b", node=1, at=101, image=APP_WITHOUT_TAG)],
            [["a", "b"]],
            id="a mirror has missed the tag",
        ),
        pytest.param(
            [
                _pull("a", node=0, at=100, image=APP_WITHOUT_TAG),
                _pull("b", node=1, at=101),
                _pull("c", node=2, at=102, image=APP_V2),
            ],
            [["a", "b"], ["c"]],
            id="the first mirror has missed the tag",
        ),
        pytest.param(
            [
                _pull("a", node=0, at=100),
                _pull("b", node=1, at=101, image=APP_V2),
                _pull("c", node=2, at=102, image=APP_WITHOUT_TAG),
                _pull("d", node=3, at=103),
            ],
            [["a", "d"], ["b", "c"]],
            id="two tags at once",
        ),
        pytest.param(
            [_pull("a", node=0, at=100, seconds=60), _pull("b", node=1, at=101), _pull("c", node=2, at=150)],
            [["a", "b", "c"]],
            id="a slow pull outlasts a later one",
        ),
        pytest.param(
            [_pull("a", node=0, at=100), _pull("b", node=1, at=101, image="a.test/other")],
            [["a"], ["b"]],
            id="another repository",
        ),
        pytest.param(
            [_pull("a", node=0, at=100), _pull("b", node=0, at=110), _pull("c", node=1, at=111)],
            [["a"], ["b", "c"]],
            id="a node pulls again",
        ),
        pytest.param(
            [_pull("a", node=0, at=100, state="failed"), _pull("b", node=0, at=110)], [["a", "b"]], id="a node retries"
        ),
    ],
)
def test_pulls_are_grouped_into_rollouts_by_image_and_time(
    fleet_of: FleetOf, pulls: list[PullInfo], rollouts: list[list[str]]
) -> None:
    """Three endpoints show a pull's rollout, and all must agree."""
    fleet = _fleet_with_pulls(fleet_of, pulls)
    rollout_of = {pull_id: rollout for rollout in rollouts for pull_id in rollout}

    listed_pulls = get_json(fleet, "pulls", scope="cluster")["finished"]

    assert {pull["id"] for pull in listed_pulls} == rollout_of.keys()
    for listed in listed_pulls:
        pull_id = listed["id"]
        rollout = rollout_of[pull_id]
        assert listed["rollout"] == rollout[0]
        assert get_json(fleet, f"pulls/{pull_id}")["rollout"] == rollout[0]
        assert {pull["id"] for pull in get_json(fleet, f"rollouts/{pull_id}")["pulls"]} == set(rollout)


def test_a_limit_on_the_list_does_not_change_a_pulls_rollout(fleet_of: FleetOf) -> None:
    """Each pull takes 6 s, so the gaps are 14 s. Only the unlisted `b` connects `c` to `a`."""
    pulls = [_pull("a", node=0, at=100), _pull("b", node=1, at=120), _pull("c", node=2, at=140)]
    fleet = _fleet_with_pulls(fleet_of, pulls)

    (listed,) = get_json(fleet, "pulls", scope="cluster", limit=1)["finished"]

    assert listed["id"] == "c"
    assert listed["rollout"] == "a"
