"""The lock of the `rykte mirror` commands."""

import fcntl
import os
import stat
from pathlib import Path

import pytest
from click.testing import CliRunner

from app.cli import cli
from app.hosts.lock import locked


def test_only_the_owner_can_take_it(tmp_path: Path) -> None:
    """Other users can't open the lock, and nothing is left of it afterwards."""
    with locked(tmp_path / "lock"):
        assert stat.S_IMODE((tmp_path / "lock").stat().st_mode) == 0o600
    assert list(tmp_path.iterdir()) == []


def test_the_wait_ends(tmp_path: Path) -> None:
    """A second holder gives up with the fix, and leaves the lock alone. The file of a crashed one is no lock."""
    (path := tmp_path / "lock").touch()
    with locked(path, 0):
        with pytest.raises(OSError, match="end the other"), locked(path, 0):
            pass
        assert path.exists()


def test_a_stranger_locks_the_directory(tmp_path: Path) -> None:
    """Every user can lock the directory of the hosts.toml files. That stops no command."""
    descriptor = os.open(tmp_path, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        for words in (["add", "--mirror=http://127.0.0.1:7950", "--registry=a.test"], ["remove"]):
            result = CliRunner().invoke(cli, ["mirror", *words, f"--certs-dir={tmp_path}"])
            assert result.exit_code == 0, result.output
    finally:
        os.close(descriptor)
