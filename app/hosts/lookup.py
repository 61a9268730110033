"""Reads a certs directory as containerd does, with our blocks in force. `app/doctor` uses these functions too."""

import os
from contextlib import suppress
from functools import partial
from pathlib import Path

from app.hosts.atomic import FileSystem
from app.hosts.check_file import NO_HEADERS, RegistryHeaders
from app.hosts.registries import DEFAULT, Registry
from app.hosts.routes import Route, parse_route
from app.hosts.syntax import MAX_FILE_BYTES

HOSTS_FILE = "hosts.toml"


def hosts_file(certs_dir: Path, registry: Registry) -> Path:
    """Return the path at which containerd looks for a registry's hosts.toml. The file may be missing."""
    for name in registry.directories:
        if os.path.isdir(certs_dir / name):  # noqa: PTH112  # unlike `Path.is_dir`, this never raises
            return certs_dir / name / HOSTS_FILE
    return certs_dir / DEFAULT / HOSTS_FILE


def read_hosts_files(certs_dir: Path) -> dict[str, bytes]:
    """Return the text of each hosts.toml by the name of its directory. A missing or unreadable file counts as empty."""
    try:
        names = FileSystem().list_names(certs_dir)
    except OSError:
        return {}

    # Names with a leading dot, such as that of our lock, are no registries.
    contents = {name: b"" for name in names if not name.startswith(".")}
    for name in contents:
        with suppress(OSError):
            contents[name] = read_for_parsing(certs_dir / name / HOSTS_FILE)
    return contents


def read_for_parsing(file: Path) -> bytes:
    """Return a hosts.toml's text, or of an oversized one just enough for the parser to refuse it. Raises `OSError`."""
    with file.open("rb") as stream:
        return stream.read(MAX_FILE_BYTES + 1)


def read_routes(certs_dir: Path, headers: RegistryHeaders = NO_HEADERS) -> dict[str, Route]:
    """Return where each hosts.toml sends containerd, by the name of its directory."""
    return {
        name: parse_route(name, content, headers, partial(_read_certificate, certs_dir / name)).route
        for name, content in read_hosts_files(certs_dir).items()
    }


def _read_certificate(directory: Path, path: str) -> bytes | None:
    """Return the content of a file that this directory's hosts.toml names, or None if it can't be read."""
    try:
        # Opening a pipe would wait for its writer.
        return read_for_parsing(directory / path) if (directory / path).is_file() else None
    except OSError:
        return None


def find_dangling_link(directory: Path) -> Path | None:
    """Return a registry's directory or its hosts.toml, if it is a link whose target this process can't see.

    containerd may still see the target, since a pod mounts only some of the node's directories.
    """
    for path in (directory, directory / HOSTS_FILE):
        if os.path.islink(path) and not os.path.exists(path):  # noqa: PTH110, PTH114  # these never raise
            return path
    return None


def certificate_files(directory: Path) -> tuple[str, ...]:
    """Return the names of the certificates and keys in a directory. Any link with such a name counts."""
    if not directory.is_dir():
        return ()
    candidates = (path for path in directory.iterdir() if path.suffix in (".crt", ".cert", ".key"))
    return tuple(path.name for path in candidates if path.is_symlink() or not path.is_dir())
