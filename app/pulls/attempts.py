"""Applies the deadline: measures the waits of each pull, and cancels a late one."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from math import inf
from typing import Any

import gevent
import structlog

from app.background import BackgroundTask
from app.content.values import StoreError
from app.oci.key import Digest, Key
from app.pulls.deadline import DeadlineEvent, DeadlineState
from app.pulls.lag import Lag
from app.pulls.record import Origin, Part, Pull
from app.pulls.settings import LEASE_INTERVAL_S, MAX_LEASE_POLL_SHARE, TICK_INTERVAL_S
from app.pulls.table import Pulls
from app.rates.aggregator import MIN_CANARY_SHARE
from app.rates.exchange import RateExchange
from app.source import DOWNLOAD_SLOTS, Query
from gossip.membership import Member

log = structlog.get_logger()

#: Time between two ticks while no pull is running. The first request ends it.
_IDLE_INTERVAL_S = 3600.0


class DeadlineExceeded(BaseException):
    """Cancels the greenlet of a request, like `gevent.Timeout`."""


@dataclass(eq=False, slots=True)
class _HeldRequest:
    """A request that waits for peers, or gets a body from them."""

    part: Part
    greenlet: Any
    position: Callable[[], int]  # how many bytes of the part containerd has got
    unread: Callable[[], int]  # how many more the mirror has for it


@dataclass(slots=True)
class Attempt:
    """A try of containerd to pull an image, as the deadline sees it. `Pulls` decides when a new one has begun."""

    pull: Pull
    lag: Lag
    held: list[_HeldRequest] = field(default_factory=list)
    #: Since the last tick: when the first request was held, and when the last one was released.
    held_at: float = inf
    released_at: float = 0.0
    received: int = 0  # `Pull.received` at the last tick
    #: The holder that has completed a body last, and when.
    holder: Member | None = None
    holder_at: float = -inf
    nodes: int = 1  # the highest number of nodes that have pulled at the same time

    @property
    def waits_for_containerd(self) -> bool:
        """Whether containerd does not read what has arrived, as with a slow disk. The registry would be no faster."""
        return any(each.unread() for each in self.held)


@dataclass(eq=False)
class Attempts:
    """The attempts that are running. Use it from one hub only."""

    pulls: Pulls
    exchange: RateExchange
    can_deliver: Callable[[Key], bool]  # whether the registry works; see `Registries.can_deliver`
    clock: Callable[[], float]
    max_slowdown: float  # infinite: there is no deadline

    def __post_init__(self) -> None:
        self._attempts: dict[Pull, Attempt] = {}
        self._ticked_at = 0.0
        self._is_polling = False
        self._task = BackgroundTask("watching pulls", self.tick, retry_s=TICK_INTERVAL_S)
        # A task of its own, so that the deadline never waits for containerd.
        self._lease_task = BackgroundTask("watching leases", self._poll_leases, retry_s=LEASE_INTERVAL_S)

    def start(self) -> None:
        self._task.start(_IDLE_INTERVAL_S)
        self._lease_task.start(_IDLE_INTERVAL_S)

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._task.stop()
        self._lease_task.stop()
        self.pulls.leases.stop()
        self.exchange.stop()

    def requested(self, query: Query) -> None:
        """Call this first for every request, also if another source or none will serve it."""
        was_idle = not self.pulls.running and query.is_download
        self.pulls.requested(query)
        if was_idle and self.pulls.running:
            self._ticked_at = self.clock()
            self._task.wake()
        if not self._is_polling and self.pulls.needs_poll:
            self._lease_task.wake()

    def of(self, query: Query) -> Attempt | None:
        """Return the attempt that a request belongs to. Only downloads by digest have one."""
        digest = query.key.reference
        pull = self.pulls.find(digest, query.key.registry) if query.is_download and isinstance(digest, Digest) else None
        if pull is None or pull.state.is_over:
            return None
        attempt = self._attempts.setdefault(pull, Attempt(pull, Lag(pull)))
        if not query.client.is_containerd:
            pull.deadline.apply(DeadlineEvent.OTHER_CLIENT)
        return attempt

    def recheck_expiry(self, attempt: Attempt) -> bool:
        """Return whether a new request goes to the registry. A manifest may just have shown that there is more time."""
        if attempt.pull.deadline.state is DeadlineState.EXPIRED:
            self._judge(attempt.pull, attempt)
        return attempt.pull.deadline.state is DeadlineState.EXPIRED

    @contextmanager
    def hold(
        self, attempt: Attempt, part: Part, position: Callable[[], int], unread: Callable[[], int]
    ) -> Iterator[None]:
        """Count the time in the `with` block as waiting for peers. Raises `DeadlineExceeded` in it."""
        held, pull = _HeldRequest(part, gevent.getcurrent(), position, unread), attempt.pull
        part.origin, attempt.held_at = Origin.PEERS, min(attempt.held_at, self.clock())
        attempt.held.append(held)
        pull.held += 1
        try:
            yield
        finally:
            attempt.held.remove(held)
            pull.held -= 1
            pull.active_at = attempt.released_at = self.clock()
            self.pulls.advance(pull, part, position())

    # -- the clock --

    def tick(self) -> float:
        """Update all running pulls, and end the requests of the late ones. Return the seconds until the next call."""
        now = self.clock()
        if now - self._ticked_at < TICK_INTERVAL_S / 2:
            return TICK_INTERVAL_S  # woken by the first request: nothing has happened yet
        passed_s, self._ticked_at = now - self._ticked_at, now
        for pull, attempt in self._attempts.items():
            for held in attempt.held:
                self.pulls.advance(pull, held.part, held.position())
            pull.spare_s = min(1, self.max_slowdown - 1) * pull.missing / self._expected_rate(pull) / 2
            if pull.silent_s and attempt.waits_for_containerd:
                pull.unread_s += min(passed_s, 2 * TICK_INTERVAL_S)  # in a longer tick, the mirror itself stood still
        for pull in self.pulls.running:
            if pull.held or not (pull.is_whole or _is_downloading(pull)):  # otherwise it does not need the mirror
                pull.starved_s += max(0.0, min(passed_s - TICK_INTERVAL_S, now - pull.began_at))
        self.pulls.look()
        self._attempts = {pull: self._attempts.get(pull) or Attempt(pull, Lag(pull)) for pull in self.pulls.running}
        if self.max_slowdown < inf:
            self._judge_all(now, passed_s)
        return TICK_INTERVAL_S if self._attempts else _IDLE_INTERVAL_S

    def _poll_leases(self) -> float:
        began_at = self.clock()
        if self._is_polling:  # otherwise the first request has woken it, and nothing has happened yet
            with suppress(StoreError):  # a containerd that does not respond may only be busy, so no pull ends
                self.pulls.poll_leases()
        self._is_polling = self.pulls.needs_poll
        if not self._is_polling:
            return _IDLE_INTERVAL_S
        return max(LEASE_INTERVAL_S, (self.clock() - began_at) / MAX_LEASE_POLL_SHARE)

    def _judge_all(self, now: float, passed_s: float) -> None:
        received = {pull: pull.received - attempt.received for pull, attempt in self._attempts.items()}
        for pull, attempt in self._attempts.items():
            attempt.received += received[pull]
            # Nodes that are done would still be pulling without the mirrors.
            attempt.nodes = max(attempt.nodes, self.exchange.rate(pull.registry).nodes)
            self._measure(pull, attempt, now, passed_s, received)
            self._judge(pull, attempt)
        busy = [pull for pull in self._attempts if pull.held or _is_downloading(pull)]
        # Other nodes hear nothing of a registry for which no peer is asked (--mirrored-registry, --registry-filter).
        for registry in {pull.registry for pull, each in self._attempts.items() if each.held or each.released_at}:
            is_pulling = any(pull.registry == registry and (pull.held or pull.received) for pull in busy)
            self.exchange.tell(registry, self.pulls.samples.get(registry), self.pulls.received, is_pulling=is_pulling)

    def _measure(self, pull: Pull, attempt: Attempt, now: float, passed_s: float, received: dict[Pull, int]) -> None:
        """Record how the pull has spent the time since the last tick, in which the pulls have `received` bytes."""
        if pull.shares_slots and sum(each.held for each in received) >= DOWNLOAD_SLOTS and not attempt.held:
            if not any(each.waits_for_containerd for each in self._attempts.values()):
                attempt.lag.waited(passed_s, received)  # containerd can't send its requests
        elif attempt.held_at < inf and not attempt.waits_for_containerd:
            attempt.lag.waited((now if attempt.held else attempt.released_at) - attempt.held_at, received)
        attempt.held_at = now if attempt.held else inf
        # A layer with all its bytes only waits for fsync. A root would be replaced for that, which costs a second copy.
        # Case: `test_a_root_waits_for_its_disk`.
        awaits_registry = any(part.origin is Origin.REGISTRY and part.missing for _, part in pull.open_parts())
        if self.exchange.rate(pull.registry).alone and not attempt.held and awaits_registry:
            pull.is_slow = attempt.lag.downloaded(passed_s, received, self.exchange.rate(pull.registry).expected_rate)

    def _judge(self, pull: Pull, attempt: Attempt) -> None:
        """Decide whether the pull is late. If so, end its requests."""
        deadline = pull.deadline
        if deadline.state not in (DeadlineState.RUNNING, DeadlineState.EXPIRED):
            return
        is_first = not deadline.fallbacks
        deadline.apply(DeadlineEvent.LATE if self._must_leave(pull, attempt) else DeadlineEvent.ON_TIME)
        if deadline.state is DeadlineState.RUNNING:
            return
        if is_first:
            mb_per_s = round(self._expected_rate(pull) / 1e6, 1)
            figures = {"received": pull.received, "missing": pull.missing, "expected_mb_per_s": mb_per_s}
            log.info("pull fell back to the registry: it has waited too long for peers", image=pull.name, **figures)
        for held in attempt.held:
            gevent.get_hub().loop.run_callback(_end, attempt, held)

    def _must_leave(self, pull: Pull, attempt: Attempt) -> bool:
        if not (pull.missing or attempt.held):
            return False
        late_above = attempt.lag.late_above(self._expected_rate, self.max_slowdown, attempt.nodes, len(self._attempts))
        if self._expected_rate(pull) <= late_above:
            return False
        if pull.deadline.state is DeadlineState.EXPIRED:
            return True
        # The expected rate may be much too high, but `late_above` falls until even a slow registry is worth it.
        follows_at = max(self.max_slowdown * attempt.lag.speed, MIN_CANARY_SHARE * late_above)
        return self.can_deliver(pull.key) and self.exchange.may_leave(pull.registry, follows_at)

    def _expected_rate(self, pull: Pull) -> float:
        return self.exchange.expected_rate(pull.registry)


def _end(attempt: Attempt, held: _HeldRequest) -> None:
    """End a request. This runs in the hub, so the request is waiting for something."""
    if held in attempt.held:
        held.greenlet.throw(DeadlineExceeded())


def _is_downloading(pull: Pull) -> bool:
    return any(part.origin is Origin.REGISTRY for _, part in pull.open_parts())
