"""Collects one kind of report from all nodes, only while a client uses the API.

Each request of the API asks again for the reports that are too old. In a large cluster, reports get older,
because the rate is limited. However many clients there are, a collector sends about 200 requests a second to idle
nodes, and as many to busy ones. Only the collector of the state has busy nodes. Together with that of the images, a
node thus sends at most 600 requests a second.

A response of the API never needs all reports. It has those that have arrived in time and fit into `ReportMemory`, and
the state of each other node says why its report is missing.
"""

import hashlib
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Any, Generic, TypeVar
from weakref import WeakSet

import gevent
from gevent import Greenlet
from gevent.event import Event
from gevent.lock import Semaphore
from gevent.pool import Pool

from app.admin.documents import Document, NodeState, to_json
from app.admin.reporting.bounds import TooLarge, read_document
from app.background import let_others_run
from app.json_size import count_values
from app.peers.errors import Declined, PeerError
from app.peers.messages import Count, Name, PeerMessage, parse_message
from app.peers.tags import latest_starts, registry_port
from gossip.membership import Engine, Member, MemberState

PREFIX = "/_rykte/v1/reports"

_MAX_PARALLEL_REPORTS = 64  # requests to peers that run at the same time
_MAX_REPORTS_PER_S = 200  # requests to peers that begin in a second
_REPORT_TIMEOUT_S = 2.0
#: The list of 5,000 images has about 1.3 MB. The decoder can take 14 times as much for an invalid report.
MAX_REPORT_BYTES = 2 * 1024 * 1024
#: Memory for the reports of all kinds together: about 150,000 copies of images. A mirror among 5,000 members needs
#: about 170 MiB without them, merging them takes more, and the chart's limit is 512 MiB.
_MAX_KEPT_BYTES = 100_000_000
#: A full memory is emptied down to this share. Otherwise each further report would cause a sort of all others.
_KEPT_SHARE = 0.9
#: A node whose report was dropped is not asked for this long, since its next one would be as large.
_DROPPED_TTL_S = 60.0
#: A request of the API does not wait for a node that was unreachable this recently, or one dead node would delay every
#: response. After this time the node may be back, so it is `pending` again.
_UNREACHABLE_TTL_S = 5.0
#: All nodes together report this many finished pulls, but each at least one.
_MAX_LISTED_PULLS = 500
#: If no client has used the API for this long, the reports are dropped to free their memory.
_REPORT_TTL_S = 60.0

T = TypeVar("T", bound=Document)
#: `Peers.post`, with the member, the path, the body, the size limit of the response, and the timeout.
PostToPeer = Callable[[Member, str, bytes, int, float], bytes]


class ReportRequest(PeerMessage, frozen=True):
    """Asks for a report. If its hash is `known`, the response is empty."""

    known: Name = ""
    max_finished: Count = 0


@dataclass(eq=False, slots=True, weakref_slot=True)
class NodeReport(Generic[T]):
    """What is known about one node. If there is no `report`, `state` and `problem` say why."""

    member: Member
    report: T | None = None
    state: NodeState = NodeState.PENDING
    problem: str | None = None
    known: str = ""
    memory_bytes: int = 0
    asked_at: float = -inf
    dropped_at: float = -inf
    asking: Event | None = None  # set at the end of the request that is queued or running


@dataclass(eq=False)
class ReportMemory:
    """Limits the memory of the reports that the collectors of a mirror keep together."""

    max_bytes: int = _MAX_KEPT_BYTES
    _kept_bytes: int = field(default=0, init=False)  # an upper bound, since reports are replaced and forgotten
    _entries: WeakSet[NodeReport[Any]] = field(default_factory=WeakSet, init=False)

    def add(self, entry: NodeReport[Any], now: float) -> None:
        """Count the entry's new report. If the memory is full, drop the largest reports, which may include this one."""
        self._entries.add(entry)
        self._kept_bytes += entry.memory_bytes
        if self._kept_bytes > self.max_bytes:
            kept = [each for each in self._entries if each.report is not None]
            kept.sort(key=lambda each: each.memory_bytes)
            self._kept_bytes = sum(each.memory_bytes for each in kept)
            while self._kept_bytes > _KEPT_SHARE * self.max_bytes:
                largest = kept.pop()
                self._kept_bytes -= largest.memory_bytes
                _leave_out(largest, now)


@dataclass(eq=False)
class Collector(Generic[T]):
    """Both sides of the exchange of one kind of report. Use it from one hub.

    `make` returns this node's report. It gets the number of finished pulls, and whether the report is for a peer. A
    report is used for `fresh_s` at least. Nodes for whose report `is_busy` is true have a rate limit of their own, so
    that running pulls stay up to date in a large cluster.
    """

    name: str
    kind: type[T]
    make: Callable[[int, bool], T]
    cluster: Engine
    post: PostToPeer
    clock: Callable[[], float]
    memory: ReportMemory
    fresh_s: float
    is_busy: Callable[[T], bool] = lambda _report: False
    timeout_s: float = _REPORT_TIMEOUT_S
    _answering: Semaphore = field(default_factory=Semaphore, init=False)
    _peers: dict[str, NodeReport[T]] = field(default_factory=dict, init=False)
    _queue: deque[NodeReport[T]] = field(default_factory=deque, init=False)
    _requests: Pool = field(default_factory=lambda: Pool(_MAX_PARALLEL_REPORTS), init=False)
    _starting: "Greenlet[..., None] | None" = field(default=None, init=False)
    _dropping: "Greenlet[..., None] | None" = field(default=None, init=False)

    def answer(self, body: bytes) -> bytes:
        """Respond to a peer's `ReportRequest`. Raises `BadMessage`."""
        ask: ReportRequest = parse_message(body, ReportRequest)
        with self._answering:  # one at a time: `make` yields, and many half-made reports would fill the memory
            report = to_json(self.make(ask.max_finished, True))
        return b"" if _hash(report) == ask.known else report

    def own(self) -> NodeReport[T]:
        return NodeReport(self.cluster.local(), self.make(_MAX_LISTED_PULLS, False))

    def collect(self, wait_s: float) -> list[NodeReport[T]]:
        """Return an entry for each mirror, this one first. Waits up to `wait_s`, but not for unreachable ones.

        The entries are copies. Reports keep arriving while the caller merges them, and it would otherwise count a node
        as included although it has passed that node before its report came.
        """
        peers = self._update_peers()
        now = self.clock()
        self._ask_those_due(peers, now)
        for each in peers:
            if each.asking is not None and each.state is not NodeState.UNREACHABLE and self.clock() < now + wait_s:
                each.asking.wait(now + wait_s - self.clock())
        return [self.own(), *(NodeReport(each.member, each.report, each.state, each.problem) for each in peers)]

    def _ask_those_due(self, peers: list[NodeReport[T]], now: float) -> None:
        """Queue a request for each peer whose report is too old. Busy peers are asked first, and more often."""
        busy = {each for each in peers if each.report is not None and self.is_busy(each.report)}
        for each in peers:
            turn_s = len(busy if each in busy else peers) / _MAX_REPORTS_PER_S
            is_due = now - each.asked_at > max(self.fresh_s, turn_s) and now - each.dropped_at > _DROPPED_TTL_S
            if each.member.state.takes_part and each.asking is None and is_due:
                each.asking = Event()
                if each.state is NodeState.UNREACHABLE and now - each.asked_at > max(_UNREACHABLE_TTL_S, 2 * turn_s):
                    _set_missing(each, NodeState.PENDING, None)
                if each in busy:
                    self._queue.appendleft(each)
                else:
                    self._queue.append(each)
        if self._queue and (self._starting is None or self._starting.dead):
            self._starting = gevent.spawn(self._start_requests)

    def stop(self) -> None:
        """End the requests. May be called twice."""
        for greenlet in (self._starting, self._dropping):
            if greenlet is not None:
                greenlet.kill()
        self._requests.kill()

    def _update_peers(self) -> list[NodeReport[T]]:
        if self._dropping is not None:
            self._dropping.kill(block=False)
        self._dropping = gevent.spawn_later(_REPORT_TTL_S, self._drop)
        members = _other_mirrors(self.cluster.members(), self.cluster.local())
        self._peers = {each.name: self._peers.get(each.name) or NodeReport(each) for each in members}
        for member in members:
            entry = self._peers[member.name]
            entry.member = member
            if not member.state.takes_part:
                _set_missing(entry, NodeState.FAILED, "the gossip has lost it: is its mirror running?")
            elif entry.state is NodeState.FAILED:
                _set_missing(entry, NodeState.PENDING, None)
        return list(self._peers.values())

    def _drop(self) -> None:
        self._peers = {}

    def _start_requests(self) -> None:
        """Start the queued requests, and let the mirror's other work run after each one.

        Thousands of reports take many seconds of CPU time. If they were read 64 at a time, pulls would stall, and the
        API could not finish its response before the last report. Case: `test_other_work_runs_between_requests`.
        """
        while self._queue:
            self._requests.spawn(self._refresh, self._queue.popleft())  # waits while the pool is full
            let_others_run()

    def _refresh(self, entry: NodeReport[T]) -> None:
        try:
            self._ask(entry)
        finally:
            entry.asked_at = self.clock()
            if entry.asking is not None:
                entry.asking.set()
            entry.asking = None

    def _ask(self, entry: NodeReport[T]) -> None:
        ask = ReportRequest(entry.known, max(1, _MAX_LISTED_PULLS // (len(self._peers) + 1)))
        try:
            body = self.post(entry.member, f"{PREFIX}/{self.name}", ask.to_json(), MAX_REPORT_BYTES, self.timeout_s)
            if body or not ask.known:  # an empty body means that the known report is unchanged
                entry.report = read_document(body, self.kind)
                entry.known = _hash(body)
                entry.state = NodeState.HEALTHY
                entry.problem = None
                entry.memory_bytes = _memory_bytes(body)
                self.memory.add(entry, self.clock())
        except PeerError as error:
            if isinstance(error, Declined) and error.status < 500:
                _set_missing(entry, NodeState.OTHER_VERSION, "it refuses to send a report: is it of another version?")
            else:
                _set_missing(entry, NodeState.UNREACHABLE, str(error).partition(": ")[2])
        except TooLarge:
            _leave_out(entry, self.clock())
        except (ValueError, RecursionError) as error:
            _set_missing(entry, NodeState.OTHER_VERSION, f"its report can't be read: {error!s:.200}")


def _leave_out(entry: NodeReport[T], now: float) -> None:
    entry.dropped_at = now
    _set_missing(entry, NodeState.LEFT_OUT, "the mirror that was asked has no room for its report: ask this node")


def _memory_bytes(body: bytes) -> int:
    """Estimate the memory of a decoded report. Each value is an object, and a character can take four bytes."""
    character_bytes = 1 if body.isascii() and b"\\u" not in body else 4
    return len(body) * character_bytes + 32 * count_values(body)


def _set_missing(entry: NodeReport[T], state: NodeState, problem: str | None) -> None:
    entry.report = None
    entry.known = ""
    entry.state = state
    entry.problem = problem


def _hash(body: bytes) -> str:
    return hashlib.sha256(body).hexdigest()


def _other_mirrors(members: Iterable[Member], own: Member) -> list[Member]:
    """Return the other mirrors that run or have failed, without the earlier starts of each."""
    mirrors = latest_starts((each for each in members if registry_port(each) is not None), own)
    running = [each for each in mirrors if each.state.takes_part and each.name != own.name]
    return running + [each for each in mirrors if each.state is MemberState.FAILED]
