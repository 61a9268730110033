"""Remembers the manifests that were parsed, so that images which share a manifest don't parse it again.

The cache has no size limit, because it keeps no manifest alive. A manifest stays as long as an image holds it, and the
images have a budget (trees.py). Two small facts outlive it, until its blob is removed: its media type and its weight
(walk.py).
"""

from collections.abc import Callable, Mapping
from weakref import WeakValueDictionary

from app.content.values import ContentInfo
from app.content.walk import Manifest, to_manifest
from app.oci.key import Digest

#: Returns the bytes of a blob, or enough of them to exceed `MAX_MANIFEST_BYTES`. None if the blob is missing.
ReadBytes = Callable[[Digest], bytes | None]


class ManifestCache:
    """The parsed manifests of one store. `contents` is the inventory's live table of blobs."""

    def __init__(self, contents: Mapping[Digest, ContentInfo]) -> None:
        self._contents = contents
        self._manifests: WeakValueDictionary[Digest, Manifest] = WeakValueDictionary()
        self._weights: dict[Digest, int] = {}
        #: The media type that a blob has according to its own bytes, whatever an image claims. "" if it is no manifest.
        self.own_types: dict[Digest, str] = {}

    def load(self, digest: Digest, read: ReadBytes, *, max_weight: int) -> Manifest | None:
        """Return a manifest from memory, or else read it. Returns None if it is missing, and raises what `read` raises.

        The result is `Manifest.unusable` for invalid content, and instead of reading a blob that is known to weigh more
        than `max_weight`.
        """
        cached = self._manifests.get(digest)
        if cached is not None:
            return cached

        # A manifest weighs at least its size, so we can refuse a large blob that we have never parsed.
        if digest in self._contents:
            min_weight = self._weights.get(digest, self._contents[digest].size)
            if min_weight > max_weight:
                return Manifest.unusable(min_weight, f"{digest} is too large")

        content = read(digest)
        if content is None:
            return None
        manifest = to_manifest(content, str(digest))

        # A damaged file may be replaced, so it is not cached. The caller still gets the result, and may keep it.
        is_intact = Digest.of(content, digest.algorithm) == digest
        if is_intact:
            self._remember(digest, manifest)
        return manifest

    def remember_own_type(self, digest: Digest, own_type: str) -> str:
        """Add an entry to `own_types`, and return the type that counts: an existing entry comes first."""
        if digest not in self._contents:  # it was removed while the caller was reading
            return own_type
        return self.own_types.setdefault(digest, own_type)

    def forget_blob(self, digest: Digest) -> None:
        """Remove the weight and the media type of a blob that has left the store."""
        self._weights.pop(digest, None)
        self.own_types.pop(digest, None)

    def _remember(self, digest: Digest, manifest: Manifest) -> None:
        self._manifests[digest] = manifest
        # For a blob that is not in the inventory, nobody would call `forget_blob`.
        if digest in self._contents:
            self._weights[digest] = manifest.weight
            self.own_types[digest] = manifest.media_type
