"""The merged reports of a cluster, through the API."""

import time
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from app.admin.documents import MAX_NUMBER, FindingInfo, Sample, Traffic
from app.doctor.diagnosis import Finding
from gossip.membership import Member, MemberState
from lab.fakes.admin import FakeFleet, fake_pull, held_image

FleetOf = Callable[..., FakeFleet]
WEB = "docker.io/library/web:1"


def get(fleet: FakeFleet, path: str, **query: object) -> Any:
    return fleet.app.test_client().get(f"/api/v1/{path}", query_string={"wait": 30, **query}).json


def change(fleet: FakeFleet, number: int, **fields: object) -> None:
    fleet.mirrors[number].state = replace(fleet.mirrors[number].state, **fields)


def test_all_kinds_of_reports_share_one_memory(fleet_of: FleetOf) -> None:
    """States and images that fit only separately are not all kept. The response counts the nodes that it leaves out."""
    fleet = fleet_of(41, clock=float)
    for mirror in fleet.mirrors[1:]:
        padding = b"x" * 1_500_000  # counts as memory, but takes little
        mirror.body = b'{"version":"1","started_at":1,"platform":"p","images":[],"x":"%b"}' % padding
    assert get(fleet, "pulls", scope="cluster")["unknown_nodes"] == 0
    images = get(fleet, "images", scope="cluster")
    pulls = get(fleet, "pulls", scope="cluster")
    assert {*images["unknown_states"], *pulls["unknown_states"]} == {"left_out"}
    assert 14 <= images["unknown_nodes"] + pulls["unknown_nodes"] <= 21


def test_a_pull_may_be_in_a_missing_report(fleet_of: FleetOf) -> None:
    """If a pull is not found, the error says how many reports are missing."""
    assert "the reports of 2 of 3 nodes are missing" in get(fleet_of(3), "rollouts/nope", wait=0)["error"]


def test_the_worst_nodes_come_first(fleet_of: FleetOf) -> None:
    """Nodes are sorted by their state. A notice of the doctor is no fault."""
    fleet = fleet_of(8)
    for number, check in enumerate(("mirror-open", "versions-differ", "hosts-missing"), 1):
        change(fleet, number, findings=[FindingInfo.of(Finding(check, "found"))])
    change(fleet, 4, not_ready="starting")
    fleet.mirrors[5].fault, fleet.mirrors[6].fault = "old", "refuses"
    fleet.mirrors[7].fail()
    assert [(each["node"][-1], each["state"]) for each in get(fleet, "nodes", scope="cluster")["nodes"]] == [
        ("7", "failed"),
        ("6", "unreachable"),
        ("3", "unhealthy"),
        ("4", "unhealthy"),
        ("2", "warning"),
        ("5", "other_version"),
        ("0", "healthy"),
        ("1", "healthy"),
    ]


def test_sums(fleet_of: FleetOf) -> None:
    """Traffic, history and outages are summed over the nodes. Without the scope, no peer is asked."""
    fleet, at = fleet_of(3), int(time.time()) // 5 * 5
    change(fleet, 0, traffic=Traffic.of(0, 100, 300, 0), history=[Sample(at - 5, 0, 100)], outages=["a.test"])
    change(fleet, 1, traffic=Traffic.of(100, 0, 0, 100), history=[Sample(at - 5, 100, 0)], outages=["a.test"])
    change(fleet, 2, traffic=Traffic.of(200, 0, 0, 0), history=[Sample(at - 4000, 150, 0), Sample(at - 20, 50, 0)])
    assert (get(fleet, "nodes")["traffic"]["saved_share"], fleet.asked) == (0.0, [])
    nodes = get(fleet, "nodes", scope="cluster")
    assert list(nodes["traffic"].values()) == [300, 100, 300, 100, 0, 0.75]
    assert [list(each.values()) for each in nodes["history"]] == [[at - 20, 50, 0], [at - 5, 100, 100]]
    assert nodes["outages"] == [{"registry": "a.test", "nodes": 2, "has_worked": True}]


def test_a_lying_node(fleet_of: FleetOf) -> None:
    """A node can't report a pull in another's name, count twice, or make a sum invalid."""
    fleet = fleet_of(2)
    change(
        fleet,
        1,
        traffic=Traffic.of(MAX_NUMBER, MAX_NUMBER, MAX_NUMBER, MAX_NUMBER),
        running=[fake_pull("node-0", WEB, 0.5)],
    )
    fleet.mirrors[1].images = [held_image(WEB)] * 2
    assert get(fleet, "nodes", scope="cluster")["traffic"]["from_peers"] == MAX_NUMBER
    assert [each["node"] for each in get(fleet, "pulls", scope="cluster")["running"]] == ["node-1"]
    assert get(fleet, "images", scope="cluster")["images"][0]["copies"] == 1


def test_a_flood_of_entries(fleet_of: FleetOf) -> None:
    """A report with more entries than any mirror has is not merged."""
    fleet = fleet_of(2)
    change(fleet, 1, outages=[f"{number}.test" for number in range(2000)])
    nodes = get(fleet, "nodes", scope="cluster")
    assert (nodes["outages"], nodes["nodes"][0]["state"]) == ([], "other_version")


def test_findings_count_for_the_node_that_they_are_about(fleet_of: FleetOf) -> None:
    """The reporters stay healthy, also if the fault is outside the cluster. Their notices about others are dropped."""
    fleet = fleet_of(4)
    shut, failed = Finding("peer-registry-unreachable", "shut", ("node-2",)), Finding("peer-failed", "", ("node-3",))
    change(fleet, 0, findings=[FindingInfo.of(shut), FindingInfo.of(failed)])
    change(
        fleet, 1, findings=[FindingInfo.of(shut), FindingInfo.of(Finding("gossip-foreign", "packets", ("stranger",)))]
    )
    nodes = get(fleet, "nodes", scope="cluster")["nodes"]
    assert [(each["node"], each["state"], [found["what"] for found in each["findings"]]) for each in nodes] == [
        ("node-2", "unhealthy", ["node-0 reports: shut"]),
        ("node-0", "healthy", []),
        ("node-1", "healthy", ["packets"]),
        ("node-3", "healthy", []),
    ]


def test_a_node_that_blames_all_others(fleet_of: FleetOf) -> None:
    """The response does not repeat each finding for each node. It would be huge, and leave these nodes out."""
    fleet = fleet_of(30)
    found = FindingInfo.of(Finding("clock-differs", "x" * 2000, tuple(f"node-{n}" for n in range(2, 30))))
    change(fleet, 1, findings=[replace(found, name=str(number)) for number in range(300)])
    nodes = get(fleet, "nodes", scope="cluster")["nodes"]
    assert len(nodes) == 30
    assert sum(len(each["findings"]) for each in nodes if each["node"] != "node-1") == 100


def test_a_name_that_is_not_utf_8(fleet_of: FleetOf) -> None:
    """The gossip allows any bytes in a name. Such a member breaks no response, and no report that names it."""
    fleet, name = fleet_of(3), b"odd\xff".decode(errors="surrogateescape")
    fleet.mirrors[2].member = Member(name, "10.9.9.9", 7946, MemberState.FAILED, {"http": "7950"})
    change(fleet, 1, findings=[FindingInfo.of(Finding("peer-failed", name))])
    nodes = {each["node"]: each for each in get(fleet, "nodes", scope="cluster")["nodes"]}
    assert (nodes["odd?"]["state"], nodes["node-1"]["findings"][0]["what"]) == ("failed", "odd?")
    assert fleet.app.test_client().get("/api/v1/members").json["members"][2]["name"] == "odd?"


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


@pytest.fixture
def with_images(fleet_of: FleetOf) -> FakeFleet:
    fleet = fleet_of(3)
    web, database = held_image(WEB), held_image("quay.io/db:2")
    fleet.mirrors[0].images = [web, replace(database, is_complete=False)]
    fleet.mirrors[1].images = [replace(web, names=["docker.io/library/web:latest"]), database]
    fleet.mirrors[2].images = [replace(web, manifest="of another platform")]
    return fleet


def test_copies(with_images: FakeFleet) -> None:
    """Only complete copies for the same platform count. One image can have several names."""
    listed = get(with_images, "images", scope="cluster")
    assert [(each["names"], each["copies"], each["incomplete"], each["zones"]) for each in listed["images"]] == [
        ([WEB], 1, 0, ["zone-c"]),
        ([WEB, "docker.io/library/web:latest"], 2, 0, ["zone-a", "zone-b"]),
        (["quay.io/db:2"], 1, 1, ["zone-b"]),
    ]
    last = get(with_images, "images", scope="cluster", last_copies="true", limit=1)
    assert ([each["nodes"] for each in last["images"]], last["total"], last["last_copies"]) == ([["node-2"]], 2, 2)


@pytest.mark.parametrize(
    ("text", "found"),
    [("WEB", 2), ("docker.io/web:latest", 1), (" db:2 ", 1), (held_image(WEB).digest[7:15], 2), ("[", 0)],
)
def test_search(with_images: FakeFleet, text: str, found: int) -> None:
    """The search takes a part of a name or digest, or a name as people type it."""
    assert get(with_images, "images", scope="cluster", q=text)["total"] == found


@pytest.mark.parametrize("number", [0, 2])
def test_explain_knows_what_any_node_has_seen(fleet_of: FleetOf, number: int) -> None:
    """It names a failure and an outage of any node, but no failure that is old, or that a later pull has followed."""
    fleet, done = fleet_of(4), fake_pull("any", WEB, 1)
    failed = replace(done, state="failed", began_at=done.began_at - 1, problem="had no secret")
    change(fleet, number, finished=[failed], outages=["docker.io"])
    change(fleet, 1, finished=[done, failed])
    change(fleet, 3, finished=[replace(failed, began_at=5)])
    for scope in "node", "cluster":
        told = get(fleet, "explain", image="web:1", scope=scope)
        assert told["summary"].startswith(f"The last pull on node-{number} failed. It had no secret. Its layers")
    assert told["resolver_text"].startswith("docker.io is down")
    assert "failed" not in get(fleet, "explain", image="web:2")["summary"]


def test_explain_names_a_download_that_has_failed(fleet_of: FleetOf) -> None:
    """Such a pull has got a digest, and so has no `problem`."""
    fleet = fleet_of(2)
    change(fleet, 1, finished=[replace(fake_pull("any", WEB, 1), state="failed")])
    assert "on node-1 failed. It broke off" in get(fleet, "explain", image="web:1")["summary"]
