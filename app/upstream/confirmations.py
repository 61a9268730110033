"""Records when the registry last resolved a tag to a digest. Such an event is called a *confirmation*.

In an outage, nodes may have different digests for the same tag, and the one with the latest confirmation wins.

The timestamp of containerd's image record can't serve for this. An import changes it too, and so does a pull whose tag
the cluster has resolved, so an old image could look new. The mirror therefore saves each confirmation with the manifest
in containerd. There it survives a restart of the mirror, and is deleted with the image.

The time of a confirmation comes from the first of three places that has one: our memory, the store, or a guess from the
manifest's download. The guess is for images that were pulled before the mirror was installed, or while it was away.

An air gap has no registry to confirm anything. There, the time at which an image first came to the cluster takes that
place, and decides between images whose own dates don't (`app/fetch/search/builds.py`).
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from app.content.store import ContentStore
from app.content.values import Image
from app.hosts.air_gaps import AirGaps
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key, has_repository

#: In place of a time: the registry has never confirmed the tag, as far as anybody knows. Unlike a missing record, this
#: is a result, which is saved and rules out the guess.
_NEVER = 0.0
#: A confirmation that lies at most this far in the future is still taken for a recent one.
_MAX_CLOCK_ERROR_S = 60.0
#: Maximum size of each table in memory. Older confirmations are read from the store.
_MAX_KEPT = 4096


@dataclass(eq=False)
class Confirmations:
    """The latest confirmation of each tag and digest on this node."""

    store: ContentStore
    clock: Callable[[], float]  # wall clock in seconds
    air_gaps: AirGaps
    _in_memory: LimitedDict[tuple[Key, Digest], float] = field(
        default_factory=lambda: LimitedDict(_MAX_KEPT), init=False
    )
    #: The set of manifests that pulls through this mirror have named. Their download is no basis for a guess.
    _pulled_manifests: LimitedDict[Digest, None] = field(default_factory=lambda: LimitedDict(_MAX_KEPT), init=False)

    def age_s(self, tag: Key, image: Image) -> float | None:
        """Return how long ago the registry confirmed that the tag means this image. None if that is unknown."""
        confirmed_at = self._confirmed_at(tag, image)

        # A node that has pulled the tag from peers has recorded their time, so that its copy does not look newer.
        if confirmed_at == _NEVER and self.air_gaps.has(tag.registry):
            manifest = self.store.contents.get(image.target.digest)
            confirmed_at = manifest.committed_at if manifest and manifest.committed_at else _NEVER

        age_s = self.clock() - confirmed_at
        if confirmed_at == _NEVER:
            return None

        # After the clock was set back, a confirmation can lie in the future. With the age 0, it would win every outage.
        if age_s < -_MAX_CLOCK_ERROR_S:
            return None
        return max(0.0, age_s)

    def record_confirmation(self, tag: Key, digest: Digest, age_s: float | None) -> None:
        """Record that the registry confirmed the tag `age_s` ago, to this node or a peer. None means never."""
        confirmed_at = _NEVER if age_s is None else self.clock() - age_s
        self._in_memory[tag, digest] = round(confirmed_at, 3)  # as exact as the store
        self.settle_guess(digest)
        self.save(tag, digest)

    def settle_guess(self, digest: Digest) -> None:
        """Save the guess for this manifest's tag now, and make none later, since a pull through the mirror names it.

        That pull would mislead a later guess. For example, an operator imports `app:1`, and a pod then pulls the same
        image by its digest. The manifest now looks downloaded, although the registry has never confirmed `app:1`.
        """
        # The guess applies only to the image's first tag, so we skip the others, of which there may be thousands.
        inventory = self.store.inventory
        first_tag = min(inventory.tags(digest), key=lambda tag: inventory.resolve(tag).created_at, default=None)
        if first_tag is not None and (first_tag, digest) not in self._in_memory:
            self._in_memory[first_tag, digest] = self._confirmed_at(first_tag, inventory.resolve(first_tag))
            self.save(first_tag, digest)

        self._pulled_manifests[digest] = None

    def save(self, tag: Key, digest: Digest) -> None:
        """Write the tag's confirmation to the store, unless the store has it already.

        The store can't save it before it has the manifest, so call this again when containerd has stored the image.
        """
        in_store = self._read_from_store(tag, digest)
        in_memory = self._in_memory.get((tag, digest))
        if in_memory is not None:
            if in_memory != in_store:
                self.store.save_confirmation(tag, digest, in_memory)
            return

        # No confirmation is known for a manifest that came through the mirror, so save "never". After a restart, the
        # mirror would otherwise take the time of the manifest's download for a confirmation.
        if in_store is None and digest in self._pulled_manifests:
            self.store.save_confirmation(tag, digest, _NEVER)

    def _confirmed_at(self, tag: Key, image: Image) -> float:
        digest = image.target.digest
        recorded_at = self._in_memory.get((tag, digest), self._read_from_store(tag, digest))
        if recorded_at is not None:
            return recorded_at
        return round(self._guess_confirmed_at(tag, image), 3)

    def _read_from_store(self, tag: Key, digest: Digest) -> float | None:
        manifest = self.store.contents.get(digest)
        return None if manifest is None else manifest.confirmations.get(tag.fingerprint)

    def _guess_confirmed_at(self, tag: Key, image: Image) -> float:
        """Return when the manifest was stored, if a pull of this tag has brought it unseen by a mirror, or `_NEVER`."""
        digest = image.target.digest
        manifest = self.store.contents.get(digest)
        if manifest is None:
            return _NEVER

        # A mirror has seen a pull of this image, and would have recorded a confirmation of this tag.
        if manifest.confirmations or digest in self._pulled_manifests:
            return _NEVER

        # A pull labels the manifest with its repository. That alone proves no pull, because k3s and RKE2 give their
        # imports such a label too.
        if image.is_imported or not has_repository(manifest.sources, tag):
            return _NEVER

        # A tag that somebody has added by hand is not the image's first name.
        is_first_name = all(
            image.created_at <= other.created_at for other in self.store.inventory.images_with_target(digest)
        )
        return manifest.committed_at if is_first_name and manifest.committed_at else _NEVER
