"""Lamport clocks, and the detection of duplicate events and queries. Source: Serf `lamport.go`, `serf.go`."""

#: Lamport times that are further than this ahead of the clock are ignored. Otherwise one packet could move the clocks
#: of all nodes to their maximum.
MAX_LAMPORT_JUMP = 2**32
#: Limits the memory of an `EventWindow`. Each event takes about 100 bytes.
REMEMBERED_LIMIT = 65_536


class LamportClock:
    """A Lamport clock. `time` is the Lamport time of the next event; the first one is 1."""

    def __init__(self) -> None:
        self.time = 1

    def stamp(self) -> int:
        """Return the time for a new event."""
        stamped = self.time
        self.time += 1
        return stamped

    def witness(self, seen: int) -> bool:
        """Move the clock past the time of a received event. Return False if that time is implausibly far ahead."""
        if seen >= self.time + MAX_LAMPORT_JUMP:
            return False
        self.time = max(self.time, seen + 1)
        return True


class EventWindow:
    """Detects duplicate events. `clock` is their Lamport clock. Different events may have the same Lamport time.

    Nodes forward events unchanged, so an event with the same bytes as an earlier one is a duplicate.
    """

    def __init__(self, size: int) -> None:
        """`size` is the number of Lamport times in the window. Older events are ignored."""
        self.clock = LamportClock()
        self._size = size
        self._min_time = 0
        # The Lamport time of each event, by the event's hash, in order of arrival. Python adds a secret to the hash, so
        # nobody can find two events with the same hash.
        self._times: dict[int, int] = {}

    def __contains__(self, event: bytes) -> bool:
        return hash(event) in self._times

    def add(self, event: bytes, ltime: int) -> bool:
        """Remember an event, and move the clock past its time. Return False if it is a duplicate or too old.

        If there are more than `REMEMBERED_LIMIT` events, the one that arrived first is forgotten. From then on, events
        up to its Lamport time count as too old.
        """
        if event in self or not self.clock.witness(ltime):
            return False
        self._min_time = max(self._min_time, self.clock.time - self._size)
        if ltime < self._min_time:
            return False

        self._times[hash(event)] = ltime
        if len(self._times) > REMEMBERED_LIMIT:
            self._min_time = max(self._min_time, self._time_of_first_arrival() + 1)
        while self._times and self._time_of_first_arrival() < self._min_time:
            del self._times[next(iter(self._times))]
        return True

    def _time_of_first_arrival(self) -> int:
        return next(iter(self._times.values()))
