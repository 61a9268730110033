"""One node's side of the directory protocol, which keeps a copy of every node's Bloom filter on every other node.

Not every new key arrives in a broadcast, a *delta*. So a node also sends HTTP requests, for three reasons:

| `SyncReason` | When | Requests |
| --- | --- | --- |
| join | The node is new | `filters` for everything, to a random peer. Again for the rest, if the response was full |
| comparison | Every few seconds | `compare`, to a random peer. Then `filters`, if that peer has newer versions |
| fetch | Our copy of a filter has a *gap*, such as a lost delta, or is expiring | `filters`, to the filter's owner |

`DirectoryProtocol` connects the parts: `OwnFilter` and `Announcer` for this node's keys, `Directory` for the copies of
the peers' filters, and `SyncSchedule` for the timing of requests. It does no I/O, so that the running node
(`service.py`) and the simulated clusters of the tests can use the same code. Its caller does three things:

1. It passes each event to a method: a key of this node, a change of the members, a delta, a request or a response.
2. It calls `tick` when `next_deadline` has come.
3. After each call, it broadcasts the deltas and sends the requests that `take_effects` returns.
"""

import random
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from itertools import islice

import structlog

from app.directory import DirectoryError, antientropy
from app.directory.announcer import Announcer
from app.directory.antientropy import COMPARE, FILTERS, KINDS
from app.directory.directory import Directory
from app.directory.own_filter import OwnFilter
from app.directory.sync_schedule import SyncReason, SyncSchedule
from app.directory.tombstones import next_tombstone
from app.directory.versions import Delta, FilterSnapshot, Origin, Vector, Version, decode_delta, origin_of
from app.peers.tags import registry_port
from app.telemetry.metrics import Metrics
from gossip.membership import Member

log = structlog.get_logger()

#: How often we look for expired filters, and for the causes of peers' 404 responses.
_SWEEP_INTERVAL_S = 5.0
#: A fetch also asks for up to this many filters with a gap, since the peer may have them. Without the limit, thousands
#: of members that don't respond would keep the process busy for minutes, since each request would list all of them.
#: The limit does no harm, because each filter is also fetched from its owner.
_MAX_GAPS_PER_FETCH = 64
#: Loading this many filters takes about 2 ms. After that, the caller may let other work run.
_FILTERS_PER_STEP = 8


@dataclass(frozen=True, slots=True)
class DirectoryRequest:
    """The caller sends this request to `member` by HTTP, and then calls `handle_response` or `handle_failure`."""

    member: Member
    kind: str  # `COMPARE` or `FILTERS`
    body: bytes


class DirectoryProtocol:
    """Keeps this node's copies of all filters up to date, and tells the peers about its own filter.

    `local` is this node's member. `first_epoch` is explained in `OwnFilter`.
    """

    def __init__(self, local: Member, first_epoch: int, rng: random.Random, metrics: Metrics, now: float) -> None:
        self.directory = Directory()
        self.own = OwnFilter(origin_of(local.name), first_epoch)
        self.schedule = SyncSchedule(rng)
        self._announcer = Announcer(self.own, rng, now)
        self._metrics = metrics
        self._protocol_version = local.tags.get("v")  # a member's gossip tags describe its mirror

        self._effects: list[Delta | DirectoryRequest] = []
        self._next_sweep_at = now + _SWEEP_INTERVAL_S
        self._last_requested_in_join: set[Origin] = set()

    # -- effects and time --

    def take_effects(self) -> list[Delta | DirectoryRequest]:
        """Return the deltas to broadcast and the requests to send, in order. Each is returned once."""
        effects = self._effects
        self._effects = []
        return effects

    def next_deadline(self) -> float:
        """Return when to call `tick` next. Any event may change this time."""
        return min(self._announcer.next_deadline(), self.schedule.next_deadline(), self._next_sweep_at)

    def tick(self, now: float) -> None:
        """Do everything that is due."""
        directory = self.directory
        deltas = self._announcer.take_due(directory.cluster_size, count_holders=directory.index.count, now=now)
        if directory.present:  # otherwise nobody would hear them
            for delta in deltas:
                self._effects.append(delta)
                self._metrics.directory_deltas.labels("sent").inc()

        if self._next_sweep_at <= now:
            self._next_sweep_at = now + _SWEEP_INTERVAL_S
            self._sweep_directory(now)

        for origin, reason in self.schedule.take_due(directory.present, now).items():
            self._effects.append(self._make_request(origin, reason))

    def _sweep_directory(self, now: float) -> None:
        about_to_expire = self.directory.expire_filters(now)
        for origin in about_to_expire:
            self.schedule.schedule_fetch(origin, self.directory.cluster_size, now)

        for cause in self.directory.take_miss_causes(now):
            self._metrics.directory_misses.labels(cause.value).inc()

    # -- this node's keys --

    def add_key(self, fingerprint: int, now: float, count_holders_of: int | None = None) -> None:
        """Add a key to this node's filter, and tell the peers. `Announcer.add_key` explains `count_holders_of`."""
        # A revoked key is still in the peers' copies, so adding it would tell them nothing. One more tombstone does.
        if self.own.is_revoked(fingerprint):
            self._add_tombstone(fingerprint, now)
        self._announce_key(fingerprint, now, count_holders_of)

    def revoke_key(self, fingerprint: int, now: float) -> None:
        """Announce that a key is no longer valid (`tombstones.py`). The key must be valid when this is called."""
        self._add_tombstone(fingerprint, now)
        self.own.mark_revoked(fingerprint)

    def _add_tombstone(self, fingerprint: int, now: float) -> None:
        tombstone = next_tombstone(fingerprint, self.own.has_tombstone)
        self._announce_key(tombstone, now)
        self.own.mark_as_tombstone(tombstone)

    def _announce_key(self, fingerprint: int, now: float, count_holders_of: int | None = None) -> None:
        holder_count = self.directory.index.count(count_holders_of or fingerprint)
        self._announcer.add_key(fingerprint, holder_count, self.directory.cluster_size, now, count_holders_of)

    # -- members --

    def add_member(self, member: Member, now: float) -> None:
        """Record that a member is new or has returned, or that its state or its gossip tags have changed."""
        is_peer = registry_port(member) is not None and member.tags.get("v") == self._protocol_version
        if not is_peer:
            self.remove_member(member)  # it may have been a peer until now
            return

        # After a mirror's restart, its old filter is invalid. The member's name does not always show the restart,
        # because a Serf agent keeps its name. But the gossip tag `start` has another value after each start.
        origin = origin_of(member.name)
        known = self.directory.peers.get(origin)
        has_restarted = known is not None and known.member.tags.get("start") != member.tags.get("start")
        if has_restarted:
            self.remove_member(member)

        has_arrived = self.directory.set_member(member, now)
        if has_arrived:
            self.schedule.add_peer(origin, self.directory.cluster_size, now)

    def remove_member(self, member: Member) -> None:
        """Forget a member and its filter."""
        self.directory.remove_member(member)
        self.schedule.remove_peer(origin_of(member.name))

    def mark_failed(self, member: Member) -> None:
        """Record that a member has failed. It may return, so its filter is kept for some time."""
        self.directory.mark_failed(member)
        self.schedule.remove_peer(origin_of(member.name))

    # -- the peers' deltas and requests --

    def receive_delta(self, payload: bytes, now: float) -> None:
        """Apply a broadcast on one of the `TOPICS`. An invalid one is counted and ignored."""
        try:
            delta = decode_delta(payload)
        except DirectoryError:
            self._metrics.directory_deltas.labels("refused").inc()
            return
        origin = delta.origin
        if origin == self.own.origin:
            return
        self._metrics.directory_deltas.labels("received").inc()

        # Refreshes only show that their senders still run. They must not make the cluster look busy and delay our keys.
        if not delta.is_refresh:
            self._announcer.record_received_delta(now)

        is_new = self.directory.apply_delta(delta, now)
        if not is_new:
            return

        # A late delta can close a gap, and an early one reveals a gap. A failed member is not asked until it returns.
        if not self.directory.peers[origin].replica.has_gap:
            self.schedule.cancel_fetch(origin)
        elif origin in self.directory.present:
            is_new_gap = self.schedule.schedule_fetch(origin, self.directory.cluster_size, now)
            if is_new_gap:
                self._metrics.directory_gaps.inc()

    def answer(self, kind: str, body: bytes, now: float) -> Iterator[bytes]:
        """Return the response to a peer's request, in pieces. Raises `DirectoryError` before the first piece."""
        if kind == FILTERS:
            return antientropy.answer_filters(body, self._full_vector(), self._get_snapshot)

        if kind == COMPARE:
            answer = antientropy.answer_compare(body, self._full_vector())
            if answer.differing_peer is not None:
                self.schedule.record_difference(answer.differing_peer, now)
            return iter([answer.response])

        raise DirectoryError(f"{kind[:40]!r} is not a known request; this version knows {', '.join(KINDS)}")

    def _full_vector(self) -> dict[Origin, Version]:
        """Return the versions of all filters that this node can give to others, including its own."""
        vector = self.directory.vector()
        vector[self.own.origin] = self.own.version
        return vector

    def _get_snapshot(self, origin: Origin) -> FilterSnapshot | None:
        if origin == self.own.origin:
            return self.own.snapshot()
        return self.directory.snapshot(origin)

    # -- this node's requests --

    def _make_request(self, origin: Origin, reason: SyncReason) -> DirectoryRequest:
        peer = self.directory.peers[origin]
        if reason is SyncReason.COMPARISON:
            body = antientropy.encode_compare(self._full_vector(), sender=self.own.origin)
            return DirectoryRequest(peer.member, COMPARE, body)

        if reason is SyncReason.JOIN:
            body = antientropy.encode_wanted(self._full_vector(), everything=True)
            return DirectoryRequest(peer.member, FILTERS, body)

        # This is a fetch.
        known = self._versions_with_gaps(max_count=_MAX_GAPS_PER_FETCH)
        if peer.replica.has_gap:
            # We ask as if we had no copy. If the lost delta had no keys, our copy has the same version as the peer's
            # filter, and the peer would send nothing.
            known[origin] = Version()
        else:
            # The copy is about to expire, or has expired. A response without the filter is enough to confirm it.
            known[origin] = peer.replica.version
        return _request_newer_filters(peer.member, known)

    def _versions_with_gaps(self, max_count: int | None) -> dict[Origin, Version]:
        origins = islice(self.directory.origins_with_gaps(), max_count)
        return {origin: self.directory.peers[origin].replica.version for origin in origins}

    # -- the responses --

    def handle_response(self, member: Member, kind: str, response: bytes, now: float) -> Iterator[None]:
        """Process the response to a `DirectoryRequest`. An invalid one counts as a failure.

        Thousands of filters take long to load, so the work is done in steps, and the caller must exhaust the iterator.
        It may pass other events to the protocol between two steps.

        A `_continue_…` method below sends a further request or finishes. A `_finish_…` method tells the schedule that
        the request has succeeded, and until then it counts as running.
        """
        try:
            if kind == COMPARE:
                self._continue_comparison(member, antientropy.decode_comparison(response), now)
                return
            uncompressed_bytes = yield from self._load_filters(response, now)

            # A peer has one request at most, so the schedule knows why we asked it for filters.
            reason = self.schedule.running.get(origin_of(member.name))
            if reason is SyncReason.JOIN:
                self._continue_join(member, uncompressed_bytes, now)
            elif reason is SyncReason.FETCH:
                self._finish_fetch(member, now)
            else:
                self._finish_comparison(member, differs=True, now=now)
            self._metrics.directory_syncs.labels("repaired").inc()
        except DirectoryError as error:
            log.info("peer's response about filters can't be used", peer=member.name, what=kind, reason=str(error))
            self.handle_failure(member, now)

    def handle_failure(self, member: Member, now: float) -> None:
        """Record that a `DirectoryRequest` got no usable response."""
        self._metrics.directory_syncs.labels("failed").inc()
        self.schedule.record_failure(origin_of(member.name), now)

    def _load_filters(self, response: bytes, now: float) -> Generator[None, None, int]:
        """Store the filters of a response, a few in each step. Returns the response's size before compression."""
        uncompressed_bytes = 0
        for count, snapshot in enumerate(antientropy.decode_filters(response), start=1):
            uncompressed_bytes += len(antientropy.encode_filter(snapshot))  # encoded only to measure it
            is_new = self.directory.load_filter(snapshot, now)
            if is_new and not self.directory.peers[snapshot.origin].replica.has_gap:
                self.schedule.cancel_fetch(snapshot.origin)
            if count % _FILTERS_PER_STEP == 0:
                yield
        return uncompressed_bytes

    def _continue_comparison(self, member: Member, their_vector: Vector | None, now: float) -> None:
        """Request the filters of which the member has newer versions. `their_vector` is None if it equals ours."""
        outdated: dict[Origin, Version] = {}
        for origin, their_version in (their_vector or {}).items():
            if origin == self.own.origin:
                self._announcer.overtake_epoch(their_version, now)
                continue
            peer = self.directory.peers.get(origin)
            if peer is None:
                continue

            if their_version > peer.replica.version:
                outdated[origin] = peer.replica.version
            elif peer.is_expired and origin in self.directory.present:
                # Say that we compare with B. Our copy of C's filter has expired and B's has not, so we were suspended
                # or have missed C's refresh. B has no newer version to send, so only C can confirm our copy.
                self.schedule.schedule_fetch(origin, self.directory.cluster_size, now)

        if outdated:
            self._effects.append(_request_newer_filters(member, outdated))
            return

        self._metrics.directory_syncs.labels("equal").inc()  # also if the member has only older versions
        self._finish_comparison(member, differs=their_vector is not None, now=now)

    def _finish_comparison(self, member: Member, differs: bool, now: float) -> None:
        self.schedule.record_success(origin_of(member.name), now, differs=differs)

    def _finish_fetch(self, owner: Member, now: float) -> None:
        """Confirm our copy of the owner's filter. Raises `DirectoryError` if it still has a gap."""
        origin = origin_of(owner.name)
        peer = self.directory.peers.get(origin)
        if peer is not None:  # otherwise it has left meanwhile
            if peer.replica.has_gap:
                raise DirectoryError("the peer did not send what is missing of its own filter")
            # An unchanged filter is not in the response, but the owner has still shown that our copy is valid.
            self.directory.confirm_filter(origin, now)
        self.schedule.record_success(origin, now)

    def _continue_join(self, member: Member, response_bytes: int, now: float) -> None:
        """Ask the same member for the filters that did not fit into its response, if that can help.

        Otherwise a new node would report ready without them, and then fetch them in thousands of small requests.
        Case: `test_a_new_node_requests_the_rest_of_a_full_response`.
        """
        if not antientropy.is_response_full(response_bytes):
            self._finish_join(member, now)
            return

        # A full response may close no gap, for example if its filters are outdated. To ask for the same ones again and
        # again would keep this node from getting ready.
        missing = self._versions_with_gaps(max_count=None)
        is_repetition = missing.keys() == self._last_requested_in_join
        if not missing or is_repetition:
            self._finish_join(member, now)
            return

        self._last_requested_in_join = set(missing)
        self._effects.append(_request_newer_filters(member, missing))

    def _finish_join(self, member: Member, now: float) -> None:
        """Count this node as synchronised, and fetch from their owners the filters that the member did not send."""
        self.schedule.record_success(origin_of(member.name), now, differs=True)
        for origin in self.directory.origins_with_gaps():
            self.schedule.schedule_fetch(origin, self.directory.cluster_size, now)


def _request_newer_filters(member: Member, known: Vector) -> DirectoryRequest:
    """Return a request for those filters in `known` of which the member has a newer version."""
    return DirectoryRequest(member, FILTERS, antientropy.encode_wanted(known, everything=False))
