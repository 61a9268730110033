"""Reads blobs through containerd's API."""

from dataclasses import dataclass

from app.content.containerd.api import ContainerdApi
from app.content.values import (
    NotFound,
    StoreError,
    StoreUnavailable,
)
from app.oci.key import Digest

# containerd sends a few MiB in one message. Larger requests would only use more memory here.
_MAX_READ_BYTES = 4 << 20


@dataclass(frozen=True, slots=True)
class RemoteBlob:
    """A blob that is read through containerd. It can't be read after its deletion, because there is no open file."""

    api: ContainerdApi
    digest: Digest
    size: int
    state: tuple[int, ...] = ()

    def fileno(self) -> None:
        return None

    def pread(self, count: int, offset: int) -> bytes:
        count = min(count, self.size - offset, _MAX_READ_BYTES)
        if count <= 0:
            return b""
        try:
            return self.api.read(self.digest, count, offset)
        except NotFound as error:
            raise StoreUnavailable(f"{self.digest} was deleted while it was read") from error

    def close(self) -> None:
        pass


@dataclass(frozen=True, slots=True)
class RemoteContents:
    """A `ContentReader` that uses containerd's API if the files can't be read. Slower, since it can't use sendfile."""

    api: ContainerdApi

    def holds(self, digest: Digest, size: int) -> bool:
        """Return whether containerd can read the last byte. Its listing also has blobs whose files are missing."""
        try:
            return size == 0 or len(self.api.read(digest, 1, size - 1)) == 1
        except StoreError:
            return False

    def state(self, digest: Digest) -> tuple[int, ...]:  # noqa: ARG002 - there is no file that could change
        return ()

    def place(self, digest: Digest) -> str:
        return f"{digest} in containerd"

    def open(self, digest: Digest, size: int) -> RemoteBlob:
        """Open a blob. Asks containerd, because there is no file to check."""
        known = self.api.content(digest).size
        if known != size:
            raise NotFound(f"{digest} has {known} bytes in containerd, not the {size} it had")
        return RemoteBlob(self.api, digest, size)

    def read(self, digest: Digest, limit: int) -> bytes | None:
        try:
            size = self.api.content(digest).size
            return self.api.read(digest, min(size, limit), 0) if size else b""
        except NotFound:
            return None
