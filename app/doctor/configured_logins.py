"""Reads the registry logins in containerd's configuration, for the node and `rykte mirror add`.

containerd uses such a login for each pull that brings no secret. The mirror sees only an empty login then, so it needs
the configuration to know that another node may not get the image. These two spellings mean the same:

    [plugins."io.containerd.cri.v1.images".registry.configs."a.test".auth]
    [plugins."io.containerd.cri.v1.images".registry.auths."https://a.test"]
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from app.doctor.containerd_files import DEFAULT_IMPORTS_DIR, INVALID_VALUE_ERRORS, UnreadableConfig, read_with_imports
from app.hosts.routes import Routes, hash_credential, login_host


def with_configured_logins(routes: Routes, config_file: Path) -> Routes:
    """Return the routes with the logins of this configuration. They stay unknown if it can't be read."""
    logins: dict[str, frozenset[str]] = {}
    try:
        # Which file and which table wins depends on containerd's release. All of them count here, since a login that we
        # overlooked would open its images to the nodes that have none.
        files = read_with_imports(config_file)
        if not all(_is_visible(pattern, config_file) for file in files for pattern in file.import_patterns):
            return routes

        for file in files:
            for plugin in file.plugins.values():
                for host, login in _find_logins(_settings_of(plugin).get("registry", {})):
                    logins[host] = logins.get(host, frozenset()) | {login}
    except (UnreadableConfig, *INVALID_VALUE_ERRORS) as error:
        # containerd also runs without a file, and then has no logins.
        if not isinstance(error.__cause__, FileNotFoundError):
            return routes
    return replace(routes, configured_logins=logins)


def _is_visible(pattern: Path, config_file: Path) -> bool:
    """Return whether we see what containerd imports by this pattern. A pod mounts only the main file's directory."""
    # containerd does not start without a file that it names.
    if "*" not in str(pattern):
        return pattern.exists()

    # Without the exception, each distribution that keeps its configuration elsewhere would have an unknown login.
    directory = pattern.parent
    is_mounted = directory.is_dir() or directory.is_relative_to(config_file.absolute().parent)
    return is_mounted or directory == DEFAULT_IMPORTS_DIR


def _find_logins(registry_table: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the host and the hash of each login."""
    registry = _settings_of(registry_table)
    in_configs = [(host, _settings_of(table).get("auth", {})) for host, table in registry.get("configs", {}).items()]
    for address, auth in (*in_configs, *registry.get("auths", {}).items()):
        if fields := _settings_of(auth):
            yield login_host(address), hash_credential("login", fields)


def _settings_of(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that are not empty, by their names in lower case, since containerd ignores the case."""
    return {name.lower(): value for name, value in table.items() if value}
