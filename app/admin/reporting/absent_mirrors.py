"""Tells a mirror that has just started which other mirrors are down.

The gossip lists a mirror that has failed or left for ten minutes, but tells a new member only about those that run. If
node-3 dies, and node-2 then restarts, node-2 would say that "2 of 2" nodes are healthy, and that no node has the images
of node-3, while node-1 says "1 failed".

So a new mirror asks one that has started before it. That peer responds with the mirrors that its gossip has lost, and
with those that it has learned in the same way, so that the list outlives a rolling upgrade. Each entry has the rest of
its ten minutes. A node that an autoscaler has removed is therefore forgotten by all mirrors at about the same time.

This is only for the views. We send nothing to such a mirror, and our own gossip overrules what a peer has said.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from itertools import islice
from math import inf
from typing import Annotated, NamedTuple
from zlib import crc32

import msgspec

from app.admin.documents import Amount, Document, NodeState, to_json
from app.admin.reporting.bounds import read_document
from app.admin.reporting.collector import PREFIX, PROBLEM_BY_STATE, PostToPeer, ReportEntry
from app.background import BackgroundTask
from app.peers.errors import PeerError
from app.peers.tags import TAG_NAMES, is_peer, latest_starts, registry_port, started_at_ms
from gossip.membership import Engine, Member, MemberState
from gossip.swim.settings import LAN

#: The last segment of the path at which mirrors ask for the list. Mirrors of 0.1.0-rc.5 refuse it.
REPORT_NAME = "absent"

#: How long a mirror is listed after its end.
ABSENT_TTL_S = LAN.failed_kept_s
#: A mirror keeps and sends this many entries, the latest ones. A scale-down can remove thousands of nodes.
_MAX_ABSENT_MIRRORS = 1000
_MAX_LIST_BYTES = 1_000_000
#: The pauses between a new mirror's requests. One request is not enough: the peer may have just started too, or may
#: only suspect a mirror so far, of which our gossip then never hears.
_REQUEST_INTERVALS_S = (3.0, 10.0, 60.0)
#: If a peer does not respond, or is too old for this request, we try the next. This many are tried each time.
_MAX_TRIED_PEERS = 3
_REQUEST_TIMEOUT_S = 2.0

_NODE_STATES = {
    MemberState.SUSPECT: NodeState.UNREACHABLE,
    MemberState.FAILED: NodeState.FAILED,
    MemberState.LEAVING: NodeState.STOPPED,
    MemberState.LEFT: NodeState.STOPPED,
}

#: The gossip accepts no longer name or tag. With a lower limit, one member could make us refuse the whole list.
type _Text = Annotated[str, msgspec.Meta(max_length=1024)]


class AbsentMirror(Document, frozen=True):
    """A member of the gossip that is not alive, and how much longer it is listed."""

    name: _Text
    host: _Text
    state: MemberState
    tags: Annotated[dict[_Text, _Text], msgspec.Meta(max_length=16)]
    ttl_s: Amount


class AbsentList(Document, frozen=True):
    mirrors: Annotated[list[AbsentMirror], msgspec.Meta(max_length=_MAX_ABSENT_MIRRORS)]


class _Absence(NamedTuple):
    member: Member
    expires_at: float


@dataclass(eq=False)
class AbsentMirrors:
    """Both sides of the exchange. Use it from one gevent hub."""

    cluster: Engine
    post: PostToPeer
    clock: Callable[[], float]
    #: When our gossip has lost each member, the earliest first. It does not say that itself.
    _lost_at: dict[str, float] = field(default_factory=dict, init=False)
    #: What the peers have told us, by the member's name.
    _learned: dict[str, _Absence] = field(default_factory=dict, init=False)
    _request_count: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        self._asking = BackgroundTask("absent mirrors", self.ask_peer, retry_s=_REQUEST_INTERVALS_S[-1])

    def start(self) -> None:
        self._asking.start()

    def stop(self) -> None:
        self._asking.stop()

    def record_join(self, member: Member) -> None:
        if self._request_count == 0 and self._is_earlier_peer(member):
            self._asking.wake()

    def record_loss(self, member: Member) -> None:
        self._lost_at.pop(member.name, None)
        self._lost_at[member.name] = self.clock()
        if len(self._lost_at) > _MAX_ABSENT_MIRRORS:
            del self._lost_at[next(iter(self._lost_at))]

    def entries[T: Document](self) -> list[ReportEntry[T]]:
        """Return a collector's entry for each mirror that is down, and that only our peers have known."""
        entries: list[ReportEntry[T]] = []
        for member, _expires_at in self._prune_and_list_learned():
            state = _NODE_STATES[member.state]
            entries.append(ReportEntry(member, state=state, problem=PROBLEM_BY_STATE[state]))
        return entries

    # -- the peer's side --

    def answer(self) -> bytes:
        """Return the `AbsentList` for a new mirror."""
        now = self.clock()
        absences = self._prune_and_list_learned()
        for member in latest_starts(self.cluster.members(), self.cluster.local()):
            if member.state is not MemberState.ALIVE and registry_port(member) is not None:
                lost_at = self._lost_at.get(member.name, -inf) if member.state.absent else now
                absences.append(_Absence(member, lost_at + ABSENT_TTL_S))

        current = [absence for absence in _latest(absences) if absence.expires_at > now]
        return to_json(AbsentList([_describe(absence, now) for absence in current]))

    # -- the new mirror's side --

    def ask_peer(self) -> float | None:
        """Ask one peer for its list. Return the seconds until the next call, or None after the last."""
        # Each mirror has an order of its own, or a rolling upgrade would send all requests to one node.
        own_name = self.cluster.local().name
        peers = [member for member in self.cluster.members() if self._is_earlier_peer(member)]
        peers.sort(key=lambda peer: crc32(f"{own_name} {peer.name}".encode(errors="replace")))
        if not peers:
            return inf if self._request_count == 0 else None

        self._request_count += 1
        for peer in peers[:_MAX_TRIED_PEERS]:
            try:
                body = self.post(peer, f"{PREFIX}/{REPORT_NAME}", b"{}", _MAX_LIST_BYTES, _REQUEST_TIMEOUT_S)
                self._learn(read_document(body, AbsentList))
                break
            except PeerError, ValueError, RecursionError:
                continue
        return next(islice(_REQUEST_INTERVALS_S, self._request_count - 1, None), None)

    def _is_earlier_peer(self, member: Member) -> bool:
        own = self.cluster.local()
        has_started_earlier = (started_at_ms(member) or 0) < (started_at_ms(own) or 0)
        return has_started_earlier and member.state is MemberState.ALIVE and is_peer(member, own)

    def _learn(self, absent_list: AbsentList) -> None:
        now = self.clock()
        for mirror in absent_list.mirrors:
            # Only a suspicion is replaced. Mirrors that ask each other could otherwise renew an entry for ever.
            known = self._learned.get(mirror.name)
            is_news = known is None or (known.member.state is MemberState.SUSPECT and mirror.state.absent)
            if is_news and mirror.state in _NODE_STATES:
                member = Member(mirror.name, mirror.host, port=0, state=mirror.state, tags=mirror.tags)
                self._learned[mirror.name] = _Absence(member, now + min(mirror.ttl_s, ABSENT_TTL_S))
        self._learned = {absence.member.name: absence for absence in _latest(self._prune_and_list_learned())}

    def _prune_and_list_learned(self) -> list[_Absence]:
        """Drop the entries that have expired, that our gossip lists, or whose node has started again."""
        if not self._learned:
            return []

        now = self.clock()
        listed = self.cluster.members()
        listed_names = {member.name for member in listed}
        unlisted = [each for name, each in self._learned.items() if name not in listed_names and each.expires_at > now]

        # A suspect would count as running, and so stay beside the next start of its node.
        as_ended = [replace(absence.member, state=MemberState.FAILED) for absence in unlisted]
        latest_names = {member.name for member in latest_starts([*listed, *as_ended], self.cluster.local())}
        self._learned = {absence.member.name: absence for absence in unlisted if absence.member.name in latest_names}
        return list(self._learned.values())


def _latest(absences: list[_Absence]) -> list[_Absence]:
    return sorted(absences, key=lambda absence: absence.expires_at, reverse=True)[:_MAX_ABSENT_MIRRORS]


def _describe(absence: _Absence, now: float) -> AbsentMirror:
    member = absence.member
    tags = {name: value for name, value in member.tags.items() if name in TAG_NAMES}
    return AbsentMirror(member.name, member.host, member.state, tags, ttl_s=absence.expires_at - now)
