"""Records files with their modes and owners, so that a test can show that an uninstall has restored them exactly."""

from pathlib import Path
from typing import NamedTuple

#: The only file that an uninstall leaves in certs.d. Without it, a hosts.toml that is restored later fails all pulls.
CA_FILE = "rykte-ca.pem"


class FileState(NamedTuple):
    #: None for a directory.
    content: bytes | None
    mode: int
    user: int
    group: int


def snapshot_files(directory: Path) -> dict[Path, FileState]:
    """Return the state of this directory, and of everything below it."""
    states = {}
    for path in (directory, *directory.rglob("*")):
        status = path.stat()
        content = None if path.is_dir() else path.read_bytes()
        states[path] = FileState(content, status.st_mode, status.st_uid, status.st_gid)
    return states
