"""Answers questions about the certs directory: which registry directories it has, and whose they are.

Three things make that harder than listing names. A registry with a port has two possible names (`registries.py`). A
link can give one directory several names, and it must still be written only once. And some directories exist only
because we have created them, so containerd would read another one without Rykte. Nothing here changes a file.
"""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from app.hosts.atomic import FileSystem
from app.hosts.registries import DEFAULT, Registry
from app.hosts.registry_directory import RegistryDirectory


class UnreadableCertsDirectory(Exception):
    """We can't tell what containerd reads, because this certs directory is missing here or closed to us."""

    def __init__(self, path: Path) -> None:
        self.path = path


@dataclass(frozen=True, slots=True)
class CertsDirectory:
    """The certs directory that we write to. Each question reads the disk again, and may raise `OSError`."""

    path: Path
    #: The certs directories that follow this one in containerd's `config_path`. We only read them.
    later_dirs: Sequence[Path]
    file_system: FileSystem

    # -- Names and links ---------------------------------------------------------

    def open(self, name: str) -> RegistryDirectory:
        return RegistryDirectory(self.path / self._real_name(name), self.file_system)

    def name_of(self, registry: Registry) -> str:
        """Return the first of the registry's directories that exists, as containerd does, or else the usual one."""
        for name in registry.directories:
            if os.path.lexists(self.path / name):
                return name
        return registry.directories[-1]

    def by_name(self, registries: Iterable[Registry]) -> dict[str, Registry]:
        return {self.name_of(registry): registry for registry in registries}

    def group_aliases(self, names: Iterable[str]) -> dict[str, list[str]]:
        """Group the names by the directory that they lead to. Each key is a name by which to `open` that directory."""
        names_by_target: dict[str, list[str]] = {}
        for name in names:
            names_by_target.setdefault(os.path.realpath(self.path / name), []).append(name)
        return {self._real_name(aliases[0]): aliases for aliases in names_by_target.values()}

    def directory_names(self) -> list[str]:
        """Return one name for each directory that can have a hosts.toml."""
        visible = [name for name in self.file_system.list_names(self.path) if not name.startswith(".")]
        return [name for name in self.group_aliases(visible) if os.path.isdir(self.path / name)]  # noqa: PTH112

    def _real_name(self, name: str) -> str:
        """Return the name that a link leads to, if that is a directory in this one too. Otherwise return `name`."""
        target = Path(os.path.realpath(self.path / name))
        if target.parent == self.path.resolve() and target.is_dir():
            return target.name
        return name

    # -- Whose a directory is ----------------------------------------------------
    # One that can't be read counts as the operator's. We report the error when we try to write to it.

    def operators_registries(self) -> dict[str, Registry]:
        """Return the registries that would have a directory here without us too, by its name."""
        registries = {}
        for name in self.file_system.list_names(self.path):
            registry = Registry.of_directory(name)
            if registry and self._is_operators(name):
                registries[name] = registry
        return registries

    def is_requested(self, name: str) -> bool:
        """Return whether the directory has a file from `mirror add --registry NAME`."""
        try:
            return self.open(name).is_requested
        except OSError:
            return False

    def _is_operators(self, name: str) -> bool:
        """Return whether this would be a directory or a link without us too."""
        path = self.path / name
        try:
            return path.is_symlink() or (path.is_dir() and not self.open(name).is_only_ours)
        except OSError:
            return True

    # -- What containerd would read without Rykte --------------------------------

    def directory_without_rykte(self, registry: Registry) -> Path | None:
        """Return the directory that containerd would read for this registry if ours did not exist, or None.

        Raises `UnreadableCertsDirectory` if the search reaches one.
        """
        for root in (self.path, *self.later_dirs):
            if not is_readable(root):
                raise UnreadableCertsDirectory(root)
            for name in (*registry.directories, DEFAULT):
                if not os.path.lexists(root / name):
                    continue
                if root != self.path or self._is_operators(name):
                    return root / name
        return None

    def registries_in_later_dirs(self) -> list[Registry]:
        """Return the registries whose settings come from `later_dirs`. A `_default` of ours would hide these."""
        registries = []
        for root in filter(is_readable, self.later_dirs):
            for path in sorted(root.iterdir()):
                # A file can have a name like a registry's, as our CA file has in Docker's certs directory.
                if os.path.isfile(path):  # noqa: PTH113  # this never raises
                    continue
                registry = Registry.of_directory(path.name)
                with suppress(UnreadableCertsDirectory):  # an earlier one may have the registry's settings
                    if registry and self.directory_without_rykte(registry) == path:
                        registries.append(registry)
        return registries


def is_readable(directory: Path) -> bool:
    """Return whether the directory exists, and this process may list and enter it."""
    return os.access(directory, os.R_OK | os.X_OK)
