"""Replaces small files as a whole, so that a reader sees the old or the new one, even after a crash at any moment.

containerd reads a hosts.toml for each pull, and would ignore one that is half written. So a file is written under a
temporary name in the same directory, flushed to the disk, and renamed. The temporary name is always the same, so that
the next try overwrites what a crash has left. In return, only one process at a time may work in a directory.
"""

import os
import stat
from dataclasses import dataclass
from pathlib import Path

#: The name that a directory has while we fill it or empty it.
TEMPORARY_DIRECTORY = ".rykte-tmp"


@dataclass(frozen=True, slots=True)
class FileSnapshot:
    """A file's content and attributes. A symbolic link has no content, and its target in `link`."""

    content: bytes
    mode: int
    uid: int
    gid: int
    #: With None, the file gets the time at which it is written.
    mtime_ns: int | None = None
    link: str | None = None

    @classmethod
    def owned_by_us(cls, content: bytes, mode: int) -> FileSnapshot:
        return cls(content, mode, os.geteuid(), os.getegid())


class FileSystem:
    """Operations on files. Tests override them to simulate crashes.

    They raise `OSError`. If its `errno` is 0, we have raised it ourselves, and its text follows the file's name.
    """

    # -- Reading ----------------------------------------------------------------

    def snapshot(self, path: Path) -> FileSnapshot | None:
        """Return the file, or None if there is none. Raises OSError for a directory or device."""
        try:
            status = path.lstat()
        except FileNotFoundError, NotADirectoryError:
            return None

        if stat.S_ISLNK(status.st_mode):
            return FileSnapshot(b"", 0o644, status.st_uid, status.st_gid, link=str(path.readlink()))
        if not stat.S_ISREG(status.st_mode):
            raise OSError(0, "is not a regular file", str(path))
        mode = stat.S_IMODE(status.st_mode)
        return FileSnapshot(path.read_bytes(), mode, status.st_uid, status.st_gid, status.st_mtime_ns)

    def list_names(self, directory: Path) -> list[str]:
        """Return the names in a directory, sorted. There are none if it does not exist."""
        try:
            return sorted(each.name for each in directory.iterdir())
        except FileNotFoundError:
            return []

    def require_unchanged(self, path: Path, old: FileSnapshot | None) -> None:
        """Raise OSError if the file is no longer `old`."""
        if self.snapshot(path) != old:
            raise OSError(0, "was changed by another program just now: run this again", str(path))

    # -- Changes that take several steps -----------------------------------------

    def replace(self, path: Path, wanted: FileSnapshot) -> None:
        """Create or replace the file atomically. Its directory has to exist."""
        self.rename(self.write_temporary(path, wanted), path)

    def replace_if_unchanged(self, path: Path, *, old: FileSnapshot | None, new: FileSnapshot) -> None:
        """Like `replace`, but raise OSError if the file is no longer `old`, so that another program's edit stays."""
        # Other programs don't take our lock. We compare after the slow write, to leave them as little time as we can.
        temporary = self.write_temporary(path, new)
        try:
            self.require_unchanged(path, old)
        except OSError:
            self.discard(temporary)
            raise
        self.rename(temporary, path)

    def write_temporary(self, path: Path, wanted: FileSnapshot) -> Path:
        """Write the file under its temporary name, and return that."""
        temporary = self.temporary_path(path)
        self.discard(temporary)
        self.write(temporary, wanted)
        return temporary

    @staticmethod
    def temporary_path(path: Path) -> Path:
        return path.with_name(f".{path.name}.rykte-tmp")

    def create_with_directory(self, path: Path, wanted: FileSnapshot, mode: int, *, subdirectory: str) -> None:
        """Create this file, its directory and an empty `subdirectory`, all at the same moment.

        `mode` is that of the two directories.
        """
        temporary = path.parent.with_name(TEMPORARY_DIRECTORY)
        self.make_directory(temporary, mode)
        self.make_directory(temporary / subdirectory, mode)
        self.replace(temporary / path.name, wanted)
        self.rename(temporary, path.parent)

    def discard_with_directory(self, path: Path) -> None:
        """Remove this file and its whole directory, both at the same moment."""
        temporary = path.parent.with_name(TEMPORARY_DIRECTORY)
        self.discard_tree(temporary)
        self.rename(path.parent, temporary)
        self.discard_tree(temporary)

    def discard_tree(self, path: Path) -> None:
        """Remove a file or a whole directory, if it exists. Links are not followed."""
        if path.is_symlink() or not path.is_dir():
            self.discard(path)
            return
        for name in self.list_names(path):
            self.discard_tree(path / name)
        self.discard_directory(path)

    # -- Single changes, after each of which a crash may come --------------------

    def write(self, path: Path, wanted: FileSnapshot) -> None:
        """Create a file or link that does not exist yet. A file is flushed to the disk."""
        if wanted.link is not None:
            path.symlink_to(wanted.link)
            os.lchown(path, wanted.uid, wanted.gid)
            return

        # The content may be secret, so only the owner may read the file until it has its final mode.
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "wb") as file:
            file.write(wanted.content)
            file.flush()

            status = os.fstat(fd)
            if (wanted.uid, wanted.gid) != (status.st_uid, status.st_gid):
                os.fchown(fd, wanted.uid, wanted.gid)
            os.fchmod(fd, wanted.mode)
            if wanted.mtime_ns is not None:
                os.utime(fd, ns=(wanted.mtime_ns, wanted.mtime_ns))

            self.flush(fd)

    def rename(self, source: Path, target: Path) -> None:
        source.replace(target)
        self._flush_directory(target.parent)

    def discard(self, path: Path) -> None:
        """Remove a file, if it exists."""
        if os.path.lexists(path):  # on a read-only disk, `unlink` fails for a missing file too
            path.unlink(missing_ok=True)
            self._flush_directory(path.parent)

    def make_directory(self, path: Path, mode: int) -> None:
        """Create a directory and those above it, if it does not exist."""
        if not path.is_dir():
            path.mkdir(mode=mode, parents=True)
            self._flush_directory(path.parent)

    def discard_directory(self, path: Path) -> None:
        """Remove a directory, if it exists and is empty."""
        if path.is_dir() and not self.list_names(path):
            path.rmdir()
            self._flush_directory(path.parent)

    def flush(self, fd: int) -> None:
        os.fsync(fd)

    def _flush_directory(self, directory: Path) -> None:
        """Make a change of the directory's entries survive a power failure."""
        fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            self.flush(fd)
        finally:
            os.close(fd)
