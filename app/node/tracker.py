"""Turns the content of this node's store into the keys that the node advertises.

A node advertises only keys that it could serve: the digests of its content, and the tags that the cluster may resolve
and whose manifest is present. With `--mirrored-registry` or `--registry-filter`, a digest must be known to belong to an
admitted repository. With strict registries, a manifest must be known to belong to none of them. Names and labels
arrive after the content, so each digest is looked at again when its repositories change.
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
        self._advertised: dict[Digest, tuple[int, ...]] = {}  # digest -> its own fingerprint, and those of its tags
        self._uses: Counter[int] = Counter()  # fingerprint -> number of digests that it is advertised for
        self.metrics.advertised_keys.set_function(lambda: len(self._uses))
        self.metrics.advertised_images.set_function(lambda: sum(len(keys) - 1 for keys in self._advertised.values()))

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
        keys: tuple[int, ...] = ()
        contents = self.store.contents
        # The digest may be removed during the call of `_may_advertise`, so check it again afterwards.
        if digest in contents and self._may_advertise(digest) and digest in contents:
            tags = self.store.inventory.tags(digest)
            admitted = {tag.fingerprint for tag in tags if self.admission.exclusion(tag, is_manifest=True) is None}
            keys = (digest.fingerprint, *admitted)
        before = self._advertised.pop(digest, ())
        if keys:
            self._advertised[digest] = keys
        for key in set(keys) - set(before):
            self._uses[key] += 1
            if self._uses[key] == 1:
                self.directory.announce(key)
        for key in set(before) - set(keys):
            self._uses[key] -= 1
            if not self._uses[key]:
                del self._uses[key]
                self.directory.withdraw(key)

    def _may_advertise(self, digest: Digest) -> bool:
        admission = self.admission
        if not (admission.restricted or admission.strict):
            return True
        repositories = self.store.inventory.repositories(digest)
        if not admission.admits_any(repositories):
            return False
        if not admission.strict or (repositories and not admission.has_strict(repositories)):
            return True
        try:
            is_manifest = self.store.stat(digest).media_type in MANIFEST_TYPES
        except StoreError:
            return False  # the content may be a manifest of a strict registry
        # `stat` lets other greenlets run, which may have changed the repositories
        if self.store.inventory.repositories(digest) != repositories:
            return self._may_advertise(digest)
        return not is_manifest
