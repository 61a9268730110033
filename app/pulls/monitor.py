"""Keeps the table of pulls up to date: passes requests on to it, updates it in each tick, and polls the leases."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from math import inf

from app.background import BackgroundTask
from app.content.values import StoreError
from app.oci.key import DOCTOR_REGISTRY
from app.pulls.record import Origin, Part, Pull
from app.pulls.settings import LEASE_INTERVAL_S, MAX_LEASE_POLL_SHARE, TICK_INTERVAL_S
from app.pulls.table import Pulls
from app.signals import Signal
from app.source import Query


@dataclass(eq=False, slots=True)
class _WaitingRequest:
    """A request that waits for peers, or gets a body from them."""

    part: Part
    position: Callable[[], int]  # how many bytes of the part containerd has received
    unread: Callable[[], int]  # how many more bytes the mirror has ready, which containerd has not read yet


class PullMonitor:
    """The background work of `Pulls`. Use it from one hub only."""

    def __init__(self, pulls: Pulls, clock: Callable[[], float]) -> None:
        self.pulls = pulls
        self._clock = clock
        self._waiting: dict[Pull, list[_WaitingRequest]] = {}
        #: A tick has updated the records. The listeners get its time, and the seconds since the previous one.
        self.ticked: Signal[[float, float]] = Signal()
        #: A request is in the record of its pull. The response waits for the listeners.
        self.request_recorded: Signal[[Query]] = Signal()
        self._ticked_at = 0.0
        self._is_polling = False
        self._task = BackgroundTask("watching pulls", self.tick, retry_s=TICK_INTERVAL_S)
        # Leases are polled in a separate task. Otherwise a slow call of containerd would delay the ticks.
        self._lease_task = BackgroundTask("watching leases", self._poll_leases, retry_s=LEASE_INTERVAL_S)

    def start(self) -> None:
        self._task.start(inf)
        self._lease_task.start(inf)

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._task.stop()
        self._lease_task.stop()
        self.pulls.leases.stop()

    def record_request(self, query: Query) -> None:
        """Call this first for every request, also if another source or none will serve it."""
        if query.key.registry == DOCTOR_REGISTRY:  # the doctor's test pull is no pull
            return
        was_idle = not self.pulls.running and query.is_download
        self.pulls.record_request(query)
        if was_idle and self.pulls.running:
            self._ticked_at = self._clock()
            self._task.wake()
        if not self._is_polling and self.pulls.needs_poll:
            self._lease_task.wake()
        self.request_recorded.send(query)

    @contextmanager
    def track_wait(
        self, pull: Pull, part: Part, position: Callable[[], int], unread: Callable[[], int]
    ) -> Iterator[None]:
        """Record that a request waits for peers during the `with` block, and count its bytes."""
        request = _WaitingRequest(part, position, unread)
        part.origin = Origin.PEERS
        self._waiting.setdefault(pull, []).append(request)
        pull.waiting_requests += 1
        try:
            yield
        finally:
            self._waiting[pull].remove(request)
            if not self._waiting[pull]:
                del self._waiting[pull]
            pull.waiting_requests -= 1
            pull.active_at = self._clock()
            self.pulls.counter.advance(pull, part, position())

    def waits_for_containerd(self, pull: Pull) -> bool:
        """Return whether containerd is slow to read what has arrived for this pull, as with a slow disk."""
        return any(each.unread() for each in self._waiting.get(pull, ()))

    def tick(self) -> float:
        """Update all running pulls. Return the seconds until the next call."""
        now = self._clock()
        if now - self._ticked_at < TICK_INTERVAL_S / 2:
            return TICK_INTERVAL_S  # woken by the first request: nothing has happened yet
        passed_s = now - self._ticked_at
        self._ticked_at = now
        for pull in self.pulls.running:
            for request in self._waiting.get(pull, ()):
                self.pulls.counter.advance(pull, request.part, request.position())
            pull.waits_for_containerd = self.waits_for_containerd(pull)
            if pull.silent_s and pull.waits_for_containerd:
                # Count the time in which containerd has read nothing, but at most two intervals for each tick.
                # Otherwise containerd would be blamed for time in which the mirror itself stood still.
                pull.unread_s += min(passed_s, 2 * TICK_INTERVAL_S)
            if pull.waiting_requests:
                pull.silent_s += passed_s
            # If this periodic update runs late, the mirror had no CPU time or was frozen. Add the delay to each pull
            # that needs the mirror right now. Otherwise the diagnosis of a slow pull would blame the peers for that
            # delay. Skip a pull that only unpacks, or only downloads from the registry: the mirror does not delay it.
            needs_mirror = pull.waiting_requests or not (pull.is_whole or pull.is_at_registry)
            if needs_mirror:
                pull.starved_s += max(0.0, min(passed_s - TICK_INTERVAL_S, now - pull.began_at))
        self.pulls.update()
        self.ticked.send(now, passed_s)
        return TICK_INTERVAL_S if self.pulls.running else inf

    def _poll_leases(self) -> float:
        began_at = self._clock()
        if self._is_polling:  # skip the first round: a pull's first request has only just woken this task
            with suppress(StoreError):  # end no pull if containerd does not respond: it may only be busy
                self.pulls.poll_leases()
        self._is_polling = self.pulls.needs_poll
        if not self._is_polling:
            return inf
        return max(LEASE_INTERVAL_S, (self._clock() - began_at) / MAX_LEASE_POLL_SHARE)
