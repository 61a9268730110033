"""Reads what the doctor needs to know about containerd: its images, and its configuration."""

import re
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from app.config.config import DEFAULT_CERTS_DIR, Config
from app.config.values import seconds
from app.content.containerd.api import ContainerdApi
from app.doctor.diagnosis import Finding
from app.hosts.files import read_routes
from app.hosts.plan import DEFAULT_CONFIG_PATH
from app.hosts.routes import RegistryHeaders, Routes
from app.oci.key import InvalidName, parse_registry

#: The plugin that has the settings: its names since version 3 of the configuration format, in version 2, and in
#: version 1. containerd 2 reads all three formats.
_PLUGINS = ("io.containerd.cri.v1.images", "io.containerd.grpc.v1.cri", "cri")
_REPORTED = "containerd's running configuration"
_DEFAULT_LIST_SINCE = (2, 2)
#: From this version on, the CRI plugin leaves pulls to the transfer service, which does not split a list.
_TRANSFER_SINCE = (2, 1)
#: A node that shares a download may get no byte for a little more than three minutes; see `app.herd.settings`.
_MIN_PROGRESS_TIMEOUT_S = 240.0


class Containerd(ContainerdApi):
    """A connection to containerd that can also report the registries of its images."""

    def registries(self) -> set[str]:
        """Return the registries of all images, spelled as in the image names."""
        hosts = set()
        for image in self.images():
            host, slash, _ = image.name.partition("/")
            with suppress(InvalidName):  # containerd accepts any name for an image
                parse_registry(host if slash else "")
                hosts.add(host)
        return hosts


class Unreadable(Exception):
    """A file can't be read or parsed; the text names it."""


@dataclass(frozen=True, slots=True)
class ContainerdSettings:
    """The settings that decide whether containerd asks a mirror, and whether it keeps layers.

    `origin` names the source of the settings. `config_path` is None if it has its default, and empty if containerd has
    none. `discards_layers` is None unless containerd has reported it, since it ignores this setting in some files.
    `pulls_locally`: the CRI plugin pulls images itself, and not through containerd's transfer service (only in
    containerd 2). `progress_timeout`: the text of `image_pull_progress_timeout`.
    Source: docs/cri/config.md of containerd 1.x and 2.x.
    """

    origin: str
    config_path: str | None = None
    discards_layers: bool | None = None
    pulls_locally: bool = False
    progress_timeout: str = ""

    @classmethod
    def from_status(cls, config: Mapping[str, Any]) -> "ContainerdSettings | None":
        """Read the active settings from CRI's status. None for containerd 2, whose status has no registry settings."""
        registry, containerd = config.get("registry"), config.get("containerd")
        if not registry or not containerd:
            return None
        discards = bool(containerd.get("discardUnpackedLayers"))
        path, timeout = registry.get("configPath") or "", str(config.get("imagePullProgressTimeout", ""))
        return cls(_REPORTED, path, discards, progress_timeout=timeout)

    @classmethod
    def from_exports(cls, exports: Mapping[str, str], file: Path) -> "ContainerdSettings":
        """Read the settings that containerd 2.4 and later export, and all others from the file.

        Raises `Unreadable` if neither has settings.
        """
        if "RegistryConfigPath" not in exports:
            return cls.from_file(file)
        try:
            settings = cls.from_file(file)
        except Unreadable:
            settings = cls(_REPORTED)
        discards = exports.get("DiscardUnpackedLayers") == "true"
        return replace(settings, config_path=exports["RegistryConfigPath"], discards_layers=discards)

    @classmethod
    def from_file(cls, path: Path) -> "ContainerdSettings":
        """Read the settings from containerd's configuration file. Raises `Unreadable`."""
        try:
            plugins = read_configuration(path).get("plugins", {})
            tables = [plugins.get(name, {}) for name in _PLUGINS]
            # The last file wins, even if it has an older name for the plugin.
            paths = [_config_path(document) for _, document in _read_files(path)]
            config_path = next((each for each in reversed(paths) if each is not None), "")
            timeouts = [str(table.get("image_pull_progress_timeout", "")) for table in tables]
            has_mirrors = any(table.get("registry", {}).get("mirrors") for table in tables)
            pulls_locally = any(map(_pulls_locally, tables))
        except (AttributeError, LookupError, TypeError, ValueError) as error:  # `imports` or another value is invalid
            raise Unreadable(f"{path} is not a valid configuration of containerd: {error}") from error
        return cls(
            str(path),
            config_path or ("" if has_mirrors else None),
            pulls_locally=pulls_locally,
            progress_timeout=next(filter(None, timeouts), ""),
        )

    @property
    def certs_dir(self) -> Path | None:
        """The first directory in which containerd looks for hosts.toml files."""
        return next((Path(each) for each in (self.config_path or "").split(":") if each), None)

    def judge(
        self, version: tuple[int, int], certs_dir: Path, *, was_asked: bool | None, drop_in: Path | None = None
    ) -> Iterator[Finding]:
        """Yield the faults in these settings for a containerd of this version. `rykte mirror add` wrote to `certs_dir`.

        `was_asked`: containerd asked the mirror for the test image, so `config_path` is right, whatever the file says.
        `drop_in`: the imported file that decides `config_path`.
        """
        with suppress(ValueError):  # the setting is missing, or is 0, which means no limit
            if 0 < seconds(self.progress_timeout) < _MIN_PROGRESS_TIMEOUT_S:
                what = f"image_pull_progress_timeout is {self.progress_timeout} in {self.origin}"
                yield Finding("progress-timeout-short", what)
        if not was_asked:
            yield from self._judge_path(version, certs_dir, drop_in)

    def _judge_path(self, version: tuple[int, int], certs_dir: Path, drop_in: Path | None) -> Iterator[Finding]:
        """Yield the reason why `config_path` does not lead containerd to `certs_dir`, if there is one."""
        origin = self.origin if self.discards_layers is None else _REPORTED
        default = DEFAULT_CONFIG_PATH if version >= _DEFAULT_LIST_SINCE else ""
        path = default if self.config_path is None else self.config_path
        splits_lists = version < _TRANSFER_SINCE or self.pulls_locally or self.discards_layers
        is_ignored_list = ":" in path and not splits_lists
        if drop_in is not None and (not path or is_ignored_list):
            yield Finding("config-path-overridden", f"{drop_in} resets config_path to {path!r}")
        elif not path:
            yield Finding("config-path-unset", f"{origin} has no config_path")
        elif is_ignored_list:
            unset = ", the default," if self.config_path is None else ""
            yield Finding("config-path-list", f"config_path is {path!r}{unset} in {origin}")
        elif certs_dir not in map(Path, path.split(":")):
            origin = str(drop_in or origin)
            yield Finding("config-path-elsewhere", f"config_path is {path!r} in {origin}, the mirror's {certs_dir}")


def find_certs_dir(config: Config) -> Path:
    """Return the directory of containerd's hosts.toml files, as it is now; see `--certs-dir`."""
    found = config.certs_dir
    with suppress(Unreadable):
        found = found or ContainerdSettings.from_file(config.containerd_config).certs_dir
    return found or DEFAULT_CERTS_DIR


def find_routes(certs_dir: Path, config_file: Path) -> Routes:
    """Return the routes as this process can read them."""
    headers = read_registry_headers(config_file)
    return Routes(str(certs_dir.absolute()), read_routes(certs_dir, headers or {}), knows_headers=headers is not None)


def read_registry_headers(config_file: Path) -> RegistryHeaders | None:
    """Return the `registry.headers` of containerd's configuration, or None if that can't be read."""
    try:
        plugins = read_configuration(config_file).get("plugins", {})
        tables = [plugins.get(name, {}).get("registry", {}).get("headers", {}) for name in reversed(_PLUGINS)]
        return {name: list(map(str, values)) for each in tables for name, values in each.items()}
    except (Unreadable, AttributeError, TypeError, ValueError) as error:
        is_missing = isinstance(error.__cause__, FileNotFoundError)  # containerd needs no file
        return {} if is_missing else None


def overriding_drop_in(path: Path, version: tuple[int, int], certs_dir: Path) -> Path | None:
    """Return the imported file that decides `config_path`, unless it names `certs_dir`. None if files can't be read.

    containerd 2 merges the files key by key. In 1.x, a file replaces the whole table of each plugin that it mentions.
    Source: their `mergeConfig`.
    """
    with suppress(Unreadable, AttributeError, LookupError, TypeError, ValueError):
        for file, document in reversed(_read_files(path)[1:]):
            value = _config_path(document)
            replaces_plugin = version[0] == 1 and any(name in document.get("plugins", {}) for name in _PLUGINS)
            if value is not None or replaces_plugin:
                return None if Path(value or "") == certs_dir else file
    return None


def _config_path(document: Mapping[str, Any]) -> str | None:
    """Return the `config_path` of one file, or None if the file does not mention it."""
    tables = [document.get("plugins", {}).get(name, {}).get("registry", {}) for name in _PLUGINS]
    values = [str(table["config_path"]) for table in tables if "config_path" in table]
    return next(filter(None, values), "") if values else None


def _pulls_locally(table: Mapping[str, Any]) -> bool:
    """Return whether a plugin's table has a setting that the transfer service lacks.

    containerd 2.1 and later then use the CRI plugin's own code. Source: their `CheckLocalImagePullConfigs`.
    They ignore the older format's table `containerd` if it has no runtimes (`migrateConfig`).
    """
    older = table.get("containerd", {})
    settings = {**(older if "runtimes" in older else {}), **table}
    return (
        any(map(settings.get, ("use_local_image_pull", "discard_unpacked_layers", "image_pull_with_sync_fs")))
        or any(map(settings.get("registry", {}).get, ("mirrors", "configs", "auths")))
        or settings.get("disable_snapshot_annotations") is False
        or settings.get("max_concurrent_downloads", 3) != 3
    )


def parse_version(text: str) -> tuple[int, int]:
    """Return major and minor of containerd's version (`v1.7.34`, `1.7.24~ds1`, `2.2.1+unknown`), or (0, 0)."""
    match = re.search(r"(\d+)\.(\d+)", text)
    return (int(match[1]), int(match[2])) if match else (0, 0)


def read_configuration(path: Path) -> dict[str, Any]:
    """Return a configuration file of containerd, merged with its imports in containerd's order. Raises `Unreadable`."""
    merged: dict[str, Any] = {}
    for _, document in _read_files(path):
        _merge(merged, document)
    return merged


def _read_files(path: Path) -> list[tuple[Path, dict[str, Any]]]:
    """Return this file and all that it imports, each with its content, in containerd's order. Raises `Unreadable`."""
    documents = []
    seen = set()
    files = [path]
    for file in files:  # the loop appends the imported files to `files`
        if file.resolve() in seen:
            continue
        seen.add(file.resolve())
        try:
            document = tomllib.loads(file.read_text())
        except OSError as error:
            raise Unreadable(f"{file} can't be read: {error.strerror}") from error
        except (ValueError, RecursionError) as error:
            raise Unreadable(f"{file} is not TOML: {error}") from error
        documents.append((file, document))
        for pattern in document.get("imports", ()):
            whole = file.absolute().parent / pattern  # an absolute pattern stays as it is
            files += sorted(Path("/").glob(str(whole).lstrip("/")))
    return documents


def _merge(into: dict[str, Any], later: dict[str, Any]) -> None:
    for key, value in later.items():
        if isinstance(value, dict) and isinstance(into.get(key), dict):
            _merge(into[key], value)
        else:
            into[key] = value
