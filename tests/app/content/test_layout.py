"""Tests for the layout store on a real directory, and for the names in index.json."""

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


def _started(store: LayoutStore, watcher: RecordingWatcher) -> LayoutStore:
    store.start(watcher)
    assert store.listed.wait(TIMEOUT_S)
    return store


def test_path_is_no_directory(tmp_path: Path, watcher: RecordingWatcher) -> None:
    """If the path is not a directory, the error contains it and the option to set."""
    with pytest.raises(StoreUnavailable, match="--layout-path"):
        LayoutStore(tmp_path / "absent", metrics=Metrics()).start(watcher)


def test_directory_is_no_layout(tmp_path: Path, watcher: RecordingWatcher) -> None:
    """If the directory is not a layout, the error explains how to create one."""
    with pytest.raises(StoreUnavailable, match=r"no file oci-layout.*skopeo"):
        LayoutStore(tmp_path, metrics=Metrics()).start(watcher)


def test_bare_tags(tmp_path: Path, watcher: RecordingWatcher) -> None:
    """Images with only a tag are skipped. Their content is served by digest."""
    image = build_image()
    write_layout(tmp_path, {"1.27": image})
    store = _started(LayoutStore(tmp_path, metrics=Metrics()), watcher)
    assert store.inventory.images() == []
    assert len(store.inventory.skipped) == 1
    assert store.contents.keys() == image.blobs.keys()
    store.stop()


def test_sha512(harness: LayoutHarness, watcher: RecordingWatcher) -> None:
    """Content with SHA-512 digests is served too."""
    _started(harness.store, watcher)
    digest = write_blob(harness.directory, b"long hash", "sha512")
    watcher.wait(lambda: digest in watcher.digests())
    blob = harness.store.open(digest)
    assert blob.pread(100, 0) == b"long hash"
    blob.close()


def test_hollow_blob(harness: LayoutHarness, watcher: RecordingWatcher) -> None:
    """An empty file is not served until it has its content."""
    digest = Digest.of(b"late")
    path = harness.directory / "blobs/sha256" / digest.hex
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    _started(harness.store, watcher)
    assert digest not in harness.store.contents
    path.write_bytes(b"late")
    watcher.wait(lambda: digest in watcher.digests())


def test_changed_file(harness: LayoutHarness, watcher: RecordingWatcher) -> None:
    """If the size of a file has changed since it was listed, it is not opened."""
    digest = harness.put_blob(b"whole")
    _started(harness.store, watcher)
    (harness.directory / "blobs/sha256" / digest.hex).write_bytes(b"half")
    with pytest.raises(NotFound):
        harness.store.open(digest)


def test_half_written_index(harness: LayoutHarness, watcher: RecordingWatcher) -> None:
    """While index.json is incomplete, the old names stay valid and the problem is reported."""
    old, new = build_image([b"old"]), build_image([b"new"])
    write_layout(harness.directory, {f"{NAME}:1": old})
    _started(harness.store, watcher)
    index = harness.directory / "index.json"
    index.write_bytes(index.read_bytes()[:20])
    marker = harness.put_blob(b"lands meanwhile")
    watcher.wait(lambda: marker in watcher.digests())
    problem = str(harness.store.problem)
    assert problem.startswith("index.json is not JSON")
    assert f"write it again in {harness.directory}" in problem
    assert watcher.tags() == {f"{NAME}:1": old.digest}
    write_layout(harness.directory, {f"{NAME}:1": new})
    watcher.wait(lambda: watcher.tags() == {f"{NAME}:1": new.digest})
    gevent.idle()
    assert harness.store.problem is None


def test_index_absent(harness: LayoutHarness, watcher: RecordingWatcher) -> None:
    """A layout without index.json serves its blobs, and reports what is missing."""
    (harness.directory / "index.json").unlink()
    digest = harness.put_blob(b"blob")
    harness.store.start(watcher)
    watcher.wait(lambda: digest in watcher.digests())
    assert not harness.store.listed.wait(0)
    assert "index.json" in str(harness.store.problem)
    write_index(harness.directory, {})
    assert harness.store.listed.wait(TIMEOUT_S)


def test_index_is_a_pipe(harness: LayoutHarness, watcher: RecordingWatcher) -> None:
    """If index.json is a pipe, this is reported, and the process does not block."""
    (harness.directory / "index.json").unlink()
    os.mkfifo(harness.directory / "index.json")
    digest = harness.put_blob(b"blob")
    harness.store.start(watcher)
    watcher.wait(lambda: digest in watcher.digests())
    assert not harness.store.listed.wait(0)
    assert "not a regular file" in str(harness.store.problem)


def test_layout_replaced(harness: LayoutHarness, watcher: RecordingWatcher) -> None:
    """If the layout directory is replaced, the store uses the new one."""
    old, new = build_image([b"old"]), build_image([b"new"])
    write_layout(harness.directory, {f"{NAME}:1": old})
    _started(harness.store, watcher)
    harness.directory.rename(harness.directory.with_name("aside"))
    watcher.wait(lambda: not watcher.digests())
    assert "not a directory" in str(harness.store.problem)
    write_layout(harness.directory, {f"{NAME}:2": new})
    watcher.wait(lambda: watcher.tags() == {f"{NAME}:2": new.digest})


def test_metrics(harness: LayoutHarness, watcher: RecordingWatcher) -> None:
    """The metrics count listings and skipped names."""
    write_layout(harness.directory, {"bare": build_image()})
    _started(harness.store, watcher)
    registry = harness.metrics.registry
    assert registry.get_sample_value("rykte_store_listings_total", {"result": "ok"}) >= 1
    assert registry.get_sample_value("rykte_store_skipped_images") == 1


TARGET = build_image().target


def _index(*ref_names: object, **more: object) -> bytes:
    entries = [as_json(TARGET, annotations={REF_NAME: name}) for name in ref_names]
    return json.dumps({"schemaVersion": 2, "manifests": entries, **more}).encode()


@pytest.mark.parametrize(
    "name", ["registry.test/team/app:1", "localhost/app:1", "host:5000/app:1", f"registry.test/app@{TARGET.digest}"]
)
def test_full_names(name: str) -> None:
    """A full name is used as it is, with a tag or a digest."""
    assert parse_index(_index(name)) == {name: TARGET}


@pytest.mark.parametrize(
    ("ref_name", "reason"),
    [
        ("1.27", "has no registry, as in"),
        ("team/app:1", "has no registry"),
        ("registry.test/App:1", "not a valid"),
        ("registry.test/app", "not a valid"),
        ("not a tag", "has no registry"),
    ],
)
def test_invalid_names(ref_name: str, reason: str) -> None:
    """An invalid name is refused with a reason, and the other names are still valid."""
    names = parse_index(_index(ref_name, "registry.test/good:1"))
    assert names.keys() == {ref_name, "registry.test/good:1"}
    assert names["registry.test/good:1"] == TARGET
    assert reason in str(names[ref_name])


def test_last_counts() -> None:
    """If a name occurs twice in index.json, the last entry is used, as other tools do."""
    other = build_image([b"other"]).target
    index = json.loads(_index("registry.test/app:1"))
    index["manifests"].append(as_json(other, annotations={REF_NAME: "registry.test/app:1"}))
    assert parse_index(json.dumps(index).encode()) == {"registry.test/app:1": other}


def test_entries_without_a_name() -> None:
    """Entries without an image name are skipped, and cause no error."""
    entries = [as_json(TARGET), as_json(TARGET, annotations=None), as_json(TARGET, annotations={REF_NAME: 7}), "x", 7]
    assert parse_index(json.dumps({"manifests": entries}).encode()) == {}


def test_malformed_entry() -> None:
    """If an entry has a name but an invalid descriptor, the result has an error text instead of a target."""
    index = json.dumps({"manifests": [{"annotations": {REF_NAME: "registry.test/app:1"}}]}).encode()
    assert isinstance(parse_index(index)["registry.test/app:1"], str)


@pytest.mark.parametrize("content", [b"", b'{"manifests": [', b"[]", b"{}", b'{"manifests": {}}', b"[" * 100_000])
def test_invalid_index(content: bytes) -> None:
    """If index.json is incomplete or has another format, an error is raised."""
    with pytest.raises(MalformedManifest, match=r"index\.json"):
        parse_index(content)


def test_last_counts_also_if_it_is_invalid() -> None:
    """If a name occurs twice and the last entry is invalid, the name is refused."""
    broken = {"annotations": {REF_NAME: "registry.test/app:1"}}
    good = as_json(TARGET, annotations={REF_NAME: "registry.test/app:1"})
    refused = parse_index(json.dumps({"manifests": [good, broken]}).encode())
    assert isinstance(refused["registry.test/app:1"], str)
    usable = parse_index(json.dumps({"manifests": [broken, good]}).encode())
    assert usable == {"registry.test/app:1": TARGET}
