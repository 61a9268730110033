"""Finds out the settings with which containerd pulls images. The node and `rykte mirror add` need some of them too.

No single source has the settings that a running containerd uses:

- containerd 1.x reports them in the status of its CRI plugin, the part that pulls images for the kubelet.
- containerd 2 leaves the registry settings out of that status. From 2.4 on, two of the settings are among the
  *exports*, the key-value pairs that each plugin publishes about itself.
- All else must come from the configuration file and the files that it imports. A pod may not see these, and containerd
  may not have been restarted since they were changed.

`ContainerdSettings` has a constructor for each source. Their rules are in docs/cri/config.md of containerd 1.x and 2.x.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

from app.config.config import DEFAULT_CERTS_DIR, Config
from app.config.values import seconds
from app.content.containerd.api import DOCKER_NAMESPACE
from app.doctor.containerd import UNKNOWN_VERSION, ContainerdVersion
from app.doctor.containerd_files import (
    INVALID_VALUE_ERRORS,
    UnreadableConfig,
    cri_table,
    merge_documents,
    read_with_imports,
)
from app.doctor.diagnosis import Finding
from app.doctor.docker import DOCKER_CERTS_DIR

#: What a finding calls the origin of the settings that containerd has reported itself.
RUNNING_CONFIGURATION = "containerd's running configuration"
#: containerd's default for `max_concurrent_downloads`.
_DEFAULT_CONCURRENT_DOWNLOADS = 3
#: containerd takes a smaller `concurrent_layer_fetch_buffer` for none. Source: its `dockerFetcher.open`.
_MIN_CHUNK_BYTES = 512
_TRANSFER_PLUGIN = "io.containerd.transfer.v1.local"
#: While a node waits for a layer that another node downloads, containerd may get no byte for a little more than three
#: minutes. The timeouts that add up to this are in `app.herd.settings`.
_MIN_PROGRESS_TIMEOUT_S = 240.0


@dataclass(frozen=True, slots=True)
class ContainerdSettings:
    """The settings that decide whether containerd asks a mirror, how long it waits, and whether it keeps layers."""

    #: Where the settings come from, for the text of a finding.
    origin: str
    #: The directories with hosts.toml files, separated by colons. Two values are special:
    #: - "": containerd reads no such files.
    #: - None: the files name no directory, so the default of containerd's version applies.
    config_path: str | None = None
    #: Whether containerd itself has reported `config_path`, even if `origin` names a file.
    is_config_path_reported: bool = False
    #: `discard_unpacked_layers`. We trust only containerd's own report, since it ignores the setting in some files.
    #: None if there is no report.
    discards_layers: bool | None = None
    #: Whether the file makes the CRI plugin pull images with its own code, instead of leaving that to containerd's
    #: *transfer service*. The two treat `config_path` differently.
    pulls_locally: bool = False
    #: `image_pull_progress_timeout` as it is written, such as `5m0s`. Empty if it is not set.
    progress_timeout: str = ""
    #: Whether the file makes containerd download a layer in parallel chunks, which it can from 2.1 on.
    uses_chunks: bool = False
    #: Whether the file exempts the CRI plugin's own pulls from the *destination policy*, which 2.3.9 and 2.4.4 added.
    exempts_local_pulls: bool = False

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
    def from_exports(cls, exports: Mapping[str, str], main_file: Path, version: ContainerdVersion) -> Self:
        """Return the settings that containerd's plugins export, and those of the file for the rest.

        Raises `UnreadableConfig` if neither has settings.
        """
        if "RegistryConfigPath" not in exports:
            return cls.from_file(main_file, version)

        try:
            settings = cls.from_file(main_file, version)
        except UnreadableConfig:
            settings = cls(origin=RUNNING_CONFIGURATION)
        return replace(
            settings,
            config_path=exports["RegistryConfigPath"],
            is_config_path_reported=True,
            discards_layers=exports.get("DiscardUnpackedLayers") == "true",
        )

    @classmethod
    def from_file(cls, main_file: Path, version: ContainerdVersion = UNKNOWN_VERSION) -> Self:
        """Return the settings that this release reads in a file and its imports. Raises `UnreadableConfig`."""
        try:
            files = read_with_imports(main_file, version)
            cri = cri_table(files, version)
            transfer = merge_documents(file.plugins.get(_TRANSFER_PLUGIN, {}) for file in files)
            pulls_locally = _selects_local_pulls(cri)
            return cls(
                origin=str(main_file),
                config_path=_effective_config_path(cri.get("registry", {})),
                progress_timeout=str(cri.get("image_pull_progress_timeout", "")),
                pulls_locally=pulls_locally,
                exempts_local_pulls=cri.get("enforce_local_pull_destination_policy") is False,
                # Clients such as `ctr` use the transfer service even if the CRI plugin does not.
                uses_chunks=_has_chunks(transfer) or (pulls_locally and _has_chunks(cri)),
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

    def judge_destination_policy(self, transfer_exports: Mapping[str, str]) -> Iterator[Finding]:
        """Yield a finding if containerd may block a registry check, which is a transfer, where it allows the pull."""
        if self.pulls_locally and self.exempts_local_pulls and transfer_exports.get("destination_policy") == "enforce":
            what = (
                f"enforce_local_pull_destination_policy is false in {self.origin}, but containerd runs with"
                " enforce_destination_policy = true"
            )
            yield Finding("checks-blocked", what)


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


def _effective_config_path(registry_table: Mapping[str, Any]) -> str | None:
    """Return the value for `ContainerdSettings.config_path`.

    | `config_path` in the files | `registry.mirrors` | Result |
    | --- | --- | --- |
    | `"/certs.d"` | any | `"/certs.d"` |
    | missing or `""` | missing | None |
    | missing or `""` | set | `""` |
    """
    if registry_table.get("config_path"):
        return str(registry_table["config_path"])

    # `registry.mirrors` is the older way to name mirrors. With it, containerd does not use its default directories.
    return "" if registry_table.get("mirrors") else None


def _has_chunks(table: Mapping[str, Any]) -> bool:
    chunk_bytes: int = table.get("concurrent_layer_fetch_buffer", 0)
    downloads: int = table.get("max_concurrent_downloads", _DEFAULT_CONCURRENT_DOWNLOADS)
    return chunk_bytes >= _MIN_CHUNK_BYTES and downloads > 1


def _selects_local_pulls(table: Mapping[str, Any]) -> bool:
    """Return whether the CRI plugin's table has a setting that the transfer service lacks.

    containerd 2.1 and later then pull with the CRI plugin's own code. Source: their `CheckLocalImagePullConfigs`.
    """
    flags = ("use_local_image_pull", "discard_unpacked_layers", "image_pull_with_sync_fs")
    registry_tables = ("mirrors", "configs", "auths")
    return (
        any(table.get(name) for name in flags)
        or any(table.get("registry", {}).get(name) for name in registry_tables)
        or table.get("disable_snapshot_annotations") is False
        or table.get("max_concurrent_downloads", _DEFAULT_CONCURRENT_DOWNLOADS) != _DEFAULT_CONCURRENT_DOWNLOADS
    )
