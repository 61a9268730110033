"""Which pulls form a rollout, through the API."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from app.admin.documents import PullInfo
from lab.fakes.admin import FakeFleet, fake_pull

FleetOf = Callable[..., FakeFleet]
APP = "a.test/app"


def pull(name: str, node: int, began_at: float, image: str = f"{APP}:v1", **fields: Any) -> PullInfo:
    """Return a finished pull with this id. It ends 6 s after `began_at`."""
    whole = fake_pull(f"node-{node}", image, 1)
    return replace(whole, id=name, began_at=began_at, seconds=5, unpacking_s=1, **fields)


def fleet_with(fleet_of: FleetOf, pulls: list[PullInfo]) -> FakeFleet:
    fleet = fleet_of(4, clock=float)
    for mirror in fleet.mirrors:
        mirror.state = replace(mirror.state, finished=[each for each in pulls if each.node == mirror.name])
    return fleet


def get(fleet: FakeFleet, path: str, **query: object) -> Any:
    return fleet.app.test_client().get(f"/api/v1/{path}", query_string={"wait": 30, **query}).json


#: The pulls, and the ids of each rollout in the order of their start.
CASES = {
    "together": ([pull("a", 0, 100), pull("b", 1, 101)], ["ab"]),
    "much later": ([pull("a", 0, 100), pull("b", 1, 130)], ["a", "b"]),
    "a long wait for the tag": ([pull("a", 0, 100), pull("b", 1, 130, resolving_s=30)], ["ab"]),
    "a mirror has missed the tag": ([pull("a", 0, 100), pull("b", 1, 101, APP)], ["ab"]),
    "the first mirror has missed the tag": (
        [pull("a", 0, 100, APP), pull("b", 1, 101), pull("c", 2, 102, f"{APP}:v2")],
        ["ab", "c"],
    ),
    "two tags at once": (
        [pull("a", 0, 100), pull("b", 1, 101, f"{APP}:v2"), pull("c", 2, 102, APP), pull("d", 3, 103)],
        ["ad", "bc"],
    ),
    "a slow pull outlasts a later one": (
        [replace(pull("a", 0, 100), seconds=60), pull("b", 1, 101), pull("c", 2, 150)],
        ["abc"],
    ),
    "another repository": ([pull("a", 0, 100), pull("b", 1, 101, "a.test/other")], ["a", "b"]),
    "a node pulls again": ([pull("a", 0, 100), pull("b", 0, 110), pull("c", 1, 111)], ["a", "bc"]),
    "a node retries": ([pull("a", 0, 100, state="failed"), pull("b", 0, 110)], ["ab"]),
}


@pytest.mark.parametrize("case", CASES)
def test_the_list_and_the_rollout_agree(fleet_of: FleetOf, case: str) -> None:
    """The list of pulls names the same rollouts that the API returns for each of their pulls."""
    pulls, rollouts = CASES[case]
    fleet = fleet_with(fleet_of, pulls)
    listed = {each["id"]: each["rollout"] for each in get(fleet, "pulls", scope="cluster")["finished"]}
    assert listed == {name: rollout[0] for rollout in rollouts for name in rollout}
    for rollout in rollouts:
        for name in rollout:
            assert {each["id"] for each in get(fleet, f"rollouts/{name}")["pulls"]} == set(rollout)
            assert get(fleet, f"pulls/{name}")["rollout"] == rollout[0]


def test_the_limit_does_not_split_a_rollout(fleet_of: FleetOf) -> None:
    """A pull stays in its rollout if the earlier ones are not listed."""
    fleet = fleet_with(fleet_of, [pull("a", 0, 100), pull("b", 1, 120), pull("c", 2, 140)])
    (listed,) = get(fleet, "pulls", scope="cluster", limit=1)["finished"]
    assert (listed["id"], listed["rollout"]) == ("c", "a")
