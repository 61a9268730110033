"""Pulls that have passed by the mirror, as while it restarts. Without them, the reported saving would be too high."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from app.content.store import ContentStore
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key
from app.pulls.manifests import Manifests
from app.pulls.record import FallbackReason, Origin, Part, Pull
from app.pulls.settings import FAILED_PULL_TTL_S, MAX_PARTS
from app.telemetry.metrics import Metrics


@dataclass(eq=False)
class UnseenBlobs:
    """Blobs that containerd has pulled without a request to the mirror. They wait for the event of their image."""

    store: ContentStore
    manifests: Manifests
    metrics: Metrics
    clock: Callable[[], float]
    _parts: LimitedDict[Digest, Part] = field(default_factory=lambda: LimitedDict(MAX_PARTS), init=False)

    def add(self, digest: Digest, size: int) -> None:
        part = self._parts[digest] = Part(size, size, Origin.REGISTRY, is_complete=True, from_registry=size)
        part.fallback_reason = FallbackReason.UNSEEN
        part.left_at = self.clock()
        part.complete_at = self.clock()
        self.metrics.registry_bytes.inc(size)

    def take_pull(self, key: Key, top: Digest) -> Pull | None:
        """Return the pull of this image if some of the blobs belong to it, and forget these. The caller sets its ID."""
        now = self.clock()
        for digest in [digest for digest, part in self._parts.items() if now - part.left_at > FAILED_PULL_TTL_S]:
            del self._parts[digest]
        if not self._parts:
            return None
        pull = Pull(replace(key, reference=top), key.image_name, top, now, id="", parts={top: Part(is_complete=True)})
        self.manifests.load_children(pull)
        children = pull.children or ()
        if pull.config is None:  # `top` may be an index. Then the pull's manifest is the one that the store has.
            manifest = next((child for child in children if child in self.store.contents), None)
            if manifest is not None:
                pull.index = top
                pull.manifest = manifest
                pull.children = None
                pull.parts[manifest] = Part(is_complete=True)
                self.manifests.load_children(pull)
        unseen = {digest: self._parts.pop(digest) for digest in pull.parts if digest in self._parts}
        if not unseen:
            return None
        for digest, part in pull.parts.items():
            part.is_skipped = not part.is_complete
            pull.parts[digest] = replace(unseen[digest], is_layer=part.is_layer) if digest in unseen else part
        times = [part.left_at for part in unseen.values()]
        pull.began_at = min(times)
        pull.active_at = max(times)
        return pull
