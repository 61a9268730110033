"""Writes and restores the directory of one registry."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path

from app.hosts.atomic import Files, FileSnapshot
from app.hosts.blocks import named_as, strip
from app.hosts.lookup import HOSTS_FILE, certificate_files
from app.hosts.registries import DEFAULT
from app.hosts.schema import MARK, certificates

#: In each directory that we have created. It is an empty directory itself, because programs such as Puppet purge only
#: files. If nothing then showed that the directory is ours, it would hide `_default` for ever.
MADE_MARK = ".rykte-made"
DIRECTORY_MODE = 0o755
#: How much of a directory's name is kept when it is moved aside. The new name is longer, and may have only 255 bytes.
_MAX_MOVED_NAME_LENGTH = 200


@dataclass(frozen=True, slots=True)
class HostsChange:
    """What was done to one directory. `kept` tells the operator what was left behind, and why."""

    directory: str
    done: str
    kept: str | None = None


class RegistryDirectory:
    """A registry's directory. `original` is the hosts.toml that it would have without Rykte."""

    def __init__(self, place: Path, files: Files) -> None:
        """Raises OSError if a file can't be read."""
        self.place = place
        self.path = place / HOSTS_FILE
        self._files = files
        self.current = files.snapshot(self.path)
        self.original = self.current and strip(self.current)
        self._is_made = not os.path.lexists(place) or ((place / MADE_MARK).is_dir() and not place.is_symlink())
        if self._is_made and self._has_text_for_all():
            self.original = None

    @property
    def is_only_ours(self) -> bool:
        """Whether the directory would not exist without us."""
        return self._is_made and self.original is None and not certificates(certificate_files(self.place))

    @property
    def is_named(self) -> bool:
        """Whether `add` has named this registry, and not only `_default`."""
        return self.current is not None and named_as(self.current.content) == self.place.name

    def write(self, wanted: FileSnapshot) -> HostsChange:
        """Put our file in place, unless it is there already."""
        if not self.is_only_ours:
            self._files.discard_directory(self.place / MADE_MARK)
        if self.current == replace(wanted, mtime_ns=self.current.mtime_ns if self.current else None):
            return HostsChange(self.place.name, "unchanged")
        if not os.path.lexists(self.place):
            # An empty directory would hide `_default`, and running pulls would bypass the operator's cache or CA.
            self._files.place_with_directory(self.path, wanted, DIRECTORY_MODE, MADE_MARK)
            return HostsChange(self.place.name, "written")
        if self.original:  # without the right to change owners, we could take a file but never give it back
            self._files.write_temporary(self.path, self.original)
        self._files.swap(self.path, self.current, wanted)
        return HostsChange(self.place.name, "written")

    def restore(self) -> HostsChange | None:
        """Put the original in place. Returns None if there was nothing to restore."""
        self._files.discard(self._files.temporary(self.path))

        # A directory of ours must go as a whole, because even an empty one hides `_default`. It stays only if the
        # operator has put a file there, for which they would have created the directory themselves.
        others = [name for name in self._files.names(self.place) if not _is_our_entry(name)]
        if self.is_only_ours and (self.place / MADE_MARK).is_dir() and all(map(self._is_stray, others)):
            self._files.require_unchanged(self.path, self.current)
            return self._move_aside(others) if others else self._delete()

        if self.original is None:
            self._files.require_unchanged(self.path, self.current)
            self._files.discard(self.path)
        elif self.original != self.current:
            self._files.swap(self.path, self.current, self.original)
        self._files.discard_directory(self.place / MADE_MARK)

        if self.original and MARK.encode() in self.original.content:
            return HostsChange(self.place.name, "kept", f"{self.path} still has an edited table of Rykte: delete that")
        if self.original == self.current:
            return None
        return HostsChange(self.place.name, "restored" if self.original else "removed")

    def _is_stray(self, name: str) -> bool:
        """Return whether this entry is here only because our directory exists.

        `cp -a ghcr.io quay.io` is meant to create quay.io, but puts the copy into our directory of that name, and so do
        `mv` and `ln -s`. An editor leaves a hidden swap file.
        """
        return name.startswith(".") or not (self.place / name).is_file()

    def _delete(self) -> HostsChange:
        self._files.discard_with_directory(self.path)
        return HostsChange(self.place.name, "removed")

    def _move_aside(self, strays: Sequence[str]) -> HostsChange:
        """Give the directory a hidden name, under which containerd never looks, and leave only the strays in it."""
        # The operator may well repeat a copy that had no effect, and the earlier one must not be overwritten.
        short_name = self.place.name[:_MAX_MOVED_NAME_LENGTH]
        candidates = (self.place.with_name(f".{short_name}.moved-{number}") for number in count(1))
        aside = next(path for path in candidates if not os.path.lexists(path))
        self._files.rename(self.place, aside)

        for name in filter(_is_our_entry, self._files.names(aside)):
            self._files.discard_tree(aside / name)
        note = f"Rykte's directory {self.place} also had {', '.join(strays)}, which containerd ignored: see {aside}"
        return HostsChange(self.place.name, "removed", note)

    def _has_text_for_all(self) -> bool:
        """Return whether somebody has appended the same to our file and to `_default`, as a loop over all files does.

        If that text made the file the operator's, the registry would lose the other settings of `_default`.
        """
        if self.place.name == DEFAULT or self.original is None or self.original == self.current:
            return False
        default = RegistryDirectory(self.place.with_name(DEFAULT), self._files).original
        return default is not None and default.content.endswith(self.original.content)


def _is_our_entry(name: str) -> bool:
    """Return whether this entry of a directory that we have created goes with it.

    That includes an editor's backup of our file, such as hosts.toml.bak, because it has the token.
    """
    return name == MADE_MARK or name.startswith(HOSTS_FILE)
