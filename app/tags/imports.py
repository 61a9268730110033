"""Keeps apart, in an air gap, the tags that the operator has set on this node and those that a pull has copied.

A name that no pull has set is an *import*, be it from an archive or by `ctr images tag`. Imports decide what a tag
means (`app/names/builds.py`), so a copy must never pass for one, and a pod's pull must not undo one.

containerd's record shows most imports, and `Confirmations.imported_at` reads that. This module adds what the record
loses or can't show: a pull erases the sign of an import, and a tag that is set by hand to an image that the node has
once pulled under it looks like that pull. It also puts a key for each import into the node's filter, so that peers
know whom to ask.

containerd does not say why a name has changed, so a label or a pin on an imported image's own name counts as a new
import. `ctr images tag` is no import if it keeps the tag's image, or if the mirror is down and the node has pulled that
image under the tag before. And old archives on all running importers look like a rollback, which the cluster follows.
"""

from dataclasses import dataclass
from math import inf

from app.background import BackgroundTask, in_turns
from app.content.name_limit import MAX_IMAGE_NAMES
from app.content.values import Image, NotFound, TagEvent
from app.directory.service import DirectoryService
from app.limited_dict import LimitedDict
from app.oci.admission import Admission
from app.oci.key import Digest, Key
from app.signals import Signal
from app.tags.confirmations import Confirmations

#: Maximum number of pulls that are remembered between their resolution and their end.
_MAX_RUNNING_COPIES = 1024
#: How long to wait after an unexpected error in the review of all tags.
_REVIEW_RETRY_DELAY_S = 10.0


@dataclass(eq=False)
class Imports:
    """Follows the tags of this node. It does nothing for those whose registry is not in an air gap."""

    confirmations: Confirmations
    directory: DirectoryService
    admission: Admission

    def __post_init__(self) -> None:
        #: Sent once for each import, and not again after a restart. Each node of a mixed cluster would repeat it.
        self.found: Signal[[Key]] = Signal()

        self._inventory = self.confirmations.store.inventory
        #: The record that each tag had last. It outlasts the name, since `ctr images tag --force` deletes that first.
        self._records: LimitedDict[Key, Image] = LimitedDict(MAX_IMAGE_NAMES)
        #: The set of tags to which a pull is about to give another digest.
        self._running_copies: LimitedDict[tuple[Key, Digest], None] = LimitedDict(_MAX_RUNNING_COPIES)
        # Any request can be the one that finds an air gap, and must not wait for thousands of tags.
        self._review = BackgroundTask("imports", self._review_all_tags, retry_s=_REVIEW_RETRY_DELAY_S)

    def start(self) -> None:
        self._review.start(after_s=inf)

    def stop(self) -> None:
        self._review.stop()

    def record_resolution(self, tag: Key, digest: Digest) -> None:
        """Record that a pull gets this digest for the tag. Call this before the pull's confirmation is recorded."""
        if not self.confirmations.air_gaps.has(tag.registry):
            return

        image = self._image_of(tag)
        imported_at = None
        if image is not None and image.target.digest == digest:
            # The review of a new air gap may come later, and would take the saved time for news that it has sent.
            self.record_change(tag)
            imported_at = self.confirmations.imported_at(tag, image)
        else:
            self._running_copies[tag, digest] = None
        self.confirmations.record_time(TagEvent.IMPORTED, tag, digest, imported_at)

    def record_change(self, tag: Key) -> None:
        """Call this when containerd has created, changed or deleted the record of this tag."""
        image = self._image_of(tag)
        if image is None or not self.confirmations.air_gaps.has(tag.registry):
            self._advertise(tag, is_import=False)
            return

        digest = image.target.digest
        is_by_hand = self._is_moved_by_hand(tag, image)
        imported_at = image.updated_at if is_by_hand else self.confirmations.imported_at(tag, image)
        self._records[tag] = image
        self._running_copies.pop((tag, digest), None)

        self._advertise(tag, is_import=imported_at is not None)
        recorded_at = self.confirmations.time_of(TagEvent.IMPORTED, tag, digest)
        if imported_at is not None and round(imported_at, 3) != recorded_at:
            self.confirmations.record_time(TagEvent.IMPORTED, tag, digest, imported_at)
            self.found.send(tag)

    def record_new_air_gap(self) -> None:
        """Have all tags looked at again, since the mirror can learn of an air gap later than of the images."""
        self._review.wake()

    def _review_all_tags(self) -> float:
        for tag in in_turns(list(self._inventory.all_tags())):
            self.record_change(tag)
        return inf

    def _is_moved_by_hand(self, tag: Key, image: Image) -> bool:
        """Return whether the tag has just gone back to an image that the node had already, without a pull."""
        digest = image.target.digest
        previous = self._records.get(tag, image)
        if previous.target.digest == digest or (tag, digest) in self._running_copies:
            return False

        # We don't know of a pull that another mirror has resolved, or this one before a restart. Its manifest is new.
        manifest = self._inventory.contents.get(digest)
        return manifest is not None and (manifest.committed_at or 0) <= previous.updated_at

    def _advertise(self, tag: Key, *, is_import: bool) -> None:
        """Put the key of the tag's import into the filter, or take it out. The directory ignores a repetition."""
        if is_import and self.admission.exclusion_reason(tag, is_manifest=True) is None:
            self.directory.announce(tag.import_fingerprint)
        else:
            self.directory.withdraw(tag.import_fingerprint)

    def _image_of(self, tag: Key) -> Image | None:
        try:
            return self._inventory.resolve(tag)
        except NotFound:
            return None
