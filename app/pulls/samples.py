"""Measures how fast this node downloads from each registry. `app/rates` combines the samples of all nodes."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import count

from app.limited_dict import LimitedDict
from app.pulls.record import FallbackReason, Origin, Part, Pull
from app.pulls.settings import MAX_RUNNING
from app.rates.aggregator import RateSample
from app.source import DOWNLOAD_SLOTS, PIECE_BYTES


@dataclass(eq=False)
class SpeedSamples:
    """A sample of a registry lasts for as long as some layer is on its way from there."""

    running: Sequence[Pull]  # `Pulls.running`
    clock: Callable[[], float]
    #: By registry.
    latest: LimitedDict[str, RateSample] = field(init=False)

    def __post_init__(self) -> None:
        self.latest = LimitedDict(MAX_RUNNING, lambda sample: not sample.is_over)
        self._numbers = count()
        #: By registry, in this tick: for each layer in download, the bytes that may be on their way into its file.
        self._unwritten: dict[str, list[int]] = {}

    def received(self, registry: str, part: Part, size: int) -> None:
        """Record that this many bytes of a part have arrived from the registry."""
        # Measure only with layers whose request the mirror has seen. For other layers, it does not know when the
        # download began. They would seem to have arrived in a millisecond, and pulls from peers would look late next to
        # such a fast registry.
        if part.is_layer and part.fallback_reason is not FallbackReason.UNSEEN:
            sample = self._sample(registry, part)
            sample.received += size
            sample.seen_at = self.clock()

    def downloading(self, registry: str, layer: Part, now: float) -> None:
        """Record that this tick has found a layer on its way from the registry."""
        self._sample(registry, layer).seen_at = now
        self._unwritten.setdefault(registry, []).append(min(layer.missing, PIECE_BYTES))

    def end_tick(self) -> None:
        """End the samples of the registries for which this tick has not called `downloading`."""
        for registry, sample in self.latest.items():
            sample.is_over = registry not in self._unwritten
            sample.unseen = sum(sorted(self._unwritten.get(registry, ()))[-DOWNLOAD_SLOTS:])
        self._unwritten.clear()

    def _sample(self, registry: str, part: Part) -> RateSample:
        """Return the running measurement of this registry's speed, or begin one.

        A new one counts from the earliest request among the layers that are now on their way from the registry.
        """
        sample = self.latest.get(registry)
        if sample is None or sample.is_over:
            waiting = (each for pull in self.running if pull.registry == registry for _, each in pull.open_parts())
            layers = (each for each in (part, *waiting) if each.is_layer and each.origin is Origin.REGISTRY)
            began_at = min(each.left_at for each in layers)
            sample = self.latest[registry] = RateSample(next(self._numbers), began_at, self.clock())
        return sample
