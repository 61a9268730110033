"""Tests for `Downloads`, which finds containerd's running downloads, so that peers can copy a layer while it grows.

containerd calls a download an *ingest*, and gives each a directory with three files: `data` has the bytes so far,
`total` the final size, and `ref` a name such as `k8s.io/1/layer-sha256:…`, which begins with the namespace. The
directory appears before its `ref`, so `add` only notes it, and `identify_new` reads the `ref` later.
"""

import os
import time
from pathlib import Path

import pytest

from app.content.containerd.downloads import MAX_INGESTS, Downloads
from app.content.values import Ingest
from app.oci.key import Digest

DIGEST = Digest.of(b"wanted")
LAYER_REF = f"k8s.io/1/layer-{DIGEST}"


@pytest.fixture
def downloads() -> Downloads:
    return Downloads(namespace="k8s.io")


def _create_ingest(directory: Path, ref: str | None, data: bytes | None = None, total: str | None = None) -> Path:
    directory.mkdir()
    if ref is not None:
        (directory / "ref").write_text(ref)
    if data is not None:
        (directory / "data").write_bytes(data)
    if total is not None:
        (directory / "total").write_text(total)
    return directory


def _polls_until_given_up(downloads: Downloads) -> int:
    """`identify_new` returns the delay until its next call for as long as it still expects a `ref`."""
    polls = 1
    while downloads.identify_new():
        polls += 1
    return polls


# -- downloads that begin while we watch --


@pytest.mark.parametrize(
    ("ref", "is_pull"),
    [
        pytest.param(LAYER_REF, True, id="pull"),
        pytest.param(f"k8s.io/1/prefix-team/app@{DIGEST}", False, id="named"),
        pytest.param(f"k8s.io/1/tar-blobs/sha256/{DIGEST.hex}", False, id="import"),
    ],
)
def test_a_download_is_known_from_the_reading_of_its_ref_until_its_end(
    downloads: Downloads, tmp_path: Path, ref: str, is_pull: bool
) -> None:
    directory = _create_ingest(tmp_path / "a", ref)
    downloads.add(directory)
    assert DIGEST not in downloads

    assert not downloads.identify_new()
    assert DIGEST in downloads
    assert downloads.is_being_pulled(DIGEST) is is_pull

    downloads.remove(directory)
    assert DIGEST not in downloads


def test_a_missing_or_empty_ref_is_polled_until_it_is_written(downloads: Downloads, tmp_path: Path) -> None:
    directory = _create_ingest(tmp_path / "a", ref=None)
    downloads.add(directory)
    assert downloads.identify_new()

    (directory / "ref").touch()  # containerd makes the file before it writes into it
    assert downloads.identify_new()

    (directory / "ref").write_text(LAYER_REF)
    assert not downloads.identify_new()
    assert DIGEST in downloads


def test_a_later_download_without_a_ref_is_polled_for_a_limited_time_too(downloads: Downloads, tmp_path: Path) -> None:
    earlier = _create_ingest(tmp_path / "a", ref=None)
    downloads.add(earlier)
    assert downloads.identify_new()
    (earlier / "ref").write_text(LAYER_REF)
    assert not downloads.identify_new()

    downloads.add(_create_ingest(tmp_path / "b", ref=None))

    assert 2 <= _polls_until_given_up(downloads) <= 50


def test_a_ref_that_comes_after_the_last_poll_is_still_found_by_a_search(downloads: Downloads, tmp_path: Path) -> None:
    directory = _create_ingest(tmp_path / "a", ref=None)
    downloads.add(directory)
    assert 2 <= _polls_until_given_up(downloads) <= 50

    (directory / "ref").write_text(LAYER_REF)
    (directory / "data").touch()

    assert downloads.find(DIGEST) == Ingest(DIGEST, str(directory / "data"), offset=0, total=None)
    assert downloads.is_being_pulled(DIGEST)


@pytest.mark.parametrize(
    "ref",
    [
        pytest.param(f"k8s.iox/1/layer-{DIGEST}", id="a namespace that begins like ours"),
        pytest.param("k8s.io/1/tar-import", id="no digest"),
        pytest.param(f"{LAYER_REF}0", id="a digit too many"),
        # An image's annotation can put any text into the ref, and we read only the first 4 KiB.
        pytest.param(f"k8s.io/1/layer-{'n' * 5_000}@{DIGEST}", id="very long"),
        pytest.param(f"k8s.io/1/layer-{'é' * 5_000}@{DIGEST}", id="cut in a character"),
    ],
)
def test_an_unusable_ref_is_ignored_and_not_read_again(downloads: Downloads, tmp_path: Path, ref: str) -> None:
    """Otherwise each search could read thousands of such files again."""
    downloads.add(_create_ingest(tmp_path / "a", ref))

    assert downloads.identify_new() is None
    assert downloads.digests() == []


def test_a_download_that_ends_before_its_ref_is_read_is_ignored(downloads: Downloads, tmp_path: Path) -> None:
    directory = _create_ingest(tmp_path / "a", LAYER_REF)
    downloads.add(directory)

    downloads.remove(directory)

    assert not downloads.identify_new()
    assert DIGEST not in downloads


def test_a_digest_is_unshared_while_only_another_namespace_downloads_it(downloads: Downloads, tmp_path: Path) -> None:
    theirs = _create_ingest(tmp_path / "a", f"default/1/layer-{DIGEST}")
    ours = _create_ingest(tmp_path / "b", LAYER_REF)
    downloads.add(theirs)
    downloads.add(ours)
    downloads.identify_new()
    assert not downloads.is_unshared(DIGEST)

    downloads.remove(ours)
    assert downloads.is_unshared(DIGEST)

    downloads.remove(theirs)
    assert not downloads.is_unshared(DIGEST)


def test_forget_all_drops_known_and_unidentified_downloads(downloads: Downloads, tmp_path: Path) -> None:
    downloads.add(_create_ingest(tmp_path / "a", LAYER_REF))
    downloads.identify_new()
    downloads.add(_create_ingest(tmp_path / "b", ref=None))

    downloads.forget_all()

    assert not downloads.identify_new()
    assert DIGEST not in downloads


def test_a_full_table_evicts_the_oldest_downloads_without_progress(downloads: Downloads, tmp_path: Path) -> None:
    """A tenant's image with thousands of layers must hide neither a running download nor a new one."""
    downloads.add(_create_ingest(tmp_path / "running", LAYER_REF, data=bytes(2 << 20)))
    idle_digests = [Digest.of(b"%d" % number) for number in range(MAX_INGESTS + 10)]

    for digest in idle_digests:
        downloads.add(_create_ingest(tmp_path / digest.hex, f"k8s.io/2/layer-{digest}"))
        downloads.identify_new()

    assert downloads.digests() == [DIGEST, *idle_digests[-(MAX_INGESTS - 1) :]]


# -- downloads that a scan of the directory finds --


def _scan_and_find(ingests_directory: Path) -> Ingest | None:
    downloads = Downloads(namespace="k8s.io")
    downloads.scan(ingests_directory, containerd_started_at=0.0)
    downloads.identify_new()
    return downloads.find(DIGEST)


def test_of_several_downloads_of_a_digest_the_one_with_most_bytes_is_found(tmp_path: Path) -> None:
    first = _create_ingest(tmp_path / "a", f"k8s.io/1/config-{DIGEST}", data=b"abc", total="10")
    assert _scan_and_find(tmp_path) == Ingest(DIGEST, str(first / "data"), offset=3, total=10)

    second = _create_ingest(tmp_path / "b", f"k8s.io/2/prefix-registry.test/x@{DIGEST}", data=b"abcd", total="ten")
    assert _scan_and_find(tmp_path) == Ingest(DIGEST, str(second / "data"), offset=4, total=None)


@pytest.mark.parametrize("kind", ["config-", "unknown-", "layer-name@", "layer-name/1/layer-"])
def test_the_download_of_a_layer_is_preferred_to_a_larger_one_of_another_kind(tmp_path: Path, kind: str) -> None:
    """A tenant's image can list another's layer under a second `ref`, with any bytes and any size."""
    _create_ingest(tmp_path / "hostile", f"k8s.io/1/{kind}{DIGEST}", data=b"wrong bytes", total="99")
    real = _create_ingest(tmp_path / "real", f"k8s.io/2/layer-{DIGEST}", data=b"wan", total="6")

    assert _scan_and_find(tmp_path) == Ingest(DIGEST, str(real / "data"), offset=3, total=6)


def test_foreign_incomplete_and_unreadable_downloads_are_not_found(tmp_path: Path) -> None:
    _create_ingest(tmp_path / "other-namespace", f"other/1/layer-{DIGEST}", data=b"abc")
    _create_ingest(tmp_path / "other-digest", f"k8s.io/1/layer-{Digest.of(b'x')}", data=b"abc")
    _create_ingest(tmp_path / "no-data", LAYER_REF)
    _create_ingest(tmp_path / "not-utf8", ref=None, data=b"abc")
    (tmp_path / "not-utf8/ref").write_bytes(b"\xff\xfe")
    (tmp_path / "a-file").write_bytes(b"not a directory")

    assert _scan_and_find(tmp_path) is None


def test_a_missing_directory_has_no_downloads(tmp_path: Path) -> None:
    assert _scan_and_find(tmp_path / "nowhere") is None


@pytest.mark.parametrize(
    ("age_s", "is_shared"),
    [
        pytest.param(10, True, id="since containerd's start"),
        pytest.param(1000, False, id="from before containerd's start"),
        pytest.param(-1000, False, id="from the future"),
    ],
)
def test_a_download_of_an_earlier_containerd_is_not_shared_until_it_begins_anew(
    downloads: Downloads, tmp_path: Path, age_s: float, is_shared: bool
) -> None:
    """If the machine has lost power in between, the file can have holes."""
    now = time.time()
    directory = _create_ingest(tmp_path / "a", LAYER_REF, data=b"abc")
    os.utime(directory / "ref", (now - age_s, now - age_s))

    downloads.scan(tmp_path, containerd_started_at=now - 100)
    downloads.identify_new()
    assert (downloads.find(DIGEST) is not None) == is_shared
    assert downloads.is_unshared(DIGEST) != is_shared

    downloads.remove(directory)
    downloads.add(directory)
    downloads.identify_new()
    assert downloads.find(DIGEST) is not None
