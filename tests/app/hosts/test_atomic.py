"""Files that are replaced atomically."""

import os
from pathlib import Path

import pytest

from app.hosts.atomic import FileSnapshot, FileSystem


@pytest.fixture
def files() -> FileSystem:
    """The real file system."""
    return FileSystem()


def _snapshot(content: bytes, mode: int = 0o644) -> FileSnapshot:
    return FileSnapshot(content, mode, os.geteuid(), os.getegid())


def test_copy_of_a_file(tmp_path: Path, files: FileSystem) -> None:
    """A snapshot restores content, mode, owner and time."""
    source = tmp_path / "a"
    source.write_bytes(b"x\0y")
    source.chmod(0o640)
    os.utime(source, ns=(1, 1_234_567_890_123_456_789))
    if os.geteuid() == 0:
        os.chown(source, 12, 34)
    taken = files.snapshot(source)
    assert taken is not None
    files.replace(tmp_path / "b", taken)
    assert files.snapshot(tmp_path / "b") == taken


def test_copy_of_a_link(tmp_path: Path, files: FileSystem) -> None:
    """A snapshot of a symbolic link restores the link."""
    (tmp_path / "secret").write_bytes(b"s")
    (tmp_path / "secret").chmod(0o600)
    (tmp_path / "link").symlink_to("secret")
    taken = files.snapshot(tmp_path / "link")
    assert taken is not None
    assert (taken.content, taken.mode, taken.link) == (b"", 0o644, "secret")
    files.replace(tmp_path / "other", taken)
    assert (tmp_path / "other").readlink() == Path("secret")


def test_missing_file_and_directory(tmp_path: Path, files: FileSystem) -> None:
    """A missing file is None, and a directory is an error."""
    (tmp_path / "file").write_bytes(b"")
    assert files.snapshot(tmp_path / "no") is None
    assert files.snapshot(tmp_path / "file" / "below") is None
    with pytest.raises(OSError, match="not a regular file"):
        files.snapshot(tmp_path)


def test_temporary_file_of_a_crash_is_overwritten(tmp_path: Path, files: FileSystem) -> None:
    """A temporary file that a crash left is overwritten. If it is a link, it is not followed."""
    target = tmp_path / "file"
    (tmp_path / "victim").write_bytes(b"untouched")
    files.temporary_path(target).symlink_to("victim")
    files.replace(target, _snapshot(b"new"))
    assert (tmp_path / "victim").read_bytes() == b"untouched"
    assert files.list_names(tmp_path) == ["file", "victim"]


def test_umask_does_not_matter(tmp_path: Path, files: FileSystem) -> None:
    """The mode does not depend on the umask."""
    before = os.umask(0o077)
    try:
        files.replace(tmp_path / "file", _snapshot(b"", 0o644))
    finally:
        os.umask(before)
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o644


def test_create_and_delete_directories(tmp_path: Path, files: FileSystem) -> None:
    """Directories may exist already when they are created, and only empty ones are removed."""
    deep = tmp_path / "a" / "b"
    for _ in range(2):
        files.make_directory(deep, 0o700)
    files.discard_directory(tmp_path / "a")
    assert deep.is_dir()
    for _ in range(2):
        files.discard_directory(deep)
        assert not deep.exists()


def test_deleting_a_missing_file(tmp_path: Path, files: FileSystem) -> None:
    """Removing a missing file is no error."""
    files.discard(tmp_path / "no")
    files.discard(tmp_path / "no" / "below")
    assert files.list_names(tmp_path) == []
