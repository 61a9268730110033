"""The list of images of a cluster, through the API."""

import pytest
from msgspec.structs import replace

from lab.fakes.admin import FakeFleet, held_image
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
