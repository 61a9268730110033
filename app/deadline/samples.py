"""Measures how fast this node downloads from each registry.

The mirror never sees those bytes, since containerd fetches them itself. But `app/pulls` watches containerd's growing
files, and tells us at each tick which layers are on their way, and how much each has grown.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import count

from app.limited_dict import LimitedDict
from app.limits import DOWNLOAD_SLOTS, PIECE_BYTES
from app.pulls.record import FallbackReason, Origin, Part, Pull
from app.pulls.settings import MAX_RUNNING_PULLS
from app.pulls.table import Pulls


@dataclass(eq=False, slots=True)
class SpeedSample:
    """One measurement of a registry's speed. It lasts for as long as some layer is on its way from there."""

    number: int  # counts this node's samples, from 0
    began_at: float
    measured_at: float
    #: What containerd's files showed at `measured_at`, and how much more may have arrived without being written yet.
    written_bytes: int = 0
    unwritten_bytes: int = 0
    is_over: bool = False

    @property
    def duration_s(self) -> float:
        return self.measured_at - self.began_at


@dataclass(eq=False)
class SpeedSamples:
    """Listens to `app/pulls`, and keeps the latest sample of each registry."""

    pulls: Pulls
    clock: Callable[[], float]
    #: By registry.
    latest: LimitedDict[str, SpeedSample] = field(init=False)

    def __post_init__(self) -> None:
        self.latest = LimitedDict(MAX_RUNNING_PULLS, need=lambda sample: not sample.is_over)
        self._sample_numbers = count()
        self.pulls.counter.registry_sent.connect(self._on_registry_bytes)
        self.pulls.downloads_found.connect(self._on_downloads_found)

    def _on_registry_bytes(self, pull: Pull, part: Part, size: int) -> None:
        """Record that this many bytes of a part have arrived from the registry."""
        # Measure only with layers whose request the mirror has seen. For other layers, it does not know when the
        # download began. They would seem to have arrived in a millisecond, and pulls from peers would look late next to
        # such a fast registry.
        is_start_known = part.fallback_reason is not FallbackReason.UNSEEN
        if part.is_layer and is_start_known:
            sample = self._find_or_begin_sample(pull.registry, part)
            sample.written_bytes += size
            sample.measured_at = self.clock()

    def _on_downloads_found(self, downloads: Sequence[tuple[Pull, Part]], now: float) -> None:
        """Prolong the samples of the registries from which these layers are on their way, and end the others."""
        unwritten_by_registry: dict[str, list[int]] = {}
        for pull, layer in downloads:
            sample = self._find_or_begin_sample(pull.registry, layer)
            sample.measured_at = now
            unwritten_by_registry.setdefault(pull.registry, []).append(min(layer.missing, PIECE_BYTES))

        for registry, sample in self.latest.items():
            sample.is_over = registry not in unwritten_by_registry
            # Only the layers that have a download slot get bytes. Assume that those hide the most.
            unwritten_by_layer = sorted(unwritten_by_registry.get(registry, ()))
            sample.unwritten_bytes = sum(unwritten_by_layer[-DOWNLOAD_SLOTS:])

    def _find_or_begin_sample(self, registry: str, layer: Part) -> SpeedSample:
        """Return the running sample of the registry from which this layer comes."""
        sample = self.latest.get(registry)
        if sample is not None and not sample.is_over:
            return sample

        # A new sample counts from the moment at which the first of the current layers went to the registry.
        parts = [layer]
        for pull in self.pulls.running:
            if pull.registry == registry:
                parts.extend(part for _, part in pull.open_parts())
        began_at = min(part.download_began_at for part in parts if part.is_layer and part.origin is Origin.REGISTRY)

        sample = SpeedSample(next(self._sample_numbers), began_at, measured_at=self.clock())
        self.latest[registry] = sample
        return sample
