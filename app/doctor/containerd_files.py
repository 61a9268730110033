"""Reads containerd's configuration files, for the doctor, the node and `rykte mirror add`.

The main file can import others, whose values override its own. And the table of the CRI plugin, which pulls images for
the kubelet, has had three names. These two files set the same option, and the second one wins:

    # config.toml
    imports = ["conf.d/*.toml"]
    [plugins."io.containerd.cri.v1.images".registry]
    config_path = "/etc/containerd/certs.d"

    # conf.d/gpu.toml
    [plugins."io.containerd.grpc.v1.cri".registry]
    config_path = "/etc/other.d"
"""

import tomllib
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from app.hosts.check_file import RegistryHeaders
from app.hosts.lookup import read_routes
from app.hosts.routes import Routes

#: We don't validate a configuration before we use it. These errors arise if a value is wrong, as in `imports = 5`.
INVALID_VALUE_ERRORS = (AttributeError, LookupError, TypeError, ValueError)

#: The name of the CRI plugin's table since version 3 of the file format, in version 2, and in version 1. containerd 2
#: reads all three formats.
_CRI_PLUGIN_NAMES = ("io.containerd.cri.v1.images", "io.containerd.grpc.v1.cri", "cri")


class UnreadableConfig(Exception):
    """A configuration file of containerd can't be read or parsed. The text names the file."""


@dataclass(frozen=True, slots=True)
class ContainerdConfigFile:
    """One file of containerd's configuration, without the files that it imports."""

    path: Path
    document: dict[str, Any]

    @property
    def mentions_cri_plugin(self) -> bool:
        plugins = self.document.get("plugins", {})
        return any(name in plugins for name in _CRI_PLUGIN_NAMES)

    @property
    def config_path(self) -> str | None:
        """The file's `config_path`, or None if it has none."""
        # A file can have the plugin's table under several names. Then the first value that is not empty counts.
        config_path = None
        for table in cri_tables(self.document):
            registry_table = table.get("registry", {})
            if "config_path" in registry_table and not config_path:
                config_path = str(registry_table["config_path"])
        return config_path


def find_routes(certs_dir: Path, config_file: Path) -> Routes:
    """Return the hosts that containerd asks after the mirror, as far as this process can read the files."""
    headers = read_registry_headers(config_file)
    by_directory = read_routes(certs_dir, headers or {})
    return Routes(str(certs_dir.absolute()), by_directory, knows_headers=headers is not None)


def read_registry_headers(config_file: Path) -> RegistryHeaders | None:
    """Return `registry.headers`, which containerd sends to all hosts, or None if the configuration can't be read."""
    headers = {}
    try:
        # If several of the plugin's tables have a header, that of the newest format wins.
        for table in reversed(cri_tables(read_configuration(config_file))):
            for name, values in table.get("registry", {}).get("headers", {}).items():
                headers[name] = [str(value) for value in values]
    except (UnreadableConfig, AttributeError, TypeError, ValueError) as error:
        # containerd also runs without a file, and then has no such headers.
        if isinstance(error.__cause__, FileNotFoundError):
            return {}
        return None
    return headers


def read_configuration(main_file: Path) -> dict[str, Any]:
    """Return a configuration file, merged with its imports. Raises `UnreadableConfig`."""
    return merge_files(read_with_imports(main_file))


def read_with_imports(main_file: Path) -> list[ContainerdConfigFile]:
    """Return this file and all that it imports, in containerd's order. Raises `UnreadableConfig`."""
    files = []
    seen_paths = set()
    pending_paths = deque([main_file])
    while pending_paths:
        path = pending_paths.popleft()

        # Imports can form a circle.
        if path.resolve() in seen_paths:
            continue
        seen_paths.add(path.resolve())

        document = _read_toml(path)
        files.append(ContainerdConfigFile(path, document))

        # An import is a glob pattern, either absolute or relative to its file. `Path.glob` takes only relative ones.
        for pattern in document.get("imports", ()):
            absolute_pattern = str(path.absolute().parent / pattern)
            pending_paths.extend(sorted(Path("/").glob(absolute_pattern.lstrip("/"))))
    return files


def _read_toml(path: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(path.read_text())
    except OSError as error:
        raise UnreadableConfig(f"{path} can't be read: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise UnreadableConfig(f"{path} is not TOML: {error}") from error


def merge_files(files: Sequence[ContainerdConfigFile]) -> dict[str, Any]:
    merged: dict[str, Any] = {}
    for file in files:
        merged = _merge_tables(merged, file.document)
    return merged


def _merge_tables(earlier: Mapping[str, Any], later: Mapping[str, Any]) -> dict[str, Any]:
    """Return both tables in one, merged key by key at each level. If both have a value, that of `later` wins."""
    merged = dict(earlier)
    for key, value in later.items():
        if isinstance(value, dict) and isinstance(merged.get(key), dict):
            merged[key] = _merge_tables(merged[key], value)
        else:
            merged[key] = value
    return merged


def cri_tables(document: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the CRI plugin's table under each of its names, the newest first. A missing table is empty."""
    plugins = document.get("plugins", {})
    return [plugins.get(name, {}) for name in _CRI_PLUGIN_NAMES]
