"""Finds out why containerd's setting `config_path` does not lead it to the mirror's hosts.toml files.

containerd reads hosts.toml files only in the directories of `config_path`. If it finds none there, it pulls from the
registry without complaint. That happens in four ways:

- The main configuration file is right, but a *drop-in*, which is a file that it imports, overrides the setting.
- The setting is empty, which is the default before containerd 2.2.
- It is a list such as `/etc/containerd/certs.d:/etc/docker/certs.d`, which is the default since 2.2. Since 2.1, pulls
  normally go through containerd's *transfer service*, which does not split the list, and so finds no directory.
- It names another directory than the one that `rykte mirror add` has written to.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from app.doctor.containerd import ContainerdVersion
from app.doctor.containerd_files import (
    INVALID_VALUE_ERRORS,
    ContainerdConfigFile,
    UnreadableConfig,
    cri_table,
    read_with_imports,
)
from app.doctor.containerd_settings import RUNNING_CONFIGURATION, ContainerdSettings
from app.doctor.diagnosis import Finding
from app.hosts.registries import DEFAULT_CONFIG_PATH

_TRANSFER_SERVICE_SINCE = ContainerdVersion(2, 1)
_DEFAULT_LIST_SINCE = ContainerdVersion(2, 2)


def judge_config_path(
    settings: ContainerdSettings, version: ContainerdVersion, certs_dir: Path, drop_in: Path | None
) -> Iterator[Finding]:
    """Yield the reason why containerd does not read `certs_dir`, if there is one.

    `drop_in` is the result of `overriding_drop_in`.
    """
    config_path = settings.config_path
    if config_path is None:
        config_path = DEFAULT_CONFIG_PATH if version >= _DEFAULT_LIST_SINCE else ""

    # The CRI plugin's own code does split a list. `discard_unpacked_layers` is among the settings that select it.
    cri_plugin_pulls = version < _TRANSFER_SERVICE_SINCE or settings.pulls_locally or settings.discards_layers
    is_unusable_list = ":" in config_path and not cri_plugin_pulls

    origin = RUNNING_CONFIGURATION if settings.is_config_path_reported else settings.origin
    if drop_in is not None and (not config_path or is_unusable_list):
        yield Finding("config-path-overridden", f"{drop_in} resets config_path to {config_path!r}")
    elif not config_path:
        yield Finding("config-path-unset", f"{origin} has no config_path")
    elif is_unusable_list:
        remark = ", the default," if settings.config_path is None else ""
        yield Finding("config-path-list", f"config_path is {config_path!r}{remark} in {origin}")
    elif certs_dir not in map(Path, config_path.split(":")):
        what = f"config_path is {config_path!r} in {drop_in or origin}, the mirror's {certs_dir}"
        yield Finding("config-path-elsewhere", what)


def overriding_drop_in(main_file: Path, version: ContainerdVersion, certs_dir: Path) -> Path | None:
    """Return the drop-in that gives `config_path` another value than `certs_dir`.

    Returns None if no drop-in does that, or if the files can't be read.
    """
    with suppress(UnreadableConfig, *INVALID_VALUE_ERRORS):
        files = read_with_imports(main_file, version)
        right_file = ContainerdConfigFile.with_config_path(str(certs_dir))

        # The last drop-in is at fault that spoils the setting even if the file just before it has the right value.
        for position in reversed(range(1, len(files))):
            table = cri_table([*files[:position], right_file, *files[position:]], version)
            if Path(str(table.get("registry", {}).get("config_path", ""))) != certs_dir:
                return files[position].path
    return None
