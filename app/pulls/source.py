"""Stands between containerd and the peers: records what they send, and ends the requests of a pull that is late.

A request ends with a 404 before the head of its response, and with FIN after it. containerd keeps the bytes that it
has, and requests the rest from the registry.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Any

import gevent
import structlog
from gevent.socket import socket

from app.background import BackgroundTask
from app.oci.key import Digest, Key, Tag
from app.pulls.deadline import Lag
from app.pulls.exchange import SpeedExchange
from app.pulls.record import Origin, Part, Pull
from app.pulls.table import Pulls
from app.source import DOWNLOAD_SLOTS, Body, Content, Interrupted, Query, Source, SourceGone, Span

log = structlog.get_logger()

#: Seconds between two looks at the running pulls, and at none.
_TICK_S, _IDLE_S = 0.2, 3600.0
#: When a pull has used this share of its allowed time, the registry is checked, so that the result is there in time.
_CHECK_AT = 0.9
_LATE = "the registry would be faster (--max-slowdown)"


class _Late(BaseException):
    """Cancels the greenlet of a request, like `gevent.Timeout`."""


@dataclass(eq=False, slots=True)
class _Held:
    """A request that waits for peers, or gets a body from them."""

    part: Part
    greenlet: Any
    position: Callable[[], int]  # how many bytes of the part containerd has got


@dataclass(slots=True)
class _Watch:
    """The deadline's view of a running pull."""

    lag: Lag
    held: list[_Held] = field(default_factory=list)
    #: Since the last tick: when the first request was held, and when the last one was released.
    held_at: float = inf
    released_at: float = 0.0
    received: int = 0  # `Pull.received` at the last tick
    may_end: bool = True  # only containerd continues at the registry
    nodes: int = 1  # the highest number of nodes that have pulled at the same time
    #: The parts whose request was ended. Their next request gets a 404, even if the pull is no longer late by then.
    ended: set[Part] = field(default_factory=set)


@dataclass(eq=False)
class PullSource:
    """The `Source` `peers`, with the deadline of `deadline.py`. Use it from one hub only."""

    name = "peer"

    peers: Source
    pulls: Pulls
    exchange: SpeedExchange
    clock: Callable[[], float]
    max_slowdown: float  # infinite: there is no deadline
    #: Returns at once whether the registry of this manifest or blob is known to work. It may begin a check.
    can_deliver: Callable[[Key], bool]
    #: Returns at once whether it is known to be down.
    has_failed: Callable[[Key], bool]
    #: Gets each request that the deadline leaves to the registry. Must not block.
    handed_back: Callable[[Query], None]

    def __post_init__(self) -> None:
        self._watches: dict[Pull, _Watch] = {}
        self._ticked_at = 0.0
        self._delays_s = deque([0.0] * 3, maxlen=3)  # how late the last ticks were
        self._task = BackgroundTask("watching pulls", self.tick, retry_s=_TICK_S)

    def start(self) -> None:
        self._task.start(_IDLE_S)

    def stop(self) -> None:
        """End the background work. May be called twice."""
        self._task.stop()
        self.exchange.stop()

    def requested(self, query: Query) -> None:
        """Call this first for every request, also if another source or none will serve it."""
        was_idle = not self.pulls.running
        self.pulls.requested(query)
        if was_idle and self.pulls.running:
            self._ticked_at = self.clock()
            self._task.wake()

    def find(self, query: Query) -> Content | None:
        """See `Source`."""
        digest = query.key.reference
        pull = self.pulls.find(digest, query.key.registry) if query.is_download and isinstance(digest, Digest) else None
        if pull is None or pull.ending is not None or not isinstance(digest, Digest):
            return self._by_tag(query) if query.is_download and isinstance(digest, Tag) else self.peers.find(query)
        part, watch = pull.parts[digest], self._watches.setdefault(pull, _Watch(Lag(pull)))
        hold = partial(self._hold, pull, watch, part)
        watch.may_end = watch.may_end and query.client.is_containerd
        watch.lag.shares_slots = query.client.shares_slots
        if watch.may_end and not pull.needs_peers and (pull.is_late or part in watch.ended):
            self._leave(query, part, is_late=True)
            return None
        is_patient = pull.needs_peers or self.has_failed(query.key)
        try:
            with hold(lambda: 0):
                content = self.peers.find(replace(query, trace=part, is_patient=is_patient))
        except _Late:
            self._leave(query, part, is_late=True)
            return None
        if content is None:
            self._leave(query, part, is_late=False)
            return None
        part.size = part.size or content.descriptor.size
        return replace(content, open=partial(self._open, query, pull, part, content, hold))

    def _by_tag(self, query: Query) -> Content | None:
        """Find a manifest that a client downloads by its tag, and begin its pull. containerd uses the digest."""
        if (content := self.peers.find(query)) is None:
            return None
        digest = content.descriptor.digest
        self.requested(replace(query, key=replace(query.key, reference=digest)))
        pull = self.pulls.running[-1]
        part = pull.parts[digest]
        part.origin, part.size, part.senders = Origin.PEERS, content.descriptor.size, query.trace.senders
        self.pulls.delivered(pull, part, content.manifest)
        return content

    def _open(self, query: Query, pull: Pull, part: Part, content: Content, hold: "_Hold", span: Span) -> Body:
        try:
            with hold(lambda: 0):
                body = content.open(span)
        except (_Late, SourceGone) as error:
            self._leave(query, part, is_late=isinstance(error, _Late))
            raise SourceGone(str(error) or _LATE) from None

        def sent() -> None:
            if not query.client.is_containerd:
                self.pulls.delivered(pull, part, content.manifest)

        return _WatchedBody(body, partial(hold, lambda: span.start + body.sent), sent)

    def _leave(self, query: Query, part: Part, *, is_late: bool) -> None:
        """Record that containerd gets a 404."""
        part.origin, part.left_at, part.is_handed_back = Origin.REGISTRY, self.clock(), is_late
        part.why = part.why_left()
        if is_late:
            self.handed_back(query)

    @contextmanager
    def _hold(self, pull: Pull, watch: _Watch, part: Part, position: Callable[[], int]) -> Iterator[None]:
        """Count the time in the `with` block as waiting for peers. Raises `_Late` in it."""
        held = _Held(part, gevent.getcurrent(), position)
        part.origin, watch.held_at = Origin.PEERS, min(watch.held_at, self.clock())
        watch.held.append(held)
        pull.held += 1
        try:
            yield
        finally:
            watch.held.remove(held)
            pull.held -= 1
            pull.active_at = watch.released_at = self.clock()
            self.pulls.advance(pull, part, position())

    # -- the clock --

    def tick(self) -> float:
        """Update all running pulls, and end the requests of the late ones. Return the seconds until the next call."""
        now = self.clock()
        if now - self._ticked_at < _TICK_S / 2:
            return _TICK_S  # woken by the first request: nothing has happened yet
        passed_s, self._ticked_at = now - self._ticked_at, now
        self._delays_s.append(max(0.0, passed_s - _TICK_S))
        for pull, watch in self._watches.items():
            for held in watch.held:
                self.pulls.advance(pull, held.part, held.position())
        self.pulls.look()
        self._watches = {pull: self._watches.get(pull) or _Watch(Lag(pull)) for pull in self.pulls.running}
        if self.max_slowdown < inf:
            self._judge_all(now, passed_s)
        return _TICK_S if self._watches else _IDLE_S

    def _judge_all(self, now: float, passed_s: float) -> None:
        received = {pull: pull.received - watch.received for pull, watch in self._watches.items()}
        for pull, watch in self._watches.items():
            watch.received += received[pull]
            # Nodes that are done would still be pulling without the mirrors.
            watch.nodes = max(watch.nodes, self.exchange.speed(pull.registry).nodes)
            self._measure(pull, watch, now, passed_s, received)
            self._judge(pull, watch)
        busy = [pull for pull in self._watches if pull.held or _is_downloading(pull)]
        # Other nodes hear nothing of a registry for which no peer is asked (--mirrored-registry, --registry-filter).
        for registry in {pull.registry for pull, watch in self._watches.items() if watch.held or watch.released_at}:
            is_pulling = any(pull.registry == registry and (pull.held or pull.received) for pull in busy)
            self.exchange.tell(registry, self.pulls.runs.get(registry), self.pulls.received, is_pulling=is_pulling)

    def _measure(self, pull: Pull, watch: _Watch, now: float, passed_s: float, received: dict[Pull, int]) -> None:
        """Record how the pull has spent the time since the last tick, in which the pulls have `received` bytes."""
        if watch.lag.shares_slots and sum(each.held for each in received) >= DOWNLOAD_SLOTS and not watch.held:
            watch.lag.waited(passed_s, received)  # containerd can't send its requests
        elif watch.held_at < inf:
            watch.lag.waited((now if watch.held else watch.released_at) - watch.held_at, received)
        watch.held_at = now if watch.held else inf
        if self.exchange.speed(pull.registry).alone and not watch.held and _is_downloading(pull):
            pull.is_slow = watch.lag.downloaded(passed_s, received, self.exchange.speed(pull.registry).pace)

    def _judge(self, pull: Pull, watch: _Watch) -> None:
        """Decide whether the pull is late. If so, end its requests."""
        may_be_late = watch.may_end and not pull.needs_peers and pull.missing + len(watch.held) > 0
        delay_s = sorted(self._delays_s)[1]  # the median, since a single stall says nothing about the next request
        used = watch.lag.used(self._pace, self.max_slowdown, delay_s, watch.nodes) if may_be_late else 0.0
        is_due = used > _CHECK_AT and (pull.is_late or self.can_deliver(pull.key)) and used > 1
        pull.is_late = is_due and (pull.is_late or self.exchange.may_leave(pull.registry, watch.nodes))
        if not pull.is_late:
            return
        if not pull.was_late:
            pull.was_late, mb_per_s = True, round(self._pace(pull) / 1e6, 1)
            figures = {"received": pull.received, "missing": pull.missing, "registry_mb_per_s": mb_per_s}
            log.info("pull handed back to the registry, which would be faster", image=pull.name, **figures)
        for held in watch.held:
            gevent.get_hub().loop.run_callback(_end, watch, held)

    def _pace(self, pull: Pull) -> float:
        return self.exchange.pace(pull.registry)


def _end(watch: _Watch, held: _Held) -> None:
    """End a request. This runs in the hub, so the request is waiting for something."""
    if held in watch.held:
        watch.ended.add(held.part)
        held.greenlet.throw(_Late())


_Hold = Callable[[Callable[[], int]], AbstractContextManager[None]]


def _is_downloading(pull: Pull) -> bool:
    return any(part.origin is Origin.REGISTRY for _, part in pull.open_parts())


@dataclass(eq=False, slots=True)
class _WatchedBody:
    """A `Body` that the deadline can end."""

    body: Body
    hold: Callable[[], AbstractContextManager[None]]
    on_sent: Callable[[], None]

    @property
    def sent(self) -> int:
        return self.body.sent

    def send_to(self, client: socket) -> None:
        try:
            with self.hold():
                self.body.send_to(client)
        except _Late:
            raise Interrupted(_LATE) from None
        self.on_sent()

    def close(self) -> None:
        self.body.close()
