"""Adds new blobs to the inventory as soon as their files appear, without waiting for the next listing.

A new file in the content root may belong to any namespace of containerd, and it does not say which repository it came
from. containerd's *record* of the blob answers both questions, but it is late. It follows the file after 3 to 11 ms, or
up to 40 ms during a pull (measured with containerd 1.x and 2.3), and a busy disk can delay it by seconds. The labels
with the repository come later still. So we start a *lookup*, which asks for the record again and again, with growing
pauses. A file that never gets a record usually belongs to another namespace, and is not served.

If we have seen our namespace download the blob, we know that the file is ours, and other nodes may be waiting for it.
Such a blob has three stages:

| Stage | What happens |
| --- | --- |
| The download ends | We add the blob at once. For a while, a listing that lacks it does not drop it |
| We see its record | containerd has checked the digest, so we need not hash a manifest or a large blob ourselves |
| The record has labels | We know the blob's repositories, and the lookup ends |
"""

import time
from collections.abc import Container, Iterable
from dataclasses import dataclass

import gevent
import structlog
from gevent.lock import BoundedSemaphore
from gevent.pool import Group

from app.background import in_turns
from app.content.containerd.api import ContainerdApi
from app.content.containerd.schedule import ListingSchedule
from app.content.store import ContentStore
from app.content.values import ContentInfo, Image, StoreError
from app.oci.key import Digest

log = structlog.get_logger()

# A lookup pauses before each request, and ends when it has no pauses left.
#: For a blob that we can't add until it has a record.
_RECORD_PAUSES_S = (0.001, 0.001, 0.002, 0.004, 0.008, 0.016, 0.03, 0.1, 0.5, 2.0)
#: For a downloaded manifest. `app/local` serves it only under its repositories, so other nodes wait for its labels.
MANIFEST_PAUSES_S = (0.004, 0.008, 0.016, 0.03, 0.1, 0.5, 2.0)
#: For a downloaded layer, whose labels are not urgent. Each request takes time from others while many layers arrive.
LABEL_PAUSES_S = (0.03, 0.1, 0.5, 2.0)
#: If a layer's record has no labels, a lookup asks again at most this often, after its longest pauses.
_MAX_RETRIES_FOR_LABELS = 3
#: How long we allow containerd to take for a record, even on a busy disk.
_RECORD_TIMEOUT_S = 30.0
#: A download up to this size gets no lookup, which would take more CPU time than hashing it when a peer asks for it.
#: The event of its image tells us its repository, and the next listing its labels.
_MAX_BYTES_WITHOUT_LOOKUP = 1024 * 1024
#: Maximum number of running lookups: enough for the layers of 100 images. A listing finds further blobs.
_MAX_LOOKUPS = 2_000


@dataclass(slots=True, eq=False)
class _RecordLookup:
    digest: Digest
    remaining_pauses_s: list[float]


class NewBlobs:
    """Follows each new blob until containerd has recorded it. The lookups run in `greenlets`."""

    def __init__(self, store: ContentStore, api: ContainerdApi, schedule: ListingSchedule, greenlets: Group) -> None:
        self._store = store
        self._api = api
        self._schedule = schedule
        self._greenlets = greenlets

        #: The running lookups. Removing one cancels it.
        self._lookups: dict[Digest, _RecordLookup] = {}
        #: Lookups send one request at a time, to leave containerd time for its other work.
        self._request_lock = BoundedSemaphore()
        #: The finished downloads that will count as verified when we see their records.
        self._to_trust: set[Digest] = set()
        #: The finished downloads that a listing must not drop yet, each with the monotonic time of its end.
        self._protected_since: dict[Digest, float] = {}

    # -- changes of files -----------------------------------------------------

    def on_download_finished(self, digest: Digest, size: int) -> None:
        """Add a blob at once, since our namespace has downloaded it. If containerd refuses it, a listing drops it."""
        self._to_trust.discard(digest)  # an entry would be about an earlier file
        self._store.inventory.put_blob(digest, ContentInfo(size))
        self._protected_since[digest] = time.monotonic()
        self._store.report_changes()

        if self._store.has_manifest(digest):
            self._to_trust.add(digest)
            self.start_lookup(digest, MANIFEST_PAUSES_S)
        elif size > _MAX_BYTES_WITHOUT_LOOKUP:
            self._to_trust.add(digest)
            self.start_lookup(digest, LABEL_PAUSES_S)

    def on_unknown_file(self, digest: Digest) -> None:
        """Ask containerd about a file that was created or changed, but not by a download that we know."""
        self._to_trust.discard(digest)  # containerd's check of an earlier file says nothing about this one
        self.start_lookup(digest)

    def on_file_deleted(self, digest: Digest) -> None:
        self._to_trust.discard(digest)
        self._lookups.pop(digest, None)
        self._store.inventory.drop_blob(digest)
        self._store.report_changes()

    # -- listings -------------------------------------------------------------

    def update_unlisted(self, listed: Container[Digest], listing_began_at: float) -> dict[Digest, ContentInfo]:
        """Take note of a listing, and return the blobs that must stay although it lacks them.

        These are recent downloads, whose records may only be late. If the listing dropped a small one, which has no
        lookup, it would be missing until the next listing.
        """
        overdue_at = listing_began_at - _RECORD_TIMEOUT_S
        self._protected_since = {
            digest: finished_at
            for digest, finished_at in self._protected_since.items()
            if digest not in listed and finished_at > overdue_at
        }
        contents = self._store.contents
        return {digest: contents[digest] for digest in self._protected_since if digest in contents}

    def mark_downloads_verified(self, recorded: Iterable[Digest]) -> None:
        """Trust the downloads among these blobs. containerd records a blob only after checking its digest."""
        downloads = self._to_trust.intersection(recorded)
        self._to_trust -= downloads
        for digest in downloads:
            # We take the file's state only now, because containerd changes its mode and times before it records it.
            state = self._store.reader.state(digest)
            if state:
                self._store.mark_verified(digest, state)

    # -- lookups --------------------------------------------------------------

    def look_up_missing_parts(self, image: Image) -> None:
        """Start a lookup for each known part of the image that has a file, but is not in the inventory.

        No file event announces content that another namespace already had, or that came before the watch began. Without
        these lookups, such content would wait for the next listing.
        """
        for part in in_turns(self._store.inventory.missing_parts(image.name)):
            if self._store.can_serve(part.digest, part.size):
                self.start_lookup(part.digest)
            elif part.digest == image.target.digest:
                # containerd should have the target of its image. A listing notices if the content root has moved.
                self._schedule.request_listing()

    def start_lookup(self, digest: Digest, pauses_s: Iterable[float] = _RECORD_PAUSES_S) -> None:
        """Ask containerd for a blob's record in the background, and add the blob if it has one."""
        if len(self._lookups) >= _MAX_LOOKUPS:
            self._schedule.request_listing()
        elif digest not in self._lookups:
            lookup = self._lookups[digest] = _RecordLookup(digest, list(pauses_s))
            self._greenlets.spawn(self._run_lookup, lookup)

    def cancel_lookups(self) -> None:
        self._lookups.clear()

    def _run_lookup(self, lookup: _RecordLookup) -> None:
        try:
            self._ask_until_labelled(lookup)
        except Exception:
            log.exception("lookup of a new blob failed", digest=str(lookup.digest))
        finally:
            if not self._is_cancelled(lookup):
                del self._lookups[lookup.digest]

    def _ask_until_labelled(self, lookup: _RecordLookup) -> None:
        """Ask after each pause, until the record has the labels with the blob's repositories."""
        while lookup.remaining_pauses_s:
            gevent.sleep(lookup.remaining_pauses_s.pop(0))
            record = self._request_record(lookup)

            # If the file was deleted while we waited, an earlier record must not bring the blob back.
            if self._is_cancelled(lookup):
                return
            if record is None:
                continue

            self._add_recorded_blob(lookup.digest, record)
            if record.sources:
                return

            # An imported blob may never get labels, so we keep only the last and longest pauses. For a manifest we keep
            # them all, because other nodes wait for its labels.
            if not self._store.has_manifest(lookup.digest):
                lookup.remaining_pauses_s = lookup.remaining_pauses_s[-_MAX_RETRIES_FOR_LABELS:]

    def _request_record(self, lookup: _RecordLookup) -> ContentInfo | None:
        """Ask containerd once, unless the lookup is cancelled. Returns None if we get no record."""
        with self._request_lock:
            if self._is_cancelled(lookup):
                return None
            try:
                return self._api.content(lookup.digest)
            except StoreError:
                # Even after the last request, the record may only be late. It should not wait for a regular listing.
                if not lookup.remaining_pauses_s:
                    self._schedule.request_listing(within_s=_RECORD_TIMEOUT_S)
                return None

    def _is_cancelled(self, lookup: _RecordLookup) -> bool:
        # We compare the objects, because a new file with the same digest has a lookup of its own.
        return self._lookups.get(lookup.digest) is not lookup

    def _add_recorded_blob(self, digest: Digest, record: ContentInfo) -> None:
        store = self._store
        if not store.can_serve(digest, record.size):
            store.drop_lost_blob(digest, f"its file is damaged or does not have {record.size} bytes")
            return

        is_new = digest not in store.contents
        store.inventory.put_blob(digest, record)
        self.mark_downloads_verified([digest])
        store.report_changes()

        # If the blob is the target of an image, the inventory has only now learned the image's other parts.
        images = store.inventory.images_with_target(digest)
        if is_new and images:
            self.look_up_missing_parts(images[0])  # all images with this target have the same parts
