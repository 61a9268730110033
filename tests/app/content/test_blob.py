"""Tests for blob files: their sizes, reading them, and other files in their place."""

import os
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
def test_read(files: BlobFiles, algorithm: str) -> None:
    """A file is found by its digest. It can be read from any offset, and has a file descriptor."""
    digest = write_blob(files.root, b"0123456789", algorithm)
    assert files.size(digest) == 10
    assert files.holds(digest, 10)
    blob = files.open(digest, 10)
    assert (blob.size, blob.pread(3, 4), blob.pread(99, 8), blob.pread(1, 10), blob.pread(1, 11)) == (
        10,
        b"456",
        b"89",
        b"",
        b"",
    )
    assert os.pread(blob.fileno(), 10, 0) == b"0123456789"
    blob.close()


def test_closed(files: BlobFiles) -> None:
    """A closed blob returns no descriptor, since another file may have the number by now. Closing twice is allowed."""
    blob = files.open(write_blob(files.root, b"x"), 1)
    blob.close()
    blob.close()
    with pytest.raises(ValueError, match="closed"):
        blob.fileno()
    with pytest.raises(ValueError, match="closed"):
        blob.pread(1, 0)


def test_deleted_while_open(files: BlobFiles) -> None:
    """An open blob can be read after its file was deleted."""
    digest = write_blob(files.root, b"still here")
    blob = files.open(digest, 10)
    (files.directory("sha256") / digest.hex).unlink()
    assert blob.pread(10, 0) == b"still here"
    blob.close()
    assert files.size(digest) is None
    with pytest.raises(NotFound):
        files.open(digest, 10)


def test_grown_while_open(files: BlobFiles) -> None:
    """Bytes that are appended to an open file are not part of the content."""
    digest = write_blob(files.root, b"abc")
    blob = files.open(digest, 3)
    with (files.directory("sha256") / digest.hex).open("ab") as file:
        file.write(b"def")
    assert blob.pread(100, 0) == b"abc"
    blob.close()


def test_wrong_size(files: BlobFiles) -> None:
    """A file with another size than expected is not opened."""
    digest = write_blob(files.root, b"abc")
    assert not files.holds(digest, 4)
    with pytest.raises(NotFound, match="3 bytes"):
        files.open(digest, 4)


def test_directory_and_pipe(files: BlobFiles) -> None:
    """A directory or a pipe is not opened as content, and does not block."""
    directory, pipe = Digest.of(b"directory"), Digest.of(b"pipe")
    (files.directory("sha256") / directory.hex).mkdir(parents=True)
    os.mkfifo(files.directory("sha256") / pipe.hex)
    for digest in (directory, pipe):
        assert files.size(digest) is None
        with pytest.raises(NotFound):
            files.open(digest, 0)
    assert list(files.scan()) == []


def test_unreadable(files: BlobFiles) -> None:
    """If a file exists but can't be opened, the error is not `NotFound`."""
    digest = Digest.of(b"loop")
    files.directory("sha256").mkdir(parents=True)
    (files.directory("sha256") / digest.hex).symlink_to(digest.hex)
    with pytest.raises(StoreUnavailable, match=digest.hex):
        files.open(digest, 1)


def test_bounded_read(files: BlobFiles) -> None:
    """`read` returns at most `limit` bytes, and None for missing content."""
    digest = write_blob(files.root, b"0123456789")
    assert files.read(digest, 4) == b"0123"
    assert files.read(digest, 100) == b"0123456789"
    assert files.read(Digest.of(b"nowhere"), 4) is None


def test_scan(files: BlobFiles) -> None:
    """Listing a directory returns the files whose names are digests, for all algorithms."""
    expected = {write_blob(files.root, b"a"): 1, write_blob(files.root, b"bb", "sha512"): 2}
    for name in ("temporary", "A" * 64, "0" * 63, ".hidden"):
        (files.directory("sha256") / name).write_bytes(b"x")
    assert dict(files.scan()) == expected


def test_scan_of_missing_directories(tmp_path: Path) -> None:
    """A missing directory counts as empty. One that can't be read is an error."""
    files = BlobFiles(tmp_path / "absent")
    assert list(files.scan()) == []
    (tmp_path / "absent/blobs").mkdir(parents=True)
    (tmp_path / "absent/blobs/sha256").write_bytes(b"a file where a directory should be")
    with pytest.raises(StoreUnavailable, match="can't list"):
        list(files.scan())


@pytest.mark.parametrize("algorithm", ["sha256", "sha512"])
def test_hollow(algorithm: str) -> None:
    """An empty file is only valid for the digest of empty content."""
    assert not is_wrongly_empty(Digest.of(b"", algorithm), 0)
    assert is_wrongly_empty(Digest.of(b"x", algorithm), 0)
    assert not is_wrongly_empty(Digest.of(b"x", algorithm), 1)
