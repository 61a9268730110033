"""When the registry last confirmed that a tag means a digest. In an outage, the latest confirmation wins.

The time of containerd's record can't tell: an import changes it too, and so does a pull that the cluster has resolved.
So the mirror saves each confirmation with the manifest, where it outlives the mirror and goes away with the image.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from app.content.store import ContentStore
from app.content.values import Image
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key, has_repository

#: The time of a tag that the registry has never confirmed, as far as anybody knows.
_NEVER = 0.0
#: Maximum number of confirmations in memory. The store shows the others.
_MAX_KEPT = 4096


@dataclass(eq=False)
class Confirmations:
    """See the module's description."""

    store: ContentStore
    clock: Callable[[], float]  # wall clock in seconds
    _latest: LimitedDict[tuple[Key, Digest], float] = field(default_factory=lambda: LimitedDict(_MAX_KEPT), init=False)
    _seen: LimitedDict[Digest, None] = field(default_factory=lambda: LimitedDict(_MAX_KEPT), init=False)

    def seen(self, digest: Digest) -> None:
        """Record that a pull through the mirror names this manifest.

        From now on, its source no longer shows that a tag was pulled. So save the time of its first tag. The
        source says nothing of later ones, which may be thousands.
        """
        inventory = self.store.inventory
        tag = min(inventory.tags(digest), key=lambda each: inventory.resolve(each).created_at, default=None)
        if tag is not None and (tag, digest) not in self._latest:
            self._latest[tag, digest] = self._at(tag, inventory.resolve(tag))
            self.save(tag, digest)
        self._seen[digest] = None

    def add(self, tag: Key, digest: Digest, age_s: float | None) -> None:
        """Record a confirmation that this node or a peer got `age_s` ago; None if there was none."""
        at = _NEVER if age_s is None else self.clock() - age_s
        self._latest[tag, digest] = round(at, 3)  # as exact as the store
        self.seen(digest)
        self.save(tag, digest)

    def has(self, tag: Key, digest: Digest) -> bool:
        """Return whether a mirror has recorded a confirmation, or that there was none."""
        return (tag, digest) in self._latest or self._saved(tag, digest) is not None

    def save(self, tag: Key, digest: Digest) -> None:
        """Give the store what it lacks. It can't save a confirmation before it has the manifest."""
        saved = self._saved(tag, digest)
        at = self._latest.get((tag, digest), _NEVER if saved is None and digest in self._seen else saved)
        if at is not None and at != saved:
            self.store.save_confirmation(tag, digest, at)

    def age_s(self, tag: Key, image: Image) -> float | None:
        """Return how long ago the registry confirmed that the tag means this image. None if that is unknown."""
        at = self._at(tag, image)
        return None if at == _NEVER else max(0.0, self.clock() - at)

    def _at(self, tag: Key, image: Image) -> float:
        digest = image.target.digest
        at = self._latest.get((tag, digest), self._saved(tag, digest))
        return round(self._unseen(tag, image), 3) if at is None else at

    def _saved(self, tag: Key, digest: Digest) -> float | None:
        content = self.store.contents.get(digest)
        return None if content is None else content.confirmations.get(tag.fingerprint)

    def _unseen(self, tag: Key, image: Image) -> float:
        """Return when a pull that no mirror saw has brought the manifest, if it was a pull of this tag.

        An imported manifest has no source. A tag that somebody has added by hand is not the image's first name.
        """
        content = self.store.contents.get(image.target.digest)
        if content is None or content.confirmations or image.target.digest in self._seen:
            return _NEVER
        if not has_repository(content.sources, tag):
            return _NEVER
        is_first = all(image.created_at <= each.created_at for each in self.store.inventory.named(image.target.digest))
        return content.committed_at if is_first and content.committed_at else _NEVER
