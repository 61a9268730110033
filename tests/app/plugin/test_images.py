"""`rykte images`."""

import pytest
from msgspec.structs import replace

from app.admin.documents import ImageInfo, ImageList, NodeState
from lab.fakes.admin import FakeFleet, held_image
from tests.app.plugin.node_api import NodeApi, run, words

_REDIS, _WEB = held_image("docker.io/library/redis:7"), held_image("registry.example/web:1")
_DIGESTS = {each.digest[7:19] for each in (_REDIS, _WEB)}


@pytest.fixture(autouse=True)
def _images(fleet: FakeFleet) -> None:
    """All nodes have Redis. The second has the other image, and the first one has only a part of it."""
    for each in fleet.mirrors:
        each.images.append(_REDIS)
    fleet.mirrors[0].images.append(replace(_WEB, is_complete=False))
    fleet.mirrors[1].images.append(_WEB)


def _lines(api: str, *arguments: str) -> list[str]:
    """Return the lines of the command without the digests."""
    lines = words(run(api, "images", *arguments))
    return [" ".join(word for word in line.split() if word not in _DIGESTS) for line in lines]


def test_images_of_a_node(api: str) -> None:
    """Each image of the node has its short name and its size, and is complete or not."""
    assert _lines(api) == [
        "IMAGE DIGEST PLATFORM SIZE LAYERS",
        "redis:7 linux/amd64 50.0 MB complete",
        "registry.example/web:1 linux/amd64 50.0 MB incomplete",
        "",
        "2 images on node-0. --cluster shows those of all nodes.",
    ]


def test_images_of_the_cluster(api: str) -> None:
    """Each image of the cluster has its copies, zones and nodes."""
    assert _lines(api, "--cluster") == [
        "IMAGE DIGEST PLATFORM SIZE COPIES INCOMPLETE ZONES NODES",
        "redis:7 linux/amd64 50.0 MB 3 - zone-a,zone-b,zone-c node-0,node-1,node-2",
        "registry.example/web:1 linux/amd64 50.0 MB 1 1 zone-b node-1",
        "",
        "2 images in the cluster. 1 would be lost with one node: see --last-copies.",
    ]


def test_selection(api: str) -> None:
    """A name as people type it selects images. `--last-copies` asks the cluster even without `--cluster`."""
    assert _lines(api, "redis:7")[1:-2] == ["redis:7 linux/amd64 50.0 MB complete"]
    assert _lines(api, "--cluster", "nginx") == ["0 images with 'nginx' in the cluster."]
    assert _lines(api, "--last-copies")[1:] == [
        "registry.example/web:1 linux/amd64 50.0 MB 1 1 zone-b node-1",
        "",
        "1 image would be lost with one node.",
    ]


def test_incomplete_list(node: NodeApi) -> None:
    """Each tag has a line. If nodes or images are left out, the command says so. Missing nodes lead to exit code 3."""
    image = ImageInfo(
        ["a.test/b:1", "a.test/b:2", f"a.test/b@{_WEB.digest}"], _WEB.digest, [], 5, 9, 0, list("uvwx"), []
    )
    unknown = {NodeState.PENDING: 3, NodeState.LEFT_OUT: 2, NodeState.FAILED: 1}
    node.answers(ImageList("n1", [image], 12_000, 4, 6, unknown))
    assert run(node.url, "images", "--cluster").exit_code == 3
    assert _lines(node.url, "--cluster")[1:] == [
        "a.test/b:1 - 5 B 9 - - u,v,w,+6",
        "a.test/b:2 - 5 B 9 - - u,v,w,+6",
        "",
        "12,000 images on the nodes that are included. 4 may be lost with one node: see --last-copies.",
        "Only the first 1 are shown: give a part of a name.",
        "This leaves out 6 nodes.",
        "- 1 node is failed: see `rykte status --cluster`.",
        "- 2 nodes are left_out: the mirror has no room for more reports. You can still ask each node by --node or"
        " --api.",
        "- 3 nodes are pending: no report has arrived yet. Try again, or give a longer --timeout.",
    ]


def test_lost_image(api: str, fleet: FakeFleet) -> None:
    """An image of which a layer is on no node is listed as lost, and no sentence says that none would be lost."""
    for mirror in fleet.mirrors[:2]:
        mirror.images[-1] = replace(_WEB, is_complete=False, missing=(f"sha256:{'1' * 64}",))

    _, row, _, *sentences = _lines(api, "--last-copies")

    assert row.startswith("registry.example/web:1 linux/amd64 50.0 MB lost 2")
    assert " ".join(sentences).startswith("1 image is lost: no node offers some layer")
    assert "1 image is lost" in " ".join(_lines(api, "--cluster"))


def test_image_without_a_complete_copy(api: str, fleet: FakeFleet) -> None:
    """If its parts may be spread over several nodes, it is listed, but not called lost."""
    fleet.mirrors[1].images[-1] = replace(_WEB, is_complete=False)

    assert _lines(api, "--last-copies")[-1] == "1 image has no complete copy, and may depend on one node."
