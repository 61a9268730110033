"""Tests for `rykte images`, which lists the images of one node, or with `--cluster` those of all nodes.

A node's copy of an image is *incomplete* if layers are missing. `api` is the real API of the first node of `fleet`.
"""

import pytest
from msgspec.structs import replace

from app.admin.documents import ImageInfo, ImageList, NodeState
from app.plugin.outcome import ExitCode
from lab.fakes.admin import FakeFleet, held_image
from tests.app.plugin.node_api import StubApi, output_lines, run

REDIS = held_image("docker.io/library/redis:7")
WEB = held_image("registry.example/web:1")


@pytest.fixture(autouse=True)
def _give_images_to_fleet(fleet: FakeFleet) -> None:
    """All three nodes have Redis. Of the other image, node-1 has a complete copy, and node-0 an incomplete one."""
    for mirror in fleet.mirrors:
        mirror.images.append(REDIS)
    fleet.mirrors[0].images.append(replace(WEB, is_complete=False))
    fleet.mirrors[1].images.append(WEB)


def _list_images(api: str, *arguments: str) -> list[str]:
    """Return the lines of the command, without the values in the column DIGEST."""
    short_digests = {image.digest.removeprefix("sha256:")[:12] for image in (REDIS, WEB)}
    lines = output_lines(run(api, "images", *arguments))
    return [" ".join(word for word in line.split() if word not in short_digests) for line in lines]


def test_a_node_lists_its_images_with_their_size_and_completeness(api: str) -> None:
    assert _list_images(api) == [
        "IMAGE DIGEST PLATFORM SIZE LAYERS PINNED",
        "redis:7 linux/amd64 50.0 MB complete -",
        "registry.example/web:1 linux/amd64 50.0 MB incomplete -",
        "",
        "2 images on node-0. --cluster shows those of all nodes.",
    ]


def test_the_cluster_lists_each_image_with_its_copies_zones_and_nodes(api: str) -> None:
    assert _list_images(api, "--cluster") == [
        "IMAGE DIGEST PLATFORM SIZE COPIES INCOMPLETE ZONES NODES PINNED",
        "redis:7 linux/amd64 50.0 MB 3 - zone-a,zone-b,zone-c node-0,node-1,node-2 -",
        "registry.example/web:1 linux/amd64 50.0 MB 1 1 zone-b node-1 -",
        "",
        "2 images in the cluster. 1 would be lost with one node: see --last-copies.",
    ]


def test_a_pin_is_shown_only_for_the_node_that_has_it(api: str, fleet: FakeFleet) -> None:
    fleet.mirrors[0].images = [replace(REDIS, names=[*REDIS.names, "pinned.invalid/redis:7"], is_pinned=True)]

    cluster_rows = _list_images(api, "--cluster", "redis")[1:-2]
    node_rows = _list_images(api, "redis")[1:-2]

    assert cluster_rows == ["redis:7 linux/amd64 50.0 MB 3 - zone-a,zone-b,zone-c node-0,node-1,node-2 node-0"]
    assert node_rows == ["redis:7 linux/amd64 50.0 MB complete yes"]


def test_an_image_that_has_only_the_name_of_its_pin_is_listed_by_that(api: str, fleet: FakeFleet) -> None:
    fleet.mirrors[0].images = [replace(WEB, names=["pinned.invalid/web:1"], is_pinned=True)]

    assert _list_images(api)[1] == "pinned.invalid/web:1 linux/amd64 50.0 MB complete yes"


def test_a_name_as_people_type_it_selects_images(api: str) -> None:
    _header, *rows, _blank, _summary = _list_images(api, "redis:7")

    assert rows == ["redis:7 linux/amd64 50.0 MB complete -"]


def test_a_name_without_a_match_gives_only_the_summary(api: str) -> None:
    assert _list_images(api, "--cluster", "nginx") == ["0 images with 'nginx' in the cluster."]


def test_last_copies_lists_the_images_that_only_one_node_of_the_cluster_has(api: str) -> None:
    _header, *lines = _list_images(api, "--last-copies")

    assert lines == [
        "registry.example/web:1 linux/amd64 50.0 MB 1 1 zone-b node-1 -",
        "",
        "1 image would be lost with one node.",
    ]


def test_an_incomplete_list_says_which_nodes_and_images_it_leaves_out(stub_api: StubApi) -> None:
    image = ImageInfo(
        names=["a.test/b:1", "a.test/b:2", f"a.test/b@{WEB.digest}"],  # each tag gets a row
        digest=WEB.digest,
        platforms=[],
        size=5,
        copies=9,
        incomplete=0,
        nodes=["u", "v", "w", "x"],
        zones=[],
    )
    unknown_states = {NodeState.PENDING: 3, NodeState.LEFT_OUT: 2, NodeState.FAILED: 1}
    stub_api.respond_with(
        ImageList("n1", [image], total=12_000, last_copies=4, unknown_nodes=6, unknown_states=unknown_states)
    )

    _header, *lines = _list_images(stub_api.url, "--cluster")

    assert lines == [
        "a.test/b:1 - 5 B 9 - - u,v,w,+6 -",
        "a.test/b:2 - 5 B 9 - - u,v,w,+6 -",
        "",
        "12,000 images on the nodes that are included. 4 may be lost with one node: see --last-copies.",
        "Only the first 1 are shown: give a part of a name.",
        "This leaves out 6 nodes.",
        "- 1 node is failed: see `rykte status --cluster`.",
        "- 2 nodes are left_out: the mirror has no room for more reports. You can still ask each node by --node or"
        " --api.",
        "- 3 nodes are pending: no report has arrived yet. Try again, or give a longer --timeout.",
    ]
    assert run(stub_api.url, "images", "--cluster").exit_code == ExitCode.NO_ANSWER


@pytest.mark.parametrize(
    ("nodes", "copies_cell"),
    [pytest.param([], "excluded", id="no other node has it"), pytest.param(["n2"], "1", id="another node serves it")],
)
def test_an_excluded_copy_is_named_only_if_no_node_serves_the_image(
    stub_api: StubApi, nodes: list[str], copies_cell: str
) -> None:
    image = ImageInfo(
        ["a.test/b:1"], WEB.digest, platforms=[], size=5, copies=len(nodes), incomplete=0, nodes=nodes, zones=[]
    )
    stub_api.respond_with(ImageList("n1", [replace(image, excluded=1)], total=1, last_copies=0, unknown_nodes=0))

    assert _list_images(stub_api.url, "--cluster")[1].startswith(f"a.test/b:1 - 5 B {copies_cell} ")


def test_an_image_is_lost_if_all_copies_lack_the_same_layer(api: str, fleet: FakeFleet) -> None:
    without_layer = replace(WEB, is_complete=False, missing=(f"sha256:{'1' * 64}",))
    fleet.mirrors[0].images = [REDIS, without_layer]
    fleet.mirrors[1].images = [REDIS, without_layer]

    _header, row, _blank, *summary = _list_images(api, "--last-copies")

    assert row.startswith("registry.example/web:1 linux/amd64 50.0 MB lost 2")
    assert " ".join(summary).startswith("1 image is lost: no node offers some layer")
    assert "1 image is lost" in " ".join(_list_images(api, "--cluster"))


def test_an_image_is_not_lost_if_its_incomplete_copies_may_add_up(api: str, fleet: FakeFleet) -> None:
    fleet.mirrors[1].images = [REDIS, replace(WEB, is_complete=False)]

    assert _list_images(api, "--last-copies")[-1] == "1 image has no complete copy, and may depend on one node."
