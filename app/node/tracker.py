"""Keeps what this node advertises to its peers in step with the content of its store.

Peers find content by looking up 64-bit *fingerprints* in each node's Bloom filter. If the store has the image `app:v1`,
with the manifest M, the config C and one layer L, the tracker puts five fingerprints into this node's filter:

- those of the digests M, C and L, which say that the node can serve these blobs
- that of the tag `app:v1`, which says that the node has some image for it
- that of the pair (`app:v1`, M), by which peers see whether the holders of the tag agree, without asking each one

The operator's options (`Admission`) may exclude some repositories from sharing. But containerd stores a blob first, and
records only later which repositories and tags it belongs to. So the tracker judges a digest again at each such change.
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
    """Receives the store's changes as its `StoreWatcher`, updates the directory, and passes the news on by signals."""

    store: ContentStore
    directory: DirectoryService
    admission: Admission
    metrics: Metrics

    def __post_init__(self) -> None:
        #: Sent for each blob that the store has at the start or gets later, even if it is not advertised.
        self.blob_arrived: Signal[[Digest]] = Signal()
        #: Sent when a blob's names, which are its repositories and tags, may have changed.
        self.blob_renamed: Signal[[Digest]] = Signal()
        #: Sent when an image name is new or was updated.
        self.image_named: Signal[[Key, Image]] = Signal()

        #: The digests that are advertised, each with the advertised tags that point to it.
        self._advertised_tags: dict[Digest, tuple[Key, ...]] = {}
        #: How many digests need each fingerprint. While a tag moves, its old and its new digest may both have it, and
        #: removing the old one must not withdraw the tag.
        self._reference_counts: Counter[int] = Counter()

        self.metrics.advertised_keys.set_function(lambda: len(self._reference_counts))
        self.metrics.advertised_images.set_function(self._count_advertised_tags)

    def _count_advertised_tags(self) -> int:
        return sum(len(tags) for tags in self._advertised_tags.values())

    # -- StoreWatcher --

    def on_added(self, digest: Digest) -> None:
        self.blob_arrived.send(digest)
        self._update_advertisement(digest)

    def on_removed(self, digest: Digest) -> None:
        self._update_advertisement(digest)

    def on_renamed(self, digest: Digest) -> None:
        self.blob_renamed.send(digest)
        self._update_advertisement(digest)

    def on_tagged(self, name: str, image: Image | None) -> None:
        """Pass on a new or updated image name. A removed one has no `image`. `on_renamed` does the advertising."""
        key = parse_image_name(name)
        if image is not None:
            self.image_named.send(key, image)

    # -- what to advertise --

    def _update_advertisement(self, digest: Digest) -> None:
        """Advertise a digest and the tags that point to it, or withdraw them, as the store's present state demands."""
        should_advertise = digest in self.store.contents and self._may_advertise(digest)
        if digest not in self.store.contents:  # another greenlet may have removed it while `_may_advertise` waited
            should_advertise = False

        was_advertised = digest in self._advertised_tags
        if should_advertise and not was_advertised:
            self._add_reference(digest.fingerprint)
        elif was_advertised and not should_advertise:
            self._remove_reference(digest.fingerprint)

        old_tags = set(self._advertised_tags.pop(digest, ()))
        new_tags: set[Key] = set()
        if should_advertise:
            new_tags = self._admitted_tags(digest)
            self._advertised_tags[digest] = tuple(new_tags)

        for tag in new_tags - old_tags:
            self._advertise_tag(tag, digest)
        for tag in old_tags - new_tags:
            self._withdraw_tag(tag, digest)

    def _may_advertise(self, digest: Digest) -> bool:
        """Return whether the operator's options let us share this blob. It may have to wait for the store."""
        admission = self.admission
        if not admission.is_restricted and not admission.strict:
            return True

        # If some repositories are excluded, the blob must be known to belong to one that is not.
        repositories = self.store.inventory.repositories(digest)
        if not admission.admits_any(repositories):
            return False

        # A *strict* registry must approve each pull, so we share its layers, but no manifests. A blob of unknown origin
        # may be from such a registry too.
        may_be_strict = bool(admission.strict) and (not repositories or admission.is_any_strict(repositories))
        if not may_be_strict:
            return True
        try:
            is_manifest = self.store.stat(digest).media_type in MANIFEST_TYPES
        except StoreError:
            return False  # it may be a manifest

        # `stat` has let other greenlets run. If they have changed the repositories, our decision is out of date.
        if self.store.inventory.repositories(digest) != repositories:
            return self._may_advertise(digest)
        return not is_manifest

    def _admitted_tags(self, digest: Digest) -> set[Key]:
        tags = self.store.inventory.tags(digest)
        return {tag for tag in tags if self.admission.exclusion_reason(tag, is_manifest=True) is None}

    # -- telling the directory, which holds this node's filter and sends its changes to the peers --

    def _advertise_tag(self, tag: Key, digest: Digest) -> None:
        # The directory gossips a new fingerprint at once only if few nodes have it. Otherwise peers learn of it from a
        # slow periodic comparison. A tag that has moved to a new digest can't wait for that: if the registry failed
        # meanwhile, peers would not ask this node for the tag. So the directory shall count who has the pair.
        # The pair's own broadcast usually takes the tag along, but not if the tag's key fills the broadcast before it.
        # Case: `test_a_moved_tags_keys_survive_a_split_between_broadcasts`.
        pair_fingerprint = tag.fingerprint_with(digest)
        self._add_reference(tag.fingerprint, popularity_key=pair_fingerprint)
        self.directory.announce(pair_fingerprint)

    def _withdraw_tag(self, tag: Key, digest: Digest) -> None:
        # A withdrawn fingerprint stays in the filter until that is rebuilt. For the pair, that is too late, since this
        # node would still seem to agree on the old digest. Revoking takes effect without a rebuild.
        self._remove_reference(tag.fingerprint)
        self.directory.revoke(tag.fingerprint_with(digest))

    def _add_reference(self, fingerprint: int, popularity_key: int | None = None) -> None:
        self._reference_counts[fingerprint] += 1
        if self._reference_counts[fingerprint] == 1:
            self.directory.announce(fingerprint, popularity_key)

    def _remove_reference(self, fingerprint: int) -> None:
        self._reference_counts[fingerprint] -= 1
        if self._reference_counts[fingerprint] == 0:
            del self._reference_counts[fingerprint]
            self.directory.withdraw(fingerprint)
