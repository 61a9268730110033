"""Reads containerd's configuration files, for the doctor, the node and `rykte mirror add`.

The main file can import others, whose values override its own. And the table of the CRI plugin, which pulls images for
the kubelet, has had three names. Which of them counts depends on each file's `version`, and on containerd's release:

    version = 3
    [plugins."io.containerd.grpc.v1.cri".registry]    # the name in version 2
    config_path = "/etc/containerd/certs.d"

containerd 2.3 takes this setting, but 2.1 ignores it, and so does 2.3 with `version = 4`.

Since 2.3.9 and 2.4.4, a main file without `imports` has *default imports*: `/etc/containerd/conf.d/*.toml`, wherever
the main file is, and also if it is missing. `imports = []` turns them off. 2.2.10 and all older series have none.

Sources: `LoadConfig` in containerd's package `server/config`, and `configMigration` in its plugin `cri/images`.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import tomli

from app.doctor.containerd import UNKNOWN_VERSION, ContainerdVersion
from app.hosts.check_file import RegistryHeaders
from app.hosts.lookup import read_routes
from app.hosts.routes import Routes

#: We don't validate a configuration before we use it. These errors arise if a value is wrong, as in `imports = 5`.
INVALID_VALUE_ERRORS = (AttributeError, LookupError, TypeError, ValueError)

#: The name of the CRI plugin's table in version 1 of the file format, in version 2, and since version 3.
_CRI_IN_VERSION_1 = "cri"
_CRI_IN_VERSION_2 = "io.containerd.grpc.v1.cri"
_CRI_SINCE_VERSION_3 = "io.containerd.cri.v1.images"
#: Those of our settings that containerd 2 moves from the older table to the newest one, and from its subtable.
_MIGRATED_KEYS = ("registry", "max_concurrent_downloads", "image_pull_progress_timeout", "image_pull_with_sync_fs")
_MIGRATED_SUBTABLE_KEYS = ("disable_snapshot_annotations", "discard_unpacked_layers")
#: From this release on, containerd migrates each file by its own `version`. Earlier ones migrate the merged files.
_MIGRATES_EACH_FILE_SINCE = ContainerdVersion(2, 3)
#: The directory of the default imports.
DEFAULT_IMPORTS_DIR = Path("/etc/containerd/conf.d")
#: All later releases have default imports.
LAST_WITHOUT_DEFAULT_IMPORTS = ContainerdVersion(2, 4, 3)
#: The series 2.3 has them too, from this release on.
_FIRST_2_3_WITH_DEFAULT_IMPORTS = ContainerdVersion(2, 3, 9)


class UnreadableConfig(Exception):
    """A configuration file of containerd can't be read or parsed. The text names the file."""


@dataclass(frozen=True, slots=True)
class ContainerdConfigFile:
    """One file of containerd's configuration, without the files that it imports."""

    path: Path
    document: dict[str, Any]

    @classmethod
    def with_config_path(cls, config_path: str) -> Self:
        """Return an imaginary file that sets `config_path` in each format."""
        table = {"registry": {"config_path": config_path}}
        names = (_CRI_IN_VERSION_1, _CRI_IN_VERSION_2, _CRI_SINCE_VERSION_3)
        return cls(Path(), {"plugins": dict.fromkeys(names, table)})

    @property
    def format_version(self) -> int:
        """The file's `version`, or 0 if it has none."""
        return int(self.document.get("version", 0))

    @property
    def plugins(self) -> dict[str, Any]:
        return dict(self.document.get("plugins", {}))

    @property
    def import_patterns(self) -> list[Path]:
        """The glob patterns of `imports`, made absolute."""
        return [self.path.absolute().parent / pattern for pattern in self.document.get("imports", ())]


def find_routes(certs_dir: Path, config_file: Path) -> Routes:
    """Return the hosts that containerd asks after the mirror, as far as this process can read the files."""
    headers = read_registry_headers(config_file)
    by_directory = read_routes(certs_dir, headers or {})
    return Routes(str(certs_dir.absolute()), by_directory, knows_headers=headers is not None)


def read_registry_headers(config_file: Path) -> RegistryHeaders | None:
    """Return `registry.headers`, which containerd sends to all hosts, or None if they are unknown."""
    # `rykte mirror add` writes the headers for the checks, and can't ask containerd for its version. A wrong guess
    # about the default imports would be unsafe either way. A check without a header of the pulls can take a gateway's
    # 502 for an outage, and one with a header that they lack can earn a grant that they must not have.
    with_defaults = _read_headers(config_file, UNKNOWN_VERSION)
    without_defaults = _read_headers(config_file, LAST_WITHOUT_DEFAULT_IMPORTS)
    return with_defaults if with_defaults == without_defaults else None


def _read_headers(config_file: Path, version: ContainerdVersion) -> RegistryHeaders | None:
    try:
        headers = cri_table(read_with_imports(config_file, version)).get("registry", {}).get("headers", {})
        return {name: [str(value) for value in values] for name, values in headers.items()}
    except (UnreadableConfig, AttributeError, TypeError, ValueError) as error:
        # containerd also runs without a file, and then has no such headers.
        if isinstance(error.__cause__, FileNotFoundError):
            return {}
        return None


def read_with_imports(main_file: Path, version: ContainerdVersion = UNKNOWN_VERSION) -> list[ContainerdConfigFile]:
    """Return this file and all that it imports, in containerd's order. Raises `UnreadableConfig`.

    An unknown release counts as a current one.
    """
    files = [_read_main_file(main_file, version)]
    seen_paths = {main_file.resolve()}
    pending_paths = deque(_find_imports(files[0]))
    while pending_paths:
        path = pending_paths.popleft()

        # Imports can form a circle.
        if path.resolve() in seen_paths:
            continue
        seen_paths.add(path.resolve())

        file = ContainerdConfigFile(path, _read_toml(path))
        files.append(file)
        pending_paths.extend(_find_imports(file))
    return files


def _read_main_file(path: Path, version: ContainerdVersion) -> ContainerdConfigFile:
    """Return the main file, with the default imports if this release has them."""
    if not _has_default_imports(version):
        return ContainerdConfigFile(path, _read_toml(path))

    # Without any file, we can't tell a containerd that has none from a pod that does not see it. That stays an error.
    defaults = ContainerdConfigFile(path, {"imports": [f"{DEFAULT_IMPORTS_DIR}/*.toml"]})
    try:
        return ContainerdConfigFile(path, defaults.document | _read_toml(path))
    except UnreadableConfig as error:
        if isinstance(error.__cause__, FileNotFoundError) and _find_imports(defaults):
            return defaults
        raise


def _has_default_imports(version: ContainerdVersion) -> bool:
    if version.series == _FIRST_2_3_WITH_DEFAULT_IMPORTS.series:
        return version >= _FIRST_2_3_WITH_DEFAULT_IMPORTS
    return version > LAST_WITHOUT_DEFAULT_IMPORTS or not version.is_known


def _find_imports(file: ContainerdConfigFile) -> list[Path]:
    paths = []
    for pattern in file.import_patterns:
        paths += sorted(Path("/").glob(str(pattern).lstrip("/")))  # `Path.glob` takes only relative patterns
    return paths


def _read_toml(path: Path) -> dict[str, Any]:
    try:
        return tomli.loads(path.read_text("utf-8-sig"))
    except OSError as error:
        raise UnreadableConfig(f"{path} can't be read: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise UnreadableConfig(f"{path} is not TOML: {error}") from error


# -- What containerd makes of the files ------------------------------------------


def merge_documents(documents: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    merged: dict[str, Any] = {}
    for document in documents:
        merged = _merge_tables(merged, document)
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


def cri_table(files: Sequence[ContainerdConfigFile], version: ContainerdVersion = UNKNOWN_VERSION) -> dict[str, Any]:
    """Return the CRI plugin's settings for pulls, as this release of containerd takes them from the files.

    An unknown release counts as a current one. Raises one of `INVALID_VALUE_ERRORS`.
    """
    if version.major == 1:
        return _cri_table_of_containerd_1(files)

    if version.is_known and version < _MIGRATES_EACH_FILE_SINCE:
        # The last file with a `version` of 2 or more decides for all. If there is none, nothing is migrated.
        format_versions = [file.format_version for file in files if file.format_version >= 2]
        plugins = merge_documents(map(_plugins_by_long_names, files))
        return _newest_table(plugins, migrates=format_versions[-1:] == [2])

    tables = [_newest_table(_plugins_by_long_names(file), migrates=file.format_version < 4) for file in files]
    return merge_documents(tables)


def _cri_table_of_containerd_1(files: Sequence[ContainerdConfigFile]) -> dict[str, Any]:
    # A file replaces the whole table of each plugin that it mentions. So even one that only adds a GPU runtime to the
    # CRI plugin resets `config_path`.
    plugins: dict[str, Any] = {}
    format_version = 1
    for file in files:
        plugins |= file.plugins
        format_version = file.format_version or format_version
    return dict(plugins.get(_CRI_IN_VERSION_1 if format_version == 1 else _CRI_IN_VERSION_2, {}))


def _plugins_by_long_names(file: ContainerdConfigFile) -> dict[str, Any]:
    """Return the file's plugins. containerd 2 knows the short name of the CRI plugin only in a file of version 1."""
    plugins = file.plugins
    if file.format_version <= 1 and _CRI_IN_VERSION_1 in plugins:
        plugins[_CRI_IN_VERSION_2] = plugins.pop(_CRI_IN_VERSION_1)
    return plugins


def _newest_table(plugins: Mapping[str, Any], *, migrates: bool) -> dict[str, Any]:
    """Return the table of version 3. If containerd `migrates`, each key of the older table replaces its key there."""
    table = dict(plugins.get(_CRI_SINCE_VERSION_3, {}))
    if not migrates:
        return table

    older = plugins.get(_CRI_IN_VERSION_2, {})
    table |= {key: older[key] for key in _MIGRATED_KEYS if key in older}

    subtable = older.get("containerd", {})
    if "runtimes" in subtable:  # without them, containerd ends its migration early
        table |= {key: subtable[key] for key in _MIGRATED_SUBTABLE_KEYS if key in subtable}
    return table
