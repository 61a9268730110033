"""Drives the table of pulls: passes requests on to it, and runs the ticks and the polls while there is a pull.

The ticks also measure who keeps a pull waiting: the peers, containerd, or the mirror itself. Without that, the peers
would be blamed for a slow disk or a busy CPU on this node.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf

from app.background import BackgroundTask
from app.content.values import StoreError
from app.oci.key import DOCTOR_REGISTRY
from app.pulls.record import Origin, Part, Pull
from app.pulls.settings import LEASE_POLL_INTERVAL_S, TICK_INTERVAL_S
from app.pulls.table import Pulls
from app.signals import Signal
from app.source import Query

#: The polls take at most this share of the time, even if a tenant's pulls have huge leases.
_MAX_POLL_TIME_SHARE = 0.25


@dataclass(eq=False, slots=True)
class _WaitingRequest:
    """A request that waits for peers, or gets a body from them."""

    part: Part
    position: Callable[[], int]  # how many bytes of the part containerd has received
    unread: Callable[[], int]  # how many more bytes the mirror has ready, which containerd has not read yet


class PullMonitor:
    """Both of its background tasks sleep while nothing is pulled, and `record_request` wakes them."""

    def __init__(self, pulls: Pulls, clock: Callable[[], float]) -> None:
        self.pulls = pulls
        self._clock = clock
        self._waiting_requests: dict[Pull, list[_WaitingRequest]] = {}
        #: A tick has updated the records. The listeners get its time, and the seconds since the previous one.
        self.ticked: Signal[[float, float]] = Signal()
        #: A request is in the record of its pull. The response waits for the listeners.
        self.request_recorded: Signal[[Query]] = Signal()
        self._ticked_at = 0.0
        self._is_poll_scheduled = False  # false while `_poll_task` sleeps until a request wakes it
        self._tick_task = BackgroundTask("watching pulls", self.tick, retry_s=TICK_INTERVAL_S)
        # Leases are polled in a separate task. Otherwise a slow call of containerd would delay the ticks.
        self._poll_task = BackgroundTask("watching leases", self._poll_leases, retry_s=LEASE_POLL_INTERVAL_S)

    def start(self) -> None:
        self._tick_task.start(inf)
        self._poll_task.start(inf)

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._tick_task.stop()
        self._poll_task.stop()
        self.pulls.leases.stop()
        self.pulls.downloaders.stop()

    def record_request(self, query: Query) -> None:
        """Call this first for every request, also if another source or none will serve it."""
        if query.key.registry == DOCTOR_REGISTRY:  # `rykte doctor` only tests whether containerd asks the mirror
            return

        may_be_first_pull = not self.pulls.running and query.is_download
        self.pulls.record_request(query)

        if may_be_first_pull and self.pulls.running:
            self._ticked_at = self._clock()
            self._tick_task.wake()
        if not self._is_poll_scheduled and self.pulls.needs_poll:
            self._poll_task.wake()
        self.request_recorded.send(query)

    @contextmanager
    def track_wait(
        self, pull: Pull, part: Part, position: Callable[[], int], unread: Callable[[], int]
    ) -> Iterator[None]:
        """Record that a request waits for peers or gets their bytes during the `with` block. Count its bytes."""
        request = _WaitingRequest(part, position, unread)
        part.origin = Origin.PEERS
        self._waiting_requests.setdefault(pull, []).append(request)
        pull.waiting_requests += 1
        try:
            yield
        finally:
            self._waiting_requests[pull].remove(request)
            if not self._waiting_requests[pull]:
                del self._waiting_requests[pull]
            pull.waiting_requests -= 1
            pull.active_at = self._clock()
            self.pulls.counter.advance(pull, part, position())

    def waits_for_containerd(self, pull: Pull) -> bool:
        """Return whether containerd is slow to read what has arrived for this pull, as with a slow disk."""
        return any(request.unread() for request in self._waiting_requests.get(pull, ()))

    def tick(self) -> float:
        """Update all running pulls. Return the seconds until the next call."""
        now = self._clock()
        if now - self._ticked_at < TICK_INTERVAL_S / 2:
            return TICK_INTERVAL_S  # woken by the first request: nothing has happened yet
        passed_s = now - self._ticked_at
        self._ticked_at = now

        for pull in self.pulls.running:
            for request in self._waiting_requests.get(pull, ()):
                self.pulls.counter.advance(pull, request.part, request.position())
            self._measure_waits(pull, now, passed_s)
        self.pulls.update()
        self.ticked.send(now, passed_s)
        return TICK_INTERVAL_S if self.pulls.running else inf

    def _measure_waits(self, pull: Pull, now: float, passed_s: float) -> None:
        """Add the time since the previous tick to the waits of a pull."""
        # containerd is at fault if it has read nothing since the previous tick, although bytes are ready. Count at most
        # two intervals, or it would be blamed for time in which the mirror itself stood still.
        pull.waits_for_containerd = self.waits_for_containerd(pull)
        has_read_nothing = pull.silent_s > 0  # the previous tick has raised it below, and any byte since would reset it
        if has_read_nothing and pull.waits_for_containerd:
            pull.unread_s += min(passed_s, 2 * TICK_INTERVAL_S)

        if pull.waiting_requests:
            pull.silent_s += passed_s

        # If this tick is late, the mirror had no CPU time or was frozen. That does not delay a pull that only unpacks,
        # or only downloads from the registry.
        needs_mirror = pull.waiting_requests or not (pull.has_all_parts or pull.is_at_registry)
        if needs_mirror:
            tick_delay_s = passed_s - TICK_INTERVAL_S
            pull_age_s = now - pull.began_at
            pull.starved_s += max(0.0, min(tick_delay_s, pull_age_s))

    def _poll_leases(self) -> float:
        """Poll once. Return the seconds until the next call."""
        began_at = self._clock()
        if self._is_poll_scheduled:  # otherwise a pull's first request has only just woken this task
            with suppress(StoreError):  # end no pull if containerd does not respond: it may only be busy
                self.pulls.poll_leases()

        self._is_poll_scheduled = self.pulls.needs_poll
        if not self._is_poll_scheduled:
            return inf
        poll_s = self._clock() - began_at
        return max(LEASE_POLL_INTERVAL_S, poll_s / _MAX_POLL_TIME_SHARE)
