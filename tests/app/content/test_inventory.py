"""Tests for the inventory: what it contains and reports after changes in any order, and after listings."""

import json

import pytest
from greenlet import GreenletExit
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule
from structlog.testing import capture_logs

from app.content.inventory import Inventory
from app.content.manifest_cache import ReadBytes
from app.content.values import ContentInfo, Descriptor, Image, NotFound, StoreUnavailable
from app.content.walk import media_type_of, walk
from app.oci.key import Digest, InvalidName, Key, parse_image_name
from app.oci.media_types import OCI_INDEX, OCI_MANIFEST
from lab.images import TestBlob, TestImage, build_image, build_index, parsing
from tests.contracts.content_store import BlobAdded, BlobRemoved, Change, RecordingWatcher, Tagged, Untagged

NAME = "registry.test/team/app:1"
KEY = parse_image_name(NAME)


class Owner:
    """The content of a store, and an inventory that gets all changes."""

    def __init__(self) -> None:
        self.contents: dict[Digest, bytes] = {}
        self.inventory = Inventory()

    def put(self, *blobs: TestBlob) -> list[Change]:
        for blob in blobs:
            self.contents[blob.digest] = blob.content
            self.inventory.put_blob(blob.digest, ContentInfo(len(blob.content)))
        return self.settled()

    def drop(self, digest: Digest) -> list[Change]:
        self.contents.pop(digest, None)
        self.inventory.drop_blob(digest)
        return self.settled()

    def name(self, name: str, target: Descriptor, at: float = 0.0) -> list[Change]:
        self.inventory.put_image(Image(name, target, at))
        return self.settled()

    def listing(self) -> dict[Digest, ContentInfo]:
        return {digest: ContentInfo(len(content)) for digest, content in self.contents.items()}

    def settled(self, read: ReadBytes | None = None) -> list[Change]:
        """Return the calls to the watcher."""
        self.inventory.watcher = watcher = RecordingWatcher()
        self.inventory.report_changes(read or self.contents.get)
        return watcher.told


@pytest.fixture
def owner() -> Owner:
    return Owner()


@pytest.fixture
def image() -> TestImage:
    return build_image([b"layer"])


def test_content(owner: Owner) -> None:
    """Content is reported once when it appears, and once when it disappears."""
    blob = TestBlob(b"abc", "")
    assert owner.put(blob) == [BlobAdded(blob.digest)]
    assert owner.put(blob) == []
    assert owner.inventory.size(blob.digest) == 3
    assert blob.digest in owner.inventory.contents
    assert owner.drop(blob.digest) == [BlobRemoved(blob.digest)]
    assert owner.drop(blob.digest) == []
    with pytest.raises(NotFound):
        owner.inventory.size(blob.digest)


def test_a_name_needs_its_manifest(owner: Owner, image: TestImage) -> None:
    """A name is reported when both the name and its manifest exist. Either can come first."""
    assert owner.name(NAME, image.target) == []
    assert owner.put(image.config, *image.layers) != []
    assert owner.inventory.images() == []
    assert owner.put(image.manifest) == [BlobAdded(image.digest), Tagged(Image(NAME, image.target, 0.0))]
    assert owner.inventory.resolve(KEY).target == image.target


def test_media_types(owner: Owner, image: TestImage) -> None:
    """Content has the media type from the first image that refers to it."""
    owner.put(*image.blobs.values())
    assert owner.inventory.media_type(image.digest) is None
    owner.name(NAME, image.target)
    owner.name("other.test/x:1", Descriptor(image.config.digest, 1, "odd"))
    assert owner.inventory.media_type(image.digest) == OCI_MANIFEST
    assert owner.inventory.media_type(image.config.digest) == image.config.media_type
    owner.inventory.drop_image(NAME)
    assert owner.inventory.media_type(image.digest) is None
    assert owner.inventory.media_type(image.config.digest) == "odd"


def test_nothing_is_remembered_of_a_removed_blob(owner: Owner, image: TestImage) -> None:
    """If a blob is deleted, what the store knew about its bytes is forgotten, since a new file may differ."""
    owner.put(image.manifest)
    owner.inventory.manifests.own_types[image.digest] = "read"
    owner.inventory.verified[image.digest] = (1,)
    owner.drop(image.digest)
    assert (owner.inventory.manifests.own_types, owner.inventory.verified) == ({}, {})


def test_repositories(owner: Owner, image: TestImage) -> None:
    """Content belongs to the repositories of all images that contain it, and to those in its labels."""
    owner.put(*image.blobs.values())
    owner.name(NAME, image.target)
    owner.name("other.test:5000/x/y@" + str(image.digest), image.target)
    owner.inventory.put_blob(image.config.digest, ContentInfo(1, frozenset({("labelled.test", "z")})))
    assert owner.inventory.repositories(image.layers[0].digest) == {
        ("registry.test", "team/app"),
        ("other.test:5000", "x/y"),
    }
    assert ("labelled.test", "z") in owner.inventory.repositories(image.config.digest)
    owner.inventory.drop_image(NAME)
    assert owner.inventory.repositories(image.layers[0].digest) == {("other.test:5000", "x/y")}


def test_labels_stay(owner: Owner) -> None:
    """If content is reported without labels, the known ones are kept. A complete listing replaces them."""
    digest = TestBlob(b"x", "").digest
    owner.inventory.put_blob(digest, ContentInfo(1, frozenset({("a", "b")})))
    owner.inventory.put_blob(digest, ContentInfo(1))
    assert owner.inventory.repositories(digest) == {("a", "b")}
    owner.inventory.begin_listing()
    owner.inventory.end_listing({digest: ContentInfo(1)}, [])
    assert owner.inventory.repositories(digest) == frozenset()


def test_name_moves(owner: Owner, image: TestImage) -> None:
    """A name is reported again if its target or its time has changed."""
    other = build_image([b"other"])
    owner.put(*image.blobs.values(), *other.blobs.values())
    owner.name(NAME, image.target, 1.0)
    assert owner.name(NAME, image.target, 2.0) == [Tagged(Image(NAME, image.target, 2.0))]
    assert owner.name(NAME, image.target, 2.0) == []
    assert owner.inventory.resolve(KEY).updated_at == 2.0
    assert owner.name(NAME, other.target, 3.0) == [Tagged(Image(NAME, other.target, 3.0))]
    assert owner.inventory.repositories(image.layers[0].digest) == frozenset()


def test_name_moves_to_a_missing_target(owner: Owner, image: TestImage) -> None:
    """If a name moves to missing content, it disappears until that content arrives."""
    other = build_image([b"other"])
    owner.put(*image.blobs.values())
    owner.name(NAME, image.target)
    assert owner.name(NAME, other.target) == [Untagged(NAME)]
    with pytest.raises(NotFound):
        owner.inventory.resolve(KEY)
    assert owner.put(other.manifest) == [BlobAdded(other.digest), Tagged(Image(NAME, other.target, 0.0))]


def test_manifest_is_deleted_and_returns(owner: Owner, image: TestImage) -> None:
    """A name disappears with its manifest, and comes back with it."""
    owner.put(*image.blobs.values())
    owner.name(NAME, image.target)
    assert owner.drop(image.layers[0].digest) == [BlobRemoved(image.layers[0].digest)]
    assert owner.drop(image.digest) == [Untagged(NAME), BlobRemoved(image.digest)]
    assert owner.inventory.images() == []
    assert owner.put(image.manifest) == [BlobAdded(image.digest), Tagged(Image(NAME, image.target, 0.0))]


def test_index_without_platforms(owner: Owner) -> None:
    """A name is reported if its index exists, even if the manifests of all platforms are missing."""
    index = build_index({"linux/amd64": build_image([b"a"]), "linux/arm64": build_image([b"b"], "linux/arm64")})
    owner.put(index.top)
    assert owner.name(NAME, index.target) == [Tagged(Image(NAME, index.target, 0.0))]
    assert owner.inventory.resolve(KEY).target == index.target
    assert {each.digest for each in owner.inventory.missing_parts(NAME)} == {
        manifest.digest for manifest in index.manifests
    }
    assert owner.drop(index.digest) == [Untagged(NAME), BlobRemoved(index.digest)]
    with pytest.raises(NotFound):
        owner.inventory.resolve(KEY)


def test_missing_manifest_arrives(owner: Owner) -> None:
    """If a missing manifest of an index arrives, the manifest's layers belong to the image."""
    here, later = build_image([b"here"]), build_image([b"later"], "linux/arm64")
    index = build_index({"linux/amd64": here, "linux/arm64": later})
    owner.put(index.top, *here.blobs.values())
    owner.name(NAME, index.target)
    assert later.digest in {each.digest for each in owner.inventory.missing_parts(NAME)}
    assert not owner.inventory.repositories(later.layers[0].digest)
    assert owner.put(later.manifest) == [BlobAdded(later.digest)]
    assert owner.inventory.repositories(later.layers[0].digest)


def test_a_manifest_returns_while_another_is_missing(owner: Owner) -> None:
    """If all manifests of an index are deleted and one returns, the layers of the others still belong to the image."""
    arm, intel = build_image([b"arm"]), build_image([b"intel"])
    index = build_index({"linux/arm64": arm, "linux/amd64": intel})
    owner.put(*index.blobs.values())
    owner.name(NAME, index.target)
    layer = arm.layers[0].digest
    repositories = owner.inventory.repositories(layer)
    assert repositories
    for digest in (arm.digest, intel.digest):
        owner.drop(digest)
    owner.put(intel.manifest)
    assert owner.inventory.repositories(layer) == repositories


def test_skipped_image_is_reported_once(owner: Owner, image: TestImage) -> None:
    """An image that can't be read is reported once for each reason, and does not hide other images."""
    broken = TestBlob(b"{}", OCI_MANIFEST)
    with capture_logs() as logs:
        assert owner.name("bad.test/x:1", broken.descriptor) + owner.put(broken) == [BlobAdded(broken.digest)]
        assert owner.name("bad.test/x:1", broken.descriptor) == []
    assert [entry["image"] for entry in logs] == ["bad.test/x:1"]
    owner.put(*image.blobs.values())
    owner.name(NAME, image.target)
    assert [found.name for found in owner.inventory.images()] == [NAME]
    assert owner.inventory.skipped.keys() == {"bad.test/x:1"}
    assert owner.name("bad.test/x:1", image.target) == [Tagged(Image("bad.test/x:1", image.target, 0.0))]
    assert owner.inventory.skipped == {}


def test_name_moves_to_an_invalid_manifest(owner: Owner, image: TestImage) -> None:
    """If a name moves to an invalid manifest, the name disappears."""
    broken = TestBlob(b"{}", OCI_MANIFEST)
    owner.put(*image.blobs.values(), broken)
    owner.name(NAME, image.target)
    assert owner.name(NAME, broken.descriptor) == [Untagged(NAME)]
    assert owner.inventory.skipped.keys() == {NAME}


def test_invalid_child(owner: Owner, image: TestImage) -> None:
    """If one manifest of an index is invalid, the image and its other platforms are still available."""
    broken = TestBlob(b"{}", OCI_MANIFEST)
    index = TestBlob(json.dumps({"manifests": [image.top.as_json(), broken.as_json()]}).encode(), OCI_INDEX)
    owner.put(index, *image.blobs.values())
    assert owner.name(NAME, index.descriptor) == [Tagged(Image(NAME, index.descriptor, 0.0))]
    assert owner.put(broken) == [BlobAdded(broken.digest)]
    assert owner.inventory.resolve(KEY).target == index.descriptor
    assert owner.inventory.repositories(image.layers[0].digest) == {("registry.test", "team/app")}
    assert owner.inventory.skipped == {}


def test_replaced_manifest(owner: Owner, image: TestImage) -> None:
    """If a damaged manifest was replaced, the image's name is available again after the next listing."""
    owner.contents[image.digest] = b"damaged"
    owner.inventory.put_blob(image.digest, ContentInfo(7))
    owner.inventory.put_image(Image(NAME, image.target, 0.0))
    owner.settled()
    assert owner.inventory.skipped.keys() == {NAME}
    owner.put(*image.blobs.values())
    owner.inventory.begin_listing()
    owner.inventory.end_listing(owner.listing(), [Image(NAME, image.target, 0.0)])
    assert owner.settled() == [Tagged(Image(NAME, image.target, 0.0))]
    assert owner.inventory.skipped == {}


def test_invalid_record(owner: Owner, image: TestImage) -> None:
    """If the entry of a name becomes invalid, its former target is no longer returned."""
    owner.put(*image.blobs.values())
    owner.name(NAME, image.target)
    owner.inventory.begin_listing()
    owner.inventory.end_listing(owner.listing(), [], {NAME: "means nothing"})
    assert owner.settled() == [Untagged(NAME)]
    assert owner.inventory.skipped == {NAME: "means nothing"}
    with pytest.raises(NotFound):
        owner.inventory.resolve(KEY)
    assert owner.name(NAME, image.target) == [Tagged(Image(NAME, image.target, 0.0))]
    assert owner.inventory.skipped == {}


def test_other_spelling_without_content(owner: Owner, image: TestImage) -> None:
    """If two spellings of a name exist and the image of one is unusable, the other one is returned."""
    broken, absent = TestBlob(b"{}", OCI_MANIFEST), TestBlob(b"absent", OCI_MANIFEST)
    owner.put(broken, *image.blobs.values())
    owner.name(NAME, image.target)
    for target in (broken.descriptor, absent.descriptor):
        owner.name("REGISTRY.test/team/app:1", target)
        assert owner.inventory.resolve(KEY) == Image(NAME, image.target, 0.0)
        owner.inventory.drop_image("REGISTRY.test/team/app:1")
        assert owner.inventory.resolve(KEY) == Image(NAME, image.target, 0.0)


@pytest.mark.parametrize("name", ["no-registry", "UPPER/case repo:1", "registry.test/x", "registry.test/x:", ""])
def test_invalid_names(owner: Owner, image: TestImage, name: str) -> None:
    """A name that no request can have is ignored, and reported once."""
    owner.put(*image.blobs.values())
    with capture_logs() as logs:
        assert owner.name(name, image.target) + owner.name(name, image.target) == []
    assert len(logs) == len(owner.inventory.skipped) == 1
    owner.inventory.drop_image(name)
    assert owner.inventory.skipped == {}


def test_same_reference_twice(owner: Owner, image: TestImage) -> None:
    """If two spellings of a name exist and one is deleted, the other one is returned."""
    spelt = f"registry.test/team/app:1@{image.digest}"
    plain = f"registry.test/team/app@{image.digest}"
    owner.put(*image.blobs.values())
    owner.name(plain, image.target)
    owner.name(spelt, image.target)
    assert owner.inventory.resolve(parse_image_name(spelt)).target == image.target
    owner.inventory.drop_image(spelt)
    assert owner.inventory.resolve(parse_image_name(spelt)).name == plain


def test_unreadable_manifest_is_read_again(owner: Owner, image: TestImage) -> None:
    """If a manifest can't be read at the moment, the next call of `report_changes` reads it again."""

    def unreadable(digest: Digest) -> bytes | None:
        raise StoreUnavailable("the daemon is away")

    owner.contents = {digest: blob.content for digest, blob in image.blobs.items()}
    owner.inventory.put_blob(image.digest, ContentInfo(1))
    owner.inventory.put_image(Image(NAME, image.target, 0.0))
    assert owner.settled(unreadable) == [BlobAdded(image.digest)]
    assert owner.inventory.images() == []
    assert owner.inventory.skipped == {}
    assert owner.settled() == [Tagged(Image(NAME, image.target, 0.0))]


@pytest.mark.parametrize("is_target", [True, False])
def test_listed_manifest_without_bytes(owner: Owner, image: TestImage, is_target: bool) -> None:
    """If a read finds no bytes for a listed manifest, the next listing reads it again. A name needs its target read."""
    index = build_index({"linux/amd64": image})
    named = Image(NAME, index.target, 0.0)
    without_bytes = index.digest if is_target else image.digest
    owner.put(*index.blobs.values())
    owner.inventory.put_image(named)
    owner.settled(lambda digest: None if digest == without_bytes else owner.contents.get(digest))
    assert owner.inventory.images() == ([] if is_target else [named])

    owner.inventory.begin_listing()
    owner.inventory.end_listing(owner.listing(), [named])
    owner.settled()
    assert owner.inventory.images() == [named]
    assert owner.inventory.skipped == {}
    assert owner.inventory.repositories(image.layers[0].digest) == {("registry.test", "team/app")}


def test_killed_while_reading(owner: Owner, image: TestImage) -> None:
    """If a greenlet is killed while it reads an image, the next one reads the image again."""

    def killed(digest: Digest) -> bytes | None:
        raise GreenletExit

    owner.contents = {digest: blob.content for digest, blob in image.blobs.items()}
    owner.inventory.put_blob(image.digest, ContentInfo(1))
    owner.inventory.put_image(Image(NAME, image.target, 0.0))
    with pytest.raises(GreenletExit):
        owner.inventory.report_changes(killed)
    assert owner.settled() == [BlobAdded(image.digest), Tagged(Image(NAME, image.target, 0.0))]


def test_removed_while_reading(owner: Owner, image: TestImage) -> None:
    """An image that is removed while its manifest is read does not come back."""

    def meanwhile(digest: Digest) -> bytes | None:
        owner.inventory.drop_image(NAME)
        return owner.contents.get(digest)

    owner.contents = {digest: blob.content for digest, blob in image.blobs.items()}
    owner.inventory.put_blob(image.digest, ContentInfo(1))
    owner.inventory.put_image(Image(NAME, image.target, 0.0))
    assert owner.settled(meanwhile) == [BlobAdded(image.digest)]
    assert owner.inventory.repositories(image.digest) == frozenset()


def test_manifest_arrives_while_reading(owner: Owner) -> None:
    """If a manifest of an index arrives while the image is read, the manifest is included."""
    child = build_image([b"child"])
    other = build_image([b"other"], "linux/arm64")
    index = build_index({"linux/amd64": child, "linux/arm64": other})
    owner.put(index.top, other.manifest)
    just_missed: list[Digest] = []

    def landing(digest: Digest) -> bytes | None:
        content = owner.contents.get(digest)
        if digest == child.digest and content is None:  # the manifest arrives right after it was not found
            owner.contents[digest] = child.manifest.content
            just_missed.append(digest)
        elif just_missed:
            owner.inventory.put_blob(just_missed.pop(), ContentInfo(1))
        return content

    owner.inventory.put_image(Image(NAME, index.target, 0.0))
    owner.inventory.report_changes(landing)
    assert owner.inventory.repositories(child.layers[0].digest)


def test_listing(owner: Owner, image: TestImage) -> None:
    """A listing adds new content and removes deleted content, and reports each change once."""
    gone = TestBlob(b"gone", "")
    owner.put(gone)
    owner.name("gone.test/x:1", gone.descriptor)
    owner.contents = {digest: blob.content for digest, blob in image.blobs.items()}
    owner.inventory.begin_listing()
    owner.inventory.end_listing(owner.listing(), [Image(NAME, image.target, 1.0)])
    changes = owner.settled()
    assert BlobRemoved(gone.digest) in changes
    assert changes[-1] == Tagged(Image(NAME, image.target, 1.0))
    assert {change.digest for change in changes if isinstance(change, BlobAdded)} == image.blobs.keys()
    owner.inventory.begin_listing()
    owner.inventory.end_listing(owner.listing(), [Image(NAME, image.target, 1.0)])
    assert owner.settled() == []
    assert owner.inventory.skipped == {}


def test_listing_skips(owner: Owner, image: TestImage) -> None:
    """Invalid names and names without content are reported once, and forgotten when they are deleted."""
    with capture_logs() as logs:
        for _ in range(2):
            owner.inventory.begin_listing()
            owner.inventory.end_listing({}, [Image(NAME, image.target, 0.0)], {"strange": "means nothing"})
            assert owner.settled() == []
    assert [(entry["image"], entry["reason"]) for entry in logs] == [
        ("strange", "means nothing"),
        (NAME, f"its target {image.digest} is not in the store"),
    ]
    owner.inventory.begin_listing()
    owner.inventory.end_listing({}, [])
    assert owner.settled() == []
    assert owner.inventory.skipped == {}


def test_listing_moves_a_name_to_a_missing_target(owner: Owner, image: TestImage) -> None:
    """If a listing has a new target for a name, and this target is missing, the name is reported as skipped."""
    other = build_image([b"other"])
    owner.name(NAME, image.target)
    owner.contents[image.digest] = image.manifest.content
    owner.inventory.begin_listing()
    owner.inventory.end_listing(owner.listing(), [Image(NAME, other.target, 0.0)])
    owner.settled()
    assert owner.inventory.skipped == {NAME: f"its target {other.digest} is not in the store"}


def test_changes_during_a_listing(owner: Owner, image: TestImage) -> None:
    """Changes that arrive during a listing take precedence over it."""
    deleted, landed = TestBlob(b"deleted", ""), TestBlob(b"landed", "")
    moved = build_image([b"moved"])
    owner.put(deleted, *image.blobs.values(), *moved.blobs.values())
    owner.name("deleted.test/x:1", image.target)
    owner.name(NAME, image.target)
    stale, stale_images = (
        owner.listing(),
        [Image(NAME, image.target, 0.0), Image("deleted.test/x:1", image.target, 0.0)],
    )
    owner.inventory.begin_listing()
    owner.drop(deleted.digest)
    owner.inventory.drop_image("deleted.test/x:1")
    owner.put(landed)
    owner.name(NAME, moved.target)
    owner.name("new.test/x:1", image.target)
    owner.settled()
    owner.inventory.end_listing(stale, stale_images)
    assert owner.settled() == []
    assert deleted.digest not in owner.inventory.contents
    assert landed.digest in owner.inventory.contents
    assert {found.name: found.target for found in owner.inventory.images()} == {
        NAME: moved.target,
        "new.test/x:1": image.target,
    }


# -- changes in any order -----------------------------------------------------

_PLATFORMS = [build_image([b"base", b"%d" % number], f"linux/a{number}") for number in range(3)]
_IMAGES = [*_PLATFORMS, build_index({f"linux/a{number}": image for number, image in enumerate(_PLATFORMS)})]
_BROKEN = TestBlob(b"no manifest", OCI_MANIFEST)
_BLOBS = [*{blob.digest: blob for image in _IMAGES for blob in image.blobs.values()}.values(), _BROKEN]
_TARGETS = [*(image.target for image in _IMAGES), _BROKEN.descriptor]
_NAMES = ["a.test/x:1", "a.test/x:2", "b.test:5000/y:1", "nonsense"]


class InventoryMachine(RuleBasedStateMachine):
    """Makes changes in any order, and compares the inventory and its reports with a new search of all content."""

    @initialize()
    def begin(self) -> None:
        self.owner = Owner()
        self.names: dict[str, Image] = {}
        self.told_digests: set[Digest] = set()
        self.told_tags: dict[str, Digest] = {}
        self.snapshot: tuple[dict[Digest, ContentInfo], list[Image]] | None = None

    @rule(blob=st.sampled_from(_BLOBS))
    def put(self, blob: TestBlob) -> None:
        self._hear(self.owner.put(blob))

    @rule(blob=st.sampled_from(_BLOBS))
    def drop(self, blob: TestBlob) -> None:
        self._hear(self.owner.drop(blob.digest))

    @rule(name=st.sampled_from(_NAMES), pointed_at=st.sampled_from(_TARGETS))
    def point(self, name: str, pointed_at: Descriptor) -> None:
        self.names[name] = Image(name, pointed_at, 0.0)
        self._hear(self.owner.name(name, pointed_at))

    @rule(name=st.sampled_from(_NAMES))
    def forget(self, name: str) -> None:
        self.names.pop(name, None)
        self.owner.inventory.drop_image(name)
        self._hear(self.owner.settled())

    @rule()
    def begin_listing(self) -> None:
        self.owner.inventory.begin_listing()
        self.snapshot = (self.owner.listing(), list(self.names.values()))

    @rule()
    def end_listing(self) -> None:
        if self.snapshot is not None:
            self.owner.inventory.end_listing(*self.snapshot)
            self.snapshot = None
            self._hear(self.owner.settled())

    def _hear(self, changes: list[Change]) -> None:
        for change in changes:
            match change:
                case BlobAdded(digest):
                    assert digest not in self.told_digests
                    self.told_digests.add(digest)
                case BlobRemoved(digest):
                    self.told_digests.remove(digest)
                case Tagged(image):
                    assert self.told_tags.get(image.name) != image.target.digest
                    self.told_tags[image.name] = image.target.digest
                case Untagged(name):
                    del self.told_tags[name]

    @invariant()
    def answers_are_right(self) -> None:
        inventory = self.owner.inventory
        shown = {name: image for name, image in self.names.items() if self._can_be_shown(image)}
        assert inventory.contents.keys() == self.owner.contents.keys() == self.told_digests
        assert {image.name: image for image in inventory.images()} == shown
        assert {name: image.target.digest for name, image in shown.items()} == self.told_tags
        everything = {blob.digest: blob.content for blob in _BLOBS}
        for digest in self.owner.contents:
            # the references of a deleted manifest stay known, because the content of a digest never changes
            least = self._repositories(shown, digest, self.owner.contents)
            assert least <= inventory.repositories(digest) <= self._repositories(self.names, digest, everything)

    def _repositories(
        self, names: dict[str, Image], digest: Digest, contents: dict[Digest, bytes]
    ) -> set[tuple[str, str]]:
        pairs = set()
        for image in names.values():
            try:
                key = parse_image_name(image.name)
            except InvalidName:
                continue
            if digest in walk(image.target, parsing(contents)).parts:
                pairs.add((key.registry, key.repository))
        return pairs

    def _can_be_shown(self, image: Image) -> bool:
        try:
            parse_image_name(image.name)
        except InvalidName:
            return False
        return bool(media_type_of(self.owner.contents.get(image.target.digest, b"")))


InventoryMachine.TestCase.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)
TestInventoryMachine = InventoryMachine.TestCase


def test_key_with_digest(owner: Owner, image: TestImage) -> None:
    """A name that contains a digest is found by this digest."""
    owner.put(*image.blobs.values())
    owner.name(f"registry.test/team/app@{image.digest}", image.target)
    assert owner.inventory.resolve(Key.parse("registry.test", "team/app", str(image.digest))).target == image.target
