"""Finds out how long a CPU limit has stopped this process, from the counters of its cgroup (version 1 or 2)."""

from collections import deque
from contextlib import suppress
from pathlib import Path, PurePosixPath

#: Throttling is reported for this long. It happens only during pulls, which can be rare.
_READING_TTL_S = 3600.0
#: Minimum time between two readings that are kept. This limits their number.
_READING_INTERVAL_S = 60.0
#: The counter in `cpu.stat` of version 1 and 2 -> its unit in seconds.
_COUNTERS = {"throttled_time": 1e-9, "throttled_usec": 1e-6}


def read_throttled_s(root: Path = Path("/")) -> float:
    """Return the seconds for which this process's cgroup has been throttled, or 0 if that is unknown.

    The groups above it count too, since a pod or a slice of systemd can have the limit. That also finds the group in
    a container that sees the whole path of its group, but has the group itself mounted at the top.
    """
    seconds = [0.0]
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text(errors="surrogateescape").splitlines():
            _, controllers, path = line.split(":", 2)
            if controllers and "cpu" not in controllers.split(","):
                continue
            mount, group = root / "sys/fs/cgroup" / ("cpu" if controllers else ""), PurePosixPath(path.lstrip("/"))
            for each in (group, *group.parents):
                with suppress(OSError):
                    rows = map(str.split, (mount / each / "cpu.stat").read_text().splitlines())
                    seconds += [int(row[1]) * _COUNTERS[row[0]] for row in rows if row[0] in _COUNTERS]
    return max(seconds)


class Throttling:
    """The readings of the last hour. The time before the first one does not count, since each start is throttled."""

    def __init__(self) -> None:
        self._readings: deque[tuple[float, float]] = deque()

    def record_reading(self, now: float, total_s: float) -> float:
        """Note a result of `read_throttled_s`, and return its growth in the last hour."""
        readings = self._readings
        if not readings or now - readings[-1][0] >= _READING_INTERVAL_S:
            readings.append((now, total_s))
        while now - readings[0][0] > _READING_TTL_S:
            readings.popleft()
        return total_s - readings[0][1]
