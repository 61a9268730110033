"""Records when this node has received its bytes.

The node's counters only say how many bytes there were since the mirror started. The API shows a chart of the last
minutes, and sums for the last day. So we note how much the counters have grown, in short *samples* and by the hour.
"""

from collections import deque
from collections.abc import Callable

from app.admin.documents import Sample, Traffic
from app.admin.reporting.pull_history import HOUR_S, Hour, counted_since
from app.admin.reporting.status import NodeStatus

TRAFFIC_INTERVAL_S = 5  # time between two samples
TRAFFIC_TTL_S = 1800  # how long the samples are shown
MAX_SAMPLES = TRAFFIC_TTL_S // TRAFFIC_INTERVAL_S


class OwnTraffic:
    """The traffic of this mirror since its start. All nodes divide the time alike, so their figures can be added."""

    def __init__(self, node: NodeStatus, wall_clock: Callable[[], float]) -> None:
        self._node = node
        self._wall_clock = wall_clock

        #: The latest intervals in which containerd has received bytes, the oldest first.
        self.samples: deque[Sample] = deque(maxlen=MAX_SAMPLES)
        self._counters_at_last_sample = Traffic()

        self._traffic_by_hour: dict[int, Traffic] = {}  # by the Unix time at which the hour begins
        self._counters_at_last_update = Traffic()

    def take_sample(self) -> float:
        """Record the bytes since the last call, if there are any. Return the seconds until the next sample is due."""
        now = self._wall_clock()
        interval_end_at = round(now / TRAFFIC_INTERVAL_S) * TRAFFIC_INTERVAL_S  # the call may be a little early or late

        counters = self._node.traffic()
        new = counters.minus(self._counters_at_last_sample)
        if new.from_peers or new.from_registries:
            self.samples.append(Sample(interval_end_at, new.from_peers, new.from_registries))
        self._counters_at_last_sample = counters
        return interval_end_at + TRAFFIC_INTERVAL_S - now

    def update_hours(self) -> list[Hour]:
        """Add the bytes since the last call to the current hour, and return the hours of the last day that have any."""
        now = self._wall_clock()
        counters = self._node.traffic()
        if counters != self._counters_at_last_update:
            hour_at = int(now) // HOUR_S * HOUR_S
            so_far = self._traffic_by_hour.get(hour_at, Traffic())
            self._traffic_by_hour[hour_at] = Traffic.sum([so_far, counters.minus(self._counters_at_last_update)])
            self._counters_at_last_update = counters

        since = counted_since(now)
        self._traffic_by_hour = {at: traffic for at, traffic in self._traffic_by_hour.items() if at >= since}
        return [Hour(at, traffic) for at, traffic in self._traffic_by_hour.items()]
