"""Counts the bytes of each part, by where they come from.

The mirror knows the bytes that it relays from peers. It sees those from the registry in containerd's growing files.
"""

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field

from app.content.store import ContentStore
from app.oci.key import Digest
from app.pulls.manifests import Manifests
from app.pulls.record import FallbackReason, Origin, Part, Pull
from app.signals import Signal
from app.telemetry.metrics import Metrics

#: How long containerd may need to create the files of all layers, after its first request for a layer. Until then, a
#: layer without a file does not count as skipped; see `mark_skipped`.
_INGEST_TIMEOUT_S = 1.0
#: With many layers, `_INGEST_TIMEOUT_S` is extended to this time for each file. A busy node needs that long, and may
#: create the files of the first layers last.
_LAYER_INGEST_TIMEOUT_S = 0.1


@dataclass(eq=False)
class ByteCounter:
    """Writes the progress of parts into their records and the metrics."""

    store: ContentStore
    manifests: Manifests
    metrics: Metrics
    clock: Callable[[], float]
    #: The bytes of all pulls so far, and when the last ones arrived.
    received: int = field(default=0, init=False)
    received_at: float = field(default=0.0, init=False)
    #: This many bytes of a part have arrived from the registry.
    registry_sent: Signal[[Pull, Part, int]] = field(default_factory=Signal, init=False)

    def advance(self, pull: Pull, part: Part, offset: int) -> None:
        """Record that containerd has this many bytes of a part. New ones count for the part's origin."""
        more = offset - part.offset
        now = self.clock()
        if more <= 0:
            return
        part.offset = offset
        part.first_byte_at = part.first_byte_at or now
        part.add_bytes(more, now)
        pull.active_at = now
        pull.silent_s = 0.0
        self.received += more
        self.received_at = now
        if part.origin is Origin.PEERS:
            part.from_peers += more
            self.metrics.peer_bytes.inc(more)
        elif part.origin is Origin.REGISTRY:
            part.from_registry += more
            self.metrics.registry_bytes.inc(more)
            self.registry_sent.send(pull, part, more)

    def complete(self, pull: Pull, part: Part, size: int) -> None:
        """Record that containerd has all of a part, which has this size."""
        if not part.is_complete:
            self.advance(pull, part, size)
            part.size = size
            part.is_complete = True
            part.complete_at = self.clock()

    def read_files(self, pull: Pull, ingests: Collection[Digest]) -> Iterator[Part]:
        """Update the requested parts, and yield the layers that are on their way from the registry."""
        for digest, part in list(pull.open_parts()):
            if part.origin is None:
                continue
            if digest not in ingests:
                # The part is not being downloaded, so mark it complete if its file exists. The store does not report a
                # blob that it had before, or a blob of another namespace, and such a part would stay open.
                state = self.store.reader.state(digest)
                if state is not None:
                    # If the file does not have the size that the manifest claims, count only the bytes that were seen.
                    # If a huge false size counted as received, this node's total would exceed what other nodes accept,
                    # and they would refuse its reports.
                    has_false_size = state and not self.store.reader.holds(digest, part.size)
                    size = part.offset if has_false_size else (part.size or part.offset)
                    self.complete(pull, part, size)
            elif part.origin is Origin.REGISTRY and (ingest := self.store.ingest(digest)) is not None:
                part.size = part.size or ingest.total or 0
                self.advance(pull, part, ingest.offset)
                if part.is_layer:
                    yield part

    def mark_skipped(self, pull: Pull, ingests: Collection[Digest]) -> None:
        """Mark the layers before the first one that containerd downloads as skipped.

        containerd does not request the base layers that it has unpacked, even if it has discarded their blobs. They
        would count as missing for ever. The mark waits until containerd has had time to begin all its downloads: if it
        came too early on a root, another node would download the same layers from the registry as a second root.
        """
        if pull.layers_at is None:
            return
        files = sum(digest in ingests for digest in pull.parts)
        if self.clock() >= pull.layers_at + max(_INGEST_TIMEOUT_S, files * _LAYER_INGEST_TIMEOUT_S):
            has_begun = False
            for digest, part in pull.parts.items():
                if part.is_layer and (part.origin is not None or digest in ingests):
                    has_begun = True
                part.is_skipped = part.is_layer and not has_begun

    def record_success(self, pull: Pull) -> None:
        """Count the rest of a pull that is done."""
        if self.store.remote_snapshotter and pull.ready_at is not None and pull.is_containerd:
            self._count_snapshotter(pull)
        for _, part in list(pull.open_parts()):
            self._assume_done(part)

    def _count_snapshotter(self, pull: Pull) -> None:
        """Count the layers that a remote snapshotter has downloaded.

        The mirror can't see its downloads. So each layer that containerd has not requested counts in full as one from
        the registry, unless this node had it before. The reported saving is then too low rather than too high.
        """
        targets = self.store.inventory.targets
        images = self.manifests.targets(pull)
        for digest, part in pull.parts.items():
            was_complete_before = part.is_complete and part.complete_at is None
            was_here = was_complete_before or targets(digest) - images  # or another image has the layer
            if part.is_layer and part.origin is None and not was_here:
                part.origin = Origin.REGISTRY
                part.fallback_reason = FallbackReason.SNAPSHOTTER
                part.offset = 0
                part.is_complete = part.is_skipped = False
                self._assume_done(part)
                pull.active_at = self.clock()

    def _assume_done(self, part: Part) -> None:
        """Complete a part of a pull that is done. The client had it already, or the mirror has missed its end."""
        if part.origin is Origin.REGISTRY:
            part.from_registry += part.missing
            self.metrics.registry_bytes.inc(part.missing)
            part.offset = part.size
        part.is_skipped = part.origin is None
        part.is_complete = part.origin is not None
