"""Tests for the containerd store with a fake API, for orders of events that a real containerd shows only by chance.

The tests with a real containerd are in tests/integration/test_containerd_store.py.
"""

import re
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import gevent
import pytest
import structlog
from gevent.queue import Queue

from app.content.containerd.api import ContainerdApi
from app.content.containerd.listing import MAX_LOOSE_BLOBS
from app.content.containerd.store import ContainerdStore
from app.content.values import ContentInfo, Image, NotFound, StoreUnavailable
from app.oci.key import Digest
from app.telemetry.metrics import Metrics
from lab.images import TestImage, build_image, build_index, write_blob
from tests.contracts.content_store import NAME, TIMEOUT_S, RecordingWatcher


class FakeApi:
    """Responds like `ContainerdApi`. The files in `root` have the content, and `known` is containerd's database."""

    namespace = "k8s.io"

    def __init__(self, root: Path) -> None:
        self.root = root
        self.moved_to: Path | None = None  # the directory that containerd really uses
        self.known: dict[Digest, ContentInfo] = {}
        self.names: dict[str, Image] = {}
        self.there_are = ["k8s.io"]
        self.is_down = False
        self.subscriptions = 0
        self.questions = 0  # calls of Content/Info
        self.late: dict[Digest, ContentInfo] = {}  # the next response lacks these blobs, later ones have them
        self.while_listing: Callable[[], None] = lambda: None
        self._events: Queue[str | None] = Queue()

    def put(self, content: bytes) -> Digest:
        digest = write_blob(self.moved_to or self.root, content)
        self.known[digest] = ContentInfo(len(content))
        self.put_labels(digest)
        return digest

    def put_labels(self, digest: Digest) -> None:
        self.known[digest] = ContentInfo(self.known[digest].size, frozenset({("registry.test", "team/app")}))

    def put_unlabelled(self, content: bytes) -> Digest:
        digest = self.put(content)
        self.known[digest] = ContentInfo(len(content))
        return digest

    def put_image(self, name: str, image: TestImage) -> None:
        for blob in image.blobs.values():
            self.put(blob.content)
        self.names[name] = Image(name, image.target, 0.0)

    def tell(self, name: str) -> None:
        """Send the event for an image that was changed or deleted."""
        self._events.put(name)

    def break_stream(self) -> None:
        self._events.put(None)

    # -- methods that the store calls -----------------------------------------

    def version(self, timeout_s: float) -> str:
        self._check()
        return "fake"

    def content_root(self) -> Path:
        return self.root

    def remote_snapshotter(self) -> str | None:
        return None

    def started_at(self) -> float:
        return 0.0

    def namespaces(self) -> list[str]:
        return self.there_are

    def close(self) -> None:
        pass

    def images(self) -> list[Image]:
        self._check()
        listed = list(self.names.values())
        self.while_listing()
        return listed

    def contents(self, is_wanted: Callable[[Digest], bool]) -> dict[Digest, ContentInfo]:
        listed = {digest: content for digest, content in self.known.items() if is_wanted(digest)}
        self.known |= self.late
        self.late.clear()
        return listed

    def image(self, name: str) -> Image:
        if name not in self.names:
            raise NotFound(name)
        return self.names[name]

    def content(self, digest: Digest) -> ContentInfo:
        self.questions += 1
        if digest not in self.known:
            self.known |= self.late
            self.late.clear()
            raise NotFound(str(digest))
        return self.known[digest]

    def read(self, digest: Digest, count: int, offset: int) -> bytes:
        path = (self.moved_to or self.root) / "blobs" / digest.algorithm / digest.hex
        if digest not in self.known or not path.exists():
            raise NotFound(str(digest))
        return path.read_bytes()[offset : offset + count]

    @contextmanager
    def changed_images(self) -> Iterator[Iterator[str]]:
        self._check()
        self.subscriptions += 1
        yield self._take()

    def _take(self) -> Iterator[str]:
        while (event := self._events.get()) is not None:
            yield event
        raise StoreUnavailable("containerd ended the event stream")

    def _check(self) -> None:
        if self.is_down:
            raise StoreUnavailable("containerd is down")


class Following:
    """A store with a fake API and a recording watcher."""

    def __init__(self, root: Path) -> None:
        self.api = FakeApi(root)
        self.store = ContainerdStore(self.api, metrics=Metrics())
        self.watcher = RecordingWatcher()

    def start(self) -> None:
        self.store.start(self.watcher)
        assert self.store.listed.wait(TIMEOUT_S)

    def until_lookups_end(self) -> None:
        """Wait until the store has looked up all new files."""
        self.until(lambda: not self.store._new_blobs._lookups)

    def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition that the watcher does not report."""
        with gevent.Timeout(TIMEOUT_S):
            while not condition():
                gevent.idle()


@pytest.fixture
def following(tmp_path: Path) -> Iterator[Following]:
    root = tmp_path / "content"
    for directory in ("blobs/sha256", "ingest"):
        (root / directory).mkdir(parents=True)
    following = Following(root)
    yield following
    following.store.stop()


def test_events_during_a_listing(following: Following) -> None:
    """Events that arrive while the store lists all content are neither lost nor overwritten."""
    deleted, moved, fresh = build_image([b"deleted"]), build_image([b"moved"]), build_image([b"fresh"])
    api = following.api
    api.put_image(f"{NAME}:deleted", deleted)
    api.put_image(f"{NAME}:moved", deleted)

    def meanwhile() -> None:
        api.while_listing = lambda: None
        del api.names[f"{NAME}:deleted"]
        api.tell(f"{NAME}:deleted")
        api.put_image(f"{NAME}:moved", moved)
        api.tell(f"{NAME}:moved")
        api.put_image(f"{NAME}:fresh", fresh)
        api.tell(f"{NAME}:fresh")
        gevent.sleep(0)
        following.until(lambda: following.api._events.empty())

    api.while_listing = meanwhile
    following.start()
    following.watcher.wait(
        lambda: following.watcher.tags() == {f"{NAME}:moved": moved.digest, f"{NAME}:fresh": fresh.digest}
    )


def test_loose_blobs_are_limited(following: Following) -> None:
    """Blobs that belong to no known image have a limit. They don't push out the blobs of images."""
    api, image = following.api, build_image([b"layer"])
    api.known = {Digest("sha256", f"{number:064x}"): ContentInfo(1) for number in range(MAX_LOOSE_BLOBS)}
    api.put(b"one too many")
    api.put_image(f"{NAME}:1", image)
    following.start()
    following.watcher.wait(lambda: following.watcher.digests() == image.blobs.keys())


def test_stream_breaks(following: Following) -> None:
    """If the stream of events ends, the store reports a problem, subscribes again and lists all content."""
    following.start()
    assert following.store.problem is None
    following.api.is_down = True
    following.api.break_stream()
    following.until(lambda: following.store.problem is not None)
    following.until(lambda: following.store.problem == "containerd is down")
    image = build_image([b"while away"])
    following.api.put_image(f"{NAME}:1", image)
    following.api.is_down = False
    following.watcher.wait(lambda: f"{NAME}:1" in following.watcher.tags())
    following.until(lambda: following.store.problem is None)
    assert following.api.subscriptions == 2


def test_problem_is_logged_once(following: Following) -> None:
    """If containerd is down for long, this is logged once."""
    following.api.is_down = True
    with structlog.testing.capture_logs() as logs:
        following.store.start(following.watcher)
        following.until(lambda: following.store.problem == "containerd is down")
        following.store.stop()
    assert [entry["problem"] for entry in logs if entry["log_level"] == "warning"] == ["containerd is down"]


def test_unexpected_errors(following: Following, monkeypatch: pytest.MonkeyPatch) -> None:
    """After an unexpected error, the next attempt follows only after a longer pause."""
    monkeypatch.setattr("app.content.containerd.store._LOOP_DELAY_S", 0.0)
    monkeypatch.setattr(following.api, "version", lambda _timeout_s: {}["a fault"])
    with structlog.testing.capture_logs() as logs:
        following.store.start(following.watcher)
        following.until(lambda: bool(logs))
        gevent.sleep(0.02)
        following.store.stop()
    assert len(logs) == 1


def test_listing_fails(following: Following) -> None:
    """A failed listing is repeated, and events in the meantime are kept."""
    image = build_image([b"by event"])

    def fail_once() -> None:
        following.api.while_listing = lambda: None
        following.api.put_image(f"{NAME}:1", image)
        following.api.tell(f"{NAME}:1")
        following.until(following.store.inventory.images)
        raise StoreUnavailable("broken off")

    following.api.while_listing = fail_once
    following.start()
    assert following.watcher.tags() == {f"{NAME}:1": image.digest}


def test_empty_file(following: Following) -> None:
    """Content with an empty file is ignored, unless its digest is that of empty content."""
    following.start()
    following.until(lambda: following.store._schedule.is_root_watched)
    hollow = Digest.of(b"hollow")
    following.api.known[hollow] = ContentInfo(0)
    (following.api.root / "blobs/sha256" / hollow.hex).touch()
    digest = following.api.put(b"last")
    following.watcher.wait(lambda: digest in following.watcher.digests())
    following.until_lookups_end()
    assert following.watcher.digests() == {digest}


def test_finished_download(following: Following) -> None:
    """A blob is added as soon as its download ends. Other new files are added when containerd knows them."""
    following.start()
    following.until(lambda: following.store._schedule.is_root_watched)
    ingest = following.api.root / "ingest/1"
    ingest.mkdir()
    (ingest / "ref").write_text(f"k8s.io/1/layer-{Digest.of(b'ours')}")
    sign = following.api.put(b"a sign that this was heard")
    following.watcher.wait(lambda: sign in following.watcher.digests())
    write_blob(following.api.root, b"another namespace's")
    digest = write_blob(following.api.root, b"ours")
    following.watcher.wait(lambda: digest in following.watcher.digests())
    assert following.watcher.digests() == {sign, digest}
    assert following.store.stat(digest).size == len(b"ours")


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
@pytest.mark.parametrize("missing", [".", "blobs", "blobs/{}"])
def test_first_blob_of_a_fresh_node(
    following: Following, missing: str, algorithm: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first blob of a node is found, even if its directory did not exist and the first listing misses it.

    The store looks this blob up by its digest. The next listing would be too late for other nodes that need the blob.
    """
    monkeypatch.setattr("app.content.containerd.schedule._SECOND_LISTING_DELAY_S", 1_000)
    root = following.api.root
    shutil.rmtree(root / missing.format(algorithm), ignore_errors=True)
    following.start()
    following.until(lambda: following.store._schedule.is_root_watched)
    digest = write_blob(root, b"first", algorithm)
    following.api.late[digest] = ContentInfo(5)
    following.watcher.wait(lambda: digest in following.watcher.digests())


@pytest.mark.parametrize("count", [1, 30, 300])
def test_import(following: Following, count: int) -> None:
    """For each imported blob without labels, the store asks containerd four times."""
    following.start()
    following.until(lambda: following.store._schedule.is_root_watched)
    digests = {following.api.put_unlabelled(b"layer %d" % number) for number in range(count)}
    following.watcher.wait(lambda: digests <= following.watcher.digests())
    following.until_lookups_end()
    assert following.api.questions == 4 * count


def test_labels_are_written_after_the_blob(following: Following) -> None:
    """containerd writes labels after the blob. The store asks until it gets them: `--registry-filter` needs them."""
    following.start()
    following.until(lambda: following.store._schedule.is_root_watched)
    digest = following.api.put_unlabelled(b"layer")
    following.watcher.wait(lambda: digest in following.watcher.digests())
    assert not following.store.inventory.repositories(digest)
    following.api.put_labels(digest)
    following.until_lookups_end()
    assert following.store.inventory.repositories(digest) == {("registry.test", "team/app")}
    assert following.api.questions == 2


@pytest.mark.parametrize(
    "seen", ["download", "before the start", "no download of ours", "replaced afterwards", "small download"]
)
def test_verified_by_containerd(following: Following, seen: str) -> None:
    """Content counts as verified only if the store saw the end of its large download, and it is unchanged."""
    api, content = following.api, b"layer" * (1 if seen == "small download" else 300_000)
    digest = Digest.of(content)
    if seen == "before the start":
        api.put(content)
    following.start()
    following.until(lambda: following.store._schedule.is_root_watched)
    if seen in ("download", "replaced afterwards", "small download"):
        (api.root / "ingest/1").mkdir()
        (api.root / "ingest/1/ref").write_text(f"k8s.io/1/layer-{digest}")
    sign = api.put(b"a sign that this was heard")
    following.watcher.wait(lambda: sign in following.watcher.digests())
    if seen != "before the start":
        api.put(content)
    following.watcher.wait(lambda: digest in following.watcher.digests())
    following.until_lookups_end()
    if seen == "replaced afterwards":
        (api.root / "blobs/sha256" / digest.hex).write_bytes(content.upper())
    is_right = following.store.inventory.verified.get(digest) == following.store.reader.state(digest)
    assert is_right == (seen == "download")


def _download(following: Following, content: bytes) -> Digest:
    """Finish a download that containerd has not recorded yet, and wait until the store has it."""
    api = following.api
    following.start()
    following.until(lambda: following.store._schedule.is_root_watched)
    (api.root / "ingest/1").mkdir()
    (api.root / "ingest/1/ref").write_text(f"k8s.io/1/layer-{Digest.of(content)}")
    sign = api.put(b"a sign that this was heard")
    following.watcher.wait(lambda: sign in following.watcher.digests())
    digest = write_blob(api.root, content)
    following.watcher.wait(lambda: digest in following.watcher.digests())
    return digest


@pytest.mark.parametrize("size", [5, 1_500_000])
def test_listing_before_the_record(following: Following, size: int) -> None:
    """A download stays if containerd records it just after a listing. It counts as verified only with the record."""
    store, digest = following.store, _download(following, bytes(size))
    store._lister.list_all()
    assert digest in following.watcher.digests()
    assert digest not in store.inventory.verified
    following.api.known[digest] = ContentInfo(size)
    store._lister.list_all()
    assert (store.inventory.verified.get(digest) == store.reader.state(digest)) == (size > 5)


def test_download_that_is_never_recorded(following: Following, monkeypatch: pytest.MonkeyPatch) -> None:
    """A later listing removes a download that containerd has refused."""
    digest = _download(following, b"refused")
    monkeypatch.setattr("app.content.containerd.new_blobs._RECORD_TIMEOUT_S", 0)
    following.store._lister.list_all()
    assert digest not in following.watcher.digests()


def test_record_after_the_last_lookup(following: Following, monkeypatch: pytest.MonkeyPatch) -> None:
    """If containerd records a blob only after all lookups have failed, an early listing finds it."""
    monkeypatch.setattr("app.content.containerd.new_blobs._RECORD_TIMEOUT_S", 0)
    following.start()
    following.until(
        lambda: following.store._schedule.is_root_watched and following.store._schedule._due_at > time.monotonic() + 60
    )
    content = b"recorded late"
    following.api.while_listing = lambda: following.api.known.update({Digest.of(content): ContentInfo(len(content))})
    digest = write_blob(following.api.root, content)
    following.watcher.wait(lambda: digest in following.watcher.digests())


def test_configured_root(following: Following, tmp_path: Path) -> None:
    """Blobs are read from the configured path, or else from the one that containerd reports."""
    configured = ContainerdStore(following.api, tmp_path, metrics=Metrics())
    for store, root in ((configured, tmp_path), (following.store, following.api.root)):
        store._root.discover()
        assert store._root.files is not None
        assert store._root.files.root == root
    configured.stop()


def test_root_that_is_created_later(following: Following, tmp_path: Path) -> None:
    """If containerd creates its content root later, the files are read from then on."""
    following.api.root = tmp_path / "comes/later"
    following.store._root.discover()
    assert following.store._root.files is None
    (tmp_path / "comes").mkdir()
    following.store._root.discover()
    assert following.store._root.files is not None


def test_files_become_readable(following: Following) -> None:
    """If the content root gets mounted while the store is connected, the files are read from the next listing on."""
    api = following.api
    api.moved_to = api.root.parent / "not/mounted"
    digest = api.put(b"content")
    following.start()
    following.until(lambda: following.store.files_problem is not None and digest in following.store.contents)
    write_blob(api.root, b"content")
    following.store._schedule.request_listing(0.0)
    following.until(lambda: following.store.files_problem is None)
    assert following.store.contents.keys() == {digest}
    assert api.subscriptions == 1


@pytest.mark.parametrize("kind", ["absent", "file"])
def test_unusable_root(following: Following, tmp_path: Path, kind: str) -> None:
    """A path that can't be a content root is logged once, with the name of the option.

    Content is then read through containerd.
    """
    path = tmp_path / "absent" / "root"
    if kind == "file":
        path = tmp_path / "file"
        path.write_bytes(b"x")
    store = ContainerdStore(following.api, path, metrics=Metrics())
    with structlog.testing.capture_logs() as logs:
        store._root.discover()
        store._root.discover()
    assert store._root.files is None
    (entry,) = logs
    assert "--containerd-content-path" in entry["event"]
    assert str(path) in entry["reason"]
    assert store.files_problem == entry["reason"]


@pytest.mark.parametrize("left_behind", [[], [b"old"], [b"old", b"collected since"]])
@pytest.mark.parametrize("late", [False, True], ids=["before the start", "while it runs"])
def test_old_content_root(following: Following, left_behind: list[bytes], late: bool) -> None:
    """If containerd's root was moved, and the old one is still mounted here, blobs are read through containerd."""
    api, image = following.api, build_image([b"new"])
    api.moved_to = api.root.parent / "new"
    old = api.put(b"old")
    for content in left_behind:
        write_blob(api.root, content)
    if late and not left_behind:
        write_blob(api.root, b"old")
    if late:
        following.start()
        assert following.store._root.files is not None
    api.put_image(f"{NAME}:new", image)
    with structlog.testing.capture_logs() as logs:
        if late:
            api.tell(f"{NAME}:new")
        else:
            following.start()
        following.watcher.wait(lambda: {old, *image.blobs} <= following.watcher.digests())
    assert following.store.open(image.digest).pread(10_000, 0) == image.manifest.content
    (entry,) = [entry for entry in logs if "through containerd" in entry["event"]]
    assert re.search("sha256:[0-9a-f]{12}, which has no file below", entry["reason"]), "peers see no whole digest"
    assert following.store.files_problem == entry["reason"]
    following.api.break_stream()
    following.until(lambda: following.api.subscriptions == 2)
    assert following.store._root.files is None, "it is not taken for the right one after a reconnect"


def test_new_image_without_files(following: Following) -> None:
    """If blobs are read through containerd, the layers of a new image are found soon after its event."""
    following.api.moved_to = following.api.root.parent / "new"
    following.api.put(b"old")
    following.start()
    following.store._schedule._due_at += 1000  # no regular listing finds them
    image = build_image([b"layer"])
    following.api.put_image(f"{NAME}:new", image)
    following.api.tell(f"{NAME}:new")
    following.watcher.wait(lambda: set(image.blobs) <= following.watcher.digests())


def test_new_content_root(following: Following) -> None:
    """After containerd was restarted with another root, the files there are read."""
    api = following.api
    old = api.put(b"old")
    following.start()
    api.root = api.root.parent / "new"
    new = {api.put(b"old"), api.put(b"new")}
    api.break_stream()
    following.watcher.wait(lambda: following.watcher.digests() == new)
    assert old in new
    assert following.store._root.files is not None
    assert following.store._root.files.root == api.root
    assert following.store.files_problem is None
    shutil.rmtree(api.root.parent / "content")
    following.until(lambda: following.store._schedule.is_root_watched)
    assert following.watcher.digests() == new, "the old directory is nobody's news"


@pytest.mark.parametrize("lost", [1, 2, 3])
def test_missing_files(following: Following, lost: int) -> None:
    """Single missing files are not served, but the directory is still used."""
    digests = [following.api.put(b"%d" % number) for number in range(3)]
    for digest in digests[:lost]:
        (following.api.root / "blobs/sha256" / digest.hex).unlink()
    following.start()
    assert following.watcher.digests() == set(digests[lost:])
    assert following.store._root.files is not None


@pytest.mark.parametrize("has_index", [False, True])
@pytest.mark.parametrize("is_late", [False, True], ids=["at once", "the first lookup fails"])
def test_image_without_file_events(
    following: Following, has_index: bool, is_late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The event of an image is enough to find all its parts, for example if another namespace had their files."""
    monkeypatch.setattr("app.content.containerd.schedule._SECOND_LISTING_DELAY_S", 1_000)
    monkeypatch.setattr("app.content.containerd.new_blobs._RECORD_TIMEOUT_S", 1_000)
    image = build_image([b"shared"])
    if has_index:
        image = build_index({"linux/amd64": image})
    for blob in image.blobs.values():
        write_blob(following.api.root, blob.content)
    following.start()
    following.until(
        lambda: following.store._schedule.is_root_watched and following.store._schedule._due_at > time.monotonic() + 60
    )
    following.until_lookups_end()
    following.api.known = {digest: ContentInfo(len(blob.content)) for digest, blob in image.blobs.items()}
    if is_late:
        following.api.late[image.digest] = following.api.known.pop(image.digest)
    following.api.names[f"{NAME}:1"] = Image(f"{NAME}:1", image.target, 0.0)
    following.api.tell(f"{NAME}:1")
    following.watcher.wait(lambda: f"{NAME}:1" in following.watcher.tags())
    following.watcher.wait(lambda: following.watcher.digests() == image.blobs.keys())


def test_wrong_size(following: Following) -> None:
    """If a file has another size than containerd knows, it is not served. This is logged once."""
    digest = following.api.put(b"right")
    (following.api.root / "blobs/sha256" / digest.hex).write_bytes(b"wrong size")
    other = following.api.put(b"other")
    with structlog.testing.capture_logs() as logs:
        following.start()
    assert following.watcher.digests() == {other}
    (entry,) = [entry for entry in logs if "wrong size" in entry["event"]]
    assert (entry["digest"], entry["size"], entry["file_size"]) == (str(digest), 5, 10)
    assert entry["place"].endswith(digest.hex)


def test_new_file_of_the_wrong_size(following: Following) -> None:
    """A file that appears after the start is not advertised if it has another size than containerd knows."""
    following.start()
    first = following.api.put(b"shows that the store sees new files")
    following.watcher.wait(lambda: first in following.watcher.digests())
    short = following.api.put(b"short")
    following.api.known[short] = replace(following.api.known[short], size=100)
    last = following.api.put(b"last")
    following.watcher.wait(lambda: last in following.watcher.digests())
    following.until_lookups_end()
    assert following.watcher.digests() == {first, last}


def test_changed_file(following: Following) -> None:
    """A blob leaves the inventory as soon as the size of its file changes."""
    digest = following.api.put(b"right")
    following.start()
    assert following.watcher.digests() == {digest}
    (following.api.root / "blobs/sha256" / digest.hex).write_bytes(b"wrong size")
    following.watcher.wait(lambda: digest not in following.watcher.digests())


def test_damaged_content(following: Following) -> None:
    """Damaged content stays hidden after a new listing, until its file is replaced."""
    digest = following.api.put(b"right")
    following.start()
    blob = following.store.open(digest)
    blob.close()
    following.store.quarantine(digest, blob.state, "a trial")
    assert following.watcher.digests() == set()
    other = following.api.put(b"other")
    following.store._schedule.request_listing(0.0)
    following.watcher.wait(lambda: other in following.watcher.digests())
    assert following.watcher.digests() == {other}
    following.api.put(b"right")
    following.watcher.wait(lambda: digest in following.watcher.digests())


def test_unknown_namespace(following: Following) -> None:
    """If the configured namespace does not exist, but others do, this is logged."""
    following.api.there_are = ["moby"]
    with structlog.testing.capture_logs() as logs:
        following.start()
    (entry,) = [entry for entry in logs if "namespace" in entry["event"]]
    assert (entry["namespace"], entry["there_are"]) == ("k8s.io", ["moby"])


def test_not_started(tmp_path: Path) -> None:
    """A store that was not started has no content, and reports this."""
    store = ContainerdStore(ContainerdApi(tmp_path / "socket", "k8s.io"), metrics=Metrics())
    assert store.problem == "the store is not started"
    assert not store.listed.is_set()
    assert (store.inventory.images(), store.contents, store.inventory.skipped) == ([], {}, {})
    assert store.ingest(Digest.of(b"x")) is None
    with pytest.raises(NotFound):
        store.stat(Digest.of(b"x"))
    store.stop()


def test_stop_without_containerd(tmp_path: Path) -> None:
    """Without a containerd, the store starts at once and can be stopped at any time."""
    store = ContainerdStore(ContainerdApi(tmp_path / "socket", "k8s.io"), metrics=Metrics())
    store.start(RecordingWatcher())
    assert store.problem is not None
    store.stop()


def test_restart(following: Following) -> None:
    """A store that was stopped can be started again."""
    following.start()
    following.until(lambda: following.store._schedule.is_root_watched)
    following.store.stop()
    assert not following.store._schedule.is_root_watched
    following.start()
    following.until(lambda: following.store._schedule.is_root_watched)
    digest = following.api.put(b"landed later")
    following.watcher.wait(lambda: digest in following.watcher.digests())


def test_new_and_deleted_file(following: Following) -> None:
    """A new file is reported when containerd knows it, and again when it is deleted."""
    following.start()
    following.until(lambda: following.store._schedule.is_root_watched)
    digest = following.api.put(b"short-lived")
    following.watcher.wait(lambda: digest in following.watcher.digests())
    (following.api.root / "blobs/sha256" / digest.hex).unlink()
    following.watcher.wait(lambda: digest not in following.watcher.digests())


def test_deleted_during_a_lookup(following: Following) -> None:
    """If a file is deleted while the store looks it up, the result is ignored."""
    following.start()
    following.until(lambda: following.store._schedule.is_root_watched)
    digest = write_blob(following.api.root, b"another namespace's")
    following.until(lambda: digest in following.store._new_blobs._lookups)
    (following.api.root / "blobs/sha256" / digest.hex).unlink()
    following.until_lookups_end()
    assert following.watcher.digests() == set()
