"""Plays containerd while it downloads a blob, for tests of the code that watches such a download.

containerd writes a download into a temporary file, which it calls an *ingest*, and renames the file when the blob is
complete. Here the file is real, and grows only when the test says so. A fake of containerd's content store lists the
download.
"""

from pathlib import Path
from typing import BinaryIO

from app.content.values import Ingest
from app.oci.key import Digest
from lab.fakes.store import FakeStore


class GrowingFile:
    """The file of a download, which is empty at first. `content` is what it has when it is complete."""

    def __init__(self, store: FakeStore, directory: Path, content: bytes) -> None:
        self.content = content
        self.digest = Digest.of(content)
        self.path = directory / self.digest.hex
        self._store = store
        self._file: BinaryIO = self.path.open("wb", buffering=0)
        self._written_bytes = 0
        self._update_store()

    def grow(self, new_bytes: int) -> None:
        self._file.write(self.content[self._written_bytes : self._written_bytes + new_bytes])
        self._written_bytes += new_bytes
        self._update_store()

    def cancel(self) -> None:
        """Close the file without completing it, as containerd does."""
        self._file.close()

    def delete(self) -> None:
        """Delete the file, as containerd does some time after a cancelled download."""
        self._file.close()
        del self._store.downloads[self.digest]
        self.path.unlink()

    def finish(self) -> None:
        """Write the remaining bytes, and move the content into the store."""
        self.grow(len(self.content) - self._written_bytes)
        self._file.close()
        del self._store.downloads[self.digest]
        self._store.put_blob(self.content, sources=())
        self.path.rename(self.path.with_suffix(".blob"))

    def _update_store(self) -> None:
        self._store.downloads[self.digest] = Ingest(self.digest, str(self.path), self._written_bytes, len(self.content))
