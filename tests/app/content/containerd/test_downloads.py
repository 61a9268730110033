"""Tests for finding containerd's running downloads, with directories like those of containerd."""

import os
import time
from pathlib import Path

import pytest

from app.content.containerd.downloads import MAX_INGESTS, Downloads
from app.content.values import Ingest
from app.oci.key import Digest

DIGEST = Digest.of(b"wanted")


def _begin(downloads: Downloads, directory: Path, ref: str | None) -> Path:
    directory.mkdir()
    if ref is not None:
        (directory / "ref").write_text(ref)
    downloads.add(directory)
    return directory


@pytest.mark.parametrize(
    "ref",
    [f"layer-{DIGEST}", f"prefix-team/app@{DIGEST}", f"tar-blobs/sha256/{DIGEST.hex}"],
    ids=["pull", "named", "import"],
)
def test_from_begin_to_end(tmp_path: Path, ref: str) -> None:
    """A download is known from the moment when its `ref` file was read until its directory is deleted."""
    downloads = Downloads("k8s.io")
    directory = _begin(downloads, tmp_path / "a", f"k8s.io/1/{ref}")
    assert DIGEST not in downloads
    assert not downloads.identify_new()
    assert DIGEST in downloads
    assert downloads.is_being_pulled(DIGEST) is ref.startswith("layer-")
    downloads.remove(directory)
    assert DIGEST not in downloads


def test_ref_file_is_written_later(tmp_path: Path) -> None:
    """If the `ref` file is still empty, it is read again a few times."""
    downloads = Downloads("k8s.io")
    directory = _begin(downloads, tmp_path / "a", None)
    assert downloads.identify_new()
    (directory / "ref").touch()  # containerd makes the file before it writes into it
    assert downloads.identify_new()
    (directory / "ref").write_text(f"k8s.io/1/layer-{DIGEST}")
    assert not downloads.identify_new()
    assert DIGEST in downloads
    _begin(downloads, tmp_path / "b", None)
    looks = 1
    while downloads.identify_new():
        looks += 1
    assert 2 <= looks <= 50


def test_ref_file_is_written_much_later(tmp_path: Path) -> None:
    """If containerd stands still before it writes the `ref` file, a search still finds the download."""
    downloads = Downloads("k8s.io")
    directory = _begin(downloads, tmp_path / "a", None)
    while downloads.identify_new():
        pass
    (directory / "ref").write_text(f"k8s.io/1/layer-{DIGEST}")
    (directory / "data").touch()
    assert downloads.find(DIGEST) == Ingest(DIGEST, str(directory / "data"), 0, None)
    assert downloads.is_being_pulled(DIGEST)


def test_other_downloads_are_ignored(tmp_path: Path) -> None:
    """Downloads of another namespace and downloads without a digest are ignored."""
    downloads = Downloads("k8s.io")
    _begin(downloads, tmp_path / "a", f"k8s.iox/1/layer-{DIGEST}")
    _begin(downloads, tmp_path / "b", "k8s.io/1/tar-import")
    _begin(downloads, tmp_path / "c", f"k8s.io/1/layer-{DIGEST}0")
    downloads.remove(_begin(downloads, tmp_path / "d", f"k8s.io/1/layer-{DIGEST}"))
    assert not downloads.identify_new()
    assert DIGEST not in downloads


def test_other_namespace(tmp_path: Path) -> None:
    """A download counts as that of another namespace until it ends, unless this namespace downloads the digest too."""
    downloads = Downloads("k8s.io")
    other = _begin(downloads, tmp_path / "a", f"default/1/layer-{DIGEST}")
    own = _begin(downloads, tmp_path / "b", f"k8s.io/2/layer-{DIGEST}")
    downloads.identify_new()
    assert not downloads.is_unshared(DIGEST)
    downloads.remove(own)
    assert downloads.is_unshared(DIGEST)
    downloads.remove(other)
    assert not downloads.is_unshared(DIGEST)


def test_forget(tmp_path: Path) -> None:
    """If some notifications may be lost, all known downloads are forgotten."""
    downloads = Downloads("k8s.io")
    _begin(downloads, tmp_path / "a", f"k8s.io/1/layer-{DIGEST}")
    downloads.identify_new()
    _begin(downloads, tmp_path / "b", None)
    downloads.forget_all()
    assert not downloads.identify_new()
    assert DIGEST not in downloads


def test_idle_downloads_make_way(tmp_path: Path) -> None:
    """A tenant's downloads without bytes hide neither a running download nor a new one."""
    downloads, digests = Downloads("k8s.io"), [Digest.of(b"%d" % number) for number in range(MAX_INGESTS + 10)]
    downloads.add(_write(tmp_path, "a", f"k8s.io/1/layer-{DIGEST}", bytes(2 << 20)))
    for digest in digests:
        _begin(downloads, tmp_path / digest.hex, f"k8s.io/2/layer-{digest}")
        downloads.identify_new()
    assert downloads.digests() == [DIGEST, *digests[11:]]


def _write(parent: Path, name: str, ref: str | bytes, data: bytes | None, total: str | None = None) -> Path:
    path = parent / name
    path.mkdir(parents=True)
    (path / "ref").write_bytes(ref.encode() if isinstance(ref, str) else ref)
    if data is not None:
        (path / "data").write_bytes(data)
    if total is not None:
        (path / "total").write_text(total)
    return path


def _found(ingests: Path) -> Ingest | None:
    downloads = Downloads("k8s.io")
    downloads.scan(ingests, 0.0)
    downloads.identify_new()
    return downloads.find(DIGEST)


def test_found(tmp_path: Path) -> None:
    """A running download is found by the digest in its `ref`. If there are several, the largest one is used."""
    path = _write(tmp_path, "a", f"k8s.io/1/config-{DIGEST}", b"abc", "10")
    assert _found(tmp_path) == Ingest(DIGEST, str(path / "data"), 3, 10)
    path = _write(tmp_path, "b", f"k8s.io/2/prefix-registry.test/x@{DIGEST}", b"abcd", "ten")
    assert _found(tmp_path) == Ingest(DIGEST, str(path / "data"), 4, None)


@pytest.mark.parametrize(("age_s", "is_shared"), [(10, True), (1000, False), (-1000, False)])
def test_download_of_an_earlier_containerd(tmp_path: Path, age_s: float, is_shared: bool) -> None:
    """A download is not shared if it began before containerd's start, or in the future. The next one is shared."""
    downloads, now, ref = Downloads("k8s.io"), time.time(), f"k8s.io/1/layer-{DIGEST}"
    path = _write(tmp_path, "a", ref, b"abc")
    os.utime(path / "ref", (now - age_s, now - age_s))
    downloads.scan(tmp_path, now - 100)
    downloads.identify_new()
    assert (downloads.find(DIGEST) is not None, downloads.is_unshared(DIGEST)) == (is_shared, not is_shared)
    downloads.remove(path)
    downloads.add(path)
    downloads.identify_new()
    assert downloads.find(DIGEST) is not None


def test_not_found(tmp_path: Path) -> None:
    """Downloads of another namespace or digest, and incomplete or unreadable directories, are not found."""
    _write(tmp_path, "a", f"other/1/layer-{DIGEST}", b"abc")
    _write(tmp_path, "b", f"k8s.io/1/layer-{Digest.of(b'x')}", b"abc")
    _write(tmp_path, "c", f"k8s.io/1/layer-{DIGEST}", None)
    _write(tmp_path, "d", b"\xff\xfe", b"abc")
    (tmp_path / "e").write_bytes(b"not a directory")
    assert _found(tmp_path) is None
    assert _found(tmp_path / "nowhere") is None


@pytest.mark.parametrize("kind", ["config-", "unknown-", "layer-name@", "layer-name/1/layer-"])
def test_a_tenants_download_of_the_same_digest(tmp_path: Path, kind: str) -> None:
    """An image can list another's layer under a second `ref`. Neither its bytes nor its size count for the layer."""
    _write(tmp_path, "a", f"k8s.io/1/{kind}{DIGEST}", b"wrong bytes", "99")
    path = _write(tmp_path, "b", f"k8s.io/2/layer-{DIGEST}", b"wan", "6")
    assert _found(tmp_path) == Ingest(DIGEST, str(path / "data"), 3, 6)


@pytest.mark.parametrize("name", ["n" * 5_000, "é" * 5_000], ids=["long", "cut in a character"])
def test_a_ref_with_an_annotation(tmp_path: Path, name: str) -> None:
    """It is read once. Otherwise each search would read thousands of them again."""
    downloads = Downloads("k8s.io")
    _begin(downloads, tmp_path / "a", f"k8s.io/1/layer-{name}@{DIGEST}")
    assert (downloads.identify_new(), downloads.digests()) == (None, [])
