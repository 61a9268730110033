"""The two files by which the mirror and `rykte mirror add` inform each other (`--exchange-dir`).

The mirror lists the registries that its node uses, because each needs a hosts.toml of its own. The command writes the
`Routes`, because on k3s, RKE2 and Talos only root may read the hosts.toml files.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from app.hosts.atomic import Files, FileSnapshot
from app.hosts.routes import Routes
from app.oci.key import DOCTOR_REGISTRY, InvalidName, is_local, parse_registry

REGISTRIES_FILE = "registries"
ROUTES_FILE = "routes.json"
#: Maximum number of registries that get a hosts.toml because the node uses them.
MAX_LEARNED = 128


def is_learnable(name: str) -> bool:
    """Return whether this is a registry whose tags the cluster can resolve. Such a name is safe for a directory."""
    with suppress(InvalidName):
        return parse_registry(name) != DOCTOR_REGISTRY and not is_local(name)
    return False


def save_registries(directory: Path, names: Iterable[str]) -> None:
    """Raises `OSError`."""
    _save(directory / REGISTRIES_FILE, "\n".join(names).encode(), 0o644)


def load_registries(directory: Path) -> list[str] | None:
    """Return the valid names, or None if the mirror has not listed any yet. Tenants choose them, and we are root."""
    try:
        with os.fdopen(os.open(directory / REGISTRIES_FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
            text = (file.read(MAX_LEARNED * 256) or b"").decode(errors="replace")
    except OSError:
        return None
    return list(filter(is_learnable, text.split("\n")))[:MAX_LEARNED]


def save_routes(directory: Path, routes: Routes) -> None:
    """Only our group may read the file, since its labels are hashes of files with secrets. Raises `OSError`."""
    _save(directory / ROUTES_FILE, msgspec.json.encode(routes), 0o640)


def load_routes(directory: Path) -> Routes:
    """Return the routes. There are none if the file can't be used."""
    try:
        return msgspec.json.decode((directory / ROUTES_FILE).read_bytes(), type=Routes)
    except (OSError, msgspec.DecodeError):
        return Routes()


def _save(path: Path, content: bytes, mode: int) -> None:
    Files().place(path, FileSnapshot(content, mode, os.geteuid(), os.getegid()))
