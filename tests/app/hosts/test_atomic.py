"""Tests for `FileSystem`, which takes snapshots of files, and replaces a file by a snapshot in one step."""

import os
import stat
from pathlib import Path

import pytest

from app.hosts.atomic import FileSnapshot, FileSystem


@pytest.fixture
def file_system() -> FileSystem:
    return FileSystem()


def test_a_snapshot_restores_content_mode_owner_and_time(tmp_path: Path, file_system: FileSystem) -> None:
    original = tmp_path / "original"
    original.write_bytes(b"x\0y")
    original.chmod(0o640)
    os.utime(original, ns=(1, 1_234_567_890_123_456_789))
    if os.geteuid() == 0:  # only root may give a file away
        os.chown(original, uid=12, gid=34)
    snapshot = file_system.snapshot(original)
    assert snapshot is not None

    file_system.replace(tmp_path / "copy", snapshot)

    assert file_system.snapshot(tmp_path / "copy") == snapshot


def test_a_snapshot_of_a_link_restores_the_link_and_has_nothing_of_its_target(
    tmp_path: Path, file_system: FileSystem
) -> None:
    (tmp_path / "secret").write_bytes(b"s")
    (tmp_path / "secret").chmod(0o600)
    (tmp_path / "link").symlink_to("secret")

    snapshot = file_system.snapshot(tmp_path / "link")
    assert snapshot is not None
    file_system.replace(tmp_path / "copy", snapshot)

    assert snapshot.content == b""
    assert snapshot.mode == 0o644
    assert snapshot.link == "secret"
    assert (tmp_path / "copy").readlink() == Path("secret")


def test_a_missing_file_has_no_snapshot(tmp_path: Path, file_system: FileSystem) -> None:
    (tmp_path / "not-a-directory").touch()

    assert file_system.snapshot(tmp_path / "missing") is None
    assert file_system.snapshot(tmp_path / "not-a-directory" / "below") is None


def test_a_snapshot_of_a_directory_is_an_error(tmp_path: Path, file_system: FileSystem) -> None:
    with pytest.raises(OSError, match="not a regular file"):
        file_system.snapshot(tmp_path)


def test_a_leftover_temporary_file_is_replaced_and_not_followed(tmp_path: Path, file_system: FileSystem) -> None:
    """A crash can leave the temporary file behind, and an attacker can put a link in its place."""
    target = tmp_path / "file"
    (tmp_path / "victim").write_bytes(b"untouched")
    file_system.temporary_path(target).symlink_to("victim")

    file_system.replace(target, FileSnapshot.owned_by_us(b"new", 0o644))

    assert (tmp_path / "victim").read_bytes() == b"untouched"
    assert file_system.list_names(tmp_path) == ["file", "victim"]


def test_the_mode_does_not_depend_on_the_umask(tmp_path: Path, file_system: FileSystem) -> None:
    previous_umask = os.umask(0o077)
    try:
        file_system.replace(tmp_path / "file", FileSnapshot.owned_by_us(b"", 0o644))
    finally:
        os.umask(previous_umask)

    assert stat.S_IMODE((tmp_path / "file").stat().st_mode) == 0o644


def test_making_a_directory_twice_is_no_error(tmp_path: Path, file_system: FileSystem) -> None:
    directory = tmp_path / "parent" / "child"

    file_system.make_directory(directory, 0o700)
    file_system.make_directory(directory, 0o700)

    assert directory.is_dir()


def test_a_directory_that_is_not_empty_is_not_discarded(tmp_path: Path, file_system: FileSystem) -> None:
    (tmp_path / "parent" / "child").mkdir(parents=True)

    file_system.discard_directory(tmp_path / "parent")

    assert (tmp_path / "parent" / "child").is_dir()


def test_discarding_an_empty_directory_twice_is_no_error(tmp_path: Path, file_system: FileSystem) -> None:
    directory = tmp_path / "empty"
    directory.mkdir()

    file_system.discard_directory(directory)
    assert not directory.exists()

    file_system.discard_directory(directory)
    assert not directory.exists()


def test_discarding_a_missing_file_is_no_error(tmp_path: Path, file_system: FileSystem) -> None:
    file_system.discard(tmp_path / "missing")
    file_system.discard(tmp_path / "missing" / "below")

    assert file_system.list_names(tmp_path) == []
