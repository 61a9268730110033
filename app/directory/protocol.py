"""One node's side of the directory protocol, without I/O.

Inputs are events: own keys, membership changes, broadcasts, responses and the time. Outputs are effects, which the
caller carries out in order, and the time of the next `tick`. The running node (`service`) and the simulated clusters of
the tests use the same code.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

import structlog

from app.directory import DirectoryError, antientropy
from app.directory.announcer import Announcer
from app.directory.antientropy import COMPARE, FILTERS, KINDS
from app.directory.directory import Directory
from app.directory.own_filter import OwnFilter
from app.directory.sync_schedule import SyncReason, SyncSchedule
from app.directory.tombstones import tombstone_of
from app.directory.versions import REFRESH_TOPIC, Delta, FilterSnapshot, Origin, Version, decode_delta, origin_of
from app.peers.tags import registry_port
from app.telemetry.metrics import Metrics
from gossip.membership import Member

log = structlog.get_logger()

_EXPIRY_INTERVAL_S = 5.0  # interval for expiring filters, and for finding the causes of 404 responses
#: A request for a peer's own filter also asks for up to this many other missing filters, since the peer may have them.
#: The limit does no harm: each filter is also requested from its own node. Without it, thousands of members that don't
#: respond would keep the process busy for minutes, since each request would list all of them.
_GAPS_NAMED = 64
_SLICE = 8  # filters loaded before other work may run; takes about 2 ms


@dataclass(frozen=True, slots=True)
class DirectoryRequest:
    """An effect: the caller sends this request to `member` by HTTP, then calls `finish_fetch` or `fail_fetch`."""

    member: Member
    what: str
    body: bytes


class DirectoryProtocol:
    """Keeps this node's copies of all filters up to date, and tells other nodes about its own filter.

    `local` is this node's member. `first_epoch` is explained in `OwnFilter`.
    """

    def __init__(self, local: Member, first_epoch: int, rng: random.Random, metrics: Metrics, now: float) -> None:
        self.directory = Directory()
        self.own = OwnFilter(origin_of(local.name), first_epoch)
        self._protocol_version = local.tags.get("v")
        self._announcer = Announcer(self.own, rng, now)
        self.schedule = SyncSchedule(rng)
        self._expire_at = now + _EXPIRY_INTERVAL_S
        self._metrics = metrics
        self._effects: list[Delta | DirectoryRequest] = []
        self._rest: set[Origin] = set()  # the filters that `_request_rest` has requested last

    def take_effects(self) -> list[Delta | DirectoryRequest]:
        """Return the deltas to broadcast and the requests to send, in order. Each is returned once."""
        effects, self._effects = self._effects, []
        return effects

    def next_deadline(self) -> float:
        """Return when to call `tick` next."""
        return min(self._announcer.next_deadline(), self.schedule.next_deadline(), self._expire_at)

    # -- own keys --

    def add_key(self, fingerprint: int, now: float, counted: int | None = None) -> None:
        """See `DirectoryService.announce`."""
        if self.own.has_forgotten(fingerprint):
            self._add_tombstone(fingerprint, now)
        holders = self.directory.index.count(counted or fingerprint)
        self._announcer.add_key(fingerprint, holders, self.directory.members, now, counted)

    def revoke_key(self, fingerprint: int, now: float) -> None:
        """See `DirectoryService.revoke`."""
        self._add_tombstone(fingerprint, now)
        self.own.forget(fingerprint)

    def _add_tombstone(self, fingerprint: int, now: float) -> None:
        tombstone = tombstone_of(fingerprint)
        while self.own.has_forgotten(tombstone):
            tombstone = tombstone_of(tombstone)
        self.add_key(tombstone, now)
        self.own.forget(tombstone)

    # -- membership --

    def add_member(self, member: Member, now: float) -> None:
        """A member joined or returned, or its state or tags changed."""
        origin = origin_of(member.name)
        known = self.directory.peers.get(origin)
        is_peer = registry_port(member) is not None and member.tags.get("v") == self._protocol_version
        # After a mirror's restart, its old filter is invalid. The member's name does not always show the restart: a
        # Serf agent keeps its name. The tag `start` has another value after each start.
        if not is_peer or (known is not None and known.member.tags.get("start") != member.tags.get("start")):
            self.remove_member(member)
        if is_peer and self.directory.set_member(member, now):
            self.schedule.add_peer(origin, self.directory.members, now)

    def remove_member(self, member: Member) -> None:
        """A member left the cluster. Its filter is removed."""
        self.directory.drop(member)
        self.schedule.remove_peer(origin_of(member.name))

    def mark_failed(self, member: Member) -> None:
        """A member failed. It may return, so its filter is kept for some time."""
        self.directory.fail(member)
        self.schedule.remove_peer(origin_of(member.name))

    # -- broadcasts --

    def receive(self, payload: bytes, now: float) -> None:
        """Apply a broadcast on one of the `TOPICS`. Invalid ones are counted and ignored."""
        try:
            delta = decode_delta(payload)
        except DirectoryError:
            self._metrics.directory_deltas.labels("refused").inc()
            return
        origin = delta.origin
        if origin == self.own.origin:
            return
        self._metrics.directory_deltas.labels("received").inc()
        if delta.topic != REFRESH_TOPIC:
            self._announcer.count_peer_delta(now)
        if self.directory.apply(delta, now):
            if not self.directory.peers[origin].replica.gap:
                self.schedule.cancel_fetch(origin)
            # The filter of a failed member is not fetched until the member returns.
            elif origin in self.directory.present and self.schedule.schedule_fetch(origin, self.directory.members, now):
                self._metrics.directory_gaps.inc()

    # -- anti-entropy --

    def answer(self, what: str, body: bytes, now: float) -> Iterator[bytes]:
        """Return the response to another node's request, in pieces. Raises `DirectoryError` before the first piece."""
        if what not in KINDS:
            raise DirectoryError(f"{what[:40]!r} is not a known request; this version knows {', '.join(KINDS)}")
        if what == COMPARE:
            answer, other = antientropy.answer_compare(body, self._vector())
            if other is not None:
                self.schedule.record_difference(other, now)
            return iter([answer])
        return antientropy.answer_filters(body, self._vector(), self._snapshot)

    def finish_fetch(self, member: Member, what: str, answer: bytes, now: float) -> Iterator[None]:
        """Process a request's response. Exhaust the iterator; other inputs may be processed between its steps."""
        origin = origin_of(member.name)
        try:
            if what == COMPARE:
                self._finish_comparison(member, origin, antientropy.decode_comparison(answer), now)
            else:
                yield from self._load(member, origin, answer, now)
        except DirectoryError as error:
            log.info("peer's response about filters can't be used", peer=member.name, what=what, reason=str(error))
            self.fail_fetch(member, now)

    def fail_fetch(self, member: Member, now: float) -> None:
        self._metrics.directory_syncs.labels("failed").inc()
        self.schedule.record_failure(origin_of(member.name), now)

    # -- time --

    def tick(self, now: float) -> None:
        """Do everything that is due."""
        for delta in self._announcer.take_due(self.directory.members, self.directory.index.count, now):
            if self.directory.present:
                self._effects.append(delta)
                self._metrics.directory_deltas.labels("sent").inc()
        if self._expire_at <= now:
            self._expire_at = now + _EXPIRY_INTERVAL_S
            for silent in self.directory.expire(now):
                self.schedule.schedule_fetch(silent, self.directory.members, now)
            for cause in self.directory.take_miss_causes(now):
                self._metrics.directory_misses.labels(cause.value).inc()
        for peer, reason in self.schedule.take_due(self.directory.present, now).items():
            self._ask(peer, reason)

    def _vector(self) -> dict[Origin, Version]:
        """Return the versions of all filters that this node can give to others, including its own."""
        vector = self.directory.vector()
        vector[self.own.origin] = self.own.version
        return vector

    def _snapshot(self, origin: Origin) -> FilterSnapshot | None:
        return self.own.snapshot() if origin == self.own.origin else self.directory.snapshot(origin)

    def _ask(self, peer: Origin, reason: SyncReason) -> None:
        peers = self.directory.peers
        what = FILTERS
        if reason is SyncReason.ROUND:
            what = COMPARE
            body = antientropy.encode_compare(self._vector(), self.own.origin)
        elif reason is SyncReason.JOIN:
            body = antientropy.encode_wanted(self._vector(), everything=True)
        else:
            known = {gap: peers[gap].replica.version for gap in islice(self.directory.gaps(), _GAPS_NAMED)}
            # Our copy can have the same version as the peer's filter although a broadcast is missing. So request the
            # filter as if there were no copy.
            known[peer] = Version() if peers[peer].replica.gap else peers[peer].replica.version
            body = antientropy.encode_wanted(known, everything=False)
        self._effects.append(DirectoryRequest(peers[peer].member, what, body))

    def _finish_comparison(
        self, member: Member, origin: Origin, theirs: dict[Origin, Version] | None, now: float
    ) -> None:
        wanted = {}
        for owner, version in (theirs or {}).items():
            peer = self.directory.peers.get(owner)
            if owner == self.own.origin:
                self._announcer.overtake_epoch(version, now)
            elif peer is not None and version > peer.replica.version:
                wanted[owner] = peer.replica.version
            elif peer is not None and peer.expired and owner in self.directory.present:
                # This node was suspended, or the peer's refresh was lost. Only the peer itself can confirm its filter.
                self.schedule.schedule_fetch(owner, self.directory.members, now)
        if wanted:
            body = antientropy.encode_wanted(wanted, everything=False)
            self._effects.append(DirectoryRequest(member, FILTERS, body))
        else:
            self._metrics.directory_syncs.labels("equal").inc()  # the other node had nothing newer
            self.schedule.record_success(origin, differs=theirs is not None, now=now)

    def _load(self, member: Member, origin: Origin, answer: bytes, now: float) -> Iterator[None]:
        size = 0
        for number, snapshot in enumerate(antientropy.decode_filters(answer), 1):
            size += len(antientropy.encode_filter(snapshot))
            if self.directory.load(snapshot, now) and not self.directory.peers[snapshot.origin].replica.gap:
                self.schedule.cancel_fetch(snapshot.origin)
            if number % _SLICE == 0:
                yield
        reason = self.schedule.asked.get(origin)
        peer = self.directory.peers.get(origin)
        if reason is SyncReason.GAP and peer is not None:
            if peer.replica.gap:
                raise DirectoryError("the peer did not send what is missing of its own filter")
            self.directory.confirm_filter(origin, now)
        self._metrics.directory_syncs.labels("repaired").inc()
        if reason is SyncReason.JOIN and antientropy.is_full(size) and self._request_rest(member):
            return
        self.schedule.record_success(origin, differs=True, now=now)
        if reason is SyncReason.JOIN:
            for missing in self.directory.gaps():
                self.schedule.schedule_fetch(missing, self.directory.members, now)

    def _request_rest(self, member: Member) -> bool:
        """Request the filters that a new node still lacks after a full response. Return whether it has done so.

        Otherwise the node would report ready without them, and then fetch them in thousands of small requests.
        Case: `test_a_new_node_requests_the_rest_of_a_full_response`.
        """
        rest = {gap: self.directory.peers[gap].replica.version for gap in self.directory.gaps()}
        # Never repeat a request, or a peer whose full responses don't help would keep this node from getting ready.
        if not rest or rest.keys() == self._rest:
            return False
        self._rest = set(rest)
        self._effects.append(DirectoryRequest(member, FILTERS, antientropy.encode_wanted(rest, everything=False)))
        return True
