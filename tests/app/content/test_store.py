"""Tests for the common part of all stores: lost blobs, media types, and reports to the watcher."""

import errno
import gzip
import json
import random

import pytest
import structlog

from app.content.store import ContentStore
from app.content.values import ContentInfo, Image, NotFound, StoreUnavailable
from app.content.walk import MAX_MANIFEST_BYTES
from app.oci.key import Digest
from app.oci.media_types import DOCKER_SCHEMA1, MANIFEST_TYPES, OCI_INDEX, OCI_MANIFEST
from app.telemetry.metrics import Metrics
from lab.fakes.store import MemoryContents
from lab.images import OCI_LAYER, TestBlob, TestImage, build_image
from tests.contracts.content_store import BlobAdded, BlobRemoved, RecordingWatcher, Tagged, Untagged


class CountingContents(MemoryContents):
    """Counts the bytes that are read, and can be made unavailable. The blob `stateless` has an empty state."""

    def __init__(self) -> None:
        super().__init__(has_files=False)
        self.read_bytes = 0
        self.is_away = False
        self.stateless: Digest | None = None

    def state(self, digest: Digest) -> tuple[int, ...] | None:
        return () if digest == self.stateless else super().state(digest)

    def read(self, digest: Digest, limit: int) -> bytes | None:
        if self.is_away:
            raise StoreUnavailable("away")
        content = super().read(digest, limit)
        self.read_bytes += len(content or b"")
        return content


@pytest.fixture
def reader() -> CountingContents:
    return CountingContents()


@pytest.fixture
def store(reader: CountingContents) -> ContentStore:
    return ContentStore(reader, Metrics())


def _put(store: ContentStore, reader: CountingContents, *blobs: TestBlob) -> None:
    for blob in blobs:
        reader.contents[blob.digest] = blob.content
        store.inventory.put_blob(blob.digest, ContentInfo(len(blob.content)))
    store.report_changes()


def _image(store: ContentStore, reader: CountingContents, name: str = "reg.test/app:1") -> TestImage:
    image = build_image([b"layer"])
    _put(store, reader, *image.blobs.values())
    store.inventory.put_image(Image(name, image.target, 0.0))
    store.report_changes()
    return image


def test_watcher(store: ContentStore, reader: CountingContents) -> None:
    """A watcher gets the existing content first, then each change, and nothing after `stop`."""
    image = _image(store, reader)
    watcher = RecordingWatcher()
    store.start(watcher)
    assert watcher.told == [*map(BlobAdded, image.blobs), Tagged(Image("reg.test/app:1", image.target, 0.0))]
    store.inventory.drop_blob(image.digest)
    store.report_changes()
    assert watcher.told[-2:] == [Untagged("reg.test/app:1"), BlobRemoved(image.digest)]
    store.stop()
    _put(store, reader, image.manifest)
    assert watcher.told[-1] == BlobRemoved(image.digest)


def test_lost_at_stat(store: ContentStore, reader: CountingContents) -> None:
    """If `stat` finds another size, the content leaves the inventory, and this is logged."""
    image = _image(store, reader)
    watcher = RecordingWatcher()
    store.start(watcher)
    layer = image.layers[0]
    reader.contents[layer.digest] = b"shorter"[:3]
    with structlog.testing.capture_logs() as logs, pytest.raises(NotFound):
        store.stat(layer.digest)
    assert [entry["digest"] for entry in logs] == [str(layer.digest)]
    assert watcher.told[-1] == BlobRemoved(layer.digest)
    with structlog.testing.capture_logs() as logs, pytest.raises(NotFound):
        store.stat(layer.digest)
    assert logs == []


def test_lost_at_open(store: ContentStore, reader: CountingContents) -> None:
    """If a manifest is missing when it is opened, the manifest and its image's name leave the inventory."""
    image = _image(store, reader)
    watcher = RecordingWatcher()
    store.start(watcher)
    del reader.contents[image.digest]
    with pytest.raises(NotFound):
        store.open(image.digest)
    assert watcher.told[-2:] == [Untagged("reg.test/app:1"), BlobRemoved(image.digest)]


def test_media_types_are_read_once(store: ContentStore, reader: CountingContents) -> None:
    """If no image refers to a blob, its media type is read from its bytes, once. Of a layer, only the start is read."""
    image = build_image([gzip.compress(random.Random(1).randbytes(100_000))])
    _put(store, reader, image.manifest, image.layers[0])
    assert store.stat(image.digest).media_type == OCI_MANIFEST
    assert store.stat(image.layers[0].digest).media_type == ""
    first = reader.read_bytes
    assert first < 2 * len(image.manifest.content) + 200
    store.stat(image.digest)
    store.stat(image.layers[0].digest)
    assert reader.read_bytes == first


def test_a_manifest_that_begins_with_white_space(store: ContentStore, reader: CountingContents) -> None:
    """However much white space precedes its JSON, a manifest is not taken for a layer, which anyone may request."""
    blob = TestBlob(b" \t\r\n" * 1000 + build_image().manifest.content, "")
    _put(store, reader, blob)
    assert store.stat(blob.digest).media_type == OCI_MANIFEST


def test_large_content_is_not_read_for_its_type(store: ContentStore, reader: CountingContents) -> None:
    """Content that is too large for a manifest is not read to find its media type."""
    blob = TestBlob(b"{" + b" " * MAX_MANIFEST_BYTES, "")
    _put(store, reader, blob)
    assert store.stat(blob.digest).media_type == ""
    assert reader.read_bytes == 0


def test_media_type_while_unavailable(store: ContentStore, reader: CountingContents) -> None:
    """If content can't be read, `stat` fails, and the media type is determined later."""
    image = build_image()
    _put(store, reader, image.manifest)
    reader.is_away = True
    with pytest.raises(StoreUnavailable):
        store.stat(image.digest)
    reader.is_away = False
    assert store.stat(image.digest).media_type == OCI_MANIFEST


def test_media_type_on_a_bad_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """A file whose type can't be read goes into quarantine, although no caller gets as far as to verify it."""
    metrics = Metrics()
    reader = MemoryContents(has_files=True)
    store = ContentStore(reader, metrics)
    digest = Digest.of(b"layer")
    reader.contents[digest] = b"layer"
    store.inventory.put_blob(digest, ContentInfo(5))

    def fail(*_arguments: object) -> bytes:
        raise OSError(errno.EIO, "Input/output error")

    reader.is_available = False
    with pytest.raises(StoreUnavailable):
        store.stat(digest)
    assert digest in store.contents, "a single failure says nothing about the disk"

    monkeypatch.setattr("os.pread", fail)
    with pytest.raises(StoreUnavailable):
        store.stat(digest)
    assert digest not in store.contents
    assert store.count_quarantined() == 1
    assert metrics.registry.get_sample_value("rykte_read_errors_total") == 1


def test_skipped_image(reader: CountingContents) -> None:
    """A skipped image is logged once with its name and the reason, and counted in the metrics."""
    metrics = Metrics()
    store = ContentStore(reader, metrics)
    with structlog.testing.capture_logs() as logs:
        for _ in range(2):
            store.inventory.put_image(Image("no-registry", build_image().target, 0.0))
            store.report_changes()
    (entry,) = logs
    assert (entry["event"], entry["image"]) == ("image skipped", "no-registry")
    assert "no-registry" in entry["reason"]
    assert metrics.registry.get_sample_value("rykte_store_skipped_images") == 1


def test_quarantine_ends_with_the_file(store: ContentStore, reader: CountingContents) -> None:
    """A blob is in quarantine while its file is unchanged. A full listing without the blob ends the quarantine."""
    replaced, deleted = TestBlob(b"replaced", ""), TestBlob(b"deleted", "")
    _put(store, reader, replaced, deleted)
    for blob in (replaced, deleted):
        state = reader.state(blob.digest)
        assert state is not None
        store.quarantine(blob.digest, state, "a trial")
    assert not store.contents
    assert store.count_quarantined() == 2
    reader.contents[replaced.digest] = b"REPLACED"
    del reader.contents[deleted.digest]
    assert store.count_quarantined() == 0
    reader.contents[replaced.digest] = replaced.content
    reader.contents[deleted.digest] = deleted.content
    store.end_listing({replaced.digest: ContentInfo(len(replaced.content))}, [])
    assert store.count_quarantined() == 1


def test_unreadable_blobs_return_after_ten_minutes(reader: CountingContents) -> None:
    """Unreadable content is listed again after ten minutes. Damaged content is not, until its file changes.

    If containerd reads the blobs, a change of the file can't be seen. So damaged content returns after ten minutes too.
    """
    now = [0.0]
    store = ContentStore(reader, Metrics(), lambda: now[0])
    bad, unreadable, remote = TestBlob(b"bad", ""), TestBlob(b"unreadable", ""), TestBlob(b"remote", "")
    _put(store, reader, bad, unreadable, remote)
    reader.stateless = remote.digest
    listing = {blob.digest: ContentInfo(len(blob.content)) for blob in (bad, unreadable, remote)}
    store.quarantine(remote.digest, (), "a trial")
    for blob, passing in ((bad, False), (unreadable, True)):
        state = reader.state(blob.digest)
        assert state is not None
        store.quarantine(blob.digest, state, "a trial", is_unreadable=passing)
    now[0] = 599.0
    store.end_listing(listing, [])
    assert not store.contents
    now[0] = 600.0
    store.end_listing(listing, [])
    assert store.contents.keys() == {unreadable.digest, remote.digest}


@pytest.mark.parametrize("claimed", [OCI_INDEX, DOCKER_SCHEMA1, OCI_LAYER])
@pytest.mark.parametrize("is_index", [False, True])
def test_no_image_changes_the_types_of_another(
    store: ContentStore, reader: CountingContents, claimed: str, is_index: bool
) -> None:
    """A tenant's image comes first, and lists the parts of another with a wrong type, which clients would refuse."""
    listed = [blob.as_json(mediaType=claimed) for blob in build_image([b"layer"]).blobs.values()]
    document = {"manifests": listed} if is_index else {"config": listed[0], "layers": listed}
    _put(store, reader, hostile := TestBlob(json.dumps(document).encode(), ""))
    store.inventory.put_image(Image("tenant.test/app:1", hostile.descriptor, 0.0))
    store.report_changes()
    image = _image(store, reader)
    assert store.inventory.media_type(image.digest) == store.stat(image.digest).media_type == OCI_MANIFEST
    assert MANIFEST_TYPES.isdisjoint(store.stat(blob.digest).media_type for blob in (image.config, *image.layers))


def test_a_name_for_the_layer_of_another_image(store: ContentStore, reader: CountingContents) -> None:
    """A tenant's registry gives a layer as a manifest. That pull fails, but containerd keeps the name."""
    _put(store, reader, layer := TestBlob(b"layer", OCI_MANIFEST))
    store.inventory.put_image(Image("tenant.test/app:1", layer.descriptor, 0.0))
    _image(store, reader)
    assert store.stat(layer.digest).media_type == OCI_LAYER
