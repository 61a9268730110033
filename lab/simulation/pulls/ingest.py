"""Writes the files of a running download as containerd does, which calls that an *ingest*.

The files are real, because the mirror reads them: it passes a layer on to other hosts while the layer is still growing.
An ingest is a directory with three files: `ref` has its name, `total` its final size, and `data` the bytes so far.

A simulated blob is all zeros, except for a short *tail* at its end (see `blobs.py`). So `data` is a sparse file that
only gets longer, and comparing the tail is enough to verify the blob.
"""

import os
import time
from pathlib import Path

from lab.simulation.pulls.blobs import Blob

NAMESPACE = "k8s.io"
#: containerd copies through a buffer of this size, so the file of a download grows in such steps.
PIECE_BYTES = 1 << 20


class PullFailed(Exception):
    """Ends one attempt of a pull. Its text says why."""


def write_file(path: Path, text: str) -> None:
    """Write a file, and set its modification time to the simulated time."""
    path.write_text(text)
    os.utime(path, (time.time(), time.time()))


class IngestWriter:
    """Writes one blob into `directory`. If a cancelled pull has left a part there, `received` begins after that.

    `writes_wrong_bytes` is that of `Host`: whether a wrong tail reaches the file before the pull fails.
    """

    def __init__(self, directory: Path, blob: Blob, *, writes_wrong_bytes: bool) -> None:
        self.blob = blob
        self.path = directory / "data"
        if not directory.exists():
            directory.mkdir()
            write_file(directory / "ref", f"{NAMESPACE}/1/{blob.ref}")
            write_file(directory / "total", str(blob.size))
        self._file = os.open(self.path, os.O_WRONLY | os.O_CREAT)
        self._file_size = os.fstat(self._file).st_size
        self.received = self._file_size
        #: The bodies that have ended early since the last byte arrived.
        self.early_ends = 0
        #: The received bytes that follow the blob's zeros. Only these are kept and verified.
        self._tail = b""
        self._writes_wrong_bytes = writes_wrong_bytes

    def add(self, pieces: list[memoryview], *, is_damaged: bool) -> None:
        """Write the next bytes. With `is_damaged`, the last byte of a layer is wrong."""
        for piece in pieces:
            zeros_to_come = max(0, self.blob.zeros - self.received)
            self._tail += piece[zeros_to_come:]
            self.received += len(piece)

        if self.received == self.blob.size:
            self._verify_and_write_tail(is_damaged=is_damaged)
            return

        # Zeros need not be written: it is enough to make the file longer, by whole pieces.
        size = min(self.received, self.blob.zeros) // PIECE_BYTES * PIECE_BYTES
        if size > self._file_size:
            os.ftruncate(self._file, size)
            self._file_size = size

    def _verify_and_write_tail(self, *, is_damaged: bool) -> None:
        if is_damaged and self.blob.is_layer:
            self._tail = self._tail[:-1] + b"?"

        is_right = self._tail == self.blob.tail
        if is_right or self._writes_wrong_bytes:
            os.pwrite(self._file, self._tail, self.blob.zeros)
        if not is_right:
            raise PullFailed(f"{self.blob.digest} has wrong bytes")

    def close(self) -> None:
        os.close(self._file)
