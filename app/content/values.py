"""The values, errors and interfaces of the content stores. See `store.ContentStore`."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol

from app.oci.key import Digest


@dataclass(frozen=True, slots=True)
class Descriptor:
    """Digest, size and type of a blob (OCI image spec). `media_type` is empty if it is unknown."""

    digest: Digest
    size: int
    media_type: str


@dataclass(frozen=True, slots=True)
class Disk:
    """A file system, in bytes. `free` is without the part that is reserved for root, as the kubelet counts it."""

    size: int
    free: int


@dataclass(frozen=True, slots=True)
class Image:
    """An image name and its target. The times are in seconds since the epoch, or 0.0 if unknown.

    containerd sets `updated_at` at the end of every pull, even if nothing has changed.
    """

    name: str
    target: Descriptor
    updated_at: float
    created_at: float = 0.0
    is_imported: bool = False  # containerd has the target from an archive, and has not pulled this name since


@dataclass(frozen=True, slots=True, repr=False)
class PullSecret:
    """The credential of a pod's pull: a user and a password, or an identity token. It has no `repr`, which could leak.

    `id` is a keyed hash of the other fields. Only that may be kept after the pod's request has ended.
    """

    id: str
    username: str = ""
    password: str = ""
    identity_token: str = ""

    @property
    def is_empty(self) -> bool:
        """Whether the pod has no secret. containerd then uses the credentials in its own configuration."""
        return not (self.password or self.identity_token)


@dataclass(frozen=True, slots=True)
class Sandbox:
    """A pod as containerd knows it. `images` has a digest of each container's image: its config, manifest or index.

    `is_workload` is false for static pods and those of DaemonSets, which start beside the mirror on every node.
    """

    created_at: float
    is_workload: bool
    images: frozenset[Digest]


@dataclass(frozen=True, slots=True)
class ContentInfo:
    """What the store knows about one blob."""

    size: int
    sources: frozenset[tuple[str, str]] = frozenset()  # the `(registry, repository)` pairs in containerd's labels
    committed_at: float | None = None  # when containerd stored it, by the wall clock: use it for sorting only
    #: For a manifest: `Key.fingerprint` of a tag, and when the registry last said that the tag means this manifest.
    confirmations: Mapping[int, float] = field(default_factory=dict)


class StoreError(Exception):
    """Base class of the stores' errors."""


class NotFound(StoreError):
    """The store does not have the image or blob."""


class StoreUnavailable(StoreError):
    """containerd or the files can't be reached now. The message names the cause and the fix."""


class Blob(Protocol):
    """An open blob. If it has a file, it stays readable until `close`, even if it is deleted."""

    @property
    def size(self) -> int:
        """The size in bytes."""

    @property
    def state(self) -> tuple[int, ...]:
        """A value that changes whenever the file changes. Empty if there is no file."""

    def fileno(self) -> int | None:
        """Return a file descriptor with the content from offset 0 on, or None if there is no file."""

    def pread(self, count: int, offset: int) -> bytes:
        """Return up to `count` bytes, or b"" at the end. Raises `StoreUnavailable`. May switch greenlets."""

    def close(self) -> None:
        """Close the blob. May be called twice."""


@dataclass(frozen=True, slots=True)
class Ingest:
    """A running download. `path` is the growing file, `offset` its size now, and `total` its final size, if known."""

    digest: Digest
    path: str
    offset: int
    total: int | None


class StoreWatcher(Protocol):
    """Receives each change of the inventory. Its methods must not block or raise."""

    def on_added(self, digest: Digest) -> None:
        """The blob can be served from now on."""

    def on_removed(self, digest: Digest) -> None:
        """The blob can't be served any more."""

    def on_renamed(self, digest: Digest) -> None:
        """The repositories or tags of this blob may have changed."""

    def on_tagged(self, name: str, image: Image | None) -> None:
        """The image name is new or points to another digest, or its `updated_at` has changed. None: it was removed."""
