"""Reads blobs through containerd's API, for nodes on which we can't read containerd's files (root.py).

*Remote* means behind containerd's socket on this node, not on a peer. That is slower than a file, since each check is a
request, and the bytes pass through our memory instead of sendfile(2).
"""

from dataclasses import dataclass

from app.content.containerd.api import ContainerdApi
from app.content.values import BlobState, NotFound, StoreError, StoreUnavailable
from app.oci.key import Digest

#: containerd sends a few MiB in one message. Larger requests would only use more memory here.
_MAX_READ_BYTES = 4 << 20


@dataclass(frozen=True, slots=True)
class RemoteBlob:
    """A `Blob` that is read through containerd. It can't be read after its deletion, because there is no open file."""

    api: ContainerdApi
    digest: Digest
    size: int
    state: BlobState = ()

    def fileno(self) -> None:
        return None

    def pread(self, count: int, offset: int) -> bytes:
        count = min(count, self.size - offset, _MAX_READ_BYTES)
        if count <= 0:  # containerd would take a count of 0 to mean all bytes
            return b""
        try:
            return self.api.read(self.digest, count, offset)
        except NotFound as error:
            raise StoreUnavailable(f"{self.digest} was deleted while it was read") from error

    def close(self) -> None:
        pass


@dataclass(frozen=True, slots=True)
class RemoteContents:
    """The `ContentReader` (see ../store.py) that asks containerd."""

    api: ContainerdApi

    def holds(self, digest: Digest, size: int) -> bool:
        """Return whether containerd can read the last byte. A record is no proof, since its file may be missing.

        If containerd does not respond, the result is False too, so the caller takes the blob for lost.
        """
        if size == 0:
            return True
        try:
            last_byte = self.api.read(digest, count=1, offset=size - 1)
        except StoreError:
            return False
        return len(last_byte) == 1

    def state(self, digest: Digest) -> BlobState:  # noqa: ARG002 - there is no file that could change
        return ()

    def place(self, digest: Digest) -> str:
        return f"{digest} in containerd"

    def open(self, digest: Digest, size: int) -> RemoteBlob:
        """Open a blob. Asks containerd, because there is no file to check."""
        recorded_size = self.api.content(digest).size
        if recorded_size != size:
            raise NotFound(f"{digest} has {recorded_size} bytes in containerd, not the {size} it had")
        return RemoteBlob(self.api, digest, size)

    def read(self, digest: Digest, limit: int) -> bytes | None:
        try:
            size = self.api.content(digest).size
            if size == 0:
                return b""
            return self.api.read(digest, count=min(size, limit), offset=0)
        except NotFound:
            return None
