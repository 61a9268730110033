"""What this node knows about the image that it has for a tag: how recent it is, and whether the tag has moved on.

In an outage, nodes may have different digests for the same tag. Each keeps these times for its own:

- Its *confirmation*: when the registry last resolved the tag to this digest. The latest confirmation wins.
- Its *mark*: when the registry gave another digest to any node (`moves.py`). A winner with a later mark is refused.
- When it was *superseded*: the same, but only if a node has stored that other image. A mark alone may come from a push
  that nobody can pull, so it is no reason to delete a name or to fire an alert.
- In an air gap, its *import*: when the operator set the tag on this node (`imports.py`). That counts as a confirmation.
- While it is *unconfirmed*: when the cluster resolved the tag to it in an outage (`unconfirmed.py`).

The timestamp of containerd's image record can't serve as a confirmation. An import changes it too, and so does a pull
whose tag the cluster has resolved, so an old image could look new. The mirror therefore saves the times with the
manifest in containerd. There they survive a restart of the mirror, and are deleted with the image.

The time of a confirmation comes from the first of three places that has one: our memory, the store, or a guess from the
manifest's download. The guess is for images that were pulled before the mirror was installed, or while it was away.

Each time here is a real one, or None if the event has not happened. The mirror can also record that it has not, which
rules out a guess. So whether there is a record is a separate question, `_has_record`.

containerd does not say who has set a tag, so `pull_began_at` in `app/pulls/leases.py` infers it from labels and leases.
One case still looks like a pull: `ctr images tag` moves a tag to an image that the node has once pulled, and a pull of
that tag fails within the same interval between two polls of the leases. An ended lease can't be read any more.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from app.content.store import ContentStore
from app.content.values import Image, TagEvent
from app.hosts.air_gaps import AirGaps
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key, has_repository
from app.oci.platform import own_platform
from app.source import TagState

#: The events that the mirror infers if it has no record of them.
_INFERRED_EVENTS = TagEvent.CONFIRMED, TagEvent.IMPORTED
#: The value of a label which records that its event has never happened. Only `_to_label` and `time_of` know it.
_LABEL_FOR_NEVER = 0.0
#: A confirmation that lies at most this far in the future is still taken for a recent one.
_MAX_CLOCK_ERROR_S = 60.0
#: Maximum size of each table in memory. Older times are read from the store.
_MAX_KEPT = 4096
#: Before it had a label for imports, the mirror saved the time of an imported manifest as its confirmation, at each
#: pull. Its responses added their duration to that, which stays below this.
_MAX_OLD_IMPORT_ERROR_S = 1.0


@dataclass(eq=False)
class Confirmations:
    """The times of each tag and digest on this node. They are Unix times, as exact as the store: to a millisecond."""

    store: ContentStore
    clock: Callable[[], float]  # wall clock in seconds
    air_gaps: AirGaps
    #: The latest records. The store writes in the background, and only when it has the manifest.
    _recent_records: LimitedDict[tuple[TagEvent, Key, Digest], float | None] = field(
        default_factory=lambda: LimitedDict(_MAX_KEPT), init=False
    )
    #: The set of manifests that pulls through this mirror have named. Their download is no basis for a guess.
    _pulled_manifests: LimitedDict[Digest, None] = field(default_factory=lambda: LimitedDict(_MAX_KEPT), init=False)

    # -- questions --

    def age_s(self, tag: Key, image: Image) -> float | None:
        """Return how long ago the registry confirmed that the tag means this image. None if that is unknown."""
        times = [at for at in (self._confirmed_at(tag, image), self.imported_at(tag, image)) if at is not None]
        if not times:
            return None

        # After the clock was set back, a confirmation can lie in the future. With the age 0, it would win every outage.
        age_s = self.clock() - max(times)
        if age_s < -_MAX_CLOCK_ERROR_S:
            return None
        return max(0.0, age_s)

    def state(self, tag: Key, image: Image) -> TagState:
        """Return what a peer must know about this node's image for the tag, beside its age. May switch greenlets."""
        digest = image.target.digest
        marked_at = self.settle_mark(tag, digest)
        is_air_gap = self.air_gaps.has(tag.registry)
        return TagState(
            outdated_s=None if marked_at is None else max(0.0, self.clock() - marked_at),
            is_import=self.imported_at(tag, image) is not None,
            is_native=is_air_gap and self.store.config_for(digest, own_platform()) is not None,
        )

    def is_superseded(self, tag: Key, image: Image) -> bool:
        """Return whether a node has stored another image for the tag, which the registry has confirmed after this."""
        digest = image.target.digest
        superseded_at = self.time_of(TagEvent.SUPERSEDED, tag, digest)

        # An earlier version, to which the node may have been rolled back meanwhile, deletes only the mark.
        if superseded_at is None or self.time_of(TagEvent.OUTDATED, tag, digest) is None:
            return False

        age_s = self.age_s(tag, image)
        return age_s is None or self.clock() - age_s < superseded_at

    def imported_at(self, tag: Key, image: Image) -> float | None:
        """Return when the operator has set this tag on this node. None if a pull has, or if this is no air gap."""
        if not self.air_gaps.has(tag.registry):
            return None
        if image.is_imported:
            return image.updated_at

        digest = image.target.digest
        if self._has_record(TagEvent.IMPORTED, tag, digest):
            return self.time_of(TagEvent.IMPORTED, tag, digest)

        # Each pull leaves a confirmation, so `ctr images tag` has set a name without one.
        confirmed_at = self._confirmed_at(tag, image)
        if confirmed_at is None:
            return image.updated_at

        # This name was last pulled through an earlier version. A copy has then saved a time from before its download.
        stored_at = self._stored_at(digest)
        if stored_at is None or self._read_label(TagEvent.CONFIRMED, tag, digest) is None:
            return None
        return stored_at if 0 <= confirmed_at - stored_at < _MAX_OLD_IMPORT_ERROR_S else None

    def time_of(self, event: TagEvent, tag: Key, digest: Digest) -> float | None:
        """Return when the event has happened according to the records, or None if they show no such event."""
        if (event, tag, digest) in self._recent_records:
            return self._recent_records[event, tag, digest]

        label = self._read_label(event, tag, digest)
        return None if label == _LABEL_FOR_NEVER else label

    def _has_record(self, event: TagEvent, tag: Key, digest: Digest) -> bool:
        """Return whether it is recorded when the event has happened, or that it never has."""
        return (event, tag, digest) in self._recent_records or self._read_label(event, tag, digest) is not None

    def _stored_at(self, digest: Digest) -> float | None:
        """Return when containerd has stored the manifest, or None if that is unknown."""
        manifest = self.store.contents.get(digest)
        return round(manifest.committed_at, 3) if manifest and manifest.committed_at else None

    # -- recording --

    def record_confirmation(self, tag: Key, digest: Digest, age_s: float | None) -> None:
        """Record that the registry confirmed the tag `age_s` ago, to this node or a peer. None means never."""
        confirmed_at = None if age_s is None else round(self.clock() - age_s, 3)
        self._recent_records[TagEvent.CONFIRMED, tag, digest] = confirmed_at
        self.settle_guess(digest)  # before the label, which would rule out the guess for another tag
        self._update_label(TagEvent.CONFIRMED, tag, digest)

    def record_time(self, event: TagEvent, tag: Key, digest: Digest, at: float | None) -> None:
        """Record when the event has happened, or with None that it has not."""
        at = None if at is None else round(at, 3)
        has_changed = at != self.time_of(event, tag, digest)
        self._recent_records[event, tag, digest] = at

        # The store may still be writing the previous time, so a label that looks right can be about to change.
        if has_changed:
            self._write_label(event, tag, digest)
        else:
            self._update_label(event, tag, digest)

    def erase_time(self, event: TagEvent, fingerprint: int, digest: Digest) -> None:
        """Delete the record of an event. It takes the tag's fingerprint, since the node may have lost the tag."""
        for recorded_event, tag, recorded_digest in list(self._recent_records):
            if recorded_event is event and recorded_digest == digest and tag.fingerprint == fingerprint:
                self._recent_records[event, tag, digest] = None
        self.store.save_tag_time(event, fingerprint, digest, None)

    def settle_mark(self, tag: Key, digest: Digest, event: TagEvent = TagEvent.OUTDATED) -> float | None:
        """Return the time of the image's mark, if it has one. One in the future is first moved to the present.

        After the clock was set back, such a mark would outdate every confirmation until the clock has caught up.
        """
        marked_at = self.time_of(event, tag, digest)
        if marked_at is not None and marked_at > round(self.clock(), 3):
            marked_at = self.clock()
            self.record_time(event, tag, digest, marked_at)
        return marked_at

    def settle_guess(self, digest: Digest) -> None:
        """Save the guess for this manifest's tag now, and make none later, since a pull through the mirror names it.

        That pull would mislead a later guess. For example, an operator imports `app:1`, and a pod then pulls the same
        image by its digest. The manifest now looks downloaded, although the registry has never confirmed `app:1`.
        """
        # The guess applies only to the image's first tag, so we skip the others, of which there may be thousands.
        inventory = self.store.inventory
        first_tag = min(inventory.tags(digest), key=lambda tag: inventory.resolve(tag).created_at, default=None)
        if first_tag is not None and (TagEvent.CONFIRMED, first_tag, digest) not in self._recent_records:
            image = inventory.resolve(first_tag)
            if self.air_gaps.has(first_tag.registry):  # a saved guess looks like an import of an earlier version
                self.record_time(TagEvent.IMPORTED, first_tag, digest, self.imported_at(first_tag, image))
            self.record_time(TagEvent.CONFIRMED, first_tag, digest, self._confirmed_at(first_tag, image))

        self._pulled_manifests[digest] = None

    def save(self, tag: Key, digest: Digest) -> None:
        """Write the tag's times to the store, unless the store has them already.

        The store can't save them before it has the manifest, so call this when containerd has stored the image.
        """
        for event in TagEvent:
            self._update_label(event, tag, digest)

        # No confirmation is known for a manifest that came through the mirror, so save "never". After a restart, the
        # mirror would otherwise take the time of the manifest's download for a confirmation.
        if not self._has_record(TagEvent.CONFIRMED, tag, digest) and digest in self._pulled_manifests:
            self._write_label(TagEvent.CONFIRMED, tag, digest)

    # -- the labels, in which the store keeps the records --

    def _read_label(self, event: TagEvent, tag: Key, digest: Digest) -> float | None:
        """Return the label's value, or None if the manifest has no such label."""
        manifest = self.store.contents.get(digest)
        return None if manifest is None else manifest.tag_times.get((event, tag.fingerprint))

    def _write_label(self, event: TagEvent, tag: Key, digest: Digest) -> None:
        label = _to_label(event, self.time_of(event, tag, digest))
        self.store.save_tag_time(event, tag.fingerprint, digest, label)

    def _update_label(self, event: TagEvent, tag: Key, digest: Digest) -> None:
        """Write the label if there is a record that it does not show."""
        label = _to_label(event, self.time_of(event, tag, digest))
        if self._has_record(event, tag, digest) and label != self._read_label(event, tag, digest):
            self._write_label(event, tag, digest)

    # -- the guess --

    def _confirmed_at(self, tag: Key, image: Image) -> float | None:
        if self._has_record(TagEvent.CONFIRMED, tag, image.target.digest):
            return self.time_of(TagEvent.CONFIRMED, tag, image.target.digest)
        return self._guess_confirmed_at(tag, image)

    def _guess_confirmed_at(self, tag: Key, image: Image) -> float | None:
        """Return when the manifest was stored, if a pull of this tag has brought it unseen by a mirror."""
        digest = image.target.digest
        manifest = self.store.contents.get(digest)
        if manifest is None:
            return None

        # A mirror has seen a pull of this image, and would have recorded a confirmation of this tag.
        has_confirmation = any(event is TagEvent.CONFIRMED for event, _ in manifest.tag_times)
        if has_confirmation or digest in self._pulled_manifests:
            return None

        # A pull labels the manifest with its repository. That alone proves no pull, because k3s and RKE2 give their
        # imports such a label too.
        if image.is_imported or not has_repository(manifest.sources, tag):
            return None

        # A tag that somebody has added by hand is not the image's first name.
        is_first_name = all(
            image.created_at <= other.created_at for other in self.store.inventory.images_with_target(digest)
        )
        return self._stored_at(digest) if is_first_name else None


def _to_label(event: TagEvent, at: float | None) -> float | None:
    """Return the value of the label that records this time, or None if the manifest shall have no such label."""
    # Without a label, a restarted mirror would infer a confirmation or an import. It never infers a mark.
    if at is None and event in _INFERRED_EVENTS:
        return _LABEL_FOR_NEVER
    return at
