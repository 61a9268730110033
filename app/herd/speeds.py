"""Finds a root that downloads much more slowly than nodes usually do. This module does no I/O.

A node that downloads from a registry sends its `Progress` to the registry's coordinator every second. A *run* is a time
in which a node does that without a pause. The usual speed is the lower quartile of the latest runs. It is low on
purpose: if a root is replaced without need, the image may be downloaded twice.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf

from app.herd.coordinator import PIECE_BYTES, SLOW_FACTOR
from app.herd.messages import Progress
from app.limited_dict import LimitedDict

#: A root is replaced if it has been slow for `_SLOW_S`, and other nodes would wait for it for another `_LEFT_S`.
_SLOW_S, _LEFT_S = 3.0, 10.0
#: A root of a large image may be slow for longer: for this share of the time that the rest takes at the usual speed.
_TOLERATED = 0.2
#: After a root was replaced, no other root of this registry is replaced for this long. If several are slow, the cause
#: is the registry or a link that they share, and more downloads would make it worse.
_PAUSE_S = 60.0
#: Each download may have got a piece that is not written yet. There are three at least, even if their files are empty.
_LEAST_DOWNLOADS = 3
_MOST_RUNS, _MOST_REGISTRIES = 16, 256


@dataclass(slots=True)
class _Run:
    heard_at: float = 0.0
    received: int = 0
    seconds: float = 0.0
    #: How many bytes the node is behind the lowest acceptable speed, and for how long it has been behind.
    behind: float = 0.0
    behind_s: float = 0.0
    is_replaced: bool = False


@dataclass(slots=True)
class _Registry:
    runs: LimitedDict[tuple[str, int], _Run] = field(default_factory=lambda: LimitedDict(_MOST_RUNS))
    replaced_at: float = -inf


class Speeds:
    """The speeds of the downloads from the registries that this node coordinates."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._registries: LimitedDict[str, _Registry] = LimitedDict(_MOST_REGISTRIES)

    def is_too_slow(self, progress: Progress) -> bool:
        """Record a node's progress. Return whether another node must replace it as a root."""
        now, period_s = self._clock(), max(1, progress.period_ms) / 1000
        registry = self._registries[progress.registry] = self._registries.get(progress.registry) or _Registry()
        run = registry.runs.pop((progress.node, progress.run), None) or _Run()
        speeds = sorted(other.received / other.seconds for other in registry.runs.values() if not other.is_replaced)
        usual = speeds[len(speeds) // 4] if speeds else 0.0
        # Nodes that download at the same time may share an uplink.
        sharing = {node for (node, _), other in registry.runs.items() if now - other.heard_at < _SLOW_S}
        least_bytes = period_s * usual / len(sharing | {progress.node}) / SLOW_FACTOR
        registry.runs[progress.node, progress.run] = run
        run.heard_at, run.received, run.seconds = now, run.received + progress.received, run.seconds + period_s
        run.behind = max(0.0, run.behind + least_bytes - progress.received)
        run.behind_s = run.behind_s + period_s if run.behind else 0.0
        unseen_bytes = max(_LEAST_DOWNLOADS, progress.downloads) * PIECE_BYTES
        is_slow = progress.received < least_bytes and run.behind > unseen_bytes and run.behind_s >= _SLOW_S
        is_needed = progress.awaited > _LEFT_S * progress.received / period_s
        is_tolerated = run.behind_s * usual < _TOLERATED * progress.awaited
        if not is_slow or not is_needed or is_tolerated or now - registry.replaced_at < _PAUSE_S:
            return False
        registry.replaced_at, run.is_replaced = now, True
        return True
