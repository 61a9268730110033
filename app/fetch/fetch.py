"""Does what the plan of a request says, from the request to the last byte.

The plan chooses the sources. This module judges what they send: it refuses invalid responses, notices when a source is
slow or dead, and records that in the peers' health and in the pull's record.

A source counts as open only when the first bytes of its body have arrived. So a holder that sends none leads to another
source or a 404, unless a long wait has made the mirror send the headers already. If a source fails, the next one
continues at the exact same byte.
"""

import time
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from random import Random
from weakref import WeakKeyDictionary, WeakSet

import gevent
import structlog

from app.access.access import FORCE, PLACED
from app.content.store import ContentStore
from app.content.values import Descriptor
from app.deadline.deadlines import Attempt
from app.deadline.delivery import DeliveryChecks
from app.deadline.states import DeadlineState
from app.fetch import settings, steps
from app.fetch.order import Rank, rank_of
from app.fetch.plan import Plan
from app.fetch.rejections import Rejections
from app.fetch.resolver import Resolver, failure_of
from app.fetch.steps import Action, Candidate, EmptyResponses, PlanEvent, SourceFailure, WaitEnd
from app.herd.share import Share
from app.limited_dict import LimitedDict
from app.oci.key import Digest, Key
from app.oci.media_types import IMAGE_TYPES, MANIFEST_TYPES
from app.peers.client import Peers
from app.peers.connection import PeerStream
from app.peers.errors import Declined, NoConnection, PeerError
from app.peers.health import PROOF_BYTES
from app.peers.http_message import ResponseHead
from app.peers.liveness import MAX_MISSES
from app.peers.probe import Hit, ProbeFailure, check_announced, range_header, read_answer, request_of
from app.peers.tags import node_name, zone
from app.pulls.record import FallbackReason, LostPeer, Part
from app.source import SMALL_BYTES, VERIFIED_BYTES, Kind, Query, Span
from app.telemetry.metrics import Metrics
from app.upstream.registries import Registries
from gossip.membership import Member

log = structlog.get_logger()

#: Empty responses are counted for this many digests and offsets: far more than all running pulls have.
_MAX_COUNTED = 4096

#: Moves the bytes that have arrived from a peer to a buffer or pipe. Returns their number, or None if there are none.
Take = Callable[[PeerStream], int | None]


@dataclass(frozen=True, kw_only=True)
class FetchServices:
    """What all requests of a node share."""

    resolver: Resolver
    peers: Peers
    store: ContentStore
    registries: Registries
    delivery: DeliveryChecks
    rejections: Rejections
    metrics: Metrics
    rng: Random
    empties: LimitedDict[tuple[object, int], EmptyResponses] = field(default_factory=lambda: LimitedDict(_MAX_COUNTED))
    #: The parts for which the mirror has looked for a source. A part that was only requeued is not among them.
    searched: WeakSet[Part] = field(default_factory=WeakSet)
    #: The parts whose body has ended early, and why. containerd's next request for one goes to the registry at once.
    pending_fallbacks: WeakKeyDictionary[Part, FallbackReason] = field(default_factory=WeakKeyDictionary)

    def record_arrival(self, digest: Digest) -> None:
        """Call this for each blob that the store gets. It resets its count of empty responses for later pulls."""
        self.empties.pop((digest, 0), None)


@dataclass(eq=False, slots=True)
class _Transfer:
    """An open body. It counts as slow unless `missing` more bytes arrive within `allowed_s` of waiting for the peer."""

    source: Candidate
    stream: PeerStream
    zones: set[str]  # of both nodes; empty if the bytes are not those of a pull
    allowed_s: float = 0.0
    silent_s: float = 0.0  # for how long this node has waited since the last byte
    missing: int = 0

    def renew(self) -> None:
        """Start the next interval. A parent can't send faster than it receives, so any byte counts as its progress."""
        minimum = 1 if self.source.parent else settings.MIN_PROGRESS_BYTES
        self.allowed_s = self.source.max_pause_s
        self.missing = min(minimum, self.stream.left)


class Fetch:
    """One request, and the `FetchContext` of its plan. Call `advance` and `select`, `move` all bytes, and `close`.

    `attempt` is None if the request belongs to no pull. `share` is None if the content can't come from a parent.
    """

    def __init__(
        self, services: FetchServices, query: Query, attempt: Attempt | None, part: Part, share: Share | None
    ) -> None:
        self.services = services
        self.query = query
        self.part = part
        self._attempt = attempt
        self._share = share
        self._health = services.peers.health
        self._pull = pull = None if attempt is None else attempt.pull
        #: Known as soon as a peer has the content. `age_s`: how long ago the registry confirmed the tag.
        self.descriptor: Descriptor | None = None
        self.age_s: float | None = None
        self.is_manifest = query.kind is Kind.MANIFEST
        #: Set while content is verified before it is sent. Each new source then begins at the first byte, so that it is
        #: clear which peer sent wrong bytes. `move` does not count these bytes as sent to the client.
        self.restarts = False
        self.has_head = False
        self.span: Span | None = None
        self.offset = self._reached = query.start or 0
        self.bytes_by_peer: Counter[str] = Counter()
        self.peer = ""  # the peer that was found or opened last
        self.waited_s = 0.0  # the time spent waiting for bytes of bodies
        self._transfer: _Transfer | None = None
        self._searching_at: float | None = time.monotonic()
        self._logged_ends: set[str] = set()
        digest = query.key.reference
        ingest = services.store.ingest(digest) if isinstance(digest, Digest) and not self.is_manifest else None
        size = part.size if pull and pull.manifest and not self.is_manifest else 0
        # A peer's body must have the size that the manifest gives. containerd does not enforce that size while it
        # downloads, so it would write a longer body until the disk is full.
        self._expected = (ingest and ingest.total) or size
        is_lookup = not (query.is_download or query.client.is_containerd)
        request = steps.ContentRequest(
            size=size,
            is_manifest=self.is_manifest,
            is_layer=part.is_layer and size > 0,
            is_lookup=is_lookup,
            may_share=share is not None and query.is_download,
            in_cell=share is not None and share.is_in_cell,
            zone=services.resolver.zone,
        )
        excluded = self._health.excluded(digest) if isinstance(digest, Digest) else ()
        self.plan = Plan(request, self, self._health, services.rng, excluded)

    # -- the loop --

    def advance(self) -> bool:
        """Do the plan's actions until a body is open, and return True.

        Return False if the client must get a response first: the headers alone, an empty response, or a 404.

        Without a `span`, also return True as soon as the content is found.
        """
        if isinstance(self.plan.action, steps.SendHead) and self.has_head:
            self._tell(steps.Done())
        while True:
            action = self.plan.action
            if isinstance(action, steps.Copy | steps.SendHead | steps.SendEmpty | steps.Leave):
                return isinstance(action, steps.Copy)
            if isinstance(action, steps.Open) and self.span is None and self.descriptor is not None:
                self.peer = action.source.name
                return True
            if (event := self._do(action)) is not None:
                self._tell(event)

    def _do(self, action: Action) -> PlanEvent | None:
        share = self._share
        match action:
            case steps.Search():
                return self._search(action)
            case steps.Open():
                return self._open(action)
            case steps.Ask(long_poll_s, avoid, holder, failed) if share is not None:
                self._record_resolution("miss")
                return steps.Advised(
                    share.ask(self.offset, long_poll_s, avoid, failed, holder, self.total if holder else 0)
                )
            case steps.ChangeRoot(lost) if share is not None:
                root = Candidate(lost)
                is_replaced = share.replace_root(lost) != lost
                if is_replaced and self._is_news(root):
                    self.part.record_failover(LostPeer(self._node_of(root) or lost, self.now, "replaced"))
                gevent.sleep(settings.MIN_REFUSAL_DELAY_S)
            case steps.LeaveCell() if share is not None:
                share.leave_cell()
            case steps.Pause(seconds):
                gevent.sleep(seconds)
        return steps.Done()

    def _search(self, action: steps.Search) -> steps.Searched:
        self.services.searched.add(self.part)
        among = self._share.cell if action.in_cell and self._share is not None else None
        searched, hit = self.services.resolver.search(self.query, action.known, self._last_holder(), among)
        if hit is not None and self.descriptor is None:
            self._accept_hit(hit)
        return searched

    def _last_holder(self) -> Member | None:
        """Return the holder that has just sent a complete body for the same pull, if any."""
        attempt = self._attempt
        if attempt is not None and self.now < attempt.holder_at + settings.HOLDER_TIMEOUT_S:
            return attempt.holder
        return None

    def _tell(self, event: PlanEvent) -> None:
        """Pass an event to the plan, and record what it has decided."""
        self.plan.step(event)
        if self._transfer is not None and self.plan.rounds.source is None:
            problem = f"sends too slowly, {self._transfer.stream.left} bytes are missing"
            self._lose(self._transfer.source, PeerError("stalled", self.peer, problem))
        self._log_ended_waits()
        self._record(self.plan.action)

    def _log_ended_waits(self) -> None:
        """Log which rules have ended a wait for a parent in the plan's latest step.

        A request that has a busy or slow holder may begin and end a wait several times a second. So it logs each rule
        only once, and again if it then falls back to the registry.
        """
        action = self.plan.action
        fell_back = isinstance(action, steps.Leave) and action.end is not WaitEnd.CANCELLED
        for reason in self.plan.ended_waits:
            if fell_back or reason not in self._logged_ends:
                self._logged_ends.add(reason)
                digest = str(self.query.key.reference)
                log.info("stopped waiting for a shared download", digest=digest, reason=reason, fell_back=fell_back)

    def _record(self, action: Action) -> None:
        if not isinstance(action, steps.Leave):
            return
        self._record_resolution("miss")
        if (share := self._share) is None:
            return
        share.end_wait(action.end)
        if action.end is WaitEnd.CANCELLED:
            share.cancel()
        elif action.end is WaitEnd.UPSTREAM:
            share.use_registry()
        elif action.end is WaitEnd.GIVEN_UP:
            share.take_over()

    def close(self) -> None:
        """End the open body and the wait, without blaming anybody. Idempotent."""
        self._close_transfer()
        if self._share is not None:
            self._share.end_wait(None)

    # -- opening a source --

    def _open(self, action: steps.Open) -> PlanEvent | None:
        """Request the content. Return None if only its descriptor was needed, and is known now."""
        source = action.source
        began = time.monotonic()
        try:
            member = source.member or self._find_parent(source.name, began)
            path, headers = self._path_and_headers(action)
            connect_s = action.limit_s if action.is_awaited else None
            if self.span is None and not (self.is_manifest or self.query.is_download):
                self._accept(source, member, self.services.peers.head(member, path, headers, action.limit_s, connect_s))
                return None
            self.peer = source.name
            self._health.begin_transfer(source.name)
            try:
                stream = self.services.peers.get(member, path, headers, action.limit_s, connect_s)
            except BaseException:
                self._health.end_transfer(source.name)
                raise
            zones = {self.services.resolver.zone, zone(member)} if self.query.is_download else set()
            self._transfer = _Transfer(source, stream, zones)
            self._begin(self._transfer, action.limit_s)
        except PeerError as error:
            return self._fail_source(source, error)
        return steps.Opened()

    def _find_parent(self, name: str, asked_at: float) -> Member:
        if self._share is None or (member := self._share.member(name)) is None:
            self._health.record_no_response(name, asked_at, is_connected=False)
            raise NoConnection("refused", name, "is no live member")
        return member

    def _path_and_headers(self, action: steps.Open) -> tuple[str, dict[str, str]]:
        path, headers = request_of(self.query)
        if self.span is not None and self.descriptor is not None:
            headers |= range_header(self.offset, self.span.stop, self.descriptor.size)
        elif self.offset:
            headers["Range"] = f"bytes={self.offset}-"
        if action.source.parent:
            headers[PLACED] = "1"
        if action.is_forced:
            headers[FORCE] = "1"
        return path, headers

    def _begin(self, transfer: _Transfer, limit_s: float) -> None:
        """Check the head of a response, and wait for its first bytes. Raises `PeerError`."""
        source = transfer.source
        stream = transfer.stream
        descriptor = self._accept(source, stream.member, stream.head)
        stop = descriptor.size if self.span is None else self.span.stop
        check_announced(source.name, descriptor, self.offset, stop, stream.head)
        transfer.renew()
        transfer.allowed_s = max(transfer.allowed_s, limit_s)
        if not stream.early and stream.left:
            buffer = memoryview(bytearray(PROOF_BYTES))
            if (count := self._take(transfer, lambda each: each.read_into(buffer))) is None:
                raise PeerError("stalled", source.name, "sent a head, but no body")
            stream.early = bytes(buffer[:count])
        transfer.renew()
        if self._share is None:
            return
        if source.parent is not None:
            self._share.record_parent(source.parent, self.offset)
            return
        self._share.end_wait(None)
        # If the holder is sending other bodies too, report this download, so that this node can become a parent.
        # Otherwise the coordinator would not know of the download, and all nodes would queue at the holder. Bodies to
        # this node count too, although nobody may need the reports: the first receiver alone makes a holder busy, which
        # then refuses all others. Case: `test_children_of_a_holder`.
        # A gate always reports, since its cell waits for it.
        if self._share.is_gate or (self._health.load(source.name) and descriptor.size > SMALL_BYTES):
            self._share.report_copy(source.name)

    def _accept(self, source: Candidate, member: Member, head: ResponseHead) -> Descriptor:
        """Return the descriptor that the response must match. Raises `PeerError`.

        For a manifest, each source is checked against its own size and media type. If those of the first source counted
        for all, one lying peer would make the honest ones look wrong.
        """
        if self.descriptor is not None and not self.is_manifest:
            return self.descriptor
        if self.descriptor is None and source.parent is None:
            answer = self.services.resolver.judge(self.query, member, head, self.offset)
        else:
            answer = read_answer(self.query.key, head, self.offset)
        if isinstance(answer, ProbeFailure):
            raise PeerError("protocol", source.name, answer.detail)
        if not isinstance(answer, Hit):
            raise Declined(source.name, head.status, "refused the request")
        size, media_type = answer.descriptor.size, answer.descriptor.media_type
        is_manifest = self.is_manifest or media_type in MANIFEST_TYPES
        if is_manifest and (media_type not in IMAGE_TYPES or size > VERIFIED_BYTES):
            problem = f"offers {size} bytes of the type {media_type!r}, not an OCI or schema 2 manifest up to 4 MiB"
            raise PeerError("protocol", source.name, problem)
        return self._accept_hit(answer)

    def _accept_hit(self, hit: Hit) -> Descriptor:
        descriptor = hit.descriptor
        if self.descriptor is None:
            self._record_resolution("hit")
            self.is_manifest |= descriptor.media_type in MANIFEST_TYPES
            if not isinstance(self.query.key.reference, Digest):  # the tag may move, so ask for the digest from now on
                self.age_s = hit.age_s
                self.query = replace(self.query, key=replace(self.query.key, reference=descriptor.digest))
        self.descriptor = replace(descriptor, size=self._expected) if self._expected else descriptor
        if self.is_manifest and self.span is not None:
            self.span = Span(0, self.descriptor.size)
        return self.descriptor

    def _record_resolution(self, outcome: str) -> None:
        if self._searching_at is not None:
            self.services.metrics.resolve_duration.labels(outcome).observe(time.monotonic() - self._searching_at)
            self._searching_at = None

    # -- the bytes --

    @property
    def left(self) -> int:
        """The number of bytes that still have to be downloaded."""
        assert self.span is not None
        return self.span.stop - self.offset

    @property
    def is_shared(self) -> bool:
        """Whether the bytes come from a parent."""
        return self.plan.rounds.source is not None and self.plan.rounds.source.parent is not None

    def select(self, span: Span) -> None:
        """Choose the range to download. If the open body has another range, it is closed and requested again."""
        transfer = self._transfer
        self.span = span
        fits = transfer is not None and span == Span(self.offset, self.offset + transfer.stream.length)
        self.offset = self._reached = span.start
        if not fits and isinstance(self.plan.action, steps.Copy):
            self._close_transfer()
            self._tell(steps.RangeChanged())

    def stripe(self, span: Span, holders: Sequence[Member]) -> "Fetch":
        """Return a request for some bytes of the same body, which asks these holders in their order."""
        other = Fetch(self.services, self.query, self._attempt, self.part, None)
        other.descriptor = self.descriptor
        other.bytes_by_peer = self.bytes_by_peer
        other._searching_at = None
        other.has_head = True
        other.select(span)
        other._tell(steps.Searched(holders))
        return other

    def move(self, take: Take) -> int | None:
        """Let `take` move bytes, and return how many.

        Return 0 if the source is slow, fails or is new: call again then. Return None if `advance` returns False.

        Bytes that it has moved are never requested again, unless the request `restarts`.
        """
        if self._transfer is None or not isinstance(self.plan.action, steps.Copy):
            return 0 if self.advance() else None
        transfer = self._transfer
        # If the coordinator has told this node to leave its parent, treat the parent as slow, so that the plan looks
        # for another source. Otherwise all nodes below a slow node would get only that node's speed.
        # Case: `test_a_slow_child`.
        must_leave = self._share is not None and self.is_shared and self._share.must_leave(transfer.source.name)
        try:
            count = None if must_leave else self._take(transfer, take)
        except PeerError as error:
            self.reject(error)
            return 0
        if count is None:
            transfer.renew()
            self._tell(steps.Slow(self._take_new_bytes()))
            return 0
        self.offset += count
        if not self.restarts:
            self.count(count)
        return count

    def _take(self, transfer: _Transfer, take: Take) -> int | None:
        """Call `take` until it has moved something, and return how much; None if the body is slow. Raises `PeerError`.

        This measures progress itself, because a socket's timeout would never end a body that arrives in a trickle.
        """
        stream = transfer.stream
        name = transfer.source.name
        received = stream.received
        waited_s = 0.0
        while (count := take(stream)) is None and transfer.allowed_s > 0:
            self._check_machine(transfer)
            began = time.monotonic()
            stream.wait_readable(min(transfer.allowed_s, settings.SILENCE_TIMEOUT_S / 2))
            passed_s = time.monotonic() - began
            waited_s += passed_s
            transfer.allowed_s -= passed_s
            transfer.silent_s += passed_s
        if waited_s:
            self.waited_s += waited_s
            self.part.record_wait(node_name(stream.member), waited_s)
        if count is None:
            # Record the timeout as a failure of the peer, unless the peer is a parent that has sent bytes already. Such
            # a parent may only be waiting for its own source, and a healthy peer would be blamed.
            if not (transfer.source.parent and stream.received):
                self._health.record_failure(name, 0.0 if self._health.is_delivering(name) else waited_s)
            return None
        if stream.received // PROOF_BYTES > received // PROOF_BYTES:
            self._health.record_delivery(name)
        transfer.silent_s = 0.0
        transfer.missing -= count
        if transfer.missing <= 0:
            transfer.renew()
        return count

    def _check_machine(self, transfer: _Transfer) -> None:
        """Raise `NoConnection` if a silent source's machine is gone, and the registry can send the rest.

        In an outage, the body stays open, since the machine may come back. Dropping it would fail the pull.
        Case: `test_the_only_holder_fails_in_an_outage`.
        """
        if transfer.silent_s < settings.SILENCE_TIMEOUT_S:
            return
        member = transfer.stream.member
        misses = self.services.peers.liveness.poll_misses(member)
        # Keep the source unless a test connection to it has failed (a miss), and the registry is known to work. Ask
        # about the registry from the first miss on, so that the answer is ready when `MAX_MISSES` is reached.
        if not (misses and self.check_registry()):
            return
        if misses >= MAX_MISSES and not self._health.is_delivering(member.name):
            self._health.record_death(member.name)
            raise NoConnection("timeout", member.name, "is silent, and its machine accepts no connection")

    def count(self, count: int) -> None:
        """Record that the client gets this many bytes from the open body."""
        assert self._transfer is not None
        self.bytes_by_peer[self.peer] += count
        self.part.record_relay(node_name(self._transfer.stream.member), count)
        if "" in self._transfer.zones:
            self.services.metrics.unknown_zone_bytes.inc(count)
        elif len(self._transfer.zones) > 1:
            self.services.metrics.cross_zone_bytes.inc(count)

    def _take_new_bytes(self) -> int:
        """Return how many new bytes have arrived since the last call."""
        gained = max(0, self.offset - self._reached)
        self._reached = max(self.offset, self._reached)
        return gained

    # -- failures --

    def reject(self, error: PeerError) -> None:
        """Give up the open body."""
        assert self._transfer is not None
        self._tell(self._fail_source(self._transfer.source, error))

    def blame(self, names: Collection[str]) -> None:
        """Record that one of these peers has sent wrong bytes."""
        assert self.descriptor is not None
        self.services.metrics.verification_failures.labels("peer").inc()
        for name in names:
            self._health.record_wrong_bytes(name, self.descriptor.digest)
        self.services.rejections.request(self.descriptor.digest, names)

    def _fail_source(self, source: Candidate, error: PeerError) -> steps.Failed:
        """Record the error in the health table, close the body, and return the event for the plan."""
        failure = failure_of(error)
        transfer = self._transfer
        has_head = transfer is not None and not isinstance(error, Declined) and error.reason != "changed"
        if error.reason == "corrupt":
            self.blame([source.name])
        elif has_head and failure is SourceFailure.CLOSED and source.parent is None:
            self._health.record_truncation(
                source.name
            )  # a parent is not blamed, since its own download may be cancelled
        elif transfer is not None and failure is SourceFailure.WRONG:
            self._health.record_failure(source.name)
        event = steps.Failed(failure, has_head, self._take_new_bytes())
        is_refusal = failure in (SourceFailure.ABSENT, SourceFailure.BUSY)
        if not is_refusal and (has_head or self._is_news(source)):
            self._lose(source, error)
        self._close_transfer()
        return event

    def _node_of(self, source: Candidate) -> str | None:
        """Return the name of the source's node, or None if the gossip does not know it."""
        if (member := source.member) is None:
            members = self.services.resolver.directory.membership.members()
            member = next((each for each in members if each.name == source.name), None)
        return None if member is None else node_name(member)

    def _is_news(self, source: Candidate) -> bool:
        """Return whether the source is a known node that the part's record does not list as lost."""
        return self._node_of(source) not in (None, *(each.node for each in self.part.losses))

    def _lose(self, source: Candidate, error: PeerError) -> None:
        """Close the open body, if any, and record the failover."""
        transfer = self._transfer
        offset = self.offset
        node = self._node_of(source)
        # Don't record or log a failover if a parent only pauses after it has sent a useful number of bytes. That
        # happens often on a slow uplink, and would cause a warning each time.
        is_pause = source.parent is not None and error.reason == "stalled"
        is_normal = is_pause and transfer is not None and transfer.stream.received >= settings.MIN_USEFUL_BYTES
        self._close_transfer()
        if self.restarts:
            self.offset = 0
        if not is_normal:
            self.part.record_failover(LostPeer(node or source.name, self.now, error.reason))
            self.services.metrics.relay_failovers.labels(error.reason).inc()
            where = {"peer": source.name, "digest": str(self.query.key.reference), "offset": offset}
            log.warning("peer failed, trying the next", **where, reason=error.reason, error=str(error))

    def _close_transfer(self) -> None:
        transfer, self._transfer = self._transfer, None
        if transfer is None:
            return
        transfer.stream.close()
        self._health.end_transfer(transfer.source.name)
        is_complete = transfer.stream.head.status < 300 and not transfer.stream.left
        if self._attempt is not None and transfer.source.parent is None and is_complete:
            self._attempt.holder, self._attempt.holder_at = transfer.stream.member, self.now

    # -- the `FetchContext` --

    @property
    def now(self) -> float:
        return time.monotonic()

    @property
    def total(self) -> int:
        return self._expected if self.descriptor is None else self.descriptor.size

    def track_empty(self) -> EmptyResponses:
        offset = 0 if self.restarts else self.offset
        position = (self.query.key.reference, offset)
        empties = self.services.empties
        empty = empties.get(position, EmptyResponses())
        empties[position] = empty
        return empty

    def check_client(self) -> bool:
        return not self.query.client.has_left()

    @property
    def needs_slot(self) -> bool:
        """Whether other content can't arrive until a request such as this one frees its download slot.

        That includes a pull that has received nothing for minutes. All its slots may be waiting for layers that the
        root downloads last, while it could copy others right now. Case: `test_all_slots_wait_for_minutes`.
        """
        is_starved = self.idle_s > settings.IDLE_PULL_TIMEOUT_S - settings.SLOT_TIMEOUT_S
        if not self.query.client.shares_slots or self._share is None:
            return False
        return is_starved or self._share.needs_slot

    @property
    def may_need_slot(self) -> bool:
        if not self.query.client.shares_slots or self._share is None:
            return False
        return self.needs_slot or self._share.may_need_slot

    def rank_layer(self) -> Rank:
        if not self.query.client.shares_slots or self._share is None or self._pull is None:
            return Rank.DUE
        ingests = set(self.services.store.ingests())
        return rank_of(self.part, self._pull, self._share.other_pulls, ingests, self.services.searched, self.now)

    @property
    def idle_s(self) -> float:
        return 0.0 if self._pull is None else self._pull.silent_s

    def check_registry(self) -> bool:
        resolved_at = -inf if self._pull is None else self._pull.registry_resolved_at
        return self.services.delivery.check_delivery(self._key, resolved_at)

    @property
    def registry_has_failed(self) -> bool:
        is_waived = self._attempt is not None and self._attempt.deadline.state is DeadlineState.WAIVED
        return is_waived or self.services.registries.is_down(self._key)

    @property
    def _key(self) -> Key:
        """The content with which the registry is checked. The deadline uses the same, so one check serves both."""
        return self.query.key if self._pull is None else self._pull.key
