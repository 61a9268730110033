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
_GOSSIP_INTERVAL_S = 0.15


class FleetWorld(World):
    def __init__(self, scenario: FleetScenario, folder: Path) -> None:
        app.content.watch.open_inotify = _SharedInotify
        app.content.growth.open_inotify = _SharedInotify
        _SharedInotify.schedule()

        set_constant(app.directory.sync_schedule, "MAX_REQUESTS", 0)  # no anti-entropy
        NodeDoctor.start = lambda _self: None
        Config.encrypts_gossip = True  # as with the real engine; otherwise each new peer would first get a HEAD request
        self.engine = _CalmEngine

        fastest_link = max(host.receives or host.link for host in scenario.hosts)
        network.allow_speed(min(scenario.buffered_for, fastest_link))

        # The product divides a cluster only if it has more nodes than two cells.
        has_cells = len(scenario.hosts) > 2 * (scenario.cell_hosts or inf)
        stand_ins = StandIns(scenario.weight, has_cells=has_cells)
        stand_ins.install()
        self.listen = partial(LoadedListener, stand_ins)

        super().__init__(scenario, folder)

        # A mirror does not broadcast a key that many nodes have, and leaves that to anti-entropy. So, to imitate
        # anti-entropy, all keys are broadcast until the given time.
        if scenario.synchronised_at_s:
            delay_s = scenario.synchronised_at_s - self.now_s()
            KERNEL.call_later(delay_s, set_constant, announcer, "SUPPRESS_HOLDERS", announcer.SUPPRESS_HOLDERS)
            set_constant(announcer, "SUPPRESS_HOLDERS", inf)


class _CalmEngine(ModelEngine):
    """A gossip engine without probes. All engines share one list of members, and one log of broadcasts."""

    _all_members: ClassVar[dict[str, Member]] = {}
    #: The result of `members`, which is costly to build for each call. It is empty after a change.
    _cached_members: ClassVar[Sequence[Member]] = ()
    #: The sender, the topic and the payload of each broadcast so far.
    _broadcasts: ClassVar[list[tuple[ModelEngine, str, bytes]]] = []

    def start(self, listener: MembershipListener) -> None:
        self.alive = True
        self._listener = listener
        self._delivered_count = 0
        self.set_tags(self.local().tags)
        gevent.sleep(0.01)  # until all have started
        self._process.call_later(self._rng.uniform(0, _GOSSIP_INTERVAL_S), self._deliver_new_broadcasts)

    def join(self, addresses: Sequence[tuple[str, int]]) -> int:
        return len(addresses)

    def broadcast(self, topic: str, payload: bytes) -> None:
        self._broadcasts.append((self, topic, payload))

    def set_tags(self, tags: Mapping[str, str]) -> None:
        super().set_tags(tags)
        self._all_members[self._name] = self.local()
        _CalmEngine._cached_members = ()

    def members(self) -> Sequence[Member]:
        if not _CalmEngine._cached_members:
            _CalmEngine._cached_members = tuple(self._all_members.values())
        return _CalmEngine._cached_members

    def _deliver_new_broadcasts(self) -> None:
        new_broadcasts = self._broadcasts[self._delivered_count :]
        self._delivered_count = len(self._broadcasts)
        for sender, topic, payload in new_broadcasts:
            if sender is not self:
                self._listener.received(topic, payload)
        self._process.call_later(_GOSSIP_INTERVAL_S, self._deliver_new_broadcasts)


class _SharedInotify:
    """One mirror's view of the only real inotify instance, with the events of that mirror's watches.

    The event loop treats each object like a simulated socket (`watchers`, `notify`), and the class itself like the
    watcher of the real descriptor (`schedule`).
    """

    _open_real = app.content.watch.open_inotify
    _real: ClassVar[Any] = None
    _owner_by_watch: ClassVar[dict[int, "_SharedInotify"]] = {}

    def __init__(self) -> None:
        self._descriptor = next(network.DESCRIPTORS)
        self._events: deque[Event] = deque()
        self.watchers: dict[IoWatcher, None] = {}
        LOOP.sockets[self._descriptor] = self

    @classmethod
    def schedule(cls) -> None:
        """Pass the real events on to their owners. The event loop calls this again when there are new ones."""
        if cls._real is None:
            cls._real = cls._open_real()

        for event in cls._real.read(timeout=0):
            if owner := cls._owner_by_watch.get(event.wd):
                owner._events.append(event)
                owner.notify()

        LOOP.polled[cls._real.fileno()] = cls
        LOOP.poll.register(cls._real.fileno(), select.POLLIN)

    def notify(self) -> None:
        while self._events and self.watchers:
            watcher, _ = self.watchers.popitem()
            watcher.schedule()

    def add_watch(self, path: str | Path, mask: int) -> int:
        watch = self._real.add_watch(path, mask)
        self._owner_by_watch[watch] = self
        return watch

    def rm_watch(self, watch: int) -> None:
        self._real.rm_watch(watch)

    def read(self, timeout: int | None = None) -> Sequence[Event]:
        events = self._events
        self._events = deque()
        return events

    def fileno(self) -> int:
        return self._descriptor

    def close(self) -> None:
        pass
