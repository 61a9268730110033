"""Blob files below `<root>/blobs/<algorithm>/<hex>`, the layout of containerd and of OCI image layouts.

Paths are only made from valid digests. Files are read in place, and nothing here writes.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from app.content.values import BlobState, NotFound, StoreUnavailable
from app.oci.key import ALGORITHMS, Digest

_DIGESTS_OF_EMPTY_CONTENT = frozenset(Digest.of(b"", algorithm) for algorithm in ALGORITHMS)


def is_wrongly_empty(digest: Digest, size: int) -> bool:
    """Return whether a file is empty although its digest says otherwise. Its content then never reached the disk."""
    return size == 0 and digest not in _DIGESTS_OF_EMPTY_CONTENT


@dataclass(eq=False, slots=True)
class FileBlob:
    """An open blob file. It stays readable if the file is deleted."""

    _fd: int | None
    size: int
    state: BlobState

    def fileno(self) -> int:
        """Return the file descriptor. Raises `ValueError` after `close`, when the number may belong to another file."""
        if self._fd is None:
            raise ValueError("this blob is closed")
        return self._fd

    def pread(self, count: int, offset: int) -> bytes:
        """Read from the file. Bytes that were added after the file was opened are ignored."""
        count = min(count, self.size - offset)
        try:
            return os.pread(self.fileno(), max(0, count), offset)
        except OSError as error:
            raise StoreUnavailable(f"can't read content: {error}") from error

    def close(self) -> None:
        if self._fd is not None:
            fd, self._fd = self._fd, None
            os.close(fd)


class BlobFiles:
    """The `ContentReader` (store.py) for the files below one *content root*, the directory that contains `blobs`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        # Paths are texts here, and the calls below use `os`, because pathlib takes three times as long.
        self._directories = {algorithm: f"{root}/blobs/{algorithm}/" for algorithm in ALGORITHMS}

    def directory(self, algorithm: str) -> Path:
        return Path(self._directories[algorithm])

    def size(self, digest: Digest) -> int | None:
        """Return the file's size, or None if there is no regular file. Calls `stat(2)` once."""
        try:
            status = os.stat(self.place(digest))  # noqa: PTH116
        except OSError:
            return None
        return status.st_size if stat.S_ISREG(status.st_mode) else None

    def written_at(self, digest: Digest) -> float | None:
        """Return the Unix time at which the file was last written, or None if it is missing."""
        try:
            return os.stat(self.place(digest)).st_mtime  # noqa: PTH116
        except OSError:
            return None

    def holds(self, digest: Digest, size: int) -> bool:
        return self.size(digest) == size

    def open(self, digest: Digest, size: int) -> FileBlob:
        """Open a file of this size. Raises `NotFound` if there is none, and `StoreUnavailable` if it can't be read."""
        try:
            # O_NONBLOCK, because opening a pipe would block. Only regular files are accepted below.
            fd = os.open(self.place(digest), os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        except FileNotFoundError as error:
            raise NotFound(f"{digest} has no file below {self.root}") from error
        except OSError as error:
            raise StoreUnavailable(f"can't open {digest} below {self.root}: {error.strerror}") from error

        status = os.fstat(fd)
        if not stat.S_ISREG(status.st_mode) or status.st_size != size:
            os.close(fd)
            raise NotFound(f"{digest} has {status.st_size} bytes in its file, not the {size} it should have")
        return FileBlob(fd, size, _state_of(status))

    def state(self, digest: Digest) -> BlobState | None:
        try:
            return _state_of(os.stat(self.place(digest)))  # noqa: PTH116
        except OSError:
            return None

    def read(self, digest: Digest, limit: int) -> bytes | None:
        size = self.size(digest)
        if size is None:
            return None
        try:
            with closing(self.open(digest, size)) as blob:
                return blob.pread(limit, 0)
        except NotFound:
            return None

    def scan(self) -> Iterator[tuple[Digest, int]]:
        """Yield digest and size of all files that are named after a digest.

        Missing directories are treated as empty. Raises `StoreUnavailable` if a directory can't be listed.
        """
        for algorithm, directory in self._directories.items():
            try:
                names = os.listdir(directory)  # noqa: PTH208
            except FileNotFoundError:
                continue
            except OSError as error:
                raise StoreUnavailable(f"can't list {directory}: {error.strerror}") from error

            for name in names:
                digest = Digest.parse_or_none(f"{algorithm}:{name}")
                if digest is None:  # for example a temporary file
                    continue
                size = self.size(digest)
                if size is not None:
                    yield digest, size

    def place(self, digest: Digest) -> str:
        """Return the path of the blob's file."""
        return self._directories[digest.algorithm] + digest.hex


def _state_of(status: os.stat_result) -> BlobState:
    # The kernel sets the change time, so no program can write to a file and keep its state.
    return status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns
