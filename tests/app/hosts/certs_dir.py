"""Fills and reads a certs directory, such as /etc/containerd/certs.d. It has a directory for each registry."""

import os
import tomllib
from pathlib import Path
from typing import Any

from app.hosts.atomic import FileSystem
from app.hosts.schema import WRITTEN_BY_RYKTE
from app.oci.entry import Entry

#: A time long ago, so that a test notices if a restored file has the time of its restoration.
_OLD_MTIME_NS = 1_600_000_000_000_000_001


class FileSystemWithoutFsync(FileSystem):
    """Saves time in tests that write many files. Only a crash of the machine would show the difference."""

    def flush(self, descriptor: int) -> None:
        pass


def write_hosts(certs: Path, name: str, text: str) -> None:
    """Write the hosts.toml of the directory `name`, in place, as an editor does."""
    (certs / name).mkdir(parents=True, exist_ok=True)
    (certs / name / "hosts.toml").write_text(text)


def write_old_file(path: Path, content: bytes, mode: int = 0o644) -> None:
    """Write a file that looks as if it had been there for years."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    path.chmod(mode)
    os.utime(path, ns=(1, _OLD_MTIME_NS))


def read_settings(directory: Path) -> dict[str, Any]:
    """Return the parsed hosts.toml of a registry's directory."""
    return tomllib.loads((directory / "hosts.toml").read_text())


def read_main_hosts(directory: Path) -> list[str]:
    """Return the URLs of a directory's hosts.toml in order, without the two that most of our files end with.

    These are a copy of the server and the mirror's last entry (`app/hosts/layouts.py`). The copy is left out only if
    the file says nothing about its server.
    """
    settings = read_settings(directory)
    plain_urls = [url for url in settings["host"] if Entry.of_url(url).entry is Entry.PLAIN]

    has_last_entry = len(plain_urls) < len(settings["host"])
    has_default_server = settings.keys() <= {"host", WRITTEN_BY_RYKTE}
    if has_last_entry and has_default_server:
        return plain_urls[:-1]
    return plain_urls


def snapshot_tree(root: Path) -> dict[str, tuple[object, ...]]:
    """Describe everything below `root`, by relative path. For a file, that is its content, mode, owner and time."""
    tree: dict[str, tuple[object, ...]] = {}
    for path in sorted(root.rglob("*")):
        name = str(path.relative_to(root))
        status = path.lstat()
        if path.is_symlink():
            tree[name] = ("link", str(path.readlink()))
        elif path.is_dir():
            tree[name] = ("directory", status.st_mode)
        else:
            tree[name] = (path.read_bytes(), status.st_mode, status.st_uid, status.st_gid, status.st_mtime_ns)
    return tree
