"""Tests for `BlobFiles`, which reads blobs from a directory with the files `blobs/ALGORITHM/HEX`."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from app.content.blob import BlobFiles, is_wrongly_empty
from app.content.values import NotFound, StoreUnavailable
from app.oci.key import Digest
from lab.images import write_blob


@pytest.fixture
def files(tmp_path: Path) -> BlobFiles:
    return BlobFiles(tmp_path)


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
def test_a_blob_is_found_by_its_digest_and_can_be_read_from_any_offset(files: BlobFiles, algorithm: str) -> None:
    digest = write_blob(files.root, b"0123456789", algorithm)
    assert files.size(digest) == 10
    assert files.holds(digest, size=10)

    blob = files.open(digest, size=10)

    assert blob.size == 10
    assert blob.pread(3, offset=4) == b"456"
    assert blob.pread(99, offset=8) == b"89"
    assert blob.pread(1, offset=10) == b""
    assert blob.pread(1, offset=11) == b""
    assert os.pread(blob.fileno(), 10, 0) == b"0123456789"
    blob.close()


def test_a_closed_blob_can_not_be_used(files: BlobFiles) -> None:
    """Another file may have got the number of its descriptor by now."""
    blob = files.open(write_blob(files.root, b"x"), 1)

    blob.close()
    blob.close()  # a second call is allowed
    with pytest.raises(ValueError, match="closed"):
        blob.fileno()
    with pytest.raises(ValueError, match="closed"):
        blob.pread(1, 0)


def test_an_open_blob_stays_readable_after_its_file_is_deleted(files: BlobFiles) -> None:
    digest = write_blob(files.root, b"still here")
    blob = files.open(digest, size=10)

    (files.directory("sha256") / digest.hex).unlink()

    assert blob.pread(10, offset=0) == b"still here"
    blob.close()
    assert files.size(digest) is None
    with pytest.raises(NotFound):
        files.open(digest, size=10)


def test_bytes_that_are_appended_to_an_open_file_are_not_read(files: BlobFiles) -> None:
    digest = write_blob(files.root, b"abc")
    blob = files.open(digest, size=3)

    with (files.directory("sha256") / digest.hex).open("ab") as file:
        file.write(b"def")

    assert blob.pread(100, offset=0) == b"abc"
    blob.close()


def test_a_file_of_another_size_is_not_opened(files: BlobFiles) -> None:
    digest = write_blob(files.root, b"abc")

    assert not files.holds(digest, size=4)
    with pytest.raises(NotFound, match="3 bytes"):
        files.open(digest, size=4)


@pytest.mark.parametrize("create", [os.mkdir, os.mkfifo], ids=["a directory", "a pipe, which must not block"])
def test_only_a_regular_file_is_a_blob(files: BlobFiles, create: Callable[[Path], None]) -> None:
    digest = Digest.of(b"anything")
    files.directory("sha256").mkdir(parents=True)
    create(files.directory("sha256") / digest.hex)

    assert files.size(digest) is None
    with pytest.raises(NotFound):
        files.open(digest, size=0)
    assert list(files.scan()) == []


def test_a_file_that_can_not_be_opened_does_not_count_as_missing(files: BlobFiles) -> None:
    digest = Digest.of(b"anything")
    files.directory("sha256").mkdir(parents=True)
    (files.directory("sha256") / digest.hex).symlink_to(digest.hex)  # even root can't open a link to itself

    with pytest.raises(StoreUnavailable, match=digest.hex):
        files.open(digest, size=1)


def test_read_returns_the_bytes_up_to_a_limit_or_none(files: BlobFiles) -> None:
    digest = write_blob(files.root, b"0123456789")

    assert files.read(digest, limit=4) == b"0123"
    assert files.read(digest, limit=100) == b"0123456789"
    assert files.read(Digest.of(b"nowhere"), limit=4) is None


def test_a_scan_gives_the_size_of_each_file_whose_name_is_a_digest(files: BlobFiles) -> None:
    sha256 = write_blob(files.root, b"a")
    sha512 = write_blob(files.root, b"bb", "sha512")
    for other_name in ("temporary", "A" * 64, "0" * 63, ".hidden"):
        (files.directory("sha256") / other_name).write_bytes(b"x")

    assert dict(files.scan()) == {sha256: 1, sha512: 2}


def test_a_scan_takes_a_missing_directory_for_empty(tmp_path: Path) -> None:
    assert list(BlobFiles(tmp_path / "absent").scan()) == []


def test_a_scan_fails_if_a_directory_can_not_be_listed(files: BlobFiles) -> None:
    (files.root / "blobs").mkdir()
    (files.root / "blobs/sha256").write_bytes(b"a file where a directory should be")

    with pytest.raises(StoreUnavailable, match="can't list"):
        list(files.scan())


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
def test_only_the_digest_of_empty_content_may_have_an_empty_file(algorithm: str) -> None:
    assert not is_wrongly_empty(Digest.of(b"", algorithm), size=0)
    assert is_wrongly_empty(Digest.of(b"x", algorithm), size=0)
    assert not is_wrongly_empty(Digest.of(b"x", algorithm), size=1)
