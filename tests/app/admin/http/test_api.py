"""What concerns several operations of the API, or several kinds of reports."""

import pytest
from msgspec.structs import replace

from app.admin.documents import MAX_NUMBER, FindingInfo, Traffic
from app.doctor.diagnosis import Finding
from gossip.membership import Member, MemberState
from lab.fakes.admin import FakeFleet, fake_mirror, fake_pull, held_image
from tests.app.admin.fleet import WEB, FleetOf, change, get

SHOP = "registry.example/shop/web:2.0"
REDIS = "docker.io/library/redis:7"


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


def test_a_name_that_is_not_utf_8(fleet_of: FleetOf) -> None:
    """The gossip allows any bytes in a name. Such a member breaks no response, and no report that names it."""
    fleet, name = fleet_of(3), b"odd\xff".decode(errors="surrogateescape")
    fleet.mirrors[2].member = Member(name, "10.9.9.9", 7946, MemberState.FAILED, {"http": "7950"})
    change(fleet, 1, findings=[FindingInfo.of(Finding("peer-failed", name))])
    nodes = {each["node"]: each for each in get(fleet, "nodes", scope="cluster")["nodes"]}
    assert (nodes["odd?"]["state"], nodes["node-1"]["findings"][0]["what"]) == ("failed", "odd?")
    assert fleet.app.test_client().get("/api/v1/members").json["members"][2]["name"] == "odd?"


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


@pytest.mark.parametrize("scope", ["node", "cluster"])
@pytest.mark.parametrize(
    ("typed", "held", "is_suggested"),
    [
        pytest.param("shop/web:2.0", SHOP, True, id="another registry"),
        pytest.param("web:2.0", SHOP, True, id="the end of the repository"),
        pytest.param("shop/web", "registry.example:5000/shop/web:latest", True, id="no tag means latest"),
        pytest.param("redis:7", "cache.example/library/redis:7", True, id="a copy of Docker Hub"),
        pytest.param("shop/web:2", SHOP, False, id="another tag"),
        pytest.param("op/web:2.0", SHOP, False, id="another repository"),
        pytest.param("docker.io/shop/web:2.0", SHOP, False, id="the user has named a registry"),
        pytest.param("shop/web:2.0", "docker.io/shop/web:2.0", False, id="the same image"),
        pytest.param("shop/web:2.0", "no name/shop/web:2.0", False, id="a peer reports nonsense"),
    ],
)
def test_explain_suggests_the_full_name(
    fleet_of: FleetOf, scope: str, typed: str, held: str, is_suggested: bool
) -> None:
    """If a short name has no holder, the summary names the images of any node that the user may have meant."""
    fleet = fleet_of(3)
    fleet.mirrors[2].images = [held_image(held)]

    summary = get(fleet, "explain", image=typed, scope=scope)["summary"]

    assert (f"but the cluster has {held}." in summary) == is_suggested, summary


@pytest.mark.parametrize("holder", [0, 1], ids=["own image", "a peer's image"])
@pytest.mark.parametrize(
    "options",
    [
        {"registry_filter": "^registry.example/shop/"},
        {"registry_filter": "^registry.*:2"},
        {"mirrored_registry": "open.example"},
        {"strict_registry": "registry.example"},
    ],
    ids=["filtered repository", "filtered tag", "not mirrored", "strict"],
)
def test_explain_suggests_no_excluded_name(options: dict[str, str], holder: int) -> None:
    """Only names that are shared are suggested, although a report may have others."""
    fleet = FakeFleet([fake_mirror(0), fake_mirror(1)], **options)
    fleet.mirrors[holder].images = [held_image(SHOP), held_image("open.example/shop/web:2.0")]

    summary = get(fleet, "explain", image="shop/web:2.0")["summary"]
    fleet.api.stop()

    assert "but the cluster has open.example/shop/web:2.0." in summary
    assert "registry.example" not in summary


@pytest.mark.parametrize("text", ["REDIS", "docker.io/redis:7", str(fake_pull("any", REDIS, 1).digest)[:20]])
def test_one_search_for_images_and_pulls(fleet_of: FleetOf, text: str) -> None:
    """The same text finds an image and its pull, even one that is beyond the limit without a search."""
    fleet = fleet_of(2)
    fleet.mirrors[1].images = [held_image(REDIS), held_image(WEB)]
    old_pull = replace(fake_pull("node-1", REDIS, 1), began_at=5)
    change(fleet, 1, finished=[old_pull], running=[fake_pull("node-1", WEB, 0.5)])

    images = get(fleet, "images", scope="cluster", q=text)
    pulls = get(fleet, "pulls", scope="cluster", q=text, limit=1)

    assert [image["names"] for image in images["images"]] == [[REDIS]]
    assert [pull["image"] for pull in pulls["finished"]] == [REDIS]
    assert pulls["running_total"] == 0


def test_a_search_finds_whole_rollouts(fleet_of: FleetOf) -> None:
    """A search for a tag also finds the node whose mirror has missed that tag."""
    fleet = fleet_of(2)
    change(fleet, 0, finished=[fake_pull("node-0", REDIS, 1)])
    change(fleet, 1, finished=[replace(fake_pull("node-1", REDIS, 1), image="docker.io/library/redis")])

    pulls = get(fleet, "pulls", scope="cluster", q="redis:7")

    assert {pull["node"] for pull in pulls["finished"]} == {"node-0", "node-1"}
