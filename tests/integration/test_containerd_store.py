"""`ContainerdStore` with a real containerd: the suite that all stores pass, and what only containerd can show.

A node serves its images to other nodes straight from containerd's files. The *store* is the class that knows what
containerd has in one of its namespaces. It reads everything in a *listing*, and between two listings it follows
containerd's events and watches its directory. It tells a *watcher* of each blob and each image name that comes or goes.
In the product, that is how other nodes learn what they can get here.

Each test gets a new containerd. The methods `put_…` write into it as a pull or an import would, and `watcher.wait`
waits until the watcher's view meets a condition. `NAME` is the repository `registry.test:5000/team/app`.
"""

import shutil
import statistics
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from app.content.containerd.api import ContainerdApi
from app.content.containerd.store import ContainerdStore
from app.content.values import Descriptor, NotFound, StoreUnavailable
from app.oci.key import Digest, Key
from app.telemetry.metrics import Metrics
from lab.images import TestImage, build_archive, build_image, tar_layer
from lab.nodes.containerd import Release
from lab.waiting import wait_until, wait_until_equal
from tests.contracts.content_store import NAME, TIMEOUT_S, ContentStoreSuite, RecordingWatcher
from tests.integration.chart_nodes import is_containerd_1
from tests.integration.containerd import LocalContainerd

#: The containerd namespace that the store serves.
NAMESPACE = "k8s.io"


class ContainerdHarness:
    """A running containerd, and a store that is not started yet. The methods are those that the suite needs."""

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


def start_and_wait_for_listing(store: ContainerdStore, watcher: RecordingWatcher) -> None:
    store.start(watcher)
    assert store.listed.wait(TIMEOUT_S), f"the store has not listed containerd's content: {store.problem}"


def count_listings(metrics: Metrics) -> float:
    return metrics.registry.get_sample_value("rykte_store_listings_total", {"result": "ok"}) or 0.0


def wait_for_both_initial_listings(metrics: Metrics) -> None:
    """Wait for the two listings that follow a start, so that neither of them can find what the test adds next."""
    wait_until(
        "the store has made two listings",
        lambda: count_listings(metrics),
        satisfies=lambda listings: listings >= 2,
        timeout_s=TIMEOUT_S,
    )


def import_images(containerd: LocalContainerd, image_by_name: dict[str, TestImage]) -> None:
    containerd.ctr(NAMESPACE, "images", "import", "--no-unpack", "-", stdin=build_archive(image_by_name))


def blob_file(containerd: LocalContainerd, digest: Digest) -> Path:
    return containerd.content / "blobs/sha256" / digest.hex


def read_small_blob(store: ContainerdStore, digest: Digest) -> bytes:
    blob = store.open(digest)
    content = blob.pread(1 << 20, 0)
    blob.close()
    return content


def test_a_name_is_deleted_only_if_containerd_compares_its_target(
    harness: ContainerdHarness, watcher: RecordingWatcher, release: Release
) -> None:
    old = build_image([b"old"])
    harness.containerd.put_image(NAMESPACE, f"{NAME}:old", old)
    harness.containerd.put_image(NAMESPACE, f"{NAME}:pulled-again", build_image([b"new"]))
    start_and_wait_for_listing(harness.store, watcher)

    for tag in "old", "pulled-again":
        with suppress(NotFound, StoreUnavailable):
            harness.store.delete_name(f"{NAME}:{tag}", old.digest)

    names = harness.containerd.ctr(NAMESPACE, "images", "list", "--quiet").split()
    assert f"{NAME}:pulled-again" in names
    assert (f"{NAME}:old" in names) is is_containerd_1(release)


# The store follows containerd from an empty start, and across restarts of either side.


def test_the_first_blob_is_noticed_although_its_directory_is_new(
    harness: ContainerdHarness, watcher: RecordingWatcher
) -> None:
    """containerd creates the directory for blobs only with the first blob, so the store can't watch it earlier."""
    start_and_wait_for_listing(harness.store, watcher)
    wait_for_both_initial_listings(harness.metrics)

    digest = harness.put_blob(b"first")

    watcher.wait(lambda: digest in watcher.digests())


def test_content_is_served_while_containerd_restarts(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    store = harness.store
    image = build_image([b"before"])
    harness.containerd.put_image(NAMESPACE, f"{NAME}:before", image)
    start_and_wait_for_listing(store, watcher)
    changes_before_restart = list(watcher.told)

    # While containerd is down, the store reports the problem, and serves what it knows.
    harness.containerd.stop()
    problem = wait_until("the store reports a problem", lambda: store.problem, timeout_s=TIMEOUT_S)
    assert str(harness.containerd.socket) in str(problem)
    assert store.stat(image.digest) == image.target
    assert read_small_blob(store, image.digest) == image.manifest.content
    assert store.resolve(Key.parse("registry.test:5000", "team/app", "before")).target == image.target

    # The store reconnects by itself, and has withdrawn nothing meanwhile.
    harness.containerd.start()
    wait_until_equal("the store's problem", lambda: store.problem, None, timeout_s=TIMEOUT_S)
    assert watcher.told == changes_before_restart

    # It follows changes again.
    new_image = build_image([b"after"])
    harness.containerd.put_image(NAMESPACE, f"{NAME}:after", new_image)
    watcher.wait(lambda: watcher.tags().get(f"{NAME}:after") == new_image.digest)


def test_a_name_deleted_while_the_store_was_stopped_disappears(
    harness: ContainerdHarness, watcher: RecordingWatcher
) -> None:
    image = build_image([b"layer"])
    harness.containerd.put_image(NAMESPACE, f"{NAME}:1", image)
    harness.containerd.put_image(NAMESPACE, f"{NAME}:2", image)
    start_and_wait_for_listing(harness.store, watcher)

    harness.store.stop()
    harness.drop_name(f"{NAME}:1")
    harness.store.start(watcher)

    watcher.wait(lambda: watcher.tags() == {f"{NAME}:2": image.digest})


def test_a_missing_socket_is_reported_until_containerd_starts(
    release: Release, tmp_path: Path, watcher: RecordingWatcher
) -> None:
    containerd = LocalContainerd(release, tmp_path / "containerd")
    store = ContainerdStore(ContainerdApi(containerd.socket, NAMESPACE), metrics=Metrics())
    try:
        store.start(watcher)
        wait_until(
            "the store reports that the socket does not exist",
            lambda: store.problem,
            satisfies=lambda problem: "does not exist" in str(problem),
            timeout_s=TIMEOUT_S,
        )
        assert not store.listed.is_set()

        containerd.start()

        assert store.listed.wait(TIMEOUT_S)
        assert store.problem is None
    finally:
        store.stop()
        containerd.close()


# The store has exactly the content of its namespace, and knows from which repositories each blob is.


def test_a_removed_image_disappears_with_its_blobs(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    removed = build_image([b"to be removed"])
    kept = build_image([b"kept"])
    import_images(harness.containerd, {f"{NAME}:gone": removed, f"{NAME}:kept": kept})
    start_and_wait_for_listing(harness.store, watcher)
    assert removed.blobs.keys() <= watcher.digests()

    harness.drop_name(f"{NAME}:gone")

    watcher.wait(lambda: watcher.tags().keys() == {f"{NAME}:kept"})
    watcher.wait(lambda: watcher.digests().isdisjoint(removed.blobs))
    assert kept.blobs.keys() <= watcher.digests()


def test_imported_content_belongs_to_the_repository_in_the_images_name(
    harness: ContainerdHarness, watcher: RecordingWatcher
) -> None:
    """Unlike a pull, an import gives the content no label that names its source."""
    start_and_wait_for_listing(harness.store, watcher)
    image = build_image([tar_layer({"hello": b"world"})])

    import_images(harness.containerd, {f"{NAME}:imported": image})

    watcher.wait(lambda: watcher.tags().get(f"{NAME}:imported") == image.digest)
    watcher.wait(lambda: image.blobs.keys() <= watcher.digests())
    for digest in image.blobs:
        assert harness.store.inventory.repositories(digest) == {("registry.test:5000", "team/app")}


def test_the_label_of_a_pulled_blob_is_read_but_gives_it_no_repository(
    harness: ContainerdHarness, watcher: RecordingWatcher
) -> None:
    """The label lacks the registry's port, so it may name somebody else's repository."""
    # The first label names the registry and two repositories. The second protects the blob from garbage collection.
    labels = {"containerd.io/distribution.source.registry.test": "team/app,team/other", "containerd.io/gc.root": "test"}
    large_content = b"labelled" * 200_000  # the labels of a small download would only come with the next listing
    start_and_wait_for_listing(harness.store, watcher)

    digest = harness.containerd.put_blob(NAMESPACE, large_content, labels)

    watcher.wait(lambda: digest in watcher.digests())
    sources = wait_until(
        "the store knows the blob's label", lambda: harness.store.contents[digest].sources, timeout_s=TIMEOUT_S
    )
    assert sources == {("registry.test", "team/app"), ("registry.test", "team/other")}
    assert not harness.store.inventory.repositories(digest)


def test_names_that_are_image_ids_are_ignored_without_a_warning(
    harness: ContainerdHarness, watcher: RecordingWatcher
) -> None:
    """CRI gives each image a further name, which is a bare digest."""
    image = build_image([b"layer"])
    harness.containerd.put_image(NAMESPACE, f"{NAME}:1", image)

    # The listing finds the first such name, and an event announces the second.
    harness.put_name(str(image.config.digest), image.target)
    start_and_wait_for_listing(harness.store, watcher)
    harness.put_name(str(image.layers[0].digest), image.target)

    # Events arrive in order, so when a later tag is known, the store has seen both names.
    harness.put_name(f"{NAME}:2", image.target)
    watcher.wait(lambda: f"{NAME}:2" in watcher.tags())
    assert watcher.tags().keys() == {f"{NAME}:1", f"{NAME}:2"}
    assert harness.skipped() == 0  # the store warns of each name that it counts as skipped


def test_content_that_only_another_namespace_has_is_not_served(
    harness: ContainerdHarness, watcher: RecordingWatcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    # All namespaces share the files. The store must tell them apart without a listing, so this timeout must not expire.
    monkeypatch.setattr("app.content.containerd.new_blobs._RECORD_TIMEOUT_S", 1_000)
    foreign = build_image([b"foreign"])
    shared = build_image([b"shared"])
    harness.containerd.put_image("other", f"{NAME}:shared", shared)
    start_and_wait_for_listing(harness.store, watcher)
    wait_for_both_initial_listings(harness.metrics)

    harness.containerd.put_image("other", f"{NAME}:foreign", foreign)
    harness.containerd.put_image(NAMESPACE, f"{NAME}:shared", shared)

    watcher.wait(lambda: watcher.tags().keys() == {f"{NAME}:shared"} and watcher.digests() == shared.blobs.keys())
    with pytest.raises(NotFound):
        harness.store.open(foreign.digest)


def test_a_truncated_file_is_not_served_and_is_withdrawn(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    image = build_image([b"a layer that a broken disk will shorten"])
    layer = image.layers[0].digest
    harness.containerd.put_image(NAMESPACE, f"{NAME}:1", image)
    start_and_wait_for_listing(harness.store, watcher)

    path = blob_file(harness.containerd, layer)
    path.chmod(0o644)
    with path.open("r+b") as file:
        file.truncate(len(b"a layer"))

    with pytest.raises(NotFound):
        harness.store.open(layer)
    assert layer not in watcher.digests()
    assert layer not in harness.store.contents


def test_a_running_download_is_found_only_in_our_namespace(
    harness: ContainerdHarness, watcher: RecordingWatcher
) -> None:
    harness.put_blob(b"so that the content root is there")
    start_and_wait_for_listing(harness.store, watcher)
    ours = Digest.of(b"wanted")
    foreign = Digest.of(b"wanted elsewhere")
    received = b"x" * 400

    # containerd calls a running download an ingest. Both have received 400 of their 1000 bytes.
    harness.containerd.begin_ingest(NAMESPACE, f"layer-{ours}", total=1000, content=received)
    harness.containerd.begin_ingest("other", f"layer-{foreign}", total=1000, content=received)

    download = wait_until("the store finds the download", lambda: harness.store.ingest(ours), timeout_s=TIMEOUT_S)
    assert download is not None
    assert download.digest == ours
    assert download.offset == len(received)
    assert download.total == 1000
    assert Path(download.path).read_bytes() == received
    assert harness.store.ingest(foreign) is None


# The store keeps serving if it can use only containerd's API, or only containerd's files.


@pytest.mark.parametrize("directory_name", ["missing/content", "empty", "outdated copy"])
def test_content_is_read_through_the_api_if_the_directory_is_wrong(
    directory_name: str, containerd: LocalContainerd, tmp_path: Path, watcher: RecordingWatcher
) -> None:
    # Prepare the wrong directories. The outdated copy looks right, but lacks the image that is added below.
    (tmp_path / "empty").mkdir()
    containerd.put_image(NAMESPACE, f"{NAME}:1", build_image([b"before its root was moved"]))
    shutil.copytree(containerd.content, tmp_path / "outdated copy")
    wrong_directory = tmp_path / directory_name

    layer_content = bytes(range(256)) * 20_000  # larger than one gRPC message
    image = build_image([layer_content])
    layer = image.layers[0].digest
    containerd.put_image(NAMESPACE, f"{NAME}:1", image)
    store = ContainerdStore(ContainerdApi(containerd.socket, NAMESPACE), wrong_directory, metrics=Metrics())
    try:
        # The store knows the image, and reports the directory.
        start_and_wait_for_listing(store, watcher)
        assert watcher.tags() == {f"{NAME}:1": image.digest}
        assert store.stat(image.manifest.digest) == image.target
        assert str(wrong_directory) in str(store.files_problem)

        # It reads the layer without a file, from the start and from any offset.
        blob = store.open(layer)
        assert blob.fileno() is None
        content = b""
        while piece := blob.pread(1 << 30, len(content)):
            content += piece
        assert content == layer_content
        odd_offset = 4_000_001
        assert blob.pread(10, odd_offset) == layer_content[odd_offset : odd_offset + 10]
        with pytest.raises(NotFound):
            store.open(Digest.of(b"nowhere"))

        # Unlike an open file, such a blob can't be read after containerd has deleted it.
        containerd.delete_blob(NAMESPACE, layer)
        containerd.collect_garbage(NAMESPACE)
        with pytest.raises(StoreUnavailable, match="deleted"):
            blob.pread(10, 0)
        watcher.wait(lambda: layer not in watcher.digests())
        assert store.ingest(image.digest) is None
    finally:
        store.stop()


def test_the_store_serves_and_can_be_stopped_while_containerd_hangs(
    harness: ContainerdHarness, watcher: RecordingWatcher
) -> None:
    image = build_image([b"layer"])
    harness.containerd.put_image(NAMESPACE, f"{NAME}:1", image)
    start_and_wait_for_listing(harness.store, watcher)

    harness.containerd.freeze()
    try:
        assert read_small_blob(harness.store, image.layers[0].digest) == b"layer"
        harness.store.stop()  # would hang if it waited for containerd
    finally:
        harness.containerd.thaw()


# No new blob is missed, and the metrics show the store's work.


def test_each_of_many_new_blobs_is_noticed(
    harness: ContainerdHarness, watcher: RecordingWatcher, release: Release
) -> None:
    """Also prints how long the store takes to notice a finished download."""
    earlier_blob = harness.put_blob(b"so that the content root is there")
    start_and_wait_for_listing(harness.store, watcher)
    contents = [b"blob %d" % number for number in range(40)]

    delays_ms = []
    for content in contents:
        digest = harness.put_blob(content)
        watcher.wait(lambda digest=digest: digest in watcher.digests())
        finished_at = blob_file(harness.containerd, digest).stat().st_ctime
        delays_ms.append((time.time() - finished_at) * 1000)

    print(f"{release.label}: noticed after p50 {statistics.median(delays_ms):.1f} ms, max {max(delays_ms):.1f} ms")
    assert watcher.digests() == {earlier_blob, *map(Digest.of, contents)}


def test_the_metrics_count_listings_and_skipped_images(harness: ContainerdHarness, watcher: RecordingWatcher) -> None:
    # The store can't use this image, and so skips it.
    harness.put_name("localhost/no-tag", Descriptor(Digest.of(b"x"), 1, "text/plain"))

    start_and_wait_for_listing(harness.store, watcher)

    assert count_listings(harness.metrics) >= 1
    assert harness.metrics.registry.get_sample_value("rykte_store_skipped_images") == 1
