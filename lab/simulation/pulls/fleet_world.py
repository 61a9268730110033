"""Runs a `FleetScenario`. It leaves out work that would make a thousand nodes unaffordable:

- All members know each other from the start, and the gossip finds no failures.
- No broadcast is lost, so the directories need no anti-entropy. No doctor runs.
- All mirrors share one inotify instance, since a user may have only 128.

But here a request from another machine takes CPU time, so that a thousand nodes can overwhelm one (`load.py`).
"""

import select
from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial
from math import inf
from pathlib import Path
from typing import Any, ClassVar

import gevent
from inotify_simple import Event

import app.content.growth
import app.content.watch
import app.directory.sync_schedule
from app.config.config import Config
from app.directory import announcer
from app.doctor.node_doctor import NodeDoctor
from gossip.membership import Member, MembershipListener
from lab.constants import set_constant
from lab.simulation.pulls import network
from lab.simulation.pulls.fleet import FleetScenario
from lab.simulation.pulls.kernel import KERNEL, LOOP, IoWatcher
from lab.simulation.pulls.load import LoadedListener, StandIns
from lab.simulation.pulls.membership import ModelEngine
from lab.simulation.pulls.world import World

#: Each node gets the new broadcasts at this interval.
_GOSSIP_S = 0.15


class FleetWorld(World):
    def __init__(self, scenario: FleetScenario, folder: Path) -> None:
        app.content.watch.open_inotify = app.content.growth.open_inotify = _Inotify
        _Inotify.schedule()
        set_constant(app.directory.sync_schedule, "MAX_REQUESTS", 0)
        NodeDoctor.start = lambda _self: None
        network.allow_speed(min(scenario.buffered_for, max(host.receives or host.link for host in scenario.hosts)))
        Config.encrypts_gossip = True  # as with the real engine; otherwise each new peer would first get a HEAD request
        stand_ins = StandIns(scenario.weight, has_cells=len(scenario.hosts) > 2 * (scenario.cell_hosts or inf))
        stand_ins.install()
        self.engine = _CalmEngine
        self.listen = partial(LoadedListener, stand_ins)
        super().__init__(scenario, folder)
        if scenario.synchronised_at_s:
            delay_s = scenario.synchronised_at_s - self.now_s()
            KERNEL.call_later(delay_s, set_constant, announcer, "SUPPRESS_HOLDERS", announcer.SUPPRESS_HOLDERS)
            set_constant(announcer, "SUPPRESS_HOLDERS", inf)


class _CalmEngine(ModelEngine):
    _all: ClassVar[dict[str, Member]] = {}
    _listed: ClassVar[list[Sequence[Member]]] = [()]
    _broadcasts: ClassVar[list[tuple[ModelEngine, str, bytes]]] = []

    def start(self, listener: MembershipListener) -> None:
        self.alive, self._listener, self._heard = True, listener, 0
        self.set_tags(self.local().tags)
        gevent.sleep(0.01)  # until all have started
        self._process.call_later(self._rng.uniform(0, _GOSSIP_S), self._hear)

    def join(self, addresses: Sequence[tuple[str, int]]) -> int:
        return len(addresses)

    def broadcast(self, topic: str, payload: bytes) -> None:
        self._broadcasts.append((self, topic, payload))

    def set_tags(self, tags: Mapping[str, str]) -> None:
        super().set_tags(tags)
        self._all[self._name], self._listed[0] = self.local(), ()

    def members(self) -> Sequence[Member]:
        self._listed[0] = self._listed[0] or tuple(self._all.values())
        return self._listed[0]

    def _hear(self) -> None:
        news, self._heard = self._broadcasts[self._heard :], len(self._broadcasts)
        for sender, topic, payload in news:
            if sender is not self:
                self._listener.received(topic, payload)
        self._process.call_later(_GOSSIP_S, self._hear)


class _Inotify:
    """A mirror's part of the one real instance. To the event loop, it is a socket."""

    _real = app.content.watch.open_inotify
    _shared: ClassVar[Any] = None
    _owners: ClassVar[dict[int, "_Inotify"]] = {}

    def __init__(self) -> None:
        self._number, self._events = next(network.NUMBERS), deque[Event]()
        self.watchers: dict[IoWatcher, None] = {}
        LOOP.sockets[self._number] = self

    @classmethod
    def schedule(cls) -> None:
        """Pass the real events on. The event loop calls this again when there are new ones."""
        shared = cls._shared = cls._shared or cls._real()
        for event in shared.read(timeout=0):
            if owner := cls._owners.get(event.wd):
                owner._events.append(event)
                owner.notify()
        LOOP.polled[shared.fileno()] = cls
        LOOP.poll.register(shared.fileno(), select.POLLIN)

    def notify(self) -> None:
        while self._events and self.watchers:
            self.watchers.popitem()[0].schedule()

    def add_watch(self, path: str | Path, mask: int) -> int:
        self._owners[number := self._shared.add_watch(path, mask)] = self
        return number

    def rm_watch(self, number: int) -> None:
        self._shared.rm_watch(number)

    def read(self, timeout: int | None = None) -> Sequence[Event]:
        events, self._events = self._events, deque()
        return events

    def fileno(self) -> int:
        return self._number

    def close(self) -> None:
        pass
