"""The tests that every content store has to pass. Subclass `ContentStoreSuite` and provide a harness.

A store has *blobs*, which are known by their digests, and *names* of images, each of which points to a *target*: a
manifest or an index. The harness changes these from outside. The store detects that by itself and tells its *watcher*,
so the tests wait for calls to the watcher, with a deadline, and never sleep.
"""

import json
import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Protocol

import pytest
from gevent.event import Event

from app.content.store import ContentStore
from app.content.values import Descriptor, Image, NotFound, StoreError
from app.oci.key import Digest, Key
from app.oci.media_types import DOCKER_SCHEMA1, OCI_ARTIFACT, OCI_INDEX, OCI_MANIFEST
from lab.images import TestBlob, TestImage, build_image, build_index

TIMEOUT_S = 45.0  # long enough for a busy machine, but a store that misses a change lists it again after 60 s
NAME = "registry.test:5000/team/app"
_REPOSITORY = ("registry.test:5000", "team/app")
#: The image that most tests use: its name, and the key by which a request asks for it.
_IMAGE_NAME = f"{NAME}:1"
_IMAGE_KEY = Key.parse(*_REPOSITORY, "1")


@dataclass(frozen=True)
class BlobAdded:
    digest: Digest


@dataclass(frozen=True)
class BlobRemoved:
    digest: Digest


@dataclass(frozen=True)
class Tagged:
    image: Image


@dataclass(frozen=True)
class Untagged:
    name: str


Change = BlobAdded | BlobRemoved | Tagged | Untagged


class RecordingWatcher:
    """A `StoreWatcher` that records its calls, and lets a test wait for them."""

    def __init__(self) -> None:
        self.told: list[Change] = []
        self._news = Event()

    def on_added(self, digest: Digest) -> None:
        self._note(BlobAdded(digest))

    def on_removed(self, digest: Digest) -> None:
        self._note(BlobRemoved(digest))

    def on_renamed(self, digest: Digest) -> None:
        pass  # not recorded, since a store may call this more than once

    def on_tagged(self, name: str, image: Image | None) -> None:
        self._note(Untagged(name) if image is None else Tagged(image))

    def wait(
        self, condition: Callable[[], bool], timeout_s: float = TIMEOUT_S, *, what: str = "the test's condition"
    ) -> None:
        """Wait until the condition holds. It is checked after each call from the store."""
        while not condition():
            self._news.clear()
            has_news = self._news.wait(timeout_s)
            assert has_news, f"waited {timeout_s:g} s in vain for: {what}\nlast changes seen: {self.told[-20:]}"

    def wait_for_blobs(self, *digests: Digest) -> None:
        self.wait(lambda: self.digests().issuperset(digests), what=f"the blobs {digests} are added")

    def wait_for_exactly(self, digests: Iterable[Digest]) -> None:
        expected = set(digests)
        self.wait(lambda: self.digests() == expected, what=f"the blobs are exactly {expected}")

    def wait_for_removal(self, digest: Digest) -> None:
        self.wait(lambda: digest not in self.digests(), what=f"the blob {digest} is removed")

    def wait_for_tag(self, name: str, target: Digest | None) -> None:
        """Wait until the name points to this target. With None, wait until the name is gone."""
        self.wait(lambda: self.tags().get(name) == target, what=f"{name} points to {target}")

    def wait_for_tags(self, targets: dict[str, Digest]) -> None:
        self.wait(lambda: self.tags() == targets, what=f"the names are exactly {targets}")

    def digests(self) -> set[Digest]:
        """Return the digests that exist, as the store has reported them."""
        present: set[Digest] = set()
        for change in self.told:
            if isinstance(change, BlobAdded):
                present.add(change.digest)
            elif isinstance(change, BlobRemoved):
                present.remove(change.digest)
        return present

    def tags(self) -> dict[str, Digest]:
        """Return the target of each name, as the store has reported it."""
        names: dict[str, Digest] = {}
        for change in self.told:
            if isinstance(change, Tagged):
                names[change.image.name] = change.image.target.digest
            elif isinstance(change, Untagged):
                del names[change.name]
        return names

    def _note(self, change: Change) -> None:
        self.told.append(change)
        self._news.set()


class StoreHarness(Protocol):
    """The store under test, which is not started yet, and methods that change its content from outside."""

    store: ContentStore

    def put_blob(self, content: bytes) -> Digest: ...

    def drop_blob(self, digest: Digest) -> None:
        """Delete a blob, like garbage collection does."""

    def put_name(self, name: str, target: Descriptor) -> None:
        """Create an image name, or move it to another target. The target may be missing."""

    def drop_name(self, name: str) -> None:
        """Delete an image name, but not its content."""

    def skipped(self) -> int:
        """Return the number of images that the store could not read."""


def _put_blobs(harness: StoreHarness, *blobs: TestBlob) -> None:
    for blob in blobs:
        harness.put_blob(blob.content)


def _put_blob_and_wait(harness: StoreHarness, watcher: RecordingWatcher, content: bytes) -> Digest:
    digest = harness.put_blob(content)
    watcher.wait_for_blobs(digest)
    return digest


def _put_image_and_wait(harness: StoreHarness, watcher: RecordingWatcher, name: str, image: TestImage) -> None:
    _put_blobs(harness, *image.blobs.values())
    harness.put_name(name, image.target)
    watcher.wait_for_tag(name, image.digest)
    watcher.wait_for_blobs(*image.blobs)


def _image_names(store: ContentStore) -> list[str]:
    return [image.name for image in store.inventory.images()]


def _assert_blob_not_found(store: ContentStore, digest: Digest) -> None:
    assert digest not in store.contents
    with pytest.raises(NotFound):
        store.stat(digest)
    with pytest.raises(NotFound):
        store.open(digest)


class ContentStoreSuite:
    """The tests. A subclass defines the fixture `harness`, which also stops the store."""

    @pytest.fixture
    def watcher(self) -> RecordingWatcher:
        return RecordingWatcher()

    @pytest.fixture
    def started(self, harness: StoreHarness, watcher: RecordingWatcher) -> StoreHarness:
        """The harness of a running, empty store."""
        harness.store.start(watcher)
        assert harness.store.listed.wait(TIMEOUT_S)
        return harness

    # -- start and stop --

    def test_existing_content_is_reported_before_the_store_counts_as_listed(
        self, harness: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        image = build_image([b"early"])
        _put_blobs(harness, *image.blobs.values())
        harness.put_name(_IMAGE_NAME, image.target)

        harness.store.start(watcher)
        assert harness.store.listed.wait(TIMEOUT_S)

        assert watcher.digests() == image.blobs.keys()
        assert watcher.tags() == {_IMAGE_NAME: image.digest}
        assert set(harness.store.contents) == image.blobs.keys()
        assert _image_names(harness.store) == [_IMAGE_NAME]
        assert harness.store.problem is None

    def test_a_stopped_store_reports_nothing(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        _put_blob_and_wait(started, watcher, b"before")
        started.store.stop()
        started.store.stop()  # a second call is allowed
        changes_before = list(watcher.told)

        started.put_blob(b"after")

        assert watcher.told == changes_before

    # -- blobs --

    def test_a_new_blob_can_be_read_in_parts_but_not_beyond_its_end(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        content = b"some content"
        digest = _put_blob_and_wait(started, watcher, content)

        blob = started.store.open(digest)

        assert started.store.stat(digest) == Descriptor(digest, len(content), media_type="")
        assert blob.size == len(content)
        assert blob.pread(100, 0) == content
        assert blob.pread(4, 5) == b"cont"
        assert blob.pread(4, len(content)) == b""
        assert blob.pread(4, 50) == b""
        file_descriptor = blob.fileno()
        if file_descriptor is not None:  # there is none if containerd reads the blob for us
            assert os.pread(file_descriptor, 100, 0) == content
        blob.close()
        blob.close()  # a second call is allowed

    def test_an_empty_blob_is_served_like_any_other(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        digest = _put_blob_and_wait(started, watcher, b"")

        blob = started.store.open(digest)

        assert started.store.stat(digest).size == 0
        assert blob.pread(10, 0) == b""
        blob.close()

    def test_an_open_blob_has_the_state_of_its_file(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """The *state* is the file's metadata, by which the store notices that a file was changed or replaced."""
        digest = _put_blob_and_wait(started, watcher, b"content")

        blob = started.store.open(digest)
        blob.close()

        assert started.store.reader.state(digest) == blob.state

    def test_a_deleted_blob_is_not_found_but_its_open_file_stays_readable(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        digest = _put_blob_and_wait(started, watcher, b"short-lived")
        blob = started.store.open(digest)

        started.drop_blob(digest)
        watcher.wait_for_removal(digest)

        if blob.fileno() is not None:
            assert blob.pread(100, 0) == b"short-lived"
        blob.close()
        _assert_blob_not_found(started.store, digest)

    def test_unknown_content_has_no_blob_no_image_and_no_download(self, started: StoreHarness) -> None:
        digest = Digest.of(b"nowhere")

        _assert_blob_not_found(started.store, digest)
        with pytest.raises(NotFound):
            started.store.resolve(Key.parse("registry.test", "no/such", "tag"))
        assert started.store.inventory.repositories(digest) == frozenset()
        assert started.store.ingest(digest) is None

    def test_without_a_name_only_indexes_and_manifests_have_a_media_type(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        index = build_index({"linux/amd64": build_image([b"a"]), "linux/arm64": build_image([b"b"], "linux/arm64")})

        _put_blobs(started, *index.blobs.values())
        watcher.wait_for_blobs(*index.blobs)

        assert started.store.stat(index.digest).media_type == OCI_INDEX
        assert [started.store.stat(manifest.digest).media_type for manifest in index.manifests] == [OCI_MANIFEST] * 2
        assert started.store.stat(index.config.digest).media_type == ""

    # -- names --

    def test_a_name_resolves_and_gives_its_blobs_their_types_and_repository(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        image = build_image([b"one", b"two"])

        _put_image_and_wait(started, watcher, _IMAGE_NAME, image)

        assert started.store.resolve(_IMAGE_KEY).target == image.target
        for blob in image.blobs.values():
            assert started.store.stat(blob.digest) == blob.descriptor
            assert started.store.inventory.repositories(blob.digest) == {_REPOSITORY}
        with pytest.raises(NotFound):
            started.store.resolve(Key.parse(*_REPOSITORY, "2"))

    def test_a_name_appears_only_with_its_manifest(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        image = build_image([b"slow"])

        started.put_name(_IMAGE_NAME, image.target)
        # When the store reports a later image, it has seen the first name too.
        _put_image_and_wait(started, watcher, f"{NAME}:later", build_image([b"later"]))
        assert _image_names(started.store) == [f"{NAME}:later"]
        with pytest.raises(NotFound):
            started.store.resolve(_IMAGE_KEY)

        _put_blobs(started, *image.blobs.values())
        watcher.wait_for_tag(_IMAGE_NAME, image.digest)

    def test_a_moved_name_resolves_to_its_new_target(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        old = build_image([b"old"])
        new = build_image([b"new"])
        _put_image_and_wait(started, watcher, _IMAGE_NAME, old)
        first_updated_at = started.store.resolve(_IMAGE_KEY).updated_at

        _put_image_and_wait(started, watcher, _IMAGE_NAME, new)

        assert started.store.resolve(_IMAGE_KEY).target == new.target
        assert started.store.resolve(_IMAGE_KEY).updated_at >= first_updated_at
        assert not started.store.inventory.repositories(old.layers[0].digest)

    def test_a_deleted_name_disappears_and_its_content_stays(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        image = build_image([b"stays"])
        _put_image_and_wait(started, watcher, _IMAGE_NAME, image)
        _put_image_and_wait(started, watcher, f"{NAME}:2", image)

        started.drop_name(_IMAGE_NAME)
        watcher.wait_for_tag(_IMAGE_NAME, None)

        with pytest.raises(NotFound):
            started.store.resolve(_IMAGE_KEY)
        assert _image_names(started.store) == [f"{NAME}:2"]
        assert started.store.stat(image.digest) == image.target

    def test_the_store_deletes_no_name_that_has_another_target_than_expected(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        image = build_image([b"new"])
        _put_image_and_wait(started, watcher, _IMAGE_NAME, image)

        with pytest.raises(StoreError):
            started.store.delete_name(_IMAGE_NAME, target=build_image([b"old"]).digest)

        assert started.store.look_up(_IMAGE_KEY).target == image.target

    def test_a_name_disappears_and_returns_with_its_manifest(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        image = build_image([b"layer"])
        _put_image_and_wait(started, watcher, _IMAGE_NAME, image)

        started.drop_blob(image.digest)
        watcher.wait_for_tag(_IMAGE_NAME, None)
        with pytest.raises(NotFound):
            started.store.resolve(_IMAGE_KEY)

        started.put_blob(image.manifest.content)
        watcher.wait_for_tag(_IMAGE_NAME, image.digest)

    # -- incomplete images --

    def test_an_index_is_served_without_the_manifests_of_other_platforms(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        present = build_image([b"here"])
        absent = build_image([b"elsewhere"], "linux/arm64")
        index = build_index({"linux/amd64": present, "linux/arm64": absent})

        _put_blobs(started, index.top, *present.blobs.values())
        started.put_name(_IMAGE_NAME, index.target)
        watcher.wait_for_tag(_IMAGE_NAME, index.digest)
        watcher.wait_for_exactly([index.digest, *present.blobs])

        assert set(started.store.contents) == {index.digest, *present.blobs}
        assert started.store.inventory.repositories(present.layers[0].digest)
        with pytest.raises(NotFound):
            started.store.stat(absent.digest)

    def test_a_platform_that_arrives_later_belongs_to_the_image_when_that_is_stored_again(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        first = build_image([b"here"])
        later = build_image([b"later"], "linux/arm64")
        index = build_index({"linux/amd64": first, "linux/arm64": later})
        _put_blobs(started, index.top, *first.blobs.values())
        started.put_name(_IMAGE_NAME, index.target)
        watcher.wait_for_tag(_IMAGE_NAME, index.digest)

        _put_blobs(started, *later.blobs.values())
        watcher.wait_for_blobs(*later.blobs)
        started.put_name(_IMAGE_NAME, index.target)  # as a pull of that platform does at its end

        inventory = started.store.inventory
        watcher.wait(
            lambda: inventory.repositories(later.layers[0].digest) == {_REPOSITORY}, what="it has a repository"
        )

    def test_a_lazily_pulled_image_is_served_as_far_as_it_exists(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        """A lazy snapshotter pulls only the manifest and the config, and may download layers in the background."""
        image = build_image([b"one", b"two"])

        _put_blobs(started, image.manifest, image.config)
        started.put_name(_IMAGE_NAME, image.target)
        watcher.wait_for_tag(_IMAGE_NAME, image.digest)
        watcher.wait_for_exactly([image.digest, image.config.digest])
        for layer in image.layers:
            with pytest.raises(NotFound):
                started.store.stat(layer.digest)

        _put_blob_and_wait(started, watcher, image.layers[1].content)

    # -- invalid images --

    def test_invalid_images_count_as_skipped_until_they_are_deleted(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        broken = TestBlob(b'{"layers": 7}', OCI_MANIFEST)
        good = build_image([b"good"])

        started.put_blob(broken.content)
        started.put_name(f"{NAME}:broken", broken.descriptor)
        started.put_name("localhost/no-tag-at-all", broken.descriptor)
        _put_image_and_wait(started, watcher, f"{NAME}:good", good)
        watcher.wait_for_blobs(broken.digest)
        assert _image_names(started.store) == [f"{NAME}:good"]
        assert started.skipped() == 2

        started.drop_name(f"{NAME}:broken")
        started.drop_name("localhost/no-tag-at-all")
        _put_image_and_wait(started, watcher, f"{NAME}:later", good)  # by then, the store has seen the deletions
        assert started.skipped() == 0

    def test_an_unsupported_manifest_is_served_only_by_digest_with_the_type_of_its_name(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        unsupported = [
            TestBlob(b'{"schemaVersion": 1, "fsLayers": []}', DOCKER_SCHEMA1),
            TestBlob(b'{"blobs": []}', OCI_ARTIFACT),
            TestBlob(b'{"manifests": [{"digest": "blake3:00", "size": 1}]}', OCI_INDEX),
        ]

        for number, blob in enumerate(unsupported):
            started.put_blob(blob.content)
            started.put_name(f"{NAME}:{number}", blob.descriptor)
        _put_image_and_wait(started, watcher, f"{NAME}:good", build_image([b"good"]))

        for blob in unsupported:
            assert started.store.stat(blob.digest).media_type == blob.media_type
        assert _image_names(started.store) == [f"{NAME}:good"]
        assert started.skipped() == len(unsupported)

    def test_an_invalid_platform_hides_neither_the_name_nor_the_other_platforms(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        good = build_image([b"good"])
        broken = TestBlob(b"no JSON", OCI_MANIFEST)
        manifests = [
            broken.as_json(platform={"os": "linux", "architecture": "arm64"}),
            good.top.as_json(platform={"os": "linux", "architecture": "amd64"}),
        ]
        index = TestBlob(json.dumps({"schemaVersion": 2, "manifests": manifests}).encode(), OCI_INDEX)

        _put_blobs(started, broken, index, *good.blobs.values())
        started.put_name(_IMAGE_NAME, index.descriptor)
        watcher.wait_for_tag(_IMAGE_NAME, index.digest)
        watcher.wait_for_blobs(broken.digest, index.digest, *good.blobs)

        assert started.store.resolve(_IMAGE_KEY).target.digest == index.digest
        assert started.store.stat(good.digest).media_type == OCI_MANIFEST
        assert started.skipped() == 0

    # -- the quarantine, for blobs that a verification has found damaged --

    def test_a_quarantined_manifest_and_its_name_are_hidden_until_the_file_is_replaced(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        store = started.store
        image = build_image([b"layer"])
        _put_image_and_wait(started, watcher, _IMAGE_NAME, image)
        manifest = store.open(image.digest)
        manifest.close()

        store.quarantine(image.digest, manifest.state, reason="a trial")
        assert store.count_quarantined() == 1
        assert image.digest not in watcher.digests()
        assert watcher.tags() == {}
        _assert_blob_not_found(store, image.digest)

        started.drop_blob(image.digest)
        started.put_blob(image.manifest.content)
        watcher.wait_for_tag(_IMAGE_NAME, image.digest)
        assert store.stat(image.digest) == image.target
        assert store.count_quarantined() == 0

    def test_a_file_that_has_replaced_the_damaged_one_is_not_quarantined(
        self, started: StoreHarness, watcher: RecordingWatcher
    ) -> None:
        digest = _put_blob_and_wait(started, watcher, b"content")
        state_of_earlier_file = (1, 2, 3, 4)

        started.store.quarantine(digest, state_of_earlier_file, reason="a trial")

        assert started.store.stat(digest).size == len(b"content")
        assert started.store.count_quarantined() == 0
