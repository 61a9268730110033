"""Tests for `Inventory.repositories`, which says in which repositories a node serves and advertises a blob.

A blob does not say where it is from. The inventory learns that from two things:

- the *name* of an image that has the blob, if the blob was there when containerd stored that name
- the request with which containerd has *downloaded* it

containerd's *label* on the blob does not count, since it lacks the registry's port.

The times are seconds. `node.reported` has the repositories as a watcher knows them, which asks at each notification.
"""

from collections import Counter

import pytest

from app.content.values import ContentInfo, Image, Repository
from app.oci.key import Digest, Key, Tag
from lab.fakes.store import FakeStore
from lab.images import TestBlob, TestImage, build_image, build_index

PRIVATE = ("reg.test", "private")
PRIVATE_AT_PORT = ("reg.test:5000", "private")
TENANT = ("reg.test", "tenant")

IMAGE = build_image([b"secret"], "linux/arm64")
LAYER = IMAGE.layers[0]
#: A tenant's index. It lists `IMAGE` for another platform, so that its pull succeeds without those blobs.
PLANTED = build_index({"linux/amd64": build_image([b"harmless"]), "linux/arm64": IMAGE})


class WatchedNode:
    def __init__(self) -> None:
        self.store = FakeStore()
        self.reported: dict[Digest, frozenset[Repository]] = {}
        self.notification_counts: Counter[Digest] = Counter()
        self.store.start(self)

    def pull(self, name: str, image: TestImage, *, at: float, label: Repository | None = None) -> None:
        """Store all blobs of the image, and a second later its name."""
        for blob in image.blobs.values():
            self.store.put_blob(blob.content, sources=(), committed_at=at)
            if label:
                self.put_label(blob, label)
        self.store.put_name(name, image.target, updated_at=at + 1)

    def put_label(self, blob: TestBlob, label: Repository) -> None:
        self.store.inventory.put_blob(blob.digest, ContentInfo(len(blob.content), frozenset({label})))
        self.store.report_changes()

    def plant_index(self, *, at: float) -> None:
        self.store.put_blob(PLANTED.top.content, sources=[TENANT], committed_at=at)
        self.store.put_name("reg.test/tenant:1", PLANTED.target, updated_at=at + 1)

    def repositories(self, digest: Digest = LAYER.digest) -> frozenset[Repository]:
        """Return the blob's repositories, of which the watcher must have been told."""
        repositories = self.store.inventory.repositories(digest)
        assert self.reported[digest] == repositories
        return repositories

    def on_renamed(self, digest: Digest) -> None:
        self.notification_counts[digest] += 1
        self.reported[digest] = self.store.inventory.repositories(digest)

    on_added = on_removed = on_renamed

    def on_tagged(self, name: str, image: Image | None) -> None:
        pass


@pytest.fixture
def node() -> WatchedNode:
    return WatchedNode()


# -- names --


@pytest.mark.parametrize(
    ("pulled_from", "requested_from"),
    [
        pytest.param("reg.test/private", "reg.test/tenant", id="another repository"),
        pytest.param("reg.test/private", "reg.test/private/sub", id="a repository below it"),
        pytest.param("reg.test/private", "other.test/private", id="another registry"),
        pytest.param("reg.test/private", "reg.test:5000/private", id="with a port"),
        pytest.param("reg.test:5000/private", "reg.test/private", id="without the port"),
        pytest.param("reg.test:5000/private", "reg.test:6000/private", id="another port"),
        pytest.param("reg.test/private", "reg.test:443/private", id="with the default port"),
        pytest.param("docker.io/team/app", "registry-1.docker.io/team/app", id="an alias of Docker Hub"),
    ],
)
def test_a_blob_is_only_in_the_repository_with_the_same_port_and_spelling(
    node: WatchedNode, pulled_from: str, requested_from: str
) -> None:
    registry, path = pulled_from.split("/", 1)

    node.pull(f"{pulled_from}:1", IMAGE, at=10, label=(registry.partition(":")[0], path))

    assert node.store.inventory.has_in_repository(Key(registry, path, LAYER.digest))
    assert not node.store.inventory.has_in_repository(Key(*requested_from.split("/", 1), LAYER.digest))


def test_a_tag_names_no_blob(node: WatchedNode) -> None:
    node.pull("reg.test/private:1", IMAGE, at=10)

    assert not node.store.inventory.has_in_repository(Key(*PRIVATE, Tag("1")))


def test_a_missing_part_of_an_image_has_no_repository(node: WatchedNode) -> None:
    node.pull("reg.test/private:1", IMAGE, at=10)

    node.store.drop_blob(LAYER.digest)

    assert not node.repositories()


def test_a_layer_that_a_pull_has_found_on_the_node_gets_its_repository_too(node: WatchedNode) -> None:
    node.pull("reg.test/private:1", IMAGE, at=10)
    other_image = build_image([LAYER.content, b"more"])

    node.store.put_blob(other_image.manifest.content, sources=[TENANT], committed_at=20)
    node.store.put_name("reg.test/tenant:1", other_image.target, updated_at=21)

    assert node.repositories() == {PRIVATE, TENANT}


# -- a name counts only for the blobs that were there before it --


def test_a_planted_index_gets_none_of_the_blobs_that_arrive_later(node: WatchedNode) -> None:
    node.plant_index(at=10)

    node.pull("reg.test/private:1", IMAGE, at=20, label=PRIVATE)

    assert {node.repositories(digest) for digest in IMAGE.blobs} == {frozenset({PRIVATE})}


def test_a_label_does_not_count_although_a_planted_name_agrees_with_it(node: WatchedNode) -> None:
    """The tenant has the same host and path without a port, which is how containerd labels the private image."""
    node.store.put_blob(PLANTED.top.content, sources=[PRIVATE], committed_at=10)
    node.store.put_name("reg.test/private:1", PLANTED.target, updated_at=11)

    node.pull("reg.test:5000/private:1", IMAGE, at=20, label=PRIVATE)

    assert node.repositories() == {PRIVATE_AT_PORT}


@pytest.mark.parametrize("name", ["reg.test/tenant:1", "reg.test/tenant:2"], ids=["the same name", "another tag"])
def test_a_later_pull_counts_for_the_blobs_that_have_come_meanwhile(node: WatchedNode, name: str) -> None:
    """containerd would have given them to that pull."""
    node.plant_index(at=10)
    node.pull("reg.test/private:1", IMAGE, at=20)

    node.store.put_name(name, PLANTED.target, updated_at=30)

    assert node.repositories() == {PRIVATE, TENANT}


def test_a_late_blob_leaves_a_repository_with_the_only_name_that_counts_for_it(node: WatchedNode) -> None:
    node.plant_index(at=10)
    node.pull("reg.test/private:1", IMAGE, at=20)
    node.store.put_name("reg.test/tenant:2", PLANTED.target, updated_at=30)

    node.store.drop_image("reg.test/tenant:2")

    assert node.repositories() == {PRIVATE}


# -- downloads and labels --


def test_a_label_alone_gives_a_blob_no_repository(node: WatchedNode) -> None:
    """It may be from `PRIVATE_AT_PORT`, by a pull that has begun before the mirror's start."""
    node.store.put_blob(LAYER.content, sources=())

    node.put_label(LAYER, PRIVATE)

    assert not node.repositories()


def test_the_label_of_a_deleted_image_gives_its_layer_no_repository(node: WatchedNode) -> None:
    node.pull("reg.test:5000/private:1", IMAGE, at=10, label=PRIVATE)

    node.store.drop_image("reg.test:5000/private:1")

    assert not node.repositories()


def test_a_download_tells_the_port_that_its_label_lacks(node: WatchedNode) -> None:
    node.store.put_blob(LAYER.content, sources=[PRIVATE_AT_PORT])

    node.put_label(LAYER, PRIVATE)

    assert node.repositories() == {PRIVATE_AT_PORT}


def test_a_download_does_not_count_for_a_later_copy_of_the_blob(node: WatchedNode) -> None:
    node.store.put_blob(LAYER.content, sources=())
    node.store.inventory.record_download(LAYER.digest, TENANT)
    node.store.drop_blob(LAYER.digest)

    node.store.put_blob(LAYER.content, sources=[PRIVATE])

    assert node.repositories() == {PRIVATE}


# -- many images --


def test_a_base_layer_is_not_reported_anew_for_each_image_of_a_listing(node: WatchedNode) -> None:
    """Each report costs as much as the layer has images, so the start would take quadratic time."""
    images = {f"reg.test/app{number}:1": build_image([LAYER.content, b"%d" % number]) for number in range(50)}
    files = {blob.digest: blob.content for image in images.values() for blob in image.blobs.values()}
    inventory = node.store.inventory

    inventory.begin_listing()
    inventory.end_listing(
        {digest: ContentInfo(len(content)) for digest, content in files.items()},
        [Image(name, image.target, updated_at=1) for name, image in images.items()],
    )
    inventory.report_changes(files.get)

    assert len(node.repositories()) == 50
    assert node.notification_counts[LAYER.digest] <= 3  # when it is added, in its first image, and at the end
