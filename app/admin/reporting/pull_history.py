"""Lets the figures and the latest pulls of a mirror outlive it, without a disk.

A *run* is the time from a mirror's start to its end. Each run writes a *pull history*. Every mirror sends the histories
that it has, its own and those of ended runs, to three places: the running mirror of the history's node, and that node's
two neighbours in a ring of all nodes. Once it has been sent, a history survives as long as one of these mirrors runs.
Histories are never merged, so no byte can count twice.
"""

from bisect import bisect
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Annotated
from zlib import crc32

import msgspec
from gevent.pool import Group
from msgspec.structs import replace

from app.admin.documents import Amount, Count, Document, PullInfo, Sample, Traffic, to_json
from app.admin.reporting.bounds import fit_pulls, read_document
from app.peers.client import Peers
from app.peers.errors import PeerError
from app.peers.messages import BadMessage
from app.peers.tags import node_name, registry_port
from gossip.membership import Engine, Member, MemberState

PREFIX = "/_rykte/v1/pull_histories"
#: Maximum size of a pull history. It has room for about 25 pulls of 12 layers.
MAX_HISTORY_BYTES = 128 * 1024
HOUR_S = 3600

#: The figures cover the current hour and those before it, up to this number.
_HOURS = 24
_NEIGHBOURS = 2  # other nodes that keep a pull history
_MAX_TRIED_NEIGHBOURS = 5  # nodes that are tried if some don't respond
#: If a mirror has more pull histories, it drops the one with the fewest bytes.
_MAX_KEPT = 64
#: Number of earlier runs of this node whose pulls are read. A few are enough, since each pull history repeats the pulls
#: of the runs before it.
_READ = 3
_SEND_TIMEOUT_S = 2.0  # in the background
_LAST_SEND_TIMEOUT_S = 0.7  # when the mirror stops


class Hour(Document, frozen=True):
    """The bytes of the hour that begins at `at`."""

    at: Count
    traffic: Traffic


class Details(Document, frozen=True):
    """The part of a pull history that only later runs on the same node read. The latest pull is the first."""

    history: list[Sample]
    finished: list[PullInfo]


class PullHistory(Document, frozen=True):
    """What one run of a mirror has seen. `member` is its name in the gossip. `details` are `Details` as JSON.

    `was_pulling`: a pull was running. If the run has ended since, the rest of that pull was not counted.
    `found_pull_at`: when containerd last pulled something before this run, or 0.
    """

    member: str
    node: str
    started_at: Amount
    saved_at: Amount
    was_pulling: bool
    hours: Annotated[list[Hour], msgspec.Meta(max_length=_HOURS)]
    details: msgspec.Raw
    found_pull_at: Amount = 0


class Totals(Document, frozen=True):
    """The sums of a `PullHistory`, since `counted_since`. `is_listed`: the gossip still remembers its member."""

    member: str
    node: str
    started_at: Amount
    saved_at: Amount
    was_pulling: bool
    traffic: Traffic
    found_pull_at: Amount = 0
    is_listed: bool = False


def counted_since(now: float) -> int:
    """Return the Unix time from which all nodes count their bytes."""
    return (int(now) // HOUR_S - _HOURS + 1) * HOUR_S


@dataclass(eq=False)
class _Kept:
    history: PullHistory
    sent_to: set[str] = field(default_factory=set)

    def details(self) -> Details:
        with suppress(ValueError, RecursionError):
            return read_document(bytes(self.history.details), Details)
        return Details([], [])


@dataclass(eq=False)
class PullHistories:
    """The pull histories that this mirror has, and both sides of their exchange. Use it from one hub."""

    cluster: Engine
    peers: Peers
    wall_clock: Callable[[], float]
    _own: _Kept | None = field(default=None, init=False)
    _others: dict[str, _Kept] = field(default_factory=dict, init=False)
    _decoded: dict[_Kept, Details] = field(default_factory=dict, init=False)  # only those in use, since they are large

    def write(
        self, started_at: float, hours: Sequence[Hour], details: Details, *, is_pulling: bool, found_pull_at: float = 0
    ) -> None:
        """Update this run's pull history. The largest pulls lose their parts if it is too large."""
        own = self.cluster.local()
        last = self._own.history if self._own else None
        # The rest of a pull history has less than 8 kB.
        room = MAX_HISTORY_BYTES - 8192 - len(to_json(details.history))
        encoded = to_json(Details(details.history, fit_pulls(details.finished, room)))
        content = is_pulling, list(hours[-_HOURS:]), msgspec.Raw(encoded), found_pull_at
        # Renew an unchanged history every hour. Otherwise that of a mirror which was idle for a day would be dropped as
        # too old as soon as the mirror ends.
        is_old = last is None or last.saved_at < self.wall_clock() - HOUR_S
        if is_old or (last and content != (last.was_pulling, last.hours, last.details, last.found_pull_at)):
            # Peers keep only the version with the latest time. So it must grow even if the clock is set back.
            saved_at = max(self.wall_clock(), last.saved_at + 0.001 if last else 0)
            self._own = _Kept(PullHistory(own.name, node_name(own), started_at, saved_at, *content))

    def answer(self, _what: str, body: bytes, _sender: str) -> bytes:
        """Keep a pull history that a peer has sent, unless a later version is here. Raises `BadMessage`."""
        try:
            history = read_document(body, PullHistory)
        except (ValueError, RecursionError) as error:
            raise BadMessage(f"{error!s:.200}") from error
        if history.saved_at > self.wall_clock() + HOUR_S:  # it would never expire, and be passed on forever
            raise BadMessage("the pull history is from the future: check the clocks")
        known = self._others.get(history.member)
        if known is None or known.history.saved_at < history.saved_at:
            self._others[history.member] = _Kept(history)
            self._drop_old_details(history.node)
        if len(self._others) > _MAX_KEPT:
            del self._others[min((each.history for each in self._others.values()), key=self._worth).member]
        return b""

    def earlier(self) -> list[Totals]:
        """Return the sums of the runs that have ended, on this node or on others."""
        histories = [each.history for each in self._prune_ended()]
        listed = {each.name for each in self.cluster.members()} if histories else set()
        return [self._totals(each, is_listed=each.member in listed) for each in histories]

    def earlier_details(self) -> list[Details]:
        """Return the pulls and the history of this node's earlier runs, the latest run first."""
        runs = _runs_of(node_name(self.cluster.local()), self._prune_ended())
        self._decoded = {each: self._decoded.get(each) or each.details() for each in runs[:_READ]}
        return list(self._decoded.values())

    def send(self, *, is_stopping: bool = False) -> None:
        """Send each history to the mirrors that should have it, but don't yet.

        With `is_stopping`, this mirror does not count as a keeper, so it passes its copies on to the next nodes.
        """
        own = self.cluster.local().name
        members = self.cluster.members()
        listed = {each.name for each in members}
        alive = (each for each in members if each.state is MemberState.ALIVE and registry_port(each))
        ring = sorted((each for each in alive if each.name != own or not is_stopping), key=_place)
        places = list(map(_place, ring))
        senders = Group()
        try:
            for kept in filter(None, (self._own, *self._prune_ended())):
                # Forget the receivers that the gossip has forgotten. A mirror has a new name after each start, so the
                # set would otherwise grow with each new or restarted neighbour.
                kept.sent_to &= listed
                node = kept.history.node
                start = bisect(places, _crc(node))
                near = [ring[at % len(ring)] for at in range(start, start + min(len(ring), _MAX_TRIED_NEIGHBOURS))]
                senders.spawn(self._send, kept, [each for each in ring if node_name(each) == node], len(ring))
                senders.spawn(self._send, kept, [each for each in near if node_name(each) != node], _NEIGHBOURS)
            senders.join(_LAST_SEND_TIMEOUT_S if is_stopping else None)
        finally:
            senders.kill()

    def _drop_old_details(self, node: str) -> None:
        """Keep only the sums of a node's older runs, since nobody reads their details.

        After many restarts, they would take megabytes in each neighbour, and be sent to each new mirror of the node.
        """
        runs = _runs_of(node, self._others.values())
        for kept in runs[_READ + 1 :]:  # the latest run may not have ended yet
            kept.history = replace(kept.history, details=msgspec.Raw(to_json(Details([], []))))

    def _send(self, kept: _Kept, members: Iterable[Member], copies: int) -> None:
        """Send a pull history to one member after another, until this many have it."""
        for member in members:
            if member.name not in (self.cluster.local().name, kept.history.member, *kept.sent_to):
                try:
                    self.peers.post(member, f"{PREFIX}/keep", to_json(kept.history), 0, _SEND_TIMEOUT_S)
                except PeerError:
                    continue
                kept.sent_to.add(member.name)
            copies -= 1
            if copies == 0:
                return

    def _prune_ended(self) -> list[_Kept]:
        """Return the pull histories of ended runs, and drop those that are too old to count."""
        if not self._others:
            return []
        running = {each.name for each in self.cluster.members() if each.state.takes_part}
        since = counted_since(self.wall_clock())
        self._others = {run: it for run, it in self._others.items() if run in running or it.history.saved_at >= since}
        return [kept for name, kept in self._others.items() if name not in running]

    def _totals(self, history: PullHistory, *, is_listed: bool) -> Totals:
        run = history.member, history.node, history.started_at, history.saved_at, history.was_pulling
        return Totals(*run, self._traffic(history), history.found_pull_at, is_listed)

    def _traffic(self, history: PullHistory) -> Traffic:
        since = counted_since(self.wall_clock())
        return Traffic.sum(each.traffic for each in history.hours if each.at >= since)

    def _worth(self, history: PullHistory) -> tuple[int, float]:
        traffic = self._traffic(history)
        return traffic.from_peers + traffic.from_registries, history.saved_at


def _runs_of(node: str, histories: Iterable[_Kept]) -> list[_Kept]:
    """Return the pull histories of one node, the latest first."""
    return sorted((each for each in histories if each.history.node == node), key=lambda each: -each.history.saved_at)


def _crc(node: str) -> int:
    return crc32(node.encode(errors="replace"))


def _place(member: Member) -> int:
    """Return a member's place in the ring.

    It is a hash, because nodes with similar names often restart together. As neighbours they would lose all copies.
    """
    return _crc(node_name(member))
