"""Finds the settings that a registry would have without Rykte, so that our hosts.toml can keep them.

Usually, they are the registry's own hosts.toml without our blocks. Two cases are harder:

- The registry has no directory yet. containerd reads only one directory for a registry, so the one that we create will
  *hide* the one that it has read so far, such as `_default`. We have to copy the settings from there.
- Its hosts.toml is a link. Our file will replace the link, so we have to copy the text of the link's target.

In a pod, we see only those directories of the node that are mounted. If the settings may be somewhere else, we raise
`MirrorError`, and the registry gets no mirror. That is better than to cut it off from its cache or its CA.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from app.hosts.atomic import FileSnapshot
from app.hosts.certs_directory import CertsDirectory, UnreadableCertsDirectory, is_readable
from app.hosts.lookup import HOSTS_FILE, certificate_files
from app.hosts.plan import MirrorError, OriginalSettings
from app.hosts.registries import DEFAULT, Registry
from app.hosts.registry_directory import RegistryDirectory
from app.hosts.strip import strip_blocks

#: Maximum number of links on the way to a hosts.toml. It ends a loop.
_MAX_LINKS = 8


class FoundSettings(NamedTuple):
    settings: OriginalSettings
    #: The file that they come from, if any. Our file must not be readable by more users than that one.
    source_file: FileSnapshot | None


class _HostsLink(NamedTuple):
    """A registry directory whose hosts.toml is really another file, because the file or the directory is a link."""

    directory: Path
    target: Path


class OriginalsFinder:
    """Finds the original settings during one run of `mirror add`. Methods raise `OSError`."""

    def __init__(self, certs: CertsDirectory) -> None:
        self._certs = certs
        self._links = self._find_links()

    def find(self, directory: RegistryDirectory, registry: Registry) -> FoundSettings:
        """Return the settings that our file in this directory must keep. Raises `MirrorError` if we can't see them."""
        is_shared = self._is_shared(directory)

        source_dir: Path | None = directory.path
        if directory.is_only_ours:
            source_dir = self._find_hidden_directory(directory, registry)
        if source_dir is None:
            return FoundSettings(OriginalSettings(is_shared=is_shared), source_file=None)

        copied_from = ""
        if source_dir != directory.path:
            copied_from = str(source_dir).removeprefix(f"{self._certs.path}/")

        source_file = self._follow_links(source_dir / HOSTS_FILE)
        settings = OriginalSettings(
            path=str(source_dir / HOSTS_FILE),
            content=source_file.content if source_file else None,
            certificate_files=certificate_files(source_dir),
            copied_from=copied_from,
            is_shared=is_shared,
        )
        return FoundSettings(settings, source_file)

    def _find_hidden_directory(self, ours: RegistryDirectory, registry: Registry) -> Path | None:
        """Return the directory that one of ours hides, if any. Raises `MirrorError` if settings would be lost."""
        try:
            hidden = self._certs.directory_without_rykte(registry)
        except UnreadableCertsDirectory as unreadable:
            raise MirrorError(
                f"{ours.path} is not created, because it would hide {unreadable.path}, which is in containerd's"
                " config_path and can't be read here: mount it (chart: containerd.hosts.laterCertsDirs)"
            ) from None

        # Our `_default` hides all registries in the later certs directories. `files.py` gives each of them a directory
        # here first, but that may have failed.
        if registry.host == DEFAULT:
            for other in self._certs.registries_in_later_dirs():
                if not (self._certs.path / self._certs.name_of(other)).is_dir():
                    lost = self._certs.directory_without_rykte(other)
                    raise MirrorError(f"{ours.path} is not created, because it would hide {lost}")
        return hidden

    def _follow_links(self, start: Path) -> FileSnapshot | None:
        """Return the file that this path would lead to without Rykte. Raises `MirrorError` if it can't be seen.

        The kernel can't do this for us, because our files may have replaced some of the links on the way. Without
        Rykte, the first of these paths would lead to the last:

            a.test/hosts.toml    a link to ../b.test/hosts.toml
            b.test/hosts.toml    our file, whose note says that it has replaced a link to ../shared.toml
            shared.toml          the operator's settings
        """
        path = start

        # At first only the directory must exist, since it needs no hosts.toml. After a link, the link's target must.
        must_exist = start.parent
        for _ in range(_MAX_LINKS):
            if not must_exist.exists():
                break
            file = self._read_original(path)
            if file is None or file.link is None:
                return file
            path = Path(os.path.realpath(path.parent / file.link))
            must_exist = path
        raise MirrorError(
            f"a link leads from {start} to {os.path.realpath(must_exist)}, which can't be seen here:"
            " replace the link by a copy"
        )

    def names_linked_to(self, directory: RegistryDirectory) -> list[str]:
        """Return the directories from which a link leads containerd to this one's hosts.toml right now."""
        own_file = os.path.realpath(directory.hosts_file)
        linked = (link.directory for link in self._links)
        return [other.name for other in linked if os.path.realpath(other / HOSTS_FILE) == own_file]

    def _is_shared(self, directory: RegistryDirectory) -> bool:
        """Return whether links lead other registries to this directory's hosts.toml."""
        own_file = Path(os.path.realpath(directory.path)) / HOSTS_FILE
        others_targets = {os.path.realpath(link.target) for link in self._links if link.directory != directory.path}

        # Say that b.test/hosts.toml is a link to our a.test/hosts.toml. The first test finds that. But if ours is still
        # a link to shared.toml, `realpath` has led b.test on to shared.toml, which the second test finds.
        return str(own_file) in others_targets or os.path.realpath(own_file) in others_targets

    def _find_links(self) -> list[_HostsLink]:
        links = []
        for root in filter(is_readable, (self._certs.path, *self._certs.later_dirs)):
            for name in self._certs.file_system.list_names(root):
                directory = root / name
                if directory.is_symlink():
                    links.append(_HostsLink(directory, target=directory / HOSTS_FILE))

                # A link that our file has replaced counts too: it comes back when its registry is no longer mirrored.
                with suppress(OSError):
                    file = self._read_original(directory / HOSTS_FILE)
                    if file and file.link:
                        links.append(_HostsLink(directory, target=directory / file.link))
        return links

    def _read_original(self, path: Path) -> FileSnapshot | None:
        current = self._certs.file_system.snapshot(path)
        return strip_blocks(current) if current else None
