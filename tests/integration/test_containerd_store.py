"""Tests for the containerd store with real containerds: the tests of all stores, and others, such as for restarts."""

import shutil
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from app.content.containerd.api import ContainerdApi
from app.content.containerd.store import ContainerdStore
from app.content.values import Descriptor, NotFound, StoreUnavailable
from app.oci.key import Digest, Key
from app.telemetry.metrics import Metrics
from lab.images import build_image, tar_layer, write_archive
from lab.nodes.containerd import Release
from lab.waiting import wait_until
from tests.contracts.content_store import NAME, TIMEOUT_S, ContentStoreSuite, RecordingWatcher
from tests.integration.containerd import LocalContainerd

NAMESPACE = "k8s.io"


class ContainerdHarness:
    """A running containerd and a store for it."""

    def __init__(self, containerd: LocalContainerd) -> None:
        self.containerd = containerd
        self.metrics = Metrics()
        self.store = ContainerdStore(ContainerdApi(containerd.socket, NAMESPACE), metrics=self.metrics)

    def put_blob(self, content: bytes) -> Digest:
        return self.containerd.put_blob(NAMESPACE, content)

    def drop_blob(self, digest: Digest) -> None:
        # The garbage collection keeps content that a name refers to. So delete the content by its digest first. The
        # garbage collection then deletes the file.
        self.containerd.delete_blob(NAMESPACE, digest)
        self.containerd.collect_garbage(NAMESPACE)

    def put_name(self, name: str, target: Descriptor) -> None:
        self.containerd.put_name(NAMESPACE, name, target)

    def drop_name(self, name: str) -> None:
        self.containerd.drop_name(NAMESPACE, name)

    def skipped(self) -> int:
        return len(self.store.inventory.skipped)


@pytest.fixture
def containerd(release: Release, tmp_path: Path) -> Iterator[LocalContainerd]:
    containerd = LocalContainerd(release, tmp_path / "containerd")
    try:
        containerd.start()
        yield containerd
    finally:
        containerd.close()


@pytest.fixture
def harness(containerd: LocalContainerd) -> Iterator[ContainerdHarness]:
    harness = ContainerdHarness(containerd)
    yield harness
    harness.store.stop()


@pytest.fixture
def watcher() -> RecordingWatcher:
    return RecordingWatcher()


class TestContainerdStore(ContentStoreSuite):
    """Runs the tests of all stores on the containerd store."""


def _start(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    harness.store.start(watcher)
    assert harness.store.listed.wait(TIMEOUT_S)


def _healthy(store: ContainerdStore) -> bool:
    return store.problem is None


def _listings(metrics: Metrics) -> float:
    return metrics.registry.get_sample_value("rykte_store_listings_total", {"result": "ok"}) or 0.0


def test_first_blob_of_a_fresh_node(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    """The first blob on a new node is found at once, although its directory did not exist before."""
    _start(harness, watcher)
    wait_until("the listings after the start are done", lambda: _listings(harness.metrics) >= 2, timeout_s=TIMEOUT_S)
    digest = harness.put_blob(b"first")
    watcher.wait(lambda: digest in watcher.digests())


def test_restart(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    """While containerd is down, its content is served and the problem is reported. The store reconnects by itself."""
    image = build_image([b"before"])
    harness.containerd.put_image(NAMESPACE, f"{NAME}:before", image)
    _start(harness, watcher)
    told = list(watcher.told)
    harness.containerd.stop()
    wait_until("the problem is told", lambda: not _healthy(harness.store), timeout_s=TIMEOUT_S)
    assert str(harness.containerd.socket) in str(harness.store.problem)
    assert harness.store.stat(image.digest) == image.target
    blob = harness.store.open(image.digest)
    assert blob.pread(1 << 20, 0) == image.manifest.content
    blob.close()
    assert harness.store.resolve(Key.parse("registry.test:5000", "team/app", "before")).target == image.target

    harness.containerd.start()
    wait_until("the store has recovered", lambda: _healthy(harness.store), timeout_s=TIMEOUT_S)
    assert watcher.told == told, "nothing was withdrawn meanwhile"
    after = build_image([b"after"])
    harness.containerd.put_image(NAMESPACE, f"{NAME}:after", after)
    watcher.wait(lambda: watcher.tags().get(f"{NAME}:after") == after.digest)


def test_changes_while_disconnected(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    """Names that were deleted while the store was disconnected disappear after it has reconnected."""
    image = build_image([b"layer"])
    harness.containerd.put_image(NAMESPACE, f"{NAME}:1", image)
    harness.containerd.put_image(NAMESPACE, f"{NAME}:2", image)
    _start(harness, watcher)
    harness.store.stop()
    harness.containerd.drop_name(NAMESPACE, f"{NAME}:1")
    harness.store.start(watcher)
    watcher.wait(lambda: watcher.tags() == {f"{NAME}:2": image.digest})


def test_no_containerd(release: Release, tmp_path: Path, watcher: RecordingWatcher) -> None:
    """Without a containerd, the store reports the missing socket and waits for it."""
    containerd = LocalContainerd(release, tmp_path / "containerd")
    store = ContainerdStore(ContainerdApi(containerd.socket, NAMESPACE), metrics=Metrics())
    try:
        store.start(watcher)
        wait_until("the missing socket is told", lambda: "does not exist" in str(store.problem), timeout_s=TIMEOUT_S)
        assert not store.listed.is_set()
        containerd.start()
        assert store.listed.wait(TIMEOUT_S)
        assert store.problem is None
    finally:
        store.stop()
        containerd.close()


def test_garbage_collection(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    """The name of a removed image disappears at once, and each digest when its file is deleted."""
    image, kept = build_image([b"to be removed"]), build_image([b"kept"])
    archive = write_archive({f"{NAME}:gone": image, f"{NAME}:kept": kept})
    harness.containerd.ctr(NAMESPACE, "images", "import", "--no-unpack", "-", stdin=archive)
    _start(harness, watcher)
    assert image.blobs.keys() <= watcher.digests()
    harness.drop_name(f"{NAME}:gone")
    watcher.wait(lambda: watcher.tags().keys() == {f"{NAME}:kept"})
    watcher.wait(lambda: watcher.digests().isdisjoint(image.blobs))
    assert kept.blobs.keys() <= watcher.digests()


def test_imported_image(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    """An imported image belongs to the repository in its name, although its content has no label of its source."""
    _start(harness, watcher)
    image = build_image([tar_layer({"hello": b"world"})])
    archive = write_archive({f"{NAME}:imported": image})
    harness.containerd.ctr(NAMESPACE, "images", "import", "--no-unpack", "-", stdin=archive)
    watcher.wait(lambda: watcher.tags().get(f"{NAME}:imported") == image.digest)
    watcher.wait(lambda: image.blobs.keys() <= watcher.digests())
    for digest in image.blobs:
        assert harness.store.inventory.repositories(digest) == {("registry.test:5000", "team/app")}


def test_source_labels(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    """The label of pulled content names its repositories, even if no image refers to the content yet."""
    label = {"containerd.io/distribution.source.registry.test": "team/app,team/other", "containerd.io/gc.root": "test"}
    _start(harness, watcher)
    # the labels of a small download would only come with the next listing
    digest = harness.containerd.put_blob(NAMESPACE, b"labelled" * 200_000, label)
    watcher.wait(lambda: digest in watcher.digests())
    wait_until("the label is read", lambda: harness.store.inventory.repositories(digest), timeout_s=TIMEOUT_S)
    assert harness.store.inventory.repositories(digest) == {
        ("registry.test", "team/app"),
        ("registry.test", "team/other"),
    }


def test_image_ids(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    """CRI also creates names for image ids. They are ignored, without a warning."""
    image = build_image([b"layer"])
    harness.containerd.put_image(NAMESPACE, f"{NAME}:1", image)
    harness.put_name(str(image.config.digest), image.target)
    _start(harness, watcher)
    harness.put_name(str(image.layers[0].digest), image.target)
    harness.put_name(f"{NAME}:2", image.target)
    watcher.wait(lambda: f"{NAME}:2" in watcher.tags())
    assert watcher.tags().keys() == {f"{NAME}:1", f"{NAME}:2"}
    assert harness.skipped() == 0


def test_other_namespace(
    harness: ContainerdHarness, watcher: RecordingWatcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Content of another namespace is served only if our namespace has it too. That needs no listing."""
    monkeypatch.setattr("app.content.containerd.new_blobs._RECORD_TIMEOUT_S", 1_000)
    foreign, shared = build_image([b"foreign"]), build_image([b"shared"])
    harness.containerd.put_image("other", f"{NAME}:shared", shared)
    _start(harness, watcher)
    wait_until("the listings after the start are done", lambda: _listings(harness.metrics) >= 2, timeout_s=TIMEOUT_S)
    harness.containerd.put_image("other", f"{NAME}:foreign", foreign)
    harness.containerd.put_image(NAMESPACE, f"{NAME}:shared", shared)
    watcher.wait(lambda: watcher.tags().keys() == {f"{NAME}:shared"} and watcher.digests() == shared.blobs.keys())
    with pytest.raises(NotFound):
        harness.store.open(foreign.digest)


def test_truncated_file(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    """A file with the wrong size is not served, and disappears from the inventory."""
    image = build_image([b"a layer that a broken disk will shorten"])
    harness.containerd.put_image(NAMESPACE, f"{NAME}:1", image)
    _start(harness, watcher)
    layer = image.layers[0].digest
    path = harness.containerd.content / "blobs/sha256" / layer.hex
    path.chmod(0o644)
    with path.open("r+b") as file:
        file.truncate(7)
    with pytest.raises(NotFound):
        harness.store.open(layer)
    assert layer not in watcher.digests()
    assert layer not in harness.store.contents


def test_ingest(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    """A download in progress in our namespace is found by its digest, with its current and total size."""
    harness.put_blob(b"so that the content root is there")
    _start(harness, watcher)
    digest, foreign = Digest.of(b"wanted"), Digest.of(b"wanted elsewhere")
    harness.containerd.begin_ingest(NAMESPACE, f"layer-{digest}", 1000, b"x" * 400)
    harness.containerd.begin_ingest("other", f"layer-{foreign}", 1000, b"x" * 400)
    found = wait_until("the download is found", lambda: harness.store.ingest(digest), timeout_s=TIMEOUT_S)
    assert found is not None
    assert (found.digest, found.offset, found.total) == (digest, 400, 1000)
    assert Path(found.path).read_bytes() == b"x" * 400
    assert harness.store.ingest(foreign) is None


@pytest.mark.parametrize("given", ["absent/content", "wrong", "left behind"])
def test_unreadable_files(given: str, containerd: LocalContainerd, tmp_path: Path, watcher: RecordingWatcher) -> None:
    """If the content directory is missing or the wrong one, the store reads content through containerd's API."""
    (tmp_path / "wrong").mkdir()
    containerd.put_image(NAMESPACE, f"{NAME}:1", build_image([b"before its root was moved"]))
    shutil.copytree(containerd.content, tmp_path / "left behind")
    layer = bytes(range(256)) * 20_000  # larger than one gRPC message
    image = build_image([layer])
    containerd.put_image(NAMESPACE, f"{NAME}:1", image)
    store = ContainerdStore(ContainerdApi(containerd.socket, NAMESPACE), tmp_path / given, metrics=Metrics())
    try:
        store.start(watcher)
        assert store.listed.wait(TIMEOUT_S)
        assert watcher.tags() == {f"{NAME}:1": image.digest}
        assert store.stat(image.manifest.digest) == image.target
        assert str(tmp_path / given) in str(store.files_problem)
        blob = store.open(image.layers[0].digest)
        assert blob.fileno() is None
        content = b""
        while piece := blob.pread(1 << 30, len(content)):
            content += piece
        assert content == layer
        assert blob.pread(10, 4_000_001) == layer[4_000_001:4_000_011]
        with pytest.raises(NotFound):
            store.open(Digest.of(b"nowhere"))
        containerd.delete_blob(NAMESPACE, image.layers[0].digest)
        containerd.collect_garbage(NAMESPACE)
        with pytest.raises(StoreUnavailable, match="deleted"):
            blob.pread(10, 0)
        watcher.wait(lambda: image.layers[0].digest not in watcher.digests())
        assert store.ingest(image.digest) is None
    finally:
        store.stop()


def test_frozen(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    """If containerd does not respond, the store still serves content, and can be stopped."""
    image = build_image([b"layer"])
    harness.containerd.put_image(NAMESPACE, f"{NAME}:1", image)
    _start(harness, watcher)
    harness.containerd.freeze()
    try:
        blob = harness.store.open(image.layers[0].digest)
        assert blob.pread(100, 0) == b"layer"
        blob.close()
        harness.store.stop()
    finally:
        harness.containerd.thaw()


def test_landing_latency(harness: ContainerdHarness, watcher: RecordingWatcher, release: Release) -> None:
    """Prints the time from the end of a download until the inventory has the blob, for forty blobs."""
    harness.put_blob(b"so that the content root is there")
    _start(harness, watcher)
    waits_ms = []
    for number in range(40):
        digest = Digest.of(b"blob %d" % number)
        path = harness.containerd.content / "blobs/sha256" / digest.hex
        assert harness.put_blob(b"blob %d" % number) == digest
        watcher.wait(lambda digest=digest: digest in watcher.digests())
        waits_ms.append((time.time() - path.stat().st_ctime) * 1000)
    waits_ms.sort()
    print(f"{release.label}: landed after p50 {statistics.median(waits_ms):.1f} ms, max {waits_ms[-1]:.1f} ms")
    assert len(watcher.digests()) == 41


def test_metrics(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    """The metrics count the store's listings and the skipped images."""
    harness.put_name("localhost/no-tag", Descriptor(Digest.of(b"x"), 1, "text/plain"))
    _start(harness, watcher)
    assert _listings(harness.metrics) >= 1
    assert harness.metrics.registry.get_sample_value("rykte_store_skipped_images") == 1
