"""Reads containerd's version and settings.

The doctor judges them. The node and `rykte mirror add` need some too, and use `find_certs_dir` and what follows it.

No single source has the settings that a running containerd uses:

- containerd 1.x reports them in the status of its CRI plugin.
- containerd 2 leaves the registry settings out of that status. From 2.4 on, its plugins *export* two of them.
- All else must come from the configuration file and the files that it imports. A pod may not see these, and containerd
  may not have been restarted since they were changed.

`ContainerdSettings` has a constructor for each source. Their rules are in docs/cri/config.md of containerd 1.x and 2.x.
"""

import re
import tomllib
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple, Self

from app.config.config import DEFAULT_CERTS_DIR, Config
from app.config.values import seconds
from app.content.containerd.api import ContainerdApi
from app.doctor.diagnosis import Finding
from app.doctor.docker import DOCKER_CERTS_DIR, DOCKER_NAMESPACE
from app.hosts.check_file import RegistryHeaders
from app.hosts.lookup import read_routes
from app.hosts.routes import Routes
from app.oci.key import InvalidName, parse_registry

#: What a finding calls the origin of the settings that containerd has reported itself.
RUNNING_CONFIGURATION = "containerd's running configuration"
#: We don't validate a configuration before we use it. These errors arise if a value is wrong, as in `imports = 5`.
INVALID_VALUE_ERRORS = (AttributeError, LookupError, TypeError, ValueError)

#: The name of the CRI plugin's table since version 3 of the file format, in version 2, and in version 1. containerd 2
#: reads all three formats.
_CRI_PLUGIN_NAMES = ("io.containerd.cri.v1.images", "io.containerd.grpc.v1.cri", "cri")
#: containerd's default for `max_concurrent_downloads`.
_DEFAULT_CONCURRENT_DOWNLOADS = 3
#: While a node waits for a layer that another node downloads, containerd may get no byte for a little more than three
#: minutes. The timeouts that add up to this are in `app.herd.settings`.
_MIN_PROGRESS_TIMEOUT_S = 240.0


class UnreadableConfig(Exception):
    """A configuration file of containerd can't be read or parsed. The text names the file."""


class ContainerdVersion(NamedTuple):
    major: int
    minor: int

    @property
    def is_known(self) -> bool:
        return self != UNKNOWN_VERSION


#: Stands for a containerd that does not respond, or whose version can't be parsed. It compares as older than any other.
UNKNOWN_VERSION = ContainerdVersion(0, 0)


def parse_version(text: str) -> ContainerdVersion:
    """Parse a version such as `v1.7.34`, `1.7.24~ds1` or `2.2.1+unknown`."""
    match = re.search(r"(\d+)\.(\d+)", text)
    if match is None:
        return UNKNOWN_VERSION
    return ContainerdVersion(major=int(match[1]), minor=int(match[2]))


class Containerd(ContainerdApi):
    """A connection to containerd that can also report the registries of its images."""

    def registries(self) -> set[str]:
        """Return the registries of all images, spelled as in the images' names."""
        registries = set()
        for image in self.images():
            # containerd accepts any name for an image, so a name need not begin with a registry.
            registry, slash, _ = image.name.partition("/")
            if not slash:
                continue
            with suppress(InvalidName):
                parse_registry(registry)
                registries.add(registry)
        return registries


@dataclass(frozen=True, slots=True)
class ContainerdSettings:
    """The settings that decide whether containerd asks a mirror, how long it waits, and whether it keeps layers."""

    #: Where the settings come from, for the text of a finding.
    origin: str
    #: The directories with hosts.toml files, separated by colons. "" means that containerd reads no such files. None
    #: means that the configuration names no directory, so that the default of containerd's version applies.
    config_path: str | None = None
    #: Whether containerd itself has reported `config_path`, even if `origin` names a file.
    is_config_path_reported: bool = False
    #: `discard_unpacked_layers`. None unless containerd has reported it, since it ignores this setting in some files.
    discards_layers: bool | None = None
    #: Whether the file makes the CRI plugin pull images with its own code, instead of containerd's transfer service.
    pulls_locally: bool = False
    #: `image_pull_progress_timeout` as it is written, such as `5m0s`. Empty if it is not set.
    progress_timeout: str = ""

    @classmethod
    def from_status(cls, status: Mapping[str, Any]) -> Self | None:
        """Return the settings in the CRI plugin's status, or None if it lacks them, as in containerd 2."""
        registry_section = status.get("registry")
        containerd_section = status.get("containerd")
        if not registry_section or not containerd_section:
            return None

        return cls(
            origin=RUNNING_CONFIGURATION,
            config_path=registry_section.get("configPath") or "",
            is_config_path_reported=True,
            discards_layers=bool(containerd_section.get("discardUnpackedLayers")),
            progress_timeout=str(status.get("imagePullProgressTimeout", "")),
        )

    @classmethod
    def from_exports(cls, exports: Mapping[str, str], main_file: Path) -> Self:
        """Return the settings that containerd's plugins export, and those of the file for the rest.

        Raises `UnreadableConfig` if neither has settings.
        """
        if "RegistryConfigPath" not in exports:
            return cls.from_file(main_file)

        try:
            settings = cls.from_file(main_file)
        except UnreadableConfig:
            settings = cls(origin=RUNNING_CONFIGURATION)
        return replace(
            settings,
            config_path=exports["RegistryConfigPath"],
            is_config_path_reported=True,
            discards_layers=exports.get("DiscardUnpackedLayers") == "true",
        )

    @classmethod
    def from_file(cls, main_file: Path) -> Self:
        """Return the settings in a configuration file and its imports. Raises `UnreadableConfig`."""
        try:
            files = read_with_imports(main_file)
            tables = _cri_tables(_merge_files(files))
            return cls(
                origin=str(main_file),
                config_path=_effective_config_path(files, tables),
                progress_timeout=_progress_timeout(tables),
                pulls_locally=any(_selects_local_pulls(table) for table in tables),
            )
        except INVALID_VALUE_ERRORS as error:
            raise UnreadableConfig(f"{main_file} is not a valid configuration of containerd: {error}") from error

    @property
    def certs_dir(self) -> Path | None:
        """The first directory of `config_path`, if that is set."""
        for directory in (self.config_path or "").split(":"):
            if directory:
                return Path(directory)
        return None

    def judge_progress_timeout(self) -> Iterator[Finding]:
        """Yield a finding if containerd would cancel a pull that waits for the download of another node."""
        try:
            timeout_s = seconds(self.progress_timeout)
        except ValueError:
            return

        # 0 means that there is no limit.
        if 0 < timeout_s < _MIN_PROGRESS_TIMEOUT_S:
            what = f"image_pull_progress_timeout is {self.progress_timeout} in {self.origin}"
            yield Finding("progress-timeout-short", what)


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
        """The file's `config_path`, or None if it has none. If it has several, the first that is not empty counts."""
        config_path = None
        for table in _cri_tables(self.document):
            registry_table = table.get("registry", {})
            if "config_path" in registry_table and not config_path:
                config_path = str(registry_table["config_path"])
        return config_path


def find_certs_dir(config: Config) -> Path:
    """Return the directory of the hosts.toml files: `--certs-dir`, Docker's, or what containerd's file says now."""
    if config.certs_dir is not None:
        return config.certs_dir
    if config.containerd_namespace == DOCKER_NAMESPACE:
        return DOCKER_CERTS_DIR

    try:
        settings = ContainerdSettings.from_file(config.containerd_config)
    except UnreadableConfig:
        return DEFAULT_CERTS_DIR
    return settings.certs_dir or DEFAULT_CERTS_DIR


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
        for table in reversed(_cri_tables(read_configuration(config_file))):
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
    return _merge_files(read_with_imports(main_file))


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


def _merge_files(files: Sequence[ContainerdConfigFile]) -> dict[str, Any]:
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


def _cri_tables(document: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the CRI plugin's table under each of its names, the newest first. A missing table is empty."""
    plugins = document.get("plugins", {})
    return [plugins.get(name, {}) for name in _CRI_PLUGIN_NAMES]


def _effective_config_path(
    files: Sequence[ContainerdConfigFile], merged_tables: Sequence[Mapping[str, Any]]
) -> str | None:
    # The last file wins, even if it has an older name for the plugin. The merged tables don't show which that was.
    config_paths = [file.config_path for file in files if file.config_path is not None]
    has_inline_mirrors = any(table.get("registry", {}).get("mirrors") for table in merged_tables)
    if config_paths and config_paths[-1]:
        return config_paths[-1]

    # An empty value counts as a missing one, so the default applies. But with `registry.mirrors`, the older way to name
    # mirrors, containerd does not use its default directories.
    if has_inline_mirrors:
        return ""
    return None


def _progress_timeout(tables: Sequence[Mapping[str, Any]]) -> str:
    for table in tables:
        timeout = str(table.get("image_pull_progress_timeout", ""))
        if timeout:
            return timeout
    return ""


def _selects_local_pulls(table: Mapping[str, Any]) -> bool:
    """Return whether the CRI plugin's table has a setting that the transfer service lacks.

    containerd 2.1 and later then pull with the CRI plugin's own code. Source: their `CheckLocalImagePullConfigs`.
    """
    # The older format has some of these settings in a table `containerd`. That is ignored if it has no runtimes.
    # Source: `migrateConfig`.
    settings = table
    older_table = table.get("containerd", {})
    if "runtimes" in older_table:
        settings = {**older_table, **table}

    flags = ("use_local_image_pull", "discard_unpacked_layers", "image_pull_with_sync_fs")
    registry_tables = ("mirrors", "configs", "auths")
    return (
        any(settings.get(name) for name in flags)
        or any(settings.get("registry", {}).get(name) for name in registry_tables)
        or settings.get("disable_snapshot_annotations") is False
        or settings.get("max_concurrent_downloads", _DEFAULT_CONCURRENT_DOWNLOADS) != _DEFAULT_CONCURRENT_DOWNLOADS
    )
