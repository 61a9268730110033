"""Runs a `FleetScenario`: a cluster of up to about a thousand hosts, each with a real *mirror* (Rykte's process).

The ordinary `World` is too slow for that, because each mirror regularly deals with each other one. So a `FleetWorld`
leaves out the work that does not shape a rollout:

- All mirrors know each other from the start, and the gossip finds no failures.
- No broadcast is lost. So the mirrors need no *anti-entropy*, in which they would compare what they know of each
  other's images. They don't run their periodic self-tests (`NodeDoctor`) either.
- All mirrors watch their files through one inotify instance, since Linux allows a user only 128.

It adds one thing: a request from another machine takes CPU time, so a thousand nodes can overwhelm one (`load.py`).
"""

from collections.abc import Mapping, Sequence
from functools import partial
from math import inf
from pathlib import Path
from typing import ClassVar

import gevent

import app.content.growth
import app.content.watch
import app.directory.sync_schedule
from app.directory import announcer
from app.doctor.node_doctor import NodeDoctor
from gossip.membership import Member, MembershipListener
from lab.constants import set_constant
from lab.simulation.pulls.fleet import FleetScenario
from lab.simulation.pulls.kernel import KERNEL
from lab.simulation.pulls.load import LoadedListener, StandIns
from lab.simulation.pulls.membership import ModelEngine
from lab.simulation.pulls.network import NETWORK
from lab.simulation.pulls.shared_inotify import SharedInotify
from lab.simulation.pulls.world import World

#: Each node gets the new broadcasts at this interval.
_GOSSIP_INTERVAL_S = 0.15


class FleetWorld(World):
    """Patches the product as described above, before `World` starts the mirrors."""

    def __init__(self, scenario: FleetScenario, folder: Path) -> None:
        inotify = SharedInotify()
        app.content.watch.open_inotify = inotify.open_view
        app.content.growth.open_inotify = inotify.open_view

        set_constant(app.directory.sync_schedule, "MAX_REQUESTS", 0)  # no anti-entropy
        NodeDoctor.start = lambda _self: None

        self.engine_class = _CalmEngine

        fastest_link = max(host.receive_speed or host.link for host in scenario.hosts)
        NETWORK.enlarge_buffers_for(min(scenario.socket_buffer_speed, fastest_link))

        # Rykte divides a large cluster into *cells*, but only if it has more nodes than two cells.
        has_cells = len(scenario.hosts) > 2 * (scenario.hosts_per_cell or inf)
        # A host may stand in for several nodes, and its requests then cost their receiver as much as all of theirs.
        stand_ins = StandIns(scenario.nodes_per_host, has_cells=has_cells)
        stand_ins.install()
        self.build_listener = partial(LoadedListener, stand_ins)

        super().__init__(scenario, folder)

        if scenario.synchronised_at_s:
            self._broadcast_everything_until(scenario.synchronised_at_s)
            KERNEL.call_later(-self.now_s(), self._end_first_syncs)

    def _end_first_syncs(self) -> None:
        """Let the mirrors act as if they had got the filters of all others. Until then, they handle no moved tag."""
        for computer in self._computers:
            if computer.mirror is not None:
                computer.mirror.process.call_later(0.0, computer.mirror.node.directory.first_sync.set)

    def _broadcast_everything_until(self, at_s: float) -> None:
        """Make up for the missing anti-entropy.

        A mirror does not broadcast an image that `SUPPRESS_HOLDERS` hosts have already, and leaves that news to
        anti-entropy. Without that limit, all mirrors learn of all pulls.
        """
        real_limit = announcer.SUPPRESS_HOLDERS
        KERNEL.call_later(at_s - self.now_s(), set_constant, announcer, "SUPPRESS_HOLDERS", real_limit)
        set_constant(announcer, "SUPPRESS_HOLDERS", inf)


class _CalmEngine(ModelEngine):
    """A gossip engine for which no member ever fails.

    All engines share one list of members, and one log of broadcasts. Each reads the new part of that log at intervals,
    so a broadcast to a thousand mirrors needs no thousand timers.
    """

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
        self.broadcast_counts[topic] += 1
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
