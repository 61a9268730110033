"""Small files that are replaced as a whole: a reader sees the old or the new one, even after a crash at any moment.

A file is written under a temporary name in the same directory, flushed to the disk and renamed. The temporary name is
always the same, so the next try overwrites what a crash left. So only one process at a time may work in a directory.
"""

import os
import stat
from dataclasses import dataclass
from pathlib import Path

TEMPORARY_DIRECTORY = ".rykte-tmp"


@dataclass(frozen=True, slots=True)
class FileSnapshot:
    """A file's content and attributes. A symbolic link has no content, and its target in `link`."""

    content: bytes
    mode: int
    uid: int
    gid: int
    mtime_ns: int | None = None
    link: str | None = None


class Files:
    """Operations on files. They raise OSError with the file's name. Tests replace this class to simulate crashes."""

    def snapshot(self, path: Path) -> FileSnapshot | None:
        """Return the file, or None if there is none. Raises OSError for a directory or device."""
        try:
            about = path.lstat()
        except (FileNotFoundError, NotADirectoryError):
            return None
        if stat.S_ISLNK(about.st_mode):
            return FileSnapshot(b"", 0o644, about.st_uid, about.st_gid, link=str(path.readlink()))
        if not stat.S_ISREG(about.st_mode):
            raise OSError(0, "is not a regular file", str(path))
        mode = stat.S_IMODE(about.st_mode)
        return FileSnapshot(path.read_bytes(), mode, about.st_uid, about.st_gid, about.st_mtime_ns)

    def place(self, path: Path, wanted: FileSnapshot) -> None:
        """Replace the file atomically. Its directory has to exist."""
        self.rename(self.write_temporary(path, wanted), path)

    def write_temporary(self, path: Path, wanted: FileSnapshot) -> Path:
        """Write the file under its temporary name, and return that."""
        temporary = self.temporary(path)
        self.discard(temporary)
        self.write(temporary, wanted)
        return temporary

    def swap(self, path: Path, old: FileSnapshot | None, new: FileSnapshot) -> None:
        """Like `place`, but raise OSError if the file is no longer `old`. Another program's edit would be lost."""
        temporary = self.write_temporary(path, new)
        try:
            self.require_unchanged(path, old)
        except OSError:
            self.discard(temporary)
            raise
        self.rename(temporary, path)

    def require_unchanged(self, path: Path, old: FileSnapshot | None) -> None:
        """Raise OSError if the file is no longer `old`."""
        if self.snapshot(path) != old:
            raise OSError(0, "was changed by another program just now: run this again", str(path))

    def place_with_directory(self, path: Path, wanted: FileSnapshot, mode: int, mark: str) -> None:
        """Create a directory that has this file and the empty directory `mark` from its first moment."""
        temporary = path.parent.with_name(TEMPORARY_DIRECTORY)
        for directory in temporary, temporary / mark:
            self.make_directory(directory, mode)
        self.place(temporary / path.name, wanted)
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
        for name in self.names(path):
            self.discard_tree(path / name)
        self.discard_directory(path)

    @staticmethod
    def temporary(path: Path) -> Path:
        return path.with_name(f".{path.name}.rykte-tmp")

    def names(self, directory: Path) -> list[str]:
        """Return the names in a directory, sorted; none if it does not exist."""
        try:
            return sorted(each.name for each in directory.iterdir())
        except FileNotFoundError:
            return []

    # Each of the following methods makes one change to the file system.

    def write(self, path: Path, wanted: FileSnapshot) -> None:
        """Create a file and flush it to the disk. Until it has its final mode, only its owner may read it."""
        if wanted.link is not None:
            path.symlink_to(wanted.link)
            os.lchown(path, wanted.uid, wanted.gid)
            return
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            file.write(wanted.content)
            file.flush()
            about = os.fstat(descriptor)
            if (wanted.uid, wanted.gid) != (about.st_uid, about.st_gid):
                os.fchown(descriptor, wanted.uid, wanted.gid)
            os.fchmod(descriptor, wanted.mode)
            if wanted.mtime_ns is not None:
                os.utime(descriptor, ns=(wanted.mtime_ns, wanted.mtime_ns))
            self.flush(descriptor)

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
        if path.is_dir() and not self.names(path):
            path.rmdir()
            self._flush_directory(path.parent)

    def flush(self, descriptor: int) -> None:
        os.fsync(descriptor)

    def _flush_directory(self, directory: Path) -> None:
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            self.flush(descriptor)
        finally:
            os.close(descriptor)
