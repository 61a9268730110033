"""Turns the content of this node's store into the keys that the node advertises.

A node advertises only keys that it could serve: the digests of its content, and the tags that the cluster may resolve
and whose manifest is present. With `--mirrored-registry` or `--registry-filter`, a digest must be known to belong to an
admitted repository. With strict registries, a manifest must be known to belong to none of them. Names and labels
arrive after the content, so each digest is looked at again when its repositories change.

Each tag has a second key, which combines it with its digest. By that, peers see whether the holders of a tag agree.
"""

from collections import Counter
from dataclasses import dataclass

from app.content.store import ContentStore
from app.content.values import Image, StoreError
from app.directory.service import DirectoryService
from app.oci.admission import Admission
from app.oci.key import Digest, Key, parse_image_name
from app.oci.media_types import MANIFEST_TYPES
from app.signals import Signal
from app.telemetry.metrics import Metrics


@dataclass(eq=False)
class Tracker:
    """Watches a store (see `StoreWatcher`), and advertises what `admission` admits. Each key is announced once."""

    store: ContentStore
    directory: DirectoryService
    admission: Admission
    metrics: Metrics

    def __post_init__(self) -> None:
        self.blob_arrived: Signal[[Digest]] = Signal()  # for each blob that the store has or gets
        self.blob_renamed: Signal[[Digest]] = Signal()  # see `StoreWatcher.on_renamed`
        self.image_named: Signal[[Key, Image]] = Signal()  # for each name of an image
        self._advertised: dict[Digest, tuple[Key, ...]] = {}  # digest -> its tags
        self._uses: Counter[int] = Counter()  # fingerprint -> number of digests that it is advertised for
        self.metrics.advertised_keys.set_function(lambda: len(self._uses))
        self.metrics.advertised_images.set_function(lambda: sum(map(len, self._advertised.values())))

    # -- StoreWatcher --

    def on_added(self, digest: Digest) -> None:
        self.blob_arrived.send(digest)
        self._update(digest)

    def on_removed(self, digest: Digest) -> None:
        self._update(digest)

    def on_renamed(self, digest: Digest) -> None:
        self.blob_renamed.send(digest)
        self._update(digest)

    def on_tagged(self, name: str, image: Image | None) -> None:
        key = parse_image_name(name)
        if image is not None:
            self.image_named.send(key, image)

    def _update(self, digest: Digest) -> None:
        """Advertise a digest and the tags that point to it, or withdraw them."""
        contents = self.store.contents
        # The digest may be removed during the call of `_may_advertise`, so check it again afterwards.
        is_advertised = digest in contents and self._may_advertise(digest) and digest in contents
        was_advertised = digest in self._advertised
        before = set(self._advertised.pop(digest, ()))
        named = self.store.inventory.tags(digest) if is_advertised else ()
        tags = {tag for tag in named if self.admission.exclusion(tag, is_manifest=True) is None}
        if is_advertised:
            self._advertised[digest] = tuple(tags)
            self._add_use(digest.fingerprint)
        if was_advertised:
            self._remove_use(digest.fingerprint)
        for tag in tags - before:
            # However many nodes have the tag, it is news if few have this digest for it. Otherwise an outage that
            # begins before the next anti-entropy would miss this node. Case: `test_a_moved_tag_among_many_holders`.
            self._add_use(tag.fingerprint, counted=tag.fingerprint_with(digest))
            self.directory.announce(tag.fingerprint_with(digest))
        for tag in before - tags:
            self._remove_use(tag.fingerprint)
            self.directory.revoke(tag.fingerprint_with(digest))

    def _add_use(self, fingerprint: int, counted: int | None = None) -> None:
        self._uses[fingerprint] += 1
        if self._uses[fingerprint] == 1:
            self.directory.announce(fingerprint, counted)

    def _remove_use(self, fingerprint: int) -> None:
        self._uses[fingerprint] -= 1
        if not self._uses[fingerprint]:
            del self._uses[fingerprint]
            self.directory.withdraw(fingerprint)

    def _may_advertise(self, digest: Digest) -> bool:
        admission = self.admission
        if not (admission.is_restricted or admission.strict):
            return True
        repositories = self.store.inventory.repositories(digest)
        if not admission.admits_any(repositories):
            return False
        if not admission.strict or (repositories and not admission.is_any_strict(repositories)):
            return True
        try:
            is_manifest = self.store.stat(digest).media_type in MANIFEST_TYPES
        except StoreError:
            return False  # the content may be a manifest of a strict registry
        # `stat` lets other greenlets run, which may have changed the repositories
        if self.store.inventory.repositories(digest) != repositories:
            return self._may_advertise(digest)
        return not is_manifest
