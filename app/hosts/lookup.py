"""Reads a certs directory as containerd does."""

import os
from contextlib import suppress
from pathlib import Path

from app.hosts.atomic import Files
from app.hosts.registries import DEFAULT, Registry
from app.hosts.routes import (
    NO_HEADERS,
    RegistryHeaders,
    Route,
    parse_route,
)

HOSTS_FILE = "hosts.toml"


def hosts_file(certs_dir: Path, registry: Registry) -> Path:
    """Return the hosts.toml that containerd uses for a registry. It uses the first directory that exists."""
    directories = [certs_dir / name for name in (*registry.directories, DEFAULT)]
    return next(filter(os.path.isdir, directories), directories[-1]) / HOSTS_FILE


def read_routes(certs_dir: Path, headers: RegistryHeaders = NO_HEADERS) -> dict[str, Route]:
    """Return the route of each directory in which containerd looks for a hosts.toml."""
    return {name: parse_route(name, content, headers)[0] for name, content in read_hosts_files(certs_dir).items()}


def read_hosts_files(certs_dir: Path) -> dict[str, bytes]:
    """Return the hosts.toml of each directory. One that can't be read is empty."""
    contents = {}
    with suppress(OSError):
        contents = {name: b"" for name in Files().names(certs_dir) if not name.startswith(".")}
    for name in contents:
        with suppress(OSError):
            contents[name] = (certs_dir / name / HOSTS_FILE).read_bytes()
    return contents


def hidden_link(directory: Path) -> Path | None:
    """Return a registry's directory or its hosts.toml, if it is a link whose target this process can't see."""
    links = filter(os.path.islink, (directory, directory / HOSTS_FILE))
    return next((link for link in links if not os.path.exists(link)), None)  # noqa: PTH110  # never raises


def certificate_files(directory: Path) -> tuple[str, ...]:
    """Return the names of the certificates and keys in a directory."""
    paths = directory.iterdir() if directory.is_dir() else ()
    found = (path for path in paths if path.suffix in (".crt", ".cert", ".key"))
    return tuple(path.name for path in found if path.is_symlink() or not path.is_dir())
