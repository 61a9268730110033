"""Tests for `ContainerdStore` with a fake containerd, for orders of events that a real one shows only by chance.

containerd keeps a blob's bytes in a file below its *content root*, and writes the blob's *record* into its database a
moment later. All namespaces share the files, so only the record says that a blob is ours. The store learns of changes
in three ways:

- containerd sends *events* about the names of images.
- The store *watches* the content root. For a new file, it starts a *lookup*, which asks for the record a few times.
- A *listing* of all images and records corrects what the other two have missed.

The tests with a real containerd are in tests/integration/test_containerd_store.py.

The tests also cover the store's parts `listing.py`, `new_blobs.py`, `root.py` and `root_watcher.py`.
"""

import os
import re
import shutil
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import gevent
import pytest
from structlog.testing import capture_logs
from structlog.typing import EventDict

from app.content.containerd.api import ContainerdApi
from app.content.containerd.listing import MAX_LOOSE_BLOBS
from app.content.containerd.store import ContainerdStore
from app.content.values import ContentInfo, Image, NotFound, StoreUnavailable
from app.oci.key import Digest, parse_image_name
from app.telemetry.metrics import Metrics
from lab.images import TestImage, build_image, build_index, write_blob
from lab.waiting import strict_wait_until, strict_wait_until_equal
from tests.app.content.containerd.fake_containerd import REPOSITORY, FakeContainerd
from tests.contracts.content_store import NAME, TIMEOUT_S, RecordingWatcher

IMAGE_NAME = f"{NAME}:1"
#: A downloaded layer gets a lookup only if it has more than 1 MiB.
LARGE_LAYER = b"layer" * 300_000
SMALL_LAYER = b"layer"

# Limits of the store that some tests change.
RECORD_TIMEOUT = "app.content.containerd.new_blobs._RECORD_TIMEOUT_S"
SECOND_LISTING_DELAY = "app.content.containerd.schedule._SECOND_LISTING_DELAY_S"
NEVER_S = 1_000


class Node:
    """A fake containerd, the store that follows it, and the watcher to which the store reports."""

    def __init__(self, content_root: Path) -> None:
        self.containerd = FakeContainerd(content_root)
        self.store = ContainerdStore(self.containerd, metrics=Metrics())
        self.watcher = RecordingWatcher()

    def start_and_list(self) -> None:
        self.store.start(self.watcher)
        assert self.store.listed.wait(TIMEOUT_S), f"no listing has succeeded: {self.store.problem}"

    def start_and_watch(self) -> None:
        self.start_and_list()
        self.wait_until_root_is_watched()

    def wait_until_root_is_watched(self) -> None:
        strict_wait_until("the store watches the content root", lambda: self.store._schedule.is_root_watched)

    def wait_until_no_listing_is_near(self) -> None:
        strict_wait_until(
            "the seconds until the next listing are more than 60",
            lambda: self.store._schedule._due_at - time.monotonic(),
            satisfies=lambda seconds: seconds > 60,
        )

    def running_lookups(self) -> set[Digest]:
        return set(self.store._new_blobs._lookups)

    def wait_until_lookups_end(self) -> None:
        strict_wait_until_equal("the running lookups", self.running_lookups, set())

    def wait_for_problem(self, problem: str | None) -> None:
        strict_wait_until_equal("the store's problem", lambda: self.store.problem, problem)

    def wait_until_file_events_are_handled(self) -> Digest:
        """Add a marker blob, and wait for it. File events keep their order, so the earlier ones are then handled."""
        marker = self.containerd.put_blob(b"marker")
        self.watcher.wait_for_blobs(marker)
        return marker

    def begin_download(self, content: bytes) -> None:
        """Create the directory by which containerd shows that our namespace is downloading this layer."""
        directory = self.containerd.root / "ingest/1"
        directory.mkdir()
        (directory / "ref").write_text(f"k8s.io/1/layer-{Digest.of(content)}")

    def download_without_record(self, content: bytes) -> Digest:
        """Let containerd finish a download but not record it yet, and wait until the store has the blob."""
        self.begin_download(content)
        self.wait_until_file_events_are_handled()
        digest = write_blob(self.containerd.root, content)
        self.watcher.wait_for_blobs(digest)
        return digest

    def list_now(self) -> None:
        self.store._lister.list_all()

    def is_verified(self, digest: Digest) -> bool:
        """Return whether the store trusts the blob's present file without hashing it."""
        return self.store.inventory.verified.get(digest) == self.store.reader.state(digest)


def _root_in_use(store: ContainerdStore) -> Path | None:
    """Return the directory from which the store reads blobs, or None if it reads them through containerd."""
    files = store._root.files
    return None if files is None else files.root


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    """A node with an empty content root. Its store is not started yet."""
    content_root = tmp_path / "content"
    (content_root / "blobs/sha256").mkdir(parents=True)
    (content_root / "ingest").mkdir()
    node = Node(content_root)
    yield node
    node.store.stop()


# -- start, stop and the connection --


def test_a_store_that_is_not_started_has_no_content_and_says_so(tmp_path: Path) -> None:
    store = ContainerdStore(ContainerdApi(tmp_path / "socket", "k8s.io"), metrics=Metrics())

    assert store.problem == "the store is not started"
    assert not store.listed.is_set()
    assert store.inventory.images() == []
    assert store.inventory.skipped == {}
    assert store.contents == {}
    assert store.ingest(Digest.of(b"x")) is None
    with pytest.raises(NotFound):
        store.stat(Digest.of(b"x"))
    store.stop()


def test_without_containerd_the_store_starts_and_stops_at_once(tmp_path: Path) -> None:
    store = ContainerdStore(ContainerdApi(tmp_path / "socket", "k8s.io"), metrics=Metrics())

    store.start(RecordingWatcher())

    assert store.problem is not None
    store.stop()


def test_a_stopped_store_can_be_started_again(node: Node) -> None:
    node.start_and_watch()
    node.store.stop()
    assert not node.store._schedule.is_root_watched

    node.start_and_watch()

    node.watcher.wait_for_blobs(node.containerd.put_blob(b"landed later"))


def test_after_an_outage_the_store_subscribes_again_and_finds_what_it_has_missed(node: Node) -> None:
    image = build_image([b"while away"])
    node.start_and_list()
    assert node.store.problem is None

    node.containerd.is_down = True
    node.containerd.break_event_stream()
    node.wait_for_problem("containerd is down")

    node.containerd.put_image(IMAGE_NAME, image)
    node.containerd.is_down = False
    node.watcher.wait_for_tag(IMAGE_NAME, image.digest)
    node.wait_for_problem(None)
    assert node.containerd.subscription_count == 2


def test_an_outage_is_logged_once_however_many_attempts_fail(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("app.content.containerd.store._LOOP_DELAY_S", 0.001)
    containerd = node.containerd
    containerd.is_down = True

    with capture_logs() as logs:
        node.store.start(node.watcher)
        strict_wait_until(
            "three attempts to connect", lambda: containerd.attempt_count, satisfies=lambda count: count >= 3
        )
        node.wait_for_problem("containerd is down")
        node.store.stop()

    assert [entry["problem"] for entry in logs if entry["log_level"] == "warning"] == ["containerd is down"]


def test_a_bug_does_not_fill_the_log_with_tracebacks(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def version_with_a_bug(_timeout_s: float) -> str:
        raise KeyError("a bug")

    monkeypatch.setattr(node.containerd, "version", version_with_a_bug)
    monkeypatch.setattr("app.content.containerd.store._LOOP_DELAY_S", 0.0)  # only the pause for errors remains

    with capture_logs() as logs:
        node.store.start(node.watcher)
        strict_wait_until("the bug is logged", lambda: logs)
        gevent.sleep(0.02)  # enough for many further attempts
        node.store.stop()

    assert len(logs) == 1


def test_a_missing_namespace_is_logged_with_those_that_exist(node: Node) -> None:
    node.containerd.existing_namespaces = ["moby"]

    with capture_logs() as logs:
        node.start_and_list()

    (entry,) = [entry for entry in logs if "namespace" in entry["event"]]
    assert entry["namespace"] == "k8s.io"
    assert entry["there_are"] == ["moby"]


# -- listings --


def test_a_listing_does_not_undo_the_events_that_arrive_during_it(node: Node) -> None:
    containerd = node.containerd
    old_image, new_image, fresh_image = (build_image([layer]) for layer in (b"old", b"new", b"fresh"))
    containerd.put_image(f"{NAME}:deleted", old_image)
    containerd.put_image(f"{NAME}:moved", old_image)

    def delete_move_and_create_names() -> None:
        del containerd.images_by_name[f"{NAME}:deleted"]
        containerd.put_image(f"{NAME}:moved", new_image)
        containerd.put_image(f"{NAME}:fresh", fresh_image)
        for tag in ("deleted", "moved", "fresh"):
            containerd.send_image_event(f"{NAME}:{tag}")
        strict_wait_until_equal("the number of events that the store has not taken", containerd.pending_events.qsize, 0)

    containerd.during_next_listing = delete_move_and_create_names
    node.start_and_list()

    node.watcher.wait_for_tags({f"{NAME}:moved": new_image.digest, f"{NAME}:fresh": fresh_image.digest})


def test_a_failed_listing_is_repeated_and_loses_no_event(node: Node) -> None:
    image = build_image([b"by event"])

    def send_event_and_fail() -> None:
        node.containerd.put_image(IMAGE_NAME, image)
        node.containerd.send_image_event(IMAGE_NAME)
        strict_wait_until("the store has the image of the event", node.store.inventory.images)
        raise StoreUnavailable("broken off")

    node.containerd.during_next_listing = send_event_and_fail
    node.start_and_list()

    assert node.watcher.tags() == {IMAGE_NAME: image.digest}


def test_blobs_without_an_image_are_limited_and_push_out_none_of_an_image(node: Node) -> None:
    image = build_image([b"layer"])
    # These records use up the limit. They have no files, and so are never reported.
    node.containerd.records = {Digest("sha256", f"{number:064x}"): ContentInfo(1) for number in range(MAX_LOOSE_BLOBS)}
    node.containerd.put_blob(b"one too many")
    node.containerd.put_image(IMAGE_NAME, image)

    node.start_and_list()

    node.watcher.wait_for_exactly(image.blobs)


# -- new files and their lookups --


def test_a_new_file_is_reported_and_so_is_its_deletion(node: Node) -> None:
    node.start_and_watch()

    digest = node.containerd.put_blob(b"short-lived")
    node.watcher.wait_for_blobs(digest)

    node.containerd.file_of(digest).unlink()
    node.watcher.wait_for_removal(digest)


def test_deleting_a_file_ends_its_lookup(node: Node) -> None:
    node.start_and_watch()
    digest = write_blob(node.containerd.root, b"another namespace's")
    strict_wait_until_equal("the running lookups", node.running_lookups, {digest})

    node.containerd.file_of(digest).unlink()
    marker = node.wait_until_file_events_are_handled()

    assert digest not in node.running_lookups()  # by itself, it would run for more than two seconds
    node.wait_until_lookups_end()
    assert node.watcher.digests() == {marker}


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
@pytest.mark.parametrize("missing_directory", [".", "blobs", "blobs/{algorithm}"])
def test_the_first_blob_of_a_node_is_found_by_a_lookup_although_its_directory_is_new(
    node: Node, missing_directory: str, algorithm: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next listing would be too late for other nodes that need the blob."""
    monkeypatch.setattr(SECOND_LISTING_DELAY, NEVER_S)
    shutil.rmtree(node.containerd.root / missing_directory.format(algorithm=algorithm), ignore_errors=True)
    node.start_and_watch()

    digest = write_blob(node.containerd.root, b"first", algorithm)
    node.containerd.late_records[digest] = ContentInfo(len(b"first"))

    node.watcher.wait_for_blobs(digest)


def test_a_lookup_goes_on_until_the_record_has_its_labels(node: Node) -> None:
    """containerd writes the labels after the record."""
    node.start_and_watch()
    digest = node.containerd.put_blob_without_labels(b"layer")
    node.watcher.wait_for_blobs(digest)
    assert not node.store.contents[digest].sources

    node.containerd.put_labels(digest)
    node.wait_until_lookups_end()

    assert node.store.contents[digest].sources == {REPOSITORY}
    assert node.containerd.record_request_count == 2


@pytest.mark.parametrize("blob_count", [1, 30, 300])
def test_an_imported_blob_which_never_gets_labels_costs_four_requests(node: Node, blob_count: int) -> None:
    """The first request finds the record, and three retries wait for its labels."""
    node.start_and_watch()

    digests = [node.containerd.put_blob_without_labels(b"layer %d" % number) for number in range(blob_count)]
    node.watcher.wait_for_blobs(*digests)
    node.wait_until_lookups_end()

    assert node.containerd.record_request_count == 4 * blob_count


def test_a_record_that_comes_after_its_lookup_is_found_by_an_early_listing(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RECORD_TIMEOUT, 0)
    node.start_and_watch()
    node.wait_until_no_listing_is_near()
    content = b"recorded late"
    record = {Digest.of(content): ContentInfo(len(content))}
    node.containerd.during_next_listing = lambda: node.containerd.records.update(record)

    digest = write_blob(node.containerd.root, content)

    node.watcher.wait_for_blobs(digest)


@pytest.mark.parametrize(
    "image",
    [build_image([b"shared"]), build_index({"linux/amd64": build_image([b"shared"])})],
    ids=["manifest", "index"],
)
@pytest.mark.parametrize("is_first_record_late", [False, True], ids=["at once", "the first lookup fails"])
def test_the_event_of_an_image_finds_its_parts_if_another_namespace_had_their_files(
    node: Node, image: TestImage, is_first_record_late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Neither a file event nor a listing will show the parts.
    monkeypatch.setattr(SECOND_LISTING_DELAY, NEVER_S)
    monkeypatch.setattr(RECORD_TIMEOUT, NEVER_S)
    containerd = node.containerd
    for blob in image.blobs.values():
        write_blob(containerd.root, blob.content)
    node.start_and_watch()
    node.wait_until_no_listing_is_near()
    node.wait_until_lookups_end()

    containerd.records = {digest: ContentInfo(len(blob.content)) for digest, blob in image.blobs.items()}
    if is_first_record_late:
        containerd.late_records[image.digest] = containerd.records.pop(image.digest)
    containerd.images_by_name[IMAGE_NAME] = Image(IMAGE_NAME, image.target, updated_at=0.0)
    containerd.send_image_event(IMAGE_NAME)

    node.watcher.wait_for_tag(IMAGE_NAME, image.digest)
    node.watcher.wait_for_exactly(image.blobs)


# -- downloads, which the store serves even before they have a record --


def test_a_finished_download_needs_no_record_but_another_new_file_does(node: Node) -> None:
    node.start_and_watch()
    node.begin_download(b"ours")
    marker = node.wait_until_file_events_are_handled()

    write_blob(node.containerd.root, b"another namespace's")
    downloaded = write_blob(node.containerd.root, b"ours")
    node.watcher.wait_for_blobs(downloaded)

    assert node.watcher.digests() == {marker, downloaded}
    assert node.store.stat(downloaded).size == len(b"ours")


@pytest.mark.parametrize(
    ("content", "gets_verified"), [(SMALL_LAYER, False), (LARGE_LAYER, True)], ids=["small", "large"]
)
def test_a_download_outlasts_a_listing_before_its_record_and_is_verified_only_afterwards(
    node: Node, content: bytes, gets_verified: bool
) -> None:
    node.start_and_watch()
    digest = node.download_without_record(content)

    node.list_now()
    assert digest in node.watcher.digests()
    assert digest not in node.store.inventory.verified

    node.containerd.records[digest] = ContentInfo(len(content))
    node.list_now()
    assert node.is_verified(digest) == gets_verified


def test_a_later_listing_drops_a_download_that_containerd_has_refused(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.start_and_watch()
    digest = node.download_without_record(b"refused")
    monkeypatch.setattr(RECORD_TIMEOUT, 0)

    node.list_now()

    assert digest not in node.watcher.digests()


def _put_blob_and_finish_lookup(node: Node, content: bytes) -> Digest:
    node.wait_until_file_events_are_handled()
    digest = node.containerd.put_blob(content)
    node.watcher.wait_for_blobs(digest)
    node.wait_until_lookups_end()
    return digest


def test_a_large_download_counts_as_verified_by_containerd_until_its_file_changes(node: Node) -> None:
    node.start_and_watch()
    node.begin_download(LARGE_LAYER)

    digest = _put_blob_and_finish_lookup(node, LARGE_LAYER)
    assert node.is_verified(digest)

    node.containerd.file_of(digest).write_bytes(LARGE_LAYER.upper())
    assert not node.is_verified(digest)


def test_a_small_download_does_not_count_as_verified(node: Node) -> None:
    node.start_and_watch()
    node.begin_download(SMALL_LAYER)

    assert not node.is_verified(_put_blob_and_finish_lookup(node, SMALL_LAYER))


def test_a_new_file_whose_download_the_store_has_not_seen_does_not_count_as_verified(node: Node) -> None:
    node.start_and_watch()

    assert not node.is_verified(_put_blob_and_finish_lookup(node, LARGE_LAYER))


def test_a_file_from_before_the_start_does_not_count_as_verified(node: Node) -> None:
    digest = node.containerd.put_blob(LARGE_LAYER)

    node.start_and_watch()
    node.wait_until_file_events_are_handled()
    node.watcher.wait_for_blobs(digest)
    node.wait_until_lookups_end()

    assert not node.is_verified(digest)


# -- the time of a blob: an image's name counts only for the blobs that were there before it --


def test_an_older_name_does_not_count_for_a_download_without_a_record(node: Node) -> None:
    image = build_image([SMALL_LAYER])
    node.containerd.put_blob(image.manifest.content)
    node.containerd.images_by_name[IMAGE_NAME] = Image(IMAGE_NAME, image.target, updated_at=time.time() - 60)
    node.start_and_watch()

    digest = node.download_without_record(SMALL_LAYER)

    assert not node.store.inventory.repositories(digest)


def test_an_adopted_layer_is_in_the_repository_of_its_image_although_its_record_is_younger(node: Node) -> None:
    """Another namespace had the file, and the layer has got its record in ours only after the pull."""
    image = build_image([SMALL_LAYER])
    digest = write_blob(node.containerd.root, SMALL_LAYER)
    os.utime(node.containerd.file_of(digest), (10, 10))
    node.containerd.put_blob(image.manifest.content)
    node.containerd.images_by_name[IMAGE_NAME] = Image(IMAGE_NAME, image.target, updated_at=20)
    node.start_and_list()

    node.store.adopt(digest, len(SMALL_LAYER))
    node.watcher.wait_for_blobs(digest)
    assert node.store.inventory.has_in_repository(replace(parse_image_name(IMAGE_NAME), reference=digest))

    node.list_now()
    assert node.store.inventory.has_in_repository(replace(parse_image_name(IMAGE_NAME), reference=digest))


def test_an_old_file_does_not_let_a_name_count_for_a_layer_that_another_pull_has_brought_later(node: Node) -> None:
    image = build_image([SMALL_LAYER])
    digest = write_blob(node.containerd.root, SMALL_LAYER)
    os.utime(node.containerd.file_of(digest), (10, 10))
    node.containerd.put_blob(image.manifest.content)
    node.containerd.images_by_name[IMAGE_NAME] = Image(IMAGE_NAME, image.target, updated_at=20)
    private = frozenset({("private.test", "app")})
    node.containerd.records[digest] = ContentInfo(len(SMALL_LAYER), private, committed_at=30)

    node.start_and_list()

    assert digest in node.store.contents
    assert not node.store.inventory.repositories(digest)


# -- grants, which are labels of a manifest --


def _wait_for_grants(node: Node, manifest: Digest, grants: set[str]) -> None:
    strict_wait_until_equal("the manifest's grants", lambda: node.store.contents[manifest].grants, grants)


def test_grants_add_up_and_outlast_a_listing(node: Node) -> None:
    manifest = node.containerd.put_blob(build_image().manifest.content)
    node.start_and_list()

    node.store.save_grant(manifest, "first")
    node.store.save_grant(manifest, "second")
    _wait_for_grants(node, manifest, {"first", "second"})
    node.list_now()

    assert node.store.contents[manifest].grants == node.containerd.records[manifest].grants == {"first", "second"}


def test_a_grant_is_saved_for_a_manifest_whose_record_comes_late(node: Node) -> None:
    content = build_image().manifest.content
    manifest = node.containerd.put_blob(content)
    node.start_and_list()
    node.containerd.late_records[manifest] = node.containerd.records.pop(manifest)

    node.store.save_grant(manifest, "grant")

    _wait_for_grants(node, manifest, {"grant"})
    assert node.containerd.records[manifest].grants == {"grant"}


def test_a_grant_goes_with_its_label(node: Node) -> None:
    manifest = node.containerd.put_blob(build_image().manifest.content)
    node.containerd.save_grant(manifest, "grant")
    node.start_and_list()
    assert node.store.contents[manifest].grants == {"grant"}

    node.containerd.put_labels(manifest)  # replaces all labels
    node.list_now()

    assert not node.store.contents[manifest].grants


# -- missing and damaged files --


@pytest.mark.parametrize("lost_count", [1, 2, 3])
def test_missing_files_are_not_served_but_the_content_root_stays_in_use(node: Node, lost_count: int) -> None:
    digests = [node.containerd.put_blob(content) for content in (b"0", b"1", b"2")]
    for digest in digests[:lost_count]:
        node.containerd.file_of(digest).unlink()

    node.start_and_list()

    assert node.watcher.digests() == set(digests[lost_count:])
    assert _root_in_use(node.store) is not None


def test_an_empty_file_is_ignored_if_its_digest_is_that_of_other_content(node: Node) -> None:
    node.start_and_watch()
    digest = Digest.of(b"not empty")

    node.containerd.records[digest] = ContentInfo(0)
    node.containerd.file_of(digest).touch()
    marker = node.wait_until_file_events_are_handled()
    node.wait_until_lookups_end()

    assert node.watcher.digests() == {marker}


def test_a_listed_file_of_the_wrong_size_is_not_served_and_is_logged_once(node: Node) -> None:
    damaged = node.containerd.put_blob(b"right")
    node.containerd.file_of(damaged).write_bytes(b"wrong size")
    sound = node.containerd.put_blob(b"other")

    with capture_logs() as logs:
        node.start_and_list()

    assert node.watcher.digests() == {sound}
    (entry,) = [entry for entry in logs if "wrong size" in entry["event"]]
    assert entry["digest"] == str(damaged)
    assert entry["size"] == len(b"right")
    assert entry["file_size"] == len(b"wrong size")
    assert entry["place"].endswith(damaged.hex)


def test_a_new_file_of_the_wrong_size_is_not_served(node: Node) -> None:
    node.start_and_list()
    marker = node.wait_until_file_events_are_handled()

    short = node.containerd.put_blob(b"short")
    node.containerd.records[short] = replace(node.containerd.records[short], size=100)
    last = node.containerd.put_blob(b"last")
    node.watcher.wait_for_blobs(last)
    node.wait_until_lookups_end()

    assert node.watcher.digests() == {marker, last}


def test_a_blob_is_removed_as_soon_as_the_size_of_its_file_changes(node: Node) -> None:
    digest = node.containerd.put_blob(b"right")
    node.start_and_list()
    assert node.watcher.digests() == {digest}

    node.containerd.file_of(digest).write_bytes(b"wrong size")

    node.watcher.wait_for_removal(digest)


def test_a_quarantined_blob_stays_hidden_after_a_listing_until_its_file_is_replaced(node: Node) -> None:
    digest = node.containerd.put_blob(b"right")
    node.start_and_list()
    blob = node.store.open(digest)
    blob.close()
    node.store.quarantine(digest, blob.state, reason="a trial")
    assert node.watcher.digests() == set()

    other = node.containerd.put_blob(b"other")
    node.store._schedule.request_listing(within_s=0.0)
    node.watcher.wait_for_blobs(other)
    assert node.watcher.digests() == {other}

    node.containerd.put_blob(b"right")
    node.watcher.wait_for_blobs(digest)


# -- finding the content root. Without it, the store reads blobs through containerd, which is slower. --


def test_the_root_is_the_one_that_containerd_reports(node: Node) -> None:
    node.store._root.discover()

    assert _root_in_use(node.store) == node.containerd.root


def test_a_configured_root_takes_precedence(node: Node, tmp_path: Path) -> None:
    store = ContainerdStore(node.containerd, content_path=tmp_path, metrics=Metrics())

    store._root.discover()

    assert _root_in_use(store) == tmp_path
    store.stop()


def test_a_root_that_does_not_exist_yet_is_used_once_its_parent_does(node: Node, tmp_path: Path) -> None:
    node.containerd.root = tmp_path / "comes/later"
    node.store._root.discover()
    assert _root_in_use(node.store) is None

    (tmp_path / "comes").mkdir()
    node.store._root.discover()

    assert _root_in_use(node.store) is not None


@pytest.mark.parametrize("relative_path", ["absent/root", "a-file"])
def test_an_unusable_root_is_logged_once_with_the_option(node: Node, tmp_path: Path, relative_path: str) -> None:
    (tmp_path / "a-file").write_bytes(b"x")
    path = tmp_path / relative_path
    store = ContainerdStore(node.containerd, content_path=path, metrics=Metrics())

    with capture_logs() as logs:
        store._root.discover()
        store._root.discover()

    assert _root_in_use(store) is None
    (entry,) = logs
    assert "--containerd-content-path" in entry["event"]
    assert str(path) in entry["reason"]
    assert store.files_problem == entry["reason"]


def test_a_root_that_is_mounted_later_is_used_from_the_next_listing_on(node: Node, tmp_path: Path) -> None:
    node.containerd.hidden_root = tmp_path / "not/mounted"
    digest = node.containerd.put_blob(b"content")
    node.start_and_list()
    strict_wait_until("the store has a problem with the files", lambda: node.store.files_problem)
    node.watcher.wait_for_blobs(digest)

    write_blob(node.containerd.root, b"content")
    node.store._schedule.request_listing(within_s=0.0)

    strict_wait_until_equal("the problem with the files", lambda: node.store.files_problem, None)
    assert node.store.contents.keys() == {digest}
    assert node.containerd.subscription_count == 1


def _move_root_and_leave_behind(node: Node, old_files: list[bytes]) -> Digest:
    """Give containerd another root with the blob `b"old"`, whose digest is returned. The store sees the old root."""
    node.containerd.hidden_root = node.containerd.root.parent / "new"
    for content in old_files:
        write_blob(node.containerd.root, content)
    return node.containerd.put_blob(b"old")


def _assert_old_root_is_given_up_for_good(node: Node, image: TestImage, logs: list[EventDict]) -> None:
    assert node.store.open(image.digest).pread(10_000, 0) == image.manifest.content
    (entry,) = [entry for entry in logs if "through containerd" in entry["event"]]
    assert re.search("sha256:[0-9a-f]{12}, which has no file below", entry["reason"]), "peers see no whole digest"
    assert node.store.files_problem == entry["reason"]

    node.containerd.break_event_stream()
    strict_wait_until_equal("the number of subscriptions", lambda: node.containerd.subscription_count, 2)
    assert _root_in_use(node.store) is None


@pytest.mark.parametrize("old_files", [[], [b"old"], [b"old", b"collected since"]], ids=["empty", "one", "two"])
def test_a_root_from_which_containerd_has_moved_is_noticed_at_the_start(node: Node, old_files: list[bytes]) -> None:
    old_blob = _move_root_and_leave_behind(node, old_files)
    image = build_image([b"new"])
    node.containerd.put_image(IMAGE_NAME, image)

    with capture_logs() as logs:
        node.start_and_list()
        node.watcher.wait_for_blobs(old_blob, *image.blobs)

    _assert_old_root_is_given_up_for_good(node, image, logs)


@pytest.mark.parametrize("old_files", [[b"old"], [b"old", b"collected since"]], ids=["one", "two"])
def test_an_old_root_that_still_has_all_files_is_noticed_with_the_next_image(
    node: Node, old_files: list[bytes]
) -> None:
    old_blob = _move_root_and_leave_behind(node, old_files)
    node.start_and_list()
    assert _root_in_use(node.store) is not None
    image = build_image([b"new"])
    node.containerd.put_image(IMAGE_NAME, image)

    with capture_logs() as logs:
        node.containerd.send_image_event(IMAGE_NAME)
        node.watcher.wait_for_blobs(old_blob, *image.blobs)

    _assert_old_root_is_given_up_for_good(node, image, logs)


def test_without_a_root_to_watch_the_layers_of_an_image_are_found_soon_after_its_event(node: Node) -> None:
    _move_root_and_leave_behind(node, old_files=[])
    node.start_and_list()
    node.store._schedule._due_at += NEVER_S  # no regular listing finds them
    image = build_image([b"layer"])

    node.containerd.put_image(IMAGE_NAME, image)
    node.containerd.send_image_event(IMAGE_NAME)

    node.watcher.wait_for_blobs(*image.blobs)


def test_after_a_restart_of_containerd_with_another_root_only_that_root_counts(node: Node, tmp_path: Path) -> None:
    old_root = node.containerd.root
    new_root = tmp_path / "new"
    node.containerd.put_blob(b"old")
    node.start_and_list()

    node.containerd.root = new_root
    digests = {node.containerd.put_blob(b"old"), node.containerd.put_blob(b"new")}
    node.containerd.break_event_stream()
    node.watcher.wait_for_exactly(digests)
    assert _root_in_use(node.store) == new_root
    assert node.store.files_problem is None

    shutil.rmtree(old_root)
    node.wait_until_root_is_watched()
    assert node.watcher.digests() == digests
