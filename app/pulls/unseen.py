"""Records the pulls that have bypassed the mirror, as while it restarts.

The mirror learns of such a pull only when its blobs appear in the store. If these bytes from the registry were left
out, the share of the traffic that the mirror has saved would look too high.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from app.content.store import ContentStore
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key
from app.pulls.manifests import Manifests
from app.pulls.record import FallbackReason, Origin, Part, Pull
from app.pulls.settings import MAX_PARTS_PER_PULL, PULL_RETRY_TIMEOUT_S
from app.telemetry.metrics import Metrics

#: A blob is forgotten if no image has claimed it within this time.
_BLOB_TTL_S = PULL_RETRY_TIMEOUT_S


@dataclass(eq=False)
class UnseenBlobs:
    """Blobs that containerd has pulled without a request to the mirror. They wait here until their image is stored."""

    store: ContentStore
    manifests: Manifests
    metrics: Metrics
    clock: Callable[[], float]
    _parts: LimitedDict[Digest, Part] = field(default_factory=lambda: LimitedDict(MAX_PARTS_PER_PULL), init=False)

    def add_blob(self, digest: Digest, size: int) -> None:
        """Count a blob that has just arrived, and keep it for `take_pull`."""
        self._parts[digest] = Part(
            size=size,
            offset=size,
            origin=Origin.REGISTRY,
            is_complete=True,
            from_registry=size,
            fallback_reason=FallbackReason.UNSEEN,
            download_began_at=self.clock(),  # the real beginning is unknown
            complete_at=self.clock(),
        )
        self.metrics.registry_bytes.inc(size)

    def take_pull(self, name: Key, target: Digest) -> Pull | None:
        """Move the blobs of this image into a new record, whose ID the caller sets. None if it has no blob here."""
        now = self.clock()
        expired = [digest for digest, part in self._parts.items() if now - part.download_began_at > _BLOB_TTL_S]
        for digest in expired:
            del self._parts[digest]
        if not self._parts:
            return None

        pull = self._build_record(name, target, now)
        unseen_parts = {digest: self._parts.pop(digest) for digest in pull.parts if digest in self._parts}
        if not unseen_parts:
            return None

        for digest, part in pull.parts.items():
            if digest in unseen_parts:
                pull.parts[digest] = replace(unseen_parts[digest], is_layer=part.is_layer)
            else:
                part.is_skipped = not part.is_complete

        arrival_times = [part.download_began_at for part in unseen_parts.values()]
        pull.began_at = min(arrival_times)
        pull.active_at = max(arrival_times)
        return pull

    def _build_record(self, name: Key, target: Digest, now: float) -> Pull:
        """Return a pull with all parts of a stored image."""
        pull = Pull(replace(name, reference=target), name.image_name, manifest=target, began_at=now, id="")
        pull.parts[target] = Part(is_complete=True)
        self.manifests.load_children(pull)

        # Without a config, the target may be an index. The pull's manifest is then the one that the store has.
        if pull.config is None:
            manifest = next((child for child in pull.children or () if child in self.store.contents), None)
            if manifest is not None:
                pull.choose_platform(manifest, Part(is_complete=True))
                self.manifests.load_children(pull)
        return pull
