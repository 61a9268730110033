"""Tests for `LayoutStore`, which serves an OCI image layout, on a real directory.

A layout has a file for each blob below `blobs/`. Its `index.json` lists the images, each with its name in the
annotation `REF_NAME`. Other programs may change all of these while the store runs.
"""

import json
import os
from collections.abc import Iterator
from pathlib import Path

import gevent
import pytest

from app.content.layout import REF_NAME, LayoutStore, parse_index
from app.content.values import Descriptor, NotFound, StoreUnavailable
from app.content.walk import MalformedManifest
from app.oci.key import Digest
from app.telemetry.metrics import Metrics
from lab.images import as_json, build_image, write_blob, write_index, write_layout
from tests.contracts.content_store import NAME, TIMEOUT_S, ContentStoreSuite, RecordingWatcher


class LayoutHarness:
    """A layout directory, and a store for it."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        write_layout(directory, {})
        self.metrics = Metrics()
        self.store = LayoutStore(directory, metrics=self.metrics)
        self._names: dict[str, Descriptor] = {}

    def put_blob(self, content: bytes) -> Digest:
        return write_blob(self.directory, content)

    def drop_blob(self, digest: Digest) -> None:
        (self.directory / "blobs" / digest.algorithm / digest.hex).unlink()

    def put_name(self, name: str, target: Descriptor) -> None:
        self._names[name] = target
        write_index(self.directory, self._names)

    def drop_name(self, name: str) -> None:
        del self._names[name]
        write_index(self.directory, self._names)

    def skipped(self) -> int:
        return len(self.store.inventory.skipped)


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[LayoutHarness]:
    harness = LayoutHarness(tmp_path / "layout")
    yield harness
    harness.store.stop()


class TestLayoutStore(ContentStoreSuite):
    """Applies the tests of all stores to an image layout."""


@pytest.fixture
def watcher() -> RecordingWatcher:
    return RecordingWatcher()


def _start_and_list(harness: LayoutHarness, watcher: RecordingWatcher) -> None:
    harness.store.start(watcher)
    assert harness.store.listed.wait(TIMEOUT_S), f"no listing has succeeded: {harness.store.problem}"


# -- the directory --

OLD_IMAGE = build_image([b"old"])
NEW_IMAGE = build_image([b"new"])


def test_the_error_for_a_missing_directory_names_the_option(tmp_path: Path, watcher: RecordingWatcher) -> None:
    with pytest.raises(StoreUnavailable, match="--layout-path"):
        LayoutStore(tmp_path / "absent", metrics=Metrics()).start(watcher)


def test_the_error_for_another_directory_says_how_to_create_a_layout(tmp_path: Path, watcher: RecordingWatcher) -> None:
    with pytest.raises(StoreUnavailable, match=r"no file oci-layout.*skopeo"):
        LayoutStore(tmp_path, metrics=Metrics()).start(watcher)


def test_an_image_whose_name_is_only_a_tag_is_skipped_and_counted_but_served_by_digest(
    harness: LayoutHarness, watcher: RecordingWatcher
) -> None:
    write_layout(harness.directory, {"1.27": OLD_IMAGE})

    _start_and_list(harness, watcher)

    assert harness.store.inventory.images() == []
    assert harness.store.contents.keys() == OLD_IMAGE.blobs.keys()
    assert harness.skipped() == 1
    assert harness.metrics.registry.get_sample_value("rykte_store_skipped_images") == 1


def test_listings_are_counted(harness: LayoutHarness, watcher: RecordingWatcher) -> None:
    _start_and_list(harness, watcher)

    assert harness.metrics.registry.get_sample_value("rykte_store_listings_total", {"result": "ok"}) >= 1


def test_a_blob_with_a_sha512_digest_is_served(harness: LayoutHarness, watcher: RecordingWatcher) -> None:
    _start_and_list(harness, watcher)

    digest = write_blob(harness.directory, b"long hash", "sha512")
    watcher.wait_for_blobs(digest)

    blob = harness.store.open(digest)
    assert blob.pread(100, 0) == b"long hash"
    blob.close()


def test_an_empty_file_is_not_served_until_it_has_its_content(
    harness: LayoutHarness, watcher: RecordingWatcher
) -> None:
    digest = Digest.of(b"late")
    file = harness.directory / "blobs/sha256" / digest.hex
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch()
    _start_and_list(harness, watcher)
    assert digest not in harness.store.contents

    file.write_bytes(b"late")

    watcher.wait_for_blobs(digest)


def test_a_file_whose_size_has_changed_since_the_listing_is_not_opened(
    harness: LayoutHarness, watcher: RecordingWatcher
) -> None:
    digest = harness.put_blob(b"whole")
    _start_and_list(harness, watcher)

    (harness.directory / "blobs/sha256" / digest.hex).write_bytes(b"half")

    with pytest.raises(NotFound):
        harness.store.open(digest)


def test_while_the_index_is_half_written_the_old_names_stay_and_the_problem_is_shown(
    harness: LayoutHarness, watcher: RecordingWatcher
) -> None:
    write_layout(harness.directory, {f"{NAME}:1": OLD_IMAGE})
    _start_and_list(harness, watcher)
    index = harness.directory / "index.json"

    index.write_bytes(index.read_bytes()[:20])
    watcher.wait_for_blobs(harness.put_blob(b"lands meanwhile"))  # by then, the store has read the index again
    problem = str(harness.store.problem)
    assert problem.startswith("index.json is not JSON")
    assert f"write it again in {harness.directory}" in problem
    assert watcher.tags() == {f"{NAME}:1": OLD_IMAGE.digest}

    write_layout(harness.directory, {f"{NAME}:1": NEW_IMAGE})
    watcher.wait_for_tags({f"{NAME}:1": NEW_IMAGE.digest})
    gevent.idle()  # let the store finish its listing
    assert harness.store.problem is None


def test_without_an_index_blobs_are_served_but_the_store_does_not_count_as_listed(
    harness: LayoutHarness, watcher: RecordingWatcher
) -> None:
    (harness.directory / "index.json").unlink()
    digest = harness.put_blob(b"blob")

    harness.store.start(watcher)
    watcher.wait_for_blobs(digest)
    assert not harness.store.listed.wait(0)
    assert "index.json" in str(harness.store.problem)

    write_index(harness.directory, {})
    assert harness.store.listed.wait(TIMEOUT_S)


def test_a_pipe_in_place_of_the_index_is_a_problem_and_does_not_block(
    harness: LayoutHarness, watcher: RecordingWatcher
) -> None:
    (harness.directory / "index.json").unlink()
    os.mkfifo(harness.directory / "index.json")
    digest = harness.put_blob(b"blob")

    harness.store.start(watcher)
    watcher.wait_for_blobs(digest)

    assert not harness.store.listed.wait(0)
    assert "not a regular file" in str(harness.store.problem)


def test_a_layout_that_replaces_the_directory_is_served(harness: LayoutHarness, watcher: RecordingWatcher) -> None:
    write_layout(harness.directory, {f"{NAME}:1": OLD_IMAGE})
    _start_and_list(harness, watcher)

    harness.directory.rename(harness.directory.with_name("aside"))
    watcher.wait_for_exactly([])
    assert "not a directory" in str(harness.store.problem)

    write_layout(harness.directory, {f"{NAME}:2": NEW_IMAGE})
    watcher.wait_for_tags({f"{NAME}:2": NEW_IMAGE.digest})


# -- `parse_index`, which gives each name its target, or the reason why it has none --

TARGET = OLD_IMAGE.target
FULL_NAME = "registry.test/app:1"
ENTRY_WITHOUT_DESCRIPTOR = {"annotations": {REF_NAME: FULL_NAME}}


def _entry(name: object, target: Descriptor = TARGET) -> dict[str, object]:
    return as_json(target, annotations={REF_NAME: name})


def _index_json(*entries: object) -> bytes:
    return json.dumps({"manifests": entries}).encode()


@pytest.mark.parametrize(
    "name", ["registry.test/team/app:1", "localhost/app:1", "host:5000/app:1", f"registry.test/app@{TARGET.digest}"]
)
def test_a_full_name_with_a_tag_or_a_digest_is_used_as_it_is(name: str) -> None:
    assert parse_index(_index_json(_entry(name))) == {name: TARGET}


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        pytest.param("1.27", "has no registry, as in", id="only a tag"),
        pytest.param("team/app:1", "has no registry", id="no registry"),
        pytest.param("registry.test/App:1", "not a valid", id="capitals"),
        pytest.param("registry.test/app", "not a valid", id="no tag"),
        pytest.param("not a tag", "has no registry", id="any text"),
    ],
)
def test_an_invalid_name_gets_a_reason_and_hides_no_other(name: str, reason: str) -> None:
    names = parse_index(_index_json(_entry(name), _entry(FULL_NAME)))

    assert names.keys() == {name, FULL_NAME}
    assert reason in str(names[name])
    assert names[FULL_NAME] == TARGET


def test_a_name_with_an_invalid_descriptor_gets_a_reason() -> None:
    assert isinstance(parse_index(_index_json(ENTRY_WITHOUT_DESCRIPTOR))[FULL_NAME], str)


def test_entries_without_a_name_are_ignored() -> None:
    index = _index_json(as_json(TARGET), as_json(TARGET, annotations=None), _entry(name=7), "x", 7)

    assert parse_index(index) == {}


def test_of_two_entries_with_one_name_the_last_counts_as_in_other_tools() -> None:
    index = _index_json(_entry(FULL_NAME, OLD_IMAGE.target), _entry(FULL_NAME, NEW_IMAGE.target))

    assert parse_index(index) == {FULL_NAME: NEW_IMAGE.target}


def test_the_last_entry_counts_also_if_one_of_the_two_is_invalid() -> None:
    invalid_last = parse_index(_index_json(_entry(FULL_NAME), ENTRY_WITHOUT_DESCRIPTOR))
    invalid_first = parse_index(_index_json(ENTRY_WITHOUT_DESCRIPTOR, _entry(FULL_NAME)))

    assert isinstance(invalid_last[FULL_NAME], str)
    assert invalid_first == {FULL_NAME: TARGET}


@pytest.mark.parametrize(
    "content",
    [b"", b'{"manifests": [', b"[]", b"{}", b'{"manifests": {}}', b"[" * 100_000],
    ids=["empty", "truncated", "no object", "no manifests", "the manifests are no list", "nested too deeply"],
)
def test_the_error_for_an_invalid_index_names_the_file(content: bytes) -> None:
    with pytest.raises(MalformedManifest, match=r"index\.json"):
        parse_index(content)
