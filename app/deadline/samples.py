"""Measures how fast this node downloads from each registry. The aggregator combines the samples of all nodes."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import count

from app.deadline.aggregator import RateSample
from app.limited_dict import LimitedDict
from app.pulls.record import FallbackReason, Origin, Part, Pull
from app.pulls.settings import MAX_RUNNING
from app.pulls.table import Pulls
from app.source import DOWNLOAD_SLOTS, PIECE_BYTES


@dataclass(eq=False)
class SpeedSamples:
    """A sample of a registry lasts for as long as some layer is on its way from there."""

    pulls: Pulls
    clock: Callable[[], float]
    #: By registry.
    latest: LimitedDict[str, RateSample] = field(init=False)

    def __post_init__(self) -> None:
        self.latest = LimitedDict(MAX_RUNNING, lambda sample: not sample.is_over)
        self._numbers = count()
        self.pulls.counter.registry_sent.connect(self._add_bytes)
        self.pulls.downloads_found.connect(self._update)

    def _add_bytes(self, pull: Pull, part: Part, size: int) -> None:
        """Record that this many bytes of a part have arrived from the registry."""
        # Measure only with layers whose request the mirror has seen. For other layers, it does not know when the
        # download began. They would seem to have arrived in a millisecond, and pulls from peers would look late next to
        # such a fast registry.
        if part.is_layer and part.fallback_reason is not FallbackReason.UNSEEN:
            sample = self._ensure_sample(pull.registry, part)
            sample.received += size
            sample.seen_at = self.clock()

    def _update(self, downloads: Sequence[tuple[Pull, Part]], now: float) -> None:
        """Prolong the samples of the registries from which these layers are on their way, and end the others."""
        unwritten: dict[str, list[int]] = {}  # for each layer, the bytes that may be on their way into its file
        for pull, layer in downloads:
            self._ensure_sample(pull.registry, layer).seen_at = now
            unwritten.setdefault(pull.registry, []).append(min(layer.missing, PIECE_BYTES))
        for registry, sample in self.latest.items():
            sample.is_over = registry not in unwritten
            sample.unseen = sum(sorted(unwritten.get(registry, ()))[-DOWNLOAD_SLOTS:])

    def _ensure_sample(self, registry: str, part: Part) -> RateSample:
        """Return the running measurement of this registry's speed, or begin one.

        A new one counts from the earliest request among the layers that are now on their way from the registry.
        """
        sample = self.latest.get(registry)
        if sample is None or sample.is_over:
            pulls = (pull for pull in self.pulls.running if pull.registry == registry)
            waiting = (each for pull in pulls for _, each in pull.open_parts())
            layers = (each for each in (part, *waiting) if each.is_layer and each.origin is Origin.REGISTRY)
            began_at = min(each.left_at for each in layers)
            sample = self.latest[registry] = RateSample(next(self._numbers), began_at, self.clock())
        return sample
