"""Records when the registry last resolved a tag to a digest. Such an event is called a *confirmation*.

In an outage, nodes may have different digests for the same tag, and the one with the latest confirmation wins.

The timestamp of containerd's image record can't serve for this. An import changes it too, and so does a pull whose tag
the cluster has resolved, so an old image could look new. The mirror therefore saves each confirmation with the manifest
in containerd. There it survives a restart of the mirror, and is deleted with the image.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from app.content.store import ContentStore
from app.content.values import Image
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key, has_repository

#: The time of a tag that the registry has never confirmed, as far as anybody knows.
_NEVER = 0.0
#: A confirmation that lies at most this far in the future is still taken for a recent one.
_MAX_CLOCK_ERROR_S = 60.0
#: Maximum number of confirmations in memory. The others are read from the store.
_MAX_KEPT = 4096


@dataclass(eq=False)
class Confirmations:
    """See the module's description."""

    store: ContentStore
    clock: Callable[[], float]  # wall clock in seconds
    _latest: LimitedDict[tuple[Key, Digest], float] = field(default_factory=lambda: LimitedDict(_MAX_KEPT), init=False)
    _seen: LimitedDict[Digest, None] = field(default_factory=lambda: LimitedDict(_MAX_KEPT), init=False)

    def record_manifest(self, digest: Digest) -> None:
        """Record that a pull through the mirror names this manifest.

        A tag without a saved confirmation is dated by the download of its manifest; see `_pulled_without_mirror_at`.
        This pull would mislead that guess: a pull by digest makes even an imported manifest look downloaded, although
        the registry has confirmed no tag. So the result of the guess is saved now, and it is not made again.

        Only the image's first tag is saved. The guess never applies to later ones, and there may be thousands.
        """
        inventory = self.store.inventory
        tag = min(inventory.tags(digest), key=lambda each: inventory.resolve(each).created_at, default=None)
        if tag is not None and (tag, digest) not in self._latest:
            self._latest[tag, digest] = self._at(tag, inventory.resolve(tag))
            self.save(tag, digest)
        self._seen[digest] = None

    def add(self, tag: Key, digest: Digest, age_s: float | None) -> None:
        """Record that the registry confirmed the tag `age_s` ago, to this node or a peer. None means never."""
        at = _NEVER if age_s is None else self.clock() - age_s
        self._latest[tag, digest] = round(at, 3)  # as exact as the store
        self.record_manifest(digest)
        self.save(tag, digest)

    def has(self, tag: Key, digest: Digest) -> bool:
        """Return whether a mirror has recorded a confirmation, or that there was none."""
        return (tag, digest) in self._latest or self._saved(tag, digest) is not None

    def save(self, tag: Key, digest: Digest) -> None:
        """Write the tag's confirmation to the store, unless the store has it already.

        The store can't save it before it has the manifest, so call this again when containerd has stored the image.
        """
        saved = self._saved(tag, digest)
        # If a pull through the mirror has named this manifest, and no confirmation is known, save "never" explicitly.
        # After a restart, the mirror would otherwise take the time of the manifest's download for a confirmation.
        default = _NEVER if saved is None and digest in self._seen else saved
        at = self._latest.get((tag, digest), default)
        if at is not None and at != saved:
            self.store.save_confirmation(tag, digest, at)

    def age_s(self, tag: Key, image: Image) -> float | None:
        """Return how long ago the registry confirmed that the tag means this image. None if that is unknown."""
        at = self._at(tag, image)
        age_s = self.clock() - at
        # After the clock was set back, a confirmation can lie in the future. With the age 0, it would win every outage.
        return None if at == _NEVER or age_s < -_MAX_CLOCK_ERROR_S else max(0.0, age_s)

    def _at(self, tag: Key, image: Image) -> float:
        digest = image.target.digest
        at = self._latest.get((tag, digest), self._saved(tag, digest))
        return round(self._pulled_without_mirror_at(tag, image), 3) if at is None else at

    def _saved(self, tag: Key, digest: Digest) -> float | None:
        content = self.store.contents.get(digest)
        return None if content is None else content.confirmations.get(tag.fingerprint)

    def _pulled_without_mirror_at(self, tag: Key, image: Image) -> float:
        """Guess the confirmation of a tag whose pull no mirror has seen: the time when its manifest was stored.

        Return `_NEVER` unless a pull of this very tag has brought the manifest. A source repository alone does not
        prove a pull, because k3s and RKE2 give their imports one. A tag that somebody has added by hand is recognized
        because it is not the image's first name.
        """
        content = self.store.contents.get(image.target.digest)
        if content is None or content.confirmations or image.target.digest in self._seen:
            return _NEVER
        if image.is_imported or not has_repository(content.sources, tag):
            return _NEVER
        is_first = all(image.created_at <= each.created_at for each in self.store.inventory.named(image.target.digest))
        return content.committed_at if is_first and content.committed_at else _NEVER
