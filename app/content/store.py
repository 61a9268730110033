"""Content stores: the images and blobs of this node, and notifications about changes.

Every store, real or fake, must pass the tests in `tests/contracts/content_store.py`.
"""

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol

import gevent
import structlog
from gevent.event import Event

from app.content.blob import is_hollow
from app.content.inventory import MAX_TURN_WEIGHT, Inventory
from app.content.values import (
    Blob,
    ContentInfo,
    Descriptor,
    Image,
    Ingest,
    NotFound,
    PullSecret,
    Sandbox,
    StoreError,
    StoreWatcher,
)
from app.content.walk import MAX_IMAGE_WEIGHT, MAX_MANIFEST_BYTES, Manifest
from app.oci.key import Digest, Key
from app.oci.media_types import MANIFEST_TYPES
from app.telemetry.metrics import Metrics

log = structlog.get_logger()

#: Duration of a quarantine if the store can't notice the end of the fault. Others last until the file changes.
_QUARANTINE_TTL_S = 600.0
#: Long work on manifests pauses for a second for each such weight, so that requests get a part of the time.
_MAX_WEIGHT_PER_S = 64 << 20


class ContentReader(Protocol):
    """Access to the blobs' bytes, through files or through containerd."""

    def holds(self, digest: Digest, size: int) -> bool:
        """Return whether the blob can be read and has this size. May switch greenlets if it calls containerd."""

    def open(self, digest: Digest, size: int) -> Blob:
        """Open a blob. Raises `StoreUnavailable`, and `NotFound` if it is missing or has another size."""

    def state(self, digest: Digest) -> tuple[int, ...] | None:
        """Return the present `Blob.state`, or None if the blob is missing. Costs one `stat(2)` at most."""

    def place(self, digest: Digest) -> str:
        """Return where an operator finds the blob."""

    def read(self, digest: Digest, limit: int) -> bytes | None:
        """Return up to `limit` bytes, or None if the blob is missing. Raises `StoreUnavailable`."""


class ContentStore:
    """The images and blobs of this node.

    A digest is in `contents` only if the blob is present with the expected size, so that it can be served. Unless their
    descriptions say otherwise, the methods use only memory, the file system and `reader`, which may call containerd.

    Subclasses keep `inventory` up to date, and callers may query it. Subclasses may replace `reader` at any time.
    """

    def __init__(self, reader: ContentReader, metrics: Metrics, clock: Callable[[], float] = time.monotonic) -> None:
        self.inventory = Inventory()
        self.reader = reader
        #: Set after the first full listing.
        self.listed = Event()
        #: Why the inventory may be out of date, for the operator.
        self.problem: str | None = "the store is not started"
        #: Why blobs are read through containerd, which is slow. None if their files are read.
        self.files_problem: str | None = None
        #: Why the store does not see containerd's running downloads, although it reads containerd's files.
        self.watch_problem: str | None = None
        #: The name of a snapshotter that may get layers from the registry itself, without containerd's requests.
        self.remote_snapshotter: str | None = None
        #: All blobs that can be served. Read-only for callers.
        self.contents: Mapping[Digest, ContentInfo] = self.inventory.contents
        # The blobs in quarantine -> their `Blob.state` when the fault was found, and the end of the quarantine.
        self._quarantine: dict[Digest, tuple[tuple[int, ...], float]] = {}
        self._clock = clock
        self._metrics = metrics

    def start(self, watcher: StoreWatcher) -> None:
        """Report all content to `watcher`, and then each change. Subclasses fill the inventory in the background.

        Returns at once. If the store can't be reached, it retries forever, logs this, and shows it in `problem`. Raises
        `StoreUnavailable` only for errors that a retry can't solve, such as an invalid layout directory. A store that
        is started again reports only what has changed since `stop`.
        """
        self.inventory.watcher = watcher
        self.announce()

    def stop(self) -> None:
        """Stop watching and free all resources. May be called twice."""
        self.inventory.watcher = None

    def stat(self, digest: Digest) -> Descriptor:
        """Return size and media type. Raises `NotFound`. Calls `stat(2)`, and reads each manifest at most once."""
        size = self.inventory.size(digest)
        if not self.holds(digest, size):
            self.lose(digest, f"its file is missing or does not have {size} bytes")
            raise NotFound(f"{digest} is not in this store any more")
        return Descriptor(digest, size, self._media_type(digest, size))

    def has_manifest(self, digest: Digest) -> bool:
        """Return whether the store has a manifest or index with this digest."""
        try:
            return self.stat(digest).media_type in MANIFEST_TYPES
        except StoreError:
            return False

    def open(self, digest: Digest) -> Blob:
        """Open a blob. Raises `NotFound` if its file is missing or has the wrong size, and logs that."""
        try:
            return self.reader.open(digest, self.inventory.size(digest))
        except NotFound as error:
            self.lose(digest, str(error))
            raise

    def resolve(self, key: Key) -> Image:
        """Return the image of a tag. Raises `NotFound`, also if its target is missing. Other parts may be missing."""
        return self.inventory.resolve(key)

    def read_manifest(self, digest: Digest) -> Manifest | None:
        """Return a manifest or index, or None if it is missing. Raises `StoreUnavailable`. May switch greenlets."""
        return self.load_manifest(digest) if self._has(digest) else None

    def load_manifest(self, digest: Digest, room: int = MAX_IMAGE_WEIGHT) -> Manifest | None:
        """Like `read_manifest`, but also for a file that is not listed yet. `room`: see `Inventory.manifest`."""
        manifest = self.inventory.manifest(digest, self._read_bytes, room)
        if manifest is not None and manifest.weight >= MAX_TURN_WEIGHT:
            _pause(min(manifest.weight, MAX_IMAGE_WEIGHT))
        return manifest

    def save_confirmation(self, tag: Key, manifest: Digest, at: float) -> None:
        """Add an entry to the manifest's `ContentInfo.confirmations`, in the background. Most stores can't."""

    def mark_verified(self, digest: Digest, state: tuple[int, ...]) -> None:
        """Record that the bytes of a blob are right. `state` is the `Blob.state` of the verified file."""
        if digest in self.contents:
            self.inventory.verified[digest] = state

    def quarantine(self, digest: Digest, state: tuple[int, ...], reason: str, *, passing: bool = False) -> None:
        """Stop serving a damaged blob until its file changes, and log the fix. `state` is its `Blob.state`.

        With `passing`, the fault may be temporary: after ten minutes, the next listing adds the blob again.
        """
        # A blob that is read through containerd has no state that shows a replacement, so its quarantine expires.
        self._quarantine[digest] = state, math.inf if state and not passing else self._clock() + _QUARANTINE_TTL_S
        if not self._is_quarantined(digest) or digest not in self.contents:
            return  # the file was replaced or deleted in the meantime
        log.error(
            "content can't be read and is not served for at least 10 minutes: check the disk"
            if passing
            else "content is damaged and no longer served: delete it from the store and pull its image again",
            digest=str(digest),
            place=self.reader.place(digest),
            size=self.inventory.size(digest),
            reason=reason,
        )
        self.inventory.drop(digest)
        self.announce()

    def quarantined(self) -> int:
        return sum(map(self._is_quarantined, self._quarantine))

    def ingests(self) -> Iterable[Digest]:
        """Return the digests of the running downloads."""
        return ()

    def ingest(self, digest: Digest) -> Ingest | None:  # noqa: ARG002 - most stores show no downloads
        """Return the running download of this digest, or None. `ContainerdStore` reads it from the file system."""
        return None

    def is_pulled(self, digest: Digest) -> bool:  # noqa: ARG002 - most stores show no downloads
        """Return whether a running download of this digest belongs to a pull, and not to an import."""
        return False

    def is_unshared(self, digest: Digest) -> bool:  # noqa: ARG002 - most stores show no downloads
        """Return whether containerd downloads this digest, but `ingest` does not show that.

        The download is for another namespace, or its first bytes may be from before the machine's start.
        """
        return False

    def look_up(self, key: Key) -> Image:
        """Return the record of this name now, even if its event is still on the way. Raises `StoreError`.

        `ContainerdStore` calls containerd.
        """
        return self.inventory.resolve(key)

    def leases(self) -> Mapping[str, float]:
        """Return the id of each temporary lease, and its Unix time of creation. Calls containerd; raises `StoreError`.

        Each pull has one, from before its first request until it has failed or stored its image.
        """
        return {}

    def leased(self, lease: str) -> set[Digest]:
        """Return what the pull with this lease has or is downloading. Calls containerd; raises `StoreError`."""
        raise NotFound(f"there is no lease {lease}")

    def sandboxes(self) -> Sequence[Sandbox]:
        """Return the pods of the node. Calls containerd; raises `StoreError`."""
        return ()

    def try_pull(self, name: str, timeout_s: float, secret: PullSecret | None) -> str:  # noqa: ARG002 - only containerd can pull
        """Let containerd pull an image, and return its error; see `ContainerdApi.try_pull`."""
        return ""

    def try_resolve(self, _name: str, _timeout_s: float, _secret: PullSecret | None, _host_dir: str, /) -> str:
        """Let containerd resolve a name, and return its error; see `ContainerdApi.try_resolve`."""
        return ""

    def locked_manifests(self) -> set[Digest]:
        """Return the manifests in download, for which other pulls must wait. Calls containerd; raises `StoreError`."""
        return set()

    # -- for subclasses -------------------------------------------------------

    def holds(self, digest: Digest, size: int) -> bool:
        """Return whether the blob has this size and is not quarantined. Call this before you add a blob."""
        return not is_hollow(digest, size) and self.reader.holds(digest, size) and not self._is_quarantined(digest)

    def end_listing(
        self, contents: Mapping[Digest, ContentInfo], images: Iterable[Image], refused: Mapping[str, str] = {}
    ) -> None:
        """Apply a full listing, without quarantined blobs (see `Inventory.end_listing`)."""
        self._quarantine = {digest: entry for digest, entry in self._quarantine.items() if digest in contents}
        sound = {digest: content for digest, content in contents.items() if not self._is_quarantined(digest)}
        self.inventory.end_listing(sound, images, refused)
        self.announce()

    def announce(self) -> None:
        """Read new manifests and report all changes. Call this after every change of the inventory.

        May switch greenlets if `reader.read` does, or if there is much to do.
        """
        self.inventory.settle(self._read_bytes, _pause)
        self._metrics.store_skipped_images.set(len(self.inventory.skipped))

    def lose(self, digest: Digest, reason: str) -> None:
        """Remove a blob that is missing or has changed, although no deletion was reported."""
        if digest in self.contents:
            log.warning("content lost", digest=str(digest), place=self.reader.place(digest), reason=reason)
            self.inventory.drop(digest)
            self.announce()

    def _is_quarantined(self, digest: Digest) -> bool:
        """Return whether the present file is quarantined. A changed file is not."""
        if digest not in self._quarantine:
            return False
        state, until = self._quarantine[digest]
        return self._clock() < until and self.reader.state(digest) == state

    def _read_bytes(self, digest: Digest) -> bytes | None:
        return self.reader.read(digest, MAX_MANIFEST_BYTES + 1)

    def _has(self, digest: Digest) -> bool:
        return digest in self.contents and self.holds(digest, self.inventory.size(digest))

    def _media_type(self, digest: Digest, size: int) -> str:
        """Return the media type that an image gives for the blob. A manifest always gets a manifest's type.

        Otherwise, an image could list the manifest of another image as a layer, and clients would get it without the
        checks for manifests.
        """
        named = self.inventory.media_type(digest)
        if named in MANIFEST_TYPES:
            return named
        read = self.inventory.read_types.get(digest)
        return (self._read_type(digest, size) if read is None else read) or named or ""

    def _read_type(self, digest: Digest, size: int) -> str:
        """Return the type in a manifest's JSON, or "" for other blobs. Used if no image gives the manifest's type."""
        media_type = ""
        if size <= MAX_MANIFEST_BYTES:
            try:
                # The first bytes show whether it can be JSON, so layers are not read.
                if (self.reader.read(digest, 64) or b"").lstrip().startswith(b"{"):
                    manifest = self.load_manifest(digest, MAX_MANIFEST_BYTES)
                    media_type = "" if manifest is None else manifest.media_type
            except StoreError:
                return ""
        if digest in self.contents:
            return self.inventory.read_types.setdefault(digest, media_type)
        return media_type


def _pause(weight: int) -> None:
    gevent.sleep(weight / _MAX_WEIGHT_PER_S)
