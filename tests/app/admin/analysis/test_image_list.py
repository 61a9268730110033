"""The list of images of a cluster, through the API."""

import pytest
from msgspec.structs import replace

from app.oci.key import Digest
from lab.fakes.admin import FakeFleet, held_image
from lab.images import build_image
from tests.app.admin.fleet import WEB, FleetOf, get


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


_BASE, _TOP = (str(Digest.of(content)) for content in (b"base", b"top"))


@pytest.mark.parametrize(
    ("missing_by_node", "is_lost"),
    [
        pytest.param([(_BASE,), (_BASE, _TOP)], True, id="both lack a layer"),
        pytest.param([(_BASE,), (_TOP,)], False, id="each has what the other lacks"),
        pytest.param([(), ()], False, id="older mirrors don't say what they lack"),
        pytest.param([("?",), ("?",)], False, id="forged"),
    ],
)
def test_an_image_without_a_copy(fleet_of: FleetOf, missing_by_node: list[tuple[str, ...]], is_lost: bool) -> None:
    """It is among the last copies, and is lost if some part is on no node."""
    fleet = fleet_of(3)
    for mirror, missing in zip(fleet.mirrors[1:], missing_by_node, strict=True):
        mirror.images = [replace(held_image(WEB), is_complete=False, missing=missing)]

    listed = get(fleet, "images", scope="cluster", last_copies="true")

    assert [(image["names"], image["lost"]) for image in listed["images"]] == [([WEB], is_lost)]
    assert (listed["last_copies"], listed["lost"], listed["incomplete"]) == (0, is_lost, not is_lost)


def test_a_layer_of_another_image_is_not_lost(fleet_of: FleetOf) -> None:
    """A node serves a layer that it has, whichever image it belongs to."""
    fleet = fleet_of(2)
    fleet.store.put_image("quay.io/tool:1", build_image([b"base"]))
    fleet.mirrors[1].images = [replace(held_image(WEB), is_complete=False, missing=(_BASE,))]

    assert get(fleet, "images", scope="cluster")["lost"] == 0


def test_an_index_for_other_platforms_is_not_at_risk(fleet_of: FleetOf) -> None:
    """Its node has no manifest for its own platform, and so no copy."""
    fleet = fleet_of(2)
    fleet.mirrors[1].images = [replace(held_image(WEB), is_complete=False, manifest="")]

    assert get(fleet, "images", scope="cluster", last_copies="true")["images"] == []
