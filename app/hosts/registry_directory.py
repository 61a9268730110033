"""Puts our hosts.toml into the directory of one registry, and restores what was there before.

The directory itself needs as much care as the file. containerd reads `_default` only for a registry that has no
directory, so even an empty one *hides* `_default`, and pulls then bypass the operator's cache or CA. A directory that
we create must therefore have its file from its first moment, and go away as a whole when we leave. It stays only if the
operator has put a file of their own there, for which they would have created the directory themselves.

`_Ownership` has the four states of a directory, and what `restore` does in each. `_EntryKind` has the three kinds of
things that can lie in a directory of ours.
"""

import os
import re
from dataclasses import dataclass, replace
from enum import Enum, StrEnum, auto
from pathlib import Path

from app.hosts.atomic import FileSnapshot, FileSystem
from app.hosts.lookup import HOSTS_FILE, certificate_files
from app.hosts.registries import DEFAULT
from app.hosts.schema import WRITTEN_BY_RYKTE, certificate_options
from app.hosts.strip import read_note, strip_blocks

#: Each directory that we have created has this mark in it. The mark is an empty directory, because programs such as
#: Puppet purge only files. If nothing then showed that the directory is ours, it would hide `_default` for ever.
MADE_BY_RYKTE = ".rykte-made"
DIRECTORY_MODE = 0o755
#: How much of a directory's name is kept when it is moved aside. The new name is longer, and may have only 255 bytes.
_MAX_MOVED_NAME_LENGTH = 200
_MOVED_NAME = re.compile(r"\..+\.moved-[0-9]+")


class HostsOutcome(StrEnum):
    """What has happened to a directory. The commands print the value."""

    WRITTEN = "written"  # it has got our blocks, or newer ones
    UNCHANGED = "unchanged"  # it had the right blocks already
    RESTORED = "restored"  # the operator's file is back
    REMOVED = "removed"  # our file is gone, and the operator had none
    KEPT = "kept"  # the operator should have a look, since we could not safely do all that was asked
    FAILED = "failed"  # the file system has reported an error


@dataclass(frozen=True, slots=True)
class HostsChange:
    """What a command has done to one directory, or to the CA file."""

    directory: str
    outcome: HostsOutcome
    #: Tells the operator what has failed or was left behind, and why.
    message: str | None = None


class _Ownership(Enum):
    """Whose a registry's directory is."""

    #: It does not exist. `write` creates it with our mark, which makes it `OURS`.
    ABSENT = auto()
    #: It has our mark, and the operator has put no file there. `restore` removes it.
    OURS = auto()
    #: It has our mark, and a file of the operator that containerd ignores, such as a README. `restore` deletes our file
    #: and our mark.
    OURS_WITH_OTHER_FILES = auto()
    #: The operator has created it, or has put settings into ours: a certificate, or text in hosts.toml. `restore`
    #: strips our blocks from the file.
    OPERATORS = auto()


class _EntryKind(Enum):
    """What a file or subdirectory in a directory of ours is. That decides whether and how we remove the directory."""

    #: Our mark, or a name that begins with hosts.toml. It goes with the directory, whoever has put it there, since an
    #: editor's backup such as hosts.toml.bak has the token.
    DISPOSABLE = auto()
    #: It has landed here only because our directory exists. `cp -a ghcr.io quay.io` is meant to create quay.io, but
    #: puts the copy into our directory of that name, and so do `mv` and `ln -s`. An editor leaves a swap file, whose
    #: name begins with a dot. If the directory must go, we move it aside with its strays.
    STRAY = auto()
    #: Any other file. The operator would have created the directory for it, so the directory stays, with all in it.
    OTHER_FILE = auto()


class RegistryDirectory:
    """A registry's directory, which may not exist yet. It is read once, for one change. Methods raise `OSError`."""

    def __init__(self, path: Path, file_system: FileSystem) -> None:
        self.path = path
        self.hosts_file = path / HOSTS_FILE
        self._file_system = file_system
        #: The hosts.toml as it is now, or None if there is none.
        self.current = file_system.snapshot(self.hosts_file)
        #: The hosts.toml as it would be without Rykte, or None if there would be none.
        self.original = self._find_original()

    @property
    def is_only_ours(self) -> bool:
        """Whether the operator has neither created the directory, nor put settings for containerd into it."""
        return self._find_ownership() is not _Ownership.OPERATORS

    @property
    def is_requested(self) -> bool:
        """Whether `--registry` has requested this directory's file, as opposed to only `_default`."""
        # The note has the name instead of a flag, so that a copy of the directory does not count as requested.
        return self.current is not None and read_note(self.current.content).requested_name == self.path.name

    def write(self, wanted: FileSnapshot) -> HostsChange:
        """Put our hosts.toml in place, unless it is there already."""
        ownership = self._find_ownership()

        # A directory in which the operator has put settings is theirs from now on, even if they take them out again.
        if ownership is _Ownership.OPERATORS:
            self._file_system.discard_directory(self.path / MADE_BY_RYKTE)

        if self.current and self.current == replace(wanted, mtime_ns=self.current.mtime_ns):
            return self._report(HostsOutcome.UNCHANGED)

        if ownership is _Ownership.ABSENT:
            self._file_system.create_with_directory(self.hosts_file, wanted, DIRECTORY_MODE, subdirectory=MADE_BY_RYKTE)
            return self._report(HostsOutcome.WRITTEN)

        self._require_can_restore()
        self._file_system.replace_if_unchanged(self.hosts_file, old=self.current, new=wanted)
        return self._report(HostsOutcome.WRITTEN)

    def restore(self) -> HostsChange | None:
        """Leave the directory as it would be without Rykte. Returns None if there was nothing to restore."""
        # A crash may have left a temporary file with the token.
        self._file_system.discard(self._file_system.temporary_path(self.hosts_file))

        if self._find_ownership() is _Ownership.OURS:
            return self._remove_directory()
        return self._restore_file()

    # -- What is whose -----------------------------------------------------------

    def _find_ownership(self) -> _Ownership:
        if not os.path.lexists(self.path):
            return _Ownership.ABSENT
        if not _has_our_mark(self.path):
            return _Ownership.OPERATORS

        has_operators_settings = self.original is not None or certificate_options(certificate_files(self.path))
        if has_operators_settings:
            return _Ownership.OPERATORS
        if _list_entries(self.path, _EntryKind.OTHER_FILE, self._file_system):
            return _Ownership.OURS_WITH_OTHER_FILES
        return _Ownership.OURS

    def _find_original(self) -> FileSnapshot | None:
        """Return hosts.toml without our blocks, or None if nothing of the operator's is in it."""
        if self.current is None:
            return None
        stripped = strip_blocks(self.current)
        if stripped is None or stripped == self.current:  # it has only our blocks, or none
            return stripped

        # A script that appends a host to `*/hosts.toml` also hits the files that exist only because of us. If that text
        # made such a file the operator's, its registry would keep this one host, and lose the rest of `_default`.
        hides_default = _has_our_mark(self.path) and self.path.name != DEFAULT
        if hides_default and self._operators_default_ends_with(stripped.content):
            return None
        return stripped

    def _operators_default_ends_with(self, text: bytes) -> bool:
        default = RegistryDirectory(self.path.with_name(DEFAULT), self._file_system).original
        return default is not None and default.content.endswith(text)

    # -- Changes -----------------------------------------------------------------

    def _require_can_restore(self) -> None:
        # Without the right to change owners, we could take over a file but never give it back. So we try to write the
        # original under the temporary name, which the next write uses again.
        if self.original:
            self._file_system.write_temporary(self.hosts_file, self.original)

    def _restore_file(self) -> HostsChange | None:
        if self.original is None:
            self._file_system.require_unchanged(self.hosts_file, self.current)
            self._file_system.discard(self.hosts_file)
        elif self.original != self.current:
            self._file_system.replace_if_unchanged(self.hosts_file, old=self.current, new=self.original)
        self._file_system.discard_directory(self.path / MADE_BY_RYKTE)

        if self.original and WRITTEN_BY_RYKTE.encode() in self.original.content:
            return self._report(HostsOutcome.KEPT, f"{self.hosts_file} still has an edited table of Rykte: delete that")
        if self.original == self.current:
            return None
        return self._report(HostsOutcome.RESTORED if self.original else HostsOutcome.REMOVED)

    def _remove_directory(self) -> HostsChange:
        strays = _list_entries(self.path, _EntryKind.STRAY, self._file_system)
        self._file_system.require_unchanged(self.hosts_file, self.current)
        if not strays:
            self._file_system.discard_with_directory(self.hosts_file)
            return self._report(HostsOutcome.REMOVED)

        # The strays are not ours to delete. They stay under a name with a leading dot, where containerd never looks.
        aside = self._free_path_aside()
        self._file_system.rename(self.path, aside)
        _delete_our_part(aside, self._file_system)
        message = f"Rykte's directory {self.path} also had {', '.join(strays)}, which containerd ignored: see {aside}"
        return self._report(HostsOutcome.REMOVED, message)

    def _free_path_aside(self) -> Path:
        # Strays may land here again, and those that were moved aside earlier must not be overwritten.
        short_name = self.path.name[:_MAX_MOVED_NAME_LENGTH]
        number = 1
        while True:
            candidate = self.path.with_name(f".{short_name}.moved-{number}")
            if not os.path.lexists(candidate):
                return candidate
            number += 1

    def _report(self, outcome: HostsOutcome, message: str | None = None) -> HostsChange:
        return HostsChange(self.path.name, outcome, message)


def finish_moves_aside(certs_dir: Path, file_system: FileSystem) -> None:
    """Delete our files, which may have the token, from each directory that was moved aside just before a crash."""
    for name in file_system.list_names(certs_dir):
        path = certs_dir / name
        if _MOVED_NAME.fullmatch(name) and not path.is_symlink() and os.path.lexists(path / MADE_BY_RYKTE):
            _delete_our_part(path, file_system)


def _delete_our_part(directory: Path, file_system: FileSystem) -> None:
    # The mark goes last, since it shows `finish_moves_aside` that something is left to do.
    for name in _list_entries(directory, _EntryKind.DISPOSABLE, file_system):
        if name != MADE_BY_RYKTE:
            file_system.discard_tree(directory / name)
    file_system.discard_tree(directory / MADE_BY_RYKTE)


def _has_our_mark(directory: Path) -> bool:
    # We create no links. One that leads to a directory of ours is the operator's.
    return (directory / MADE_BY_RYKTE).is_dir() and not directory.is_symlink()


def _list_entries(directory: Path, kind: _EntryKind, file_system: FileSystem) -> list[str]:
    return [name for name in file_system.list_names(directory) if _kind_of_entry(directory / name) is kind]


def _kind_of_entry(path: Path) -> _EntryKind:
    if path.name == MADE_BY_RYKTE or path.name.startswith(HOSTS_FILE):
        return _EntryKind.DISPOSABLE
    if path.name.startswith(".") or not path.is_file():
        return _EntryKind.STRAY
    return _EntryKind.OTHER_FILE
