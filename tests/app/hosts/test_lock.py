"""Tests for the lock file by which only one `rykte mirror` command at a time changes the hosts.toml files."""

import fcntl
import os
import stat
from pathlib import Path

import pytest
from click.testing import CliRunner

from app.cli import cli
from app.hosts.lock import locked


def test_other_users_can_not_open_the_lock_file_and_it_is_deleted_afterwards(tmp_path: Path) -> None:
    lock_file = tmp_path / "lock"

    with locked(lock_file):
        assert stat.S_IMODE(lock_file.stat().st_mode) == 0o600

    assert list(tmp_path.iterdir()) == []


def test_a_second_command_gives_up_and_leaves_the_lock_alone(tmp_path: Path) -> None:
    lock_file = tmp_path / "lock"
    lock_file.touch()  # a crashed command has left the file, which must not keep the first command out
    no_wait_s = 0

    with locked(lock_file, no_wait_s):
        with pytest.raises(OSError, match="end the other"), locked(lock_file, no_wait_s):
            pass

        assert lock_file.exists()


def test_a_stranger_locks_the_directory(tmp_path: Path) -> None:
    """Every user can `flock` the directory of the hosts.toml files, so no command may wait for that lock."""
    directory_fd = os.open(tmp_path, os.O_RDONLY)
    try:
        fcntl.flock(directory_fd, fcntl.LOCK_EX)
        for command in (["add", "--mirror=http://127.0.0.1:7950", "--registry=a.test"], ["remove"]):
            result = CliRunner().invoke(cli, ["mirror", *command, f"--certs-dir={tmp_path}"])
            assert result.exit_code == 0, result.output
    finally:
        os.close(directory_fd)
