"""Tests for `/api/v1/images`, which merges the images of all nodes, and counts the copies of each.

Operators use this list to see which images would vanish with a node. A *copy* is a node that has all blobs of the
image. The query `last_copies` lists the images with at most one copy. An image without a copy is lost, or only
*incomplete* if a pull could still collect its layers from several nodes.

`fleet_of(3)` is a made-up cluster of `node-0` to `node-2`, without images. `fleet.mirrors[1].images` is what `node-1`
reports, and `held_image` makes up a complete image for such a report. The tests ask `node-0`, whose own blobs are in
`fleet.store`.
"""

import dataclasses
from typing import Any

import pytest
from msgspec.structs import replace

from app.oci.key import Digest
from lab.fakes.admin import FakeFleet, held_image
from lab.images import build_image
from tests.app.admin.fleet import WEB, FleetOf, get_json

WEB_LATEST = "docker.io/library/web:latest"
BASE_LAYER = str(Digest.of(b"base"))
TOP_LAYER = str(Digest.of(b"top"))


@pytest.fixture
def fleet(fleet_of: FleetOf) -> FakeFleet:
    """Three nodes, in zone-a, zone-b and zone-c. The build of `web` on node-2, and the database, have only one copy."""
    fleet = fleet_of(3)
    web = held_image(WEB)
    database = held_image("quay.io/db:2")
    fleet.mirrors[0].images = [replace(web, names=[WEB, WEB_LATEST]), replace(database, is_complete=False)]
    fleet.mirrors[1].images = [replace(web, names=[WEB, WEB_LATEST]), database]
    fleet.mirrors[2].images = [replace(web, manifest="of another platform")]
    return fleet


def test_copies_of_a_name_are_grouped_by_their_manifest(fleet: FakeFleet) -> None:
    images = get_json(fleet, "images", scope="cluster")["images"]

    shown_fields = ("names", "copies", "incomplete", "zones")
    assert [{field: image[field] for field in shown_fields} for image in images] == [
        {"names": [WEB], "copies": 1, "incomplete": 0, "zones": ["zone-c"]},
        {"names": [WEB, WEB_LATEST], "copies": 2, "incomplete": 0, "zones": ["zone-a", "zone-b"]},
        {"names": ["quay.io/db:2"], "copies": 1, "incomplete": 1, "zones": ["zone-b"]},
    ]


def test_a_node_without_a_zone_adds_none(fleet: FakeFleet) -> None:
    member = fleet.mirrors[1].member
    fleet.mirrors[1].member = dataclasses.replace(member, tags={**member.tags, "zone": ""})

    images = get_json(fleet, "images", scope="cluster")["images"]

    assert [image["zones"] for image in images] == [["zone-c"], ["zone-a"], []]


WEB_BY_DIGEST = f"docker.io/library/web@{held_image(WEB).digest}"
PROMOTED = "docker.io/prod/web:1"
PIN = "pinned.invalid/web:1"


@pytest.mark.parametrize(
    ("fields_by_node", "nodes_by_name"),
    [
        pytest.param([{"names": [WEB]}, {"names": [WEB_LATEST]}], {WEB: [0], WEB_LATEST: [1]}, id="two tags"),
        pytest.param([{"names": [WEB]}, {"names": [PROMOTED]}], {WEB: [0], PROMOTED: [1]}, id="two repositories"),
        pytest.param(
            [{"names": [WEB]}, {"names": ["quay.io/library/web:1"]}],
            {WEB: [0], "quay.io/library/web:1": [1]},
            id="two registries",
        ),
        pytest.param(
            [{"names": [WEB]}, {"names": [WEB, WEB_LATEST]}], {WEB: [0, 1], WEB_LATEST: [1]}, id="one node has both"
        ),
        pytest.param(
            [{"names": [WEB]}, {"names": [WEB_BY_DIGEST]}, {"names": [PROMOTED]}],
            {WEB: [0], WEB_BY_DIGEST: [0, 1], PROMOTED: [2]},
            id="a digest needs the repository, but no tag",
        ),
        pytest.param(
            [{"names": [WEB, PROMOTED], "incomplete_names": (PROMOTED,)}, {"names": [WEB, PROMOTED]}],
            {WEB: [0, 1], PROMOTED: [1]},
            id="a node lacks a layer in one repository",
        ),
        pytest.param(
            [{"names": [WEB], "excluded_names": (WEB,)}, {"names": [WEB]}], {WEB: [1]}, id="the asked node excludes it"
        ),
        pytest.param([{"names": [WEB, PIN]}, {"names": [WEB]}], {WEB: [0, 1]}, id="a pin's name is for no pod"),
        pytest.param([{"names": [PIN]}, {"names": [WEB]}], {WEB: [1], PIN: [0]}, id="a pin's name alone is no copy"),
    ],
)
def test_a_copy_is_a_node_that_serves_that_very_name(
    fleet_of: FleetOf, fields_by_node: list[dict[str, Any]], nodes_by_name: dict[str, list[int]]
) -> None:
    """All nodes have the same digest."""
    fleet = fleet_of(len(fields_by_node))
    for mirror, fields in zip(fleet.mirrors, fields_by_node, strict=True):
        mirror.images = [replace(held_image(WEB), **fields)]

    images = get_json(fleet, "images", scope="cluster")["images"]
    last_copies = get_json(fleet, "images", scope="cluster", last_copies="true")["images"]

    listed = {name: (image["copies"], image["nodes"]) for image in images for name in image["names"]}
    assert listed == {name: (len(nodes), [f"node-{node}" for node in nodes]) for name, nodes in nodes_by_name.items()}
    on_one_node = {name for name, nodes in nodes_by_name.items() if len(nodes) == 1}
    assert {name for image in last_copies for name in image["names"]} == on_one_node


def test_an_excluded_image_is_listed_but_is_no_last_copy(fleet_of: FleetOf) -> None:
    """The peers don't report theirs, and no pull depends on this node."""
    fleet = fleet_of(2)
    fleet.mirrors[0].images = [replace(held_image(WEB), excluded_names=(WEB,))]

    response = get_json(fleet, "images", scope="cluster")

    assert [(image["copies"], image["excluded"]) for image in response["images"]] == [(0, 1)]
    assert get_json(fleet, "images", scope="cluster", last_copies="true")["images"] == []


def test_a_name_of_two_images_is_ambiguous_even_if_only_one_of_them_is_listed(fleet: FakeFleet) -> None:
    images = get_json(fleet, "images", scope="cluster", last_copies="true")["images"]

    assert [(image["names"], image["is_ambiguous"]) for image in images] == [([WEB], True), (["quay.io/db:2"], False)]


def test_the_name_that_a_search_has_found_comes_first(fleet: FakeFleet) -> None:
    (image,) = get_json(fleet, "images", scope="cluster", q="latest")["images"]

    assert image["names"] == [WEB_LATEST, WEB]


@pytest.mark.parametrize(("search", "found"), [("latest", 1), ("typo", 0)])
def test_no_last_copies_can_be_told_from_no_match(fleet: FakeFleet, search: str, found: int) -> None:
    response = get_json(fleet, "images", scope="cluster", last_copies="true", q=search)

    assert response["total"] == 0
    assert response["found"] == found


def test_a_short_search_does_not_match_the_digest_in_a_name(fleet_of: FleetOf) -> None:
    fleet = fleet_of(1)
    fleet.mirrors[0].images = [held_image(f"quay.io/tool@sha256:{'db16' * 16}")]

    assert get_json(fleet, "images", q="db")["total"] == 0


def test_an_image_for_another_platform_is_not_listed_with_that_of_its_node(fleet_of: FleetOf) -> None:
    fleet = fleet_of(2)
    fleet.mirrors[1].images = [replace(held_image(WEB), platforms=("linux/arm64",))]

    (image,) = get_json(fleet, "images", scope="cluster")["images"]

    assert image["platforms"] == ["linux/arm64"]


def test_the_limit_cuts_the_list_but_not_the_counts(fleet: FakeFleet) -> None:
    response = get_json(fleet, "images", scope="cluster", last_copies="true", limit=1)

    (image,) = response["images"]
    assert image["nodes"] == ["node-2"]
    assert response["total"] == 2
    assert response["last_copies"] == 2


@pytest.mark.parametrize(
    ("search", "match_count"),
    [
        pytest.param("WEB", 2, id="a part of the name, in any case"),
        pytest.param("docker.io/web:latest", 1, id="a name without library/"),
        pytest.param(" db:2 ", 1, id="with spaces around it"),
        pytest.param(held_image(WEB).digest.removeprefix("sha256:")[:8], 2, id="a part of the digest"),
        pytest.param(held_image(WEB).digest[:9], 2, id="a short digest with its algorithm"),
        pytest.param(held_image(WEB).digest.removeprefix("sha256:")[:3], 0, id="too short for a digest"),
        pytest.param("sha", 0, id="not the algorithm of each digest"),
        pytest.param("docker.io/web", 2, id="a name without library/ and without a tag"),
        pytest.param("[", 0, id="no regular expression"),
    ],
)
def test_the_search_takes_names_and_digests_as_people_type_them(
    fleet: FakeFleet, search: str, match_count: int
) -> None:
    assert get_json(fleet, "images", scope="cluster", q=search)["total"] == match_count


@pytest.mark.parametrize(
    ("missing_layers_by_node", "is_lost"),
    [
        pytest.param([(BASE_LAYER,), (BASE_LAYER, TOP_LAYER)], True, id="both lack a layer"),
        pytest.param([(BASE_LAYER,), (TOP_LAYER,)], False, id="each has what the other lacks"),
        pytest.param([(), ()], False, id="older mirrors don't say what they lack"),
        pytest.param([("?",), ("?",)], False, id="the reports name no valid digest"),
    ],
)
def test_an_image_is_lost_if_a_layer_is_on_no_node(
    fleet_of: FleetOf, missing_layers_by_node: list[tuple[str, ...]], is_lost: bool
) -> None:
    fleet = fleet_of(3)
    for peer, missing_layers in zip(fleet.mirrors[1:], missing_layers_by_node, strict=True):
        peer.images = [replace(held_image(WEB), is_complete=False, missing=missing_layers)]

    response = get_json(fleet, "images", scope="cluster", last_copies="true")

    (image,) = response["images"]
    assert image["names"] == [WEB]
    assert image["lost"] == is_lost
    assert response["last_copies"] == 0
    assert response["lost"] == (1 if is_lost else 0)
    assert response["incomplete"] == (0 if is_lost else 1)


@pytest.mark.parametrize(
    ("other_image", "lost_count"),
    [
        pytest.param("docker.io/library/web:2", 0, id="same repository"),
        pytest.param("quay.io/tool:1", 1, id="another repository"),
    ],
)
def test_a_layer_of_another_image_counts_only_in_the_same_repository(
    fleet_of: FleetOf, other_image: str, lost_count: int
) -> None:
    fleet = fleet_of(2)
    fleet.store.put_image(other_image, build_image([b"base"]))
    fleet.mirrors[1].images = [replace(held_image(WEB), is_complete=False, missing=(BASE_LAYER,))]

    assert get_json(fleet, "images", scope="cluster")["lost"] == lost_count


def test_an_index_without_the_nodes_platform_is_no_last_copy(fleet_of: FleetOf) -> None:
    """Such a node has never had a usable image, so nothing would vanish with it."""
    fleet = fleet_of(2)
    fleet.mirrors[1].images = [replace(held_image(WEB), is_complete=False, manifest="")]

    assert get_json(fleet, "images", scope="cluster", last_copies="true")["images"] == []
