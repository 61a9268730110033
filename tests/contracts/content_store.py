"""The tests that every content store has to pass. Subclass `ContentStoreSuite` and provide a harness.

A store detects changes by itself. So the tests wait for calls to its watcher, with a deadline, and never sleep.
"""

import json
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import pytest
from gevent.event import Event

from app.content.store import ContentStore
from app.content.values import Descriptor, Image, NotFound
from app.oci.key import Digest, Key
from app.oci.media_types import DOCKER_SCHEMA1, OCI_ARTIFACT, OCI_INDEX, OCI_MANIFEST
from lab.images import TestBlob, TestImage, build_image, build_index

TIMEOUT_S = 45.0  # long enough for a busy machine, but a store that misses a change lists it again after 60 s
NAME = "registry.test:5000/team/app"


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

    def wait(self, condition: Callable[[], bool], timeout_s: float = TIMEOUT_S) -> None:
        """Wait until the condition holds. It is checked after each call from the store."""
        while not condition():
            self._news.clear()
            assert self._news.wait(timeout_s), f"not within {timeout_s} s; told: {self.told[-20:]}"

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


class ContentStoreSuite:
    """The tests. A subclass defines the fixture `harness`, which also stops the store."""

    @pytest.fixture
    def watcher(self) -> RecordingWatcher:
        return RecordingWatcher()

    @pytest.fixture
    def started(self, harness: StoreHarness, watcher: RecordingWatcher) -> StoreHarness:
        """A running, empty store."""
        harness.store.start(watcher)
        assert harness.store.listed.wait(TIMEOUT_S)
        return harness

    def _put_image(self, harness: StoreHarness, watcher: RecordingWatcher, name: str, image: TestImage) -> None:
        for blob in image.blobs.values():
            harness.put_blob(blob.content)
        harness.put_name(name, image.target)
        watcher.wait(lambda: watcher.tags().get(name) == image.digest and image.blobs.keys() <= watcher.digests())

    def test_existing_content_is_reported(self, harness: StoreHarness, watcher: RecordingWatcher) -> None:
        """The store first reports existing content like new content, and then that the list is complete."""
        image = build_image([b"early"])
        for blob in image.blobs.values():
            harness.put_blob(blob.content)
        harness.put_name(f"{NAME}:1", image.target)
        harness.store.start(watcher)
        assert harness.store.listed.wait(TIMEOUT_S)
        assert watcher.digests() == image.blobs.keys()
        assert watcher.tags() == {f"{NAME}:1": image.digest}
        assert set(harness.store.contents) == image.blobs.keys()
        assert [found.name for found in harness.store.inventory.images()] == [f"{NAME}:1"]
        assert harness.store.problem is None

    def test_new_blob(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """A new blob is reported. It can be read completely and in parts, and never beyond its end."""
        digest = started.put_blob(b"some content")
        watcher.wait(lambda: digest in watcher.digests())
        assert started.store.stat(digest) == Descriptor(digest, 12, "")
        blob = started.store.open(digest)
        assert blob.size == 12
        assert blob.pread(100, 0) == b"some content"
        assert blob.pread(4, 5) == b"cont"
        assert blob.pread(4, 12) == b""
        assert blob.pread(4, 50) == b""
        descriptor = blob.fileno()
        assert descriptor is None or os.pread(descriptor, 100, 0) == b"some content"
        blob.close()
        blob.close()

    def test_empty_blob(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """Empty content works like any other content."""
        digest = started.put_blob(b"")
        watcher.wait(lambda: digest in watcher.digests())
        assert started.store.stat(digest).size == 0
        blob = started.store.open(digest)
        assert blob.pread(10, 0) == b""
        blob.close()

    def test_media_types(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """The store knows the media type of a manifest that no image refers to, but not that of such a config."""
        image = build_index({"linux/amd64": build_image([b"a"]), "linux/arm64": build_image([b"b"], "linux/arm64")})
        for blob in image.blobs.values():
            started.put_blob(blob.content)
        watcher.wait(lambda: image.blobs.keys() <= watcher.digests())
        assert started.store.stat(image.digest).media_type == OCI_INDEX
        assert [started.store.stat(manifest.digest).media_type for manifest in image.manifests] == [OCI_MANIFEST] * 2
        assert started.store.stat(image.config.digest).media_type == ""

    def test_image(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """An image can be resolved. Its content has media types, and belongs only to its own repository."""
        image = build_image([b"one", b"two"])
        self._put_image(started, watcher, f"{NAME}:1", image)
        key = Key.parse("registry.test:5000", "team/app", "1")
        assert started.store.resolve(key).target == image.target
        for blob in image.blobs.values():
            assert started.store.stat(blob.digest) == blob.descriptor
            assert started.store.inventory.repositories(blob.digest) == {("registry.test:5000", "team/app")}
        with pytest.raises(NotFound):
            started.store.resolve(Key.parse("registry.test:5000", "team/app", "2"))

    def test_other_platforms_absent(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """An index is served although the manifests of other platforms are missing, as they usually are."""
        here, elsewhere = build_image([b"here"]), build_image([b"elsewhere"], "linux/arm64")
        index = build_index({"linux/amd64": here, "linux/arm64": elsewhere})
        for blob in (index.top, *here.blobs.values()):
            started.put_blob(blob.content)
        started.put_name(f"{NAME}:1", index.target)
        watcher.wait(lambda: f"{NAME}:1" in watcher.tags() and len(watcher.digests()) == 1 + len(here.blobs))
        assert set(started.store.contents) == {index.digest, *here.blobs}
        assert started.store.inventory.repositories(here.layers[0].digest)
        with pytest.raises(NotFound):
            started.store.stat(elsewhere.digest)

    def test_platform_comes_later(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """If the content of a missing platform arrives later, it belongs to the image."""
        here, later = build_image([b"here"]), build_image([b"later"], "linux/arm64")
        index = build_index({"linux/amd64": here, "linux/arm64": later})
        for blob in (index.top, *here.blobs.values()):
            started.put_blob(blob.content)
        started.put_name(f"{NAME}:1", index.target)
        watcher.wait(lambda: f"{NAME}:1" in watcher.tags())
        for blob in later.blobs.values():
            started.put_blob(blob.content)
        watcher.wait(lambda: later.blobs.keys() <= watcher.digests())
        assert started.store.inventory.repositories(later.layers[0].digest) == {("registry.test:5000", "team/app")}

    def test_name_without_content(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """A name appears as soon as its manifest exists, and not before."""
        image = build_image([b"slow"])
        started.put_name(f"{NAME}:1", image.target)
        marker = build_image([b"marker"])
        self._put_image(started, watcher, f"{NAME}:marker", marker)
        assert [found.name for found in started.store.inventory.images()] == [f"{NAME}:marker"]
        with pytest.raises(NotFound):
            started.store.resolve(Key.parse("registry.test:5000", "team/app", "1"))
        for blob in image.blobs.values():
            started.put_blob(blob.content)
        watcher.wait(lambda: watcher.tags().get(f"{NAME}:1") == image.digest)

    def test_name_moves(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """If a name moves, the store reports it again, and from then on resolves it to the new target."""
        key = Key.parse("registry.test:5000", "team/app", "1")
        old, new = build_image([b"old"]), build_image([b"new"])
        self._put_image(started, watcher, f"{NAME}:1", old)
        before = started.store.resolve(key).updated_at
        self._put_image(started, watcher, f"{NAME}:1", new)
        assert started.store.resolve(key).target == new.target
        assert started.store.resolve(key).updated_at >= before
        assert not started.store.inventory.repositories(old.layers[0].digest)

    def test_name_is_deleted(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """A deleted name disappears at once. Its content can be served as long as it exists."""
        image = build_image([b"stays"])
        self._put_image(started, watcher, f"{NAME}:1", image)
        self._put_image(started, watcher, f"{NAME}:2", image)
        started.drop_name(f"{NAME}:1")
        watcher.wait(lambda: f"{NAME}:1" not in watcher.tags())
        with pytest.raises(NotFound):
            started.store.resolve(Key.parse("registry.test:5000", "team/app", "1"))
        assert [found.name for found in started.store.inventory.images()] == [f"{NAME}:2"]
        assert started.store.stat(image.digest) == image.target

    def test_blob_is_deleted(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """A deleted blob is reported and no longer found. Anyone who has opened its file can still read it."""
        digest = started.put_blob(b"short-lived")
        watcher.wait(lambda: digest in watcher.digests())
        blob = started.store.open(digest)
        started.drop_blob(digest)
        watcher.wait(lambda: digest not in watcher.digests())
        if blob.fileno() is not None:
            assert blob.pread(100, 0) == b"short-lived"
        blob.close()
        assert digest not in started.store.contents
        with pytest.raises(NotFound):
            started.store.stat(digest)
        with pytest.raises(NotFound):
            started.store.open(digest)

    def test_manifest_is_deleted(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """A name disappears when its manifest is deleted, and comes back when the manifest does."""
        image = build_image([b"layer"])
        self._put_image(started, watcher, f"{NAME}:1", image)
        started.drop_blob(image.digest)
        watcher.wait(lambda: f"{NAME}:1" not in watcher.tags())
        with pytest.raises(NotFound):
            started.store.resolve(Key.parse("registry.test:5000", "team/app", "1"))
        started.put_blob(image.manifest.content)
        watcher.wait(lambda: watcher.tags().get(f"{NAME}:1") == image.digest)

    def test_invalid_images(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """Invalid images are counted and not shown. Their content and all other images are served."""
        broken = TestBlob(b'{"layers": 7}', OCI_MANIFEST)
        started.put_blob(broken.content)
        started.put_name(f"{NAME}:broken", broken.descriptor)
        started.put_name("localhost/no-tag-at-all", broken.descriptor)
        good = build_image([b"good"])
        self._put_image(started, watcher, f"{NAME}:good", good)
        watcher.wait(lambda: broken.digest in watcher.digests())
        assert [found.name for found in started.store.inventory.images()] == [f"{NAME}:good"]
        assert started.skipped() == 2
        started.drop_name(f"{NAME}:broken")
        started.drop_name("localhost/no-tag-at-all")
        self._put_image(started, watcher, f"{NAME}:other", good)
        assert started.skipped() == 0

    def test_served_by_digest_alone(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """An unsupported manifest is served only by its digest, with the media type from the image's descriptor."""
        odd = [
            TestBlob(b'{"schemaVersion": 1, "fsLayers": []}', DOCKER_SCHEMA1),
            TestBlob(b'{"blobs": []}', OCI_ARTIFACT),
            TestBlob(b'{"manifests": [{"digest": "blake3:00", "size": 1}]}', OCI_INDEX),
        ]
        for number, blob in enumerate(odd):
            started.put_blob(blob.content)
            started.put_name(f"{NAME}:{number}", blob.descriptor)
        self._put_image(started, watcher, f"{NAME}:good", build_image([b"good"]))
        assert [started.store.stat(blob.digest).media_type for blob in odd] == [blob.media_type for blob in odd]
        assert [found.name for found in started.store.inventory.images()] == [f"{NAME}:good"]
        assert started.skipped() == len(odd)

    def test_broken_platform(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """If the manifest of one platform is invalid, the tag and the other platforms are still served."""
        good, broken = build_image([b"good"]), TestBlob(b"no JSON", OCI_MANIFEST)
        manifests = [
            broken.as_json(platform={"os": "linux", "architecture": "arm64"}),
            good.top.as_json(platform={"os": "linux", "architecture": "amd64"}),
        ]
        index = TestBlob(json.dumps({"schemaVersion": 2, "manifests": manifests}).encode(), OCI_INDEX)
        for content in (broken.content, index.content, *(blob.content for blob in good.blobs.values())):
            started.put_blob(content)
        started.put_name(f"{NAME}:1", index.descriptor)
        watcher.wait(lambda: watcher.tags().get(f"{NAME}:1") == index.digest)
        watcher.wait(lambda: {broken.digest, index.digest, *good.blobs} <= watcher.digests())
        assert started.store.resolve(Key.parse("registry.test:5000", "team/app", "1")).target.digest == index.digest
        assert started.store.stat(good.digest).media_type == OCI_MANIFEST
        assert started.skipped() == 0

    def test_lazily_pulled(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """If a lazy snapshotter has pulled an image without its layers, its manifest and config are served."""
        image = build_image([b"one", b"two"])
        for blob in (image.manifest, image.config):
            started.put_blob(blob.content)
        started.put_name(f"{NAME}:lazy", image.target)
        watcher.wait(lambda: watcher.tags().get(f"{NAME}:lazy") == image.digest)
        watcher.wait(lambda: watcher.digests() == {image.digest, image.config.digest})
        for layer in image.layers:
            with pytest.raises(NotFound):
                started.store.stat(layer.digest)
        started.put_blob(image.layers[1].content)  # the snapshotter downloads it in the background
        watcher.wait(lambda: image.layers[1].digest in watcher.digests())

    def test_state(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """`state` returns the same file state as the opened blob."""
        digest = started.put_blob(b"content")
        watcher.wait(lambda: digest in watcher.digests())
        blob = started.store.open(digest)
        blob.close()
        assert started.store.reader.state(digest) == blob.state

    def test_quarantined(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """Damaged content and the names that need it disappear. Other content stays."""
        store, image = started.store, build_image([b"layer"])
        self._put_image(started, watcher, f"{NAME}:1", image)
        blob = store.open(image.digest)
        blob.close()
        store.quarantine(image.digest, blob.state, "a trial")
        assert store.count_quarantined() == 1
        assert image.digest not in store.contents
        assert image.digest not in watcher.digests()
        assert watcher.tags() == {}
        with pytest.raises(NotFound):
            store.stat(image.digest)
        with pytest.raises(NotFound):
            store.open(image.digest)
        started.drop_blob(image.digest)
        started.put_blob(image.manifest.content)
        watcher.wait(lambda: watcher.tags().get(f"{NAME}:1") == image.digest)
        assert store.stat(image.digest) == image.target
        assert store.count_quarantined() == 0

    def test_quarantined_while_it_was_replaced(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """If a damaged blob was replaced before it is quarantined, the new one stays visible."""
        digest = started.put_blob(b"content")
        watcher.wait(lambda: digest in watcher.digests())
        started.store.quarantine(digest, (1, 2, 3, 4), "a trial")
        assert started.store.stat(digest).size == 7
        assert started.store.count_quarantined() == 0

    def test_missing_content(self, started: StoreHarness) -> None:
        """For missing content, the store finds no blob, no image and no running download."""
        digest = Digest.of(b"nowhere")
        with pytest.raises(NotFound):
            started.store.stat(digest)
        with pytest.raises(NotFound):
            started.store.open(digest)
        with pytest.raises(NotFound):
            started.store.resolve(Key.parse("registry.test", "no/such", "tag"))
        assert started.store.inventory.repositories(digest) == frozenset()
        assert started.store.ingest(digest) is None

    def test_stop(self, started: StoreHarness, watcher: RecordingWatcher) -> None:
        """After `stop`, which can be called twice, the watcher gets no more calls."""
        digest = started.put_blob(b"before")
        watcher.wait(lambda: digest in watcher.digests())
        started.store.stop()
        started.store.stop()
        told = list(watcher.told)
        started.put_blob(b"after")
        assert watcher.told == told
