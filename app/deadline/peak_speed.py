"""Limits a node's expected rate to what its own link has ever carried.

The aggregator's rate is that of the fastest nodes. A node with a slow link would be late by that measure, although it
would be no faster at the registry.
"""

from math import inf

from app.deadline import settings
from app.deadline.samples import SpeedSample
from app.limited_dict import LimitedDict
from app.limits import DOWNLOAD_SLOTS, PIECE_BYTES

#: Each speed is the average over at least this time.
_MEASUREMENT_INTERVAL_S = 1.0
#: The limit applies only for this long after a download from the registry, since a link may be repaired.
_LIMIT_TTL_S = 3600.0


class PeakSpeed:
    """The highest speed at which this node has ever received bytes, from peers and registries together."""

    def __init__(self) -> None:
        self._highest_speed = 0.0
        self._interval_began_at = -inf
        self._bytes_before_interval = 0
        self._registry_tried_at: LimitedDict[str, float] = LimitedDict(settings.MAX_RATED_REGISTRIES)

    def record_total(self, now: float, total_bytes: int) -> None:
        """Record the bytes of all the node's pulls so far. Call it at each tick while the node pulls."""
        interval_s = now - self._interval_began_at
        if interval_s < _MEASUREMENT_INTERVAL_S:
            return

        max_unwritten_bytes = DOWNLOAD_SLOTS * PIECE_BYTES
        speed = (total_bytes - self._bytes_before_interval + max_unwritten_bytes) / interval_s
        self._highest_speed = max(self._highest_speed, speed)

        self._interval_began_at = now
        self._bytes_before_interval = total_bytes

    def record_sample(self, registry: str, sample: SpeedSample) -> None:
        """Record that the node has tried the registry, if the sample is steady."""
        # A sample with hardly any bytes shows an outage, and says nothing about the link.
        if sample.duration_s >= settings.MIN_STEADY_S and sample.written_bytes >= settings.MIN_SOLID_BYTES:
            self._registry_tried_at[registry] = sample.measured_at

    def max_expected_rate(self, registry: str, now: float) -> float:
        """Return the highest expected rate that this node can have. Infinite if that is not known."""
        # Until the node has tried the registry, a low peak may be the fault of slow peers, and not of its link.
        has_tried_registry = now - self._registry_tried_at.get(registry, -inf) < _LIMIT_TTL_S
        if has_tried_registry and self._highest_speed > 0:
            return self._highest_speed
        return inf
