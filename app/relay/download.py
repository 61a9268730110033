"""Download content from its holders: if one fails, the next one continues at the exact same byte.

Holders are asked in this order: the winner of the search, the search's other candidates, the results of another search,
and last the holders that closed the connection early. Those may work again, since a restarted mirror is back within
half a second. Holders at their upload limit are asked again and again: waiting for a free slot is often faster than the
registry.

A holder that is slow, but delivers, is given up only for another holder. If that one fails, the slow one is asked
again in a last round. If the query is patient, so are silent ones, with longer time limits. Whether the registry would
be faster is for the deadline to decide (`app/pulls`).

A holder is used only after the first bytes of its body have arrived. If it fails before it has sent `LEAST_BYTES`, it
is not asked for this digest again for some time. Otherwise containerd, which repeats its request when a body ends
early, could get the same holder each time, and its pull would fail. If no other holder is left, containerd gets a 404,
and asks the next host.
"""

import hashlib
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace
from itertools import chain
from math import inf
from random import Random

import gevent
import structlog

from app.access.access import INSIST
from app.content.values import Descriptor
from app.content.walk import media_type_of
from app.oci.media_types import IMAGE_TYPES
from app.peers.client import Peers
from app.peers.connection import PeerStream
from app.peers.errors import Declined, PeerError, Reason
from app.peers.http_message import ResponseHead
from app.peers.tags import node_name, zone
from app.relay.rechecks import Rechecks
from app.resolver.health import PROOF_BYTES, PeerHealth
from app.resolver.probe import check_announced, media_type_in, path_of, range_header
from app.resolver.resolver import Failover, Finder, Holders, ParentTerms, Pending
from app.source import PATIENCE, VERIFIED_BYTES, Interrupted, Query, SourceGone, Span
from app.telemetry.metrics import Metrics
from gossip.membership import Member

log = structlog.get_logger()

#: Maximum number of holders that a download asks. After so many failures, the registry is the better choice.
MAX_ASKED = 16
#: A holder that fails before it has sent this many bytes is not asked for the same digest again for some time.
LEAST_BYTES = 1024 * 1024
#: Maximum random pause between two rounds of requests to busy holders: at first, and after several rounds.
_BUSY_PAUSE_S = 0.1
_BUSY_PAUSE_CAP_S = 1.0
#: Maximum size of the first piece of a body, which must arrive before the holder is used.
_BEGINNING_BYTES = 16 * 1024
#: Number of bytes to hash at a time. This blocks the hub for 60 us; switching to a thread would cost more CPU time.
HASHED_BYTES = 128 * 1024

#: Moves the bytes that have arrived from a peer to a buffer or pipe. Returns their number, or None if there are none.
Take = Callable[[PeerStream], int | None]


class StillArriving(Exception):
    """The holder needs too long for `Download.verified`. No byte is lost: go on with `hashed_pieces`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Downloader:
    """The parts and time limits that all downloads share. Without limits, a silent holder delayed a pull by 170 s."""

    finder: Finder
    candidates: Callable[[Query], Collection[Member]]  # see `Resolver.candidates`
    peers: Peers
    health: PeerHealth
    rechecks: Rechecks
    metrics: Metrics
    rng: Random
    zone: Callable[[], str] = str  # returns this node's zone
    #: Time limit for the response head, including the connection.
    first_byte_s: float = 2.0
    #: Maximum seconds to search for the next holder. The client gets no bytes during this time.
    search_s: float = 10.0
    #: A holder is slow or silent if it sends fewer bytes than this in `progress_s` seconds, unless the body ends.
    progress_bytes: int = 256 * 1024
    progress_s: float = 2.0  # counts only the time in which this node waits for the holder
    #: Assumed speed of the registry. If no holder has a free upload slot, this node waits for one as long as the
    #: registry would need. The speed is low, since new nodes often start together and share the connection to it.
    registry_bytes_per_s: int = 10_000_000


@dataclass(eq=False)
class Download:
    """Downloads the bytes of `span` in order, each once. Call `begin` or `verified` first, and `close` at the end.

    Only the time that is spent waiting for a holder is limited. A socket's timeout would not end a body that arrives
    very slowly. A limit for the whole download would blame the holder for a slow client.
    """

    network: Downloader
    query: Query  # asks for the digest of `holders.descriptor`
    holders: Holders
    span: Span
    bytes_by_peer: Counter[str]  # counts the bytes from each peer
    waited_s: float = 0.0  # seconds spent waiting for the holders

    def __post_init__(self) -> None:
        self.descriptor = self.holders.descriptor
        #: Position of the next byte in the content.
        self.offset = self.span.start
        self._health = self.network.health
        self._opened: PeerStream | None = None
        self._parent: ParentTerms | None = None  # None if the holder has the complete content
        #: Counts the failures of parents. At two, the coordinator must not name the parent again.
        self._strikes: Counter[str] = Counter()
        self._line = self._candidates(self.holders)
        self._asked: set[str] = set()
        self._worth_asking_again: list[Member] = []
        self._too_slow: dict[str, Member] = {}
        self._is_last_round = False
        self._busy: list[Member] = []
        self._insists = False  # whether busy holders must serve this node although no coordinator has sent it
        self._error: PeerError | None = None
        self._member = self.holders.winner
        self._crosses_zones = False
        self._stream: PeerStream | None = None
        self._allowed_wait_s = 0.0
        self._missing = 0
        self._grown_at_s = 0.0  # `waited_s` when the stream began, or last grew by `PROOF_BYTES`

    @property
    def peer(self) -> str:
        """The name of the holder that was asked last."""
        return self._member.name

    @property
    def is_shared(self) -> bool:
        """Whether the bytes come from a parent in a shared download."""
        return self._parent is not None

    @property
    def left(self) -> int:
        """The number of bytes that still have to be downloaded."""
        return self.span.stop - self.offset

    def begin(self) -> None:
        """Open the first stream. Raises `SourceGone` if no holder sends the content."""
        if self._next() is None:
            raise SourceGone(f"no holder sends {self.descriptor.digest}")

    def verified(self, *, keep: bool, within_s: float = inf) -> bytearray:
        """After `begin`, download all content and check its digest before anyone gets it. Raises `SourceGone`.

        Each holder starts at the first byte, so that it is clear who sent wrong bytes. Without `keep`, this only finds
        a holder with the right bytes: the result is empty, and the next stream comes from the same holder.
        With `keep`, raises `StillArriving` if that takes more than `within_s`.
        """
        ends = time.monotonic() + within_s
        while (stream := self._stream or self._next()) is not None:
            try:
                content = self._checked(stream, ends, keep=keep)
            except PeerError as error:
                self._failed(error)
                continue
            self.close()
            if keep:
                self._count(self.descriptor.size)
            else:
                self._line = chain((self._member,), self._line)
            return content
        raise SourceGone(f"no holder sends {self.descriptor.digest} with the right bytes")

    def _checked(self, stream: PeerStream, ends: float, *, keep: bool) -> bytearray:
        digest, size = self.descriptor.digest, self.descriptor.size
        content, buffer = bytearray(), memoryview(bytearray(min(size, HASHED_BYTES)))
        state = hashlib.new(digest.algorithm)

        def take(_: PeerStream) -> int | None:
            if keep and time.monotonic() > ends:
                stream.early = bytes(content) + stream.early
                raise StillArriving
            return stream.read_into(buffer)

        while stream.early or stream.left:
            count = self._take_from(stream, take)
            state.update(buffer[:count])
            if keep:
                content += buffer[:count]
            if stream.left:
                gevent.sleep(0)  # let others run: a fast peer never makes this greenlet wait
        self.network.metrics.verified_bytes.labels("peer").inc(size)
        if state.hexdigest() != digest.hex:
            self.network.metrics.verification_failures.labels("peer").inc()
            raise PeerError("corrupt", self.peer, "sent bytes that don't match the digest")
        return content

    def move(self, take: Take) -> int:
        """Let `take` move bytes from the holder, and return how many; 0 when the holder changes.

        Bytes that it has moved are never requested again. Raises `Interrupted` if no holder is left.
        """
        if self._stream is None:
            if self._next() is None:
                raise self._interrupted(f"no holder is left at byte {self.offset}: {self._error}")
            return 0
        try:
            count = self._take_from(self._stream, take)
        except PeerError as error:
            self._failed(error)
            return 0
        self.offset += count
        self._count(count)
        return count

    def _count(self, count: int) -> None:
        """Record that the client gets this many bytes from the present holder."""
        self.bytes_by_peer[self.peer] += count
        senders, node = self.query.trace.senders, node_name(self._member)
        senders[node] = senders.pop(node, 0) + count
        if self._crosses_zones:
            self.network.metrics.cross_zone_bytes.inc(count)

    def pieces(self, piece_bytes: int) -> Iterator[bytes]:
        """Yield the remaining bytes, in pieces that are never empty. Raises like `move`."""
        view = memoryview(bytearray(min(piece_bytes, self.left)))
        while self.left:
            if count := self.move(lambda stream: stream.read_into(view)):
                yield bytes(view[:count])

    def hashed_pieces(self) -> Iterator[bytes]:
        """Yield the whole content, but the last piece only if the digest is right. Raises like `move`."""
        digest, metrics = self.descriptor.digest, self.network.metrics
        state, held = hashlib.new(digest.algorithm), b""
        for piece in self.pieces(HASHED_BYTES):
            state.update(piece)
            metrics.verified_bytes.labels("peer").inc(len(piece))
            if self.left:
                yield piece
            else:
                held = piece
        if state.hexdigest() != digest.hex:
            metrics.verification_failures.labels("peer").inc()
            self._blame_for_wrong_bytes(self.bytes_by_peer)
            raise self._interrupted("the peers sent wrong bytes")
        if held:
            yield held

    def close(self) -> None:
        """End the open stream, without blaming its holder. Idempotent."""
        if self._stream is not None:
            self._stream.close()
            self._stream = None
            self._health.ended(self.peer)

    def _take_from(self, stream: PeerStream, take: Take) -> int:
        """Call `take` until it has moved something, and return how much. Raises `PeerError`."""
        received = stream.received
        while (count := take(stream)) is None:
            if self._allowed_wait_s <= 0:
                if not self._stays():
                    raise PeerError("stalled", self.peer, f"sends too slowly, {stream.left} bytes are missing")
                self._limit_wait(stream)
            began = time.monotonic()
            stream.wait_readable(self._allowed_wait_s)
            waited_s = time.monotonic() - began
            self.waited_s += waited_s
            self._allowed_wait_s -= waited_s
            waits, node = self.query.trace.waited_s, node_name(self._member)
            waits[node] = waits.get(node, 0.0) + waited_s
        if stream.received // PROOF_BYTES > received // PROOF_BYTES:
            self._health.delivered(self.peer)
            self._grown_at_s = self.waited_s
        self._missing -= count
        if self._missing <= 0:
            self._limit_wait(stream)
        return count

    def _stays(self) -> bool:
        """Return whether to go on with a holder that has missed its time limit."""
        pause_s = self.waited_s - self._grown_at_s
        if self.is_shared or not self._delivers(self._member) or pause_s >= PATIENCE * self.network.progress_s:
            return False
        has_others = self._busy or any(each.name not in self._asked for each in self.network.candidates(self.query))
        return self._is_last_round or not has_others

    def _delivers(self, member: Member) -> bool:
        return self.query.waits_for_slow_peers and self._health.is_delivering(member.name)

    @property
    def _patience(self) -> int:
        """The factor for the time limits."""
        return PATIENCE if self._is_last_round and self.query.is_patient else 1

    def _limit_wait(self, stream: PeerStream) -> None:
        if self._parent is None:
            self._allowed_wait_s = self._patience * self.network.progress_s
            self._missing = min(self.network.progress_bytes, stream.left)
        else:
            self._allowed_wait_s, self._missing = self._parent.longest_pause_s, min(1, stream.left)

    def _interrupted(self, problem: str) -> Interrupted:
        self.network.metrics.relay_interrupted.inc()
        digest, peers = str(self.descriptor.digest), dict(self.bytes_by_peer)
        log.warning("body ends early", problem=problem, digest=digest, bytes_by_peer=peers, size=self.span.length)
        return Interrupted(f"{digest}: {problem}")

    @property
    def _has_last_resort(self) -> bool:
        return self.query.is_patient or bool(self._too_slow)

    def _next(self) -> PeerStream | None:
        """Ask the next holders for the remaining bytes. Return the first stream with exactly these bytes, or None."""
        began = time.monotonic()
        for member in self._line:
            give_up = began + self.network.search_s * (PATIENCE if self._has_last_resort else 1)
            # Busy holders must be asked even after a long wait for a parent. `_wait_for_busy` has its own time limit.
            if time.monotonic() > give_up and self._opened is None and not self._insists:
                break
            self._member = member
            try:
                return self._ask(member)
            except PeerError as error:
                self._failed(error)
        return None

    def _ask(self, member: Member) -> PeerStream:
        """Return a stream whose first bytes have arrived, since a response head does not show that a body follows."""
        own, other = self.network.zone(), zone(member)
        self._crosses_zones = bool(own and other) and own != other and self.query.is_download
        self._health.began(member.name)
        stream, self._opened = self._opened, None
        try:
            stream = self._stream = stream or self._get(member)
        except BaseException:
            self._health.ended(member.name)
            raise
        self._check_head(stream.head)
        self._grown_at_s = self.waited_s
        self._limit_wait(stream)
        if not stream.early and stream.left:
            buffer = memoryview(bytearray(_BEGINNING_BYTES))
            stream.early = bytes(buffer[: self._take_from(stream, lambda each: each.read_into(buffer))])
        return stream

    def _check_head(self, head: ResponseHead) -> None:
        """Raise `PeerError` unless the holder announces exactly the remaining bytes."""
        check_announced(self.peer, self.descriptor, self.offset, self.span.stop, head)

    def _get(self, member: Member) -> PeerStream:
        began = time.monotonic()
        path = path_of(self.query.kind, self.query.key)
        headers = range_header(self.offset, self.span.stop, self.descriptor.size)
        headers |= {INSIST: "1"} if self._insists else {}
        patience = PATIENCE if self._is_last_round and self._delivers(member) else self._patience
        stream = self.network.peers.get(member, path, headers, patience * self.network.first_byte_s, patience)
        self._health.answered(member.name, time.monotonic() - began)
        return stream

    def _failed(self, error: PeerError) -> None:
        """Handle a holder that did not send the rest: close its stream, and record the failure."""
        stream, self._error = self._stream, error
        self.close()
        if isinstance(error, Declined):
            if error.status == 503:
                self._busy.append(self._member)
                self.query.trace.was_busy = True
                return
        elif error.reason == "corrupt":
            self._blame_for_wrong_bytes([self.peer])
        elif not self.is_shared:  # don't blame a parent: its own download may have been cancelled
            self._blame(error.reason, stream)
        if self.is_shared:
            # A parent that has delivered may only lack further bytes, so it may be asked again.
            received = 0 if stream is None or error.reason == "corrupt" else stream.received
            self._strikes[self.peer] += 0 if received >= LEAST_BYTES else 1 if received >= PROOF_BYTES else 2
            if received >= LEAST_BYTES and error.reason == "stalled":
                return  # such pauses are normal on a slow uplink
        self.query.trace.failovers += 1
        self.network.metrics.relay_failovers.labels(error.reason).inc()
        where = {"peer": self.peer, "digest": str(self.descriptor.digest), "offset": self.offset}
        log.warning("peer failed, trying the next", **where, reason=error.reason, error=str(error))

    def _blame_for_wrong_bytes(self, names: Collection[str]) -> None:
        for name in names:
            self._health.gave_wrong_bytes(name, self.descriptor.digest)
        self.network.rechecks.request(self.descriptor.digest, names)

    def _blame(self, reason: Reason, stream: PeerStream | None) -> None:
        """Record the failure in the holder's health. `stream` is None if there was no response head."""
        name, received = self.peer, 0 if stream is None else stream.received
        self._health.failed(name)
        if reason in ("closed", "refused"):  # quick failures that say nothing about the content
            self._worth_asking_again.append(self._member)
        is_slow = reason in ("stalled", "timeout")
        if is_slow and (self.query.is_patient or self._delivers(self._member)):
            self._too_slow[name] = self._member
        if is_slow and received < LEAST_BYTES:
            self._health.stalled(name)
        if stream is not None and received < LEAST_BYTES:
            self._health.did_not_deliver(name, self.descriptor.digest, was_slow=is_slow and self._patience == 1)
        if stream is not None and reason == "closed":
            self._health.broke_off(name)

    def _candidates(self, holders: Holders) -> Iterator[Member]:
        """Yield the holders to ask next. Search again after all known ones were asked, or if no peer's bodies arrive.

        If another node is still downloading the content, each search returns one parent.
        """
        for member in self._new(holders):
            yield member
            if self._health.no_bodies_arrive:
                break  # the new search tests several holders at the same time
        while len(self._asked) < MAX_ASKED and (fresh := self._search()) is not None:
            yield from self._new(fresh)
            if fresh.parent is None:
                break
        yield from tuple(self._worth_asking_again)  # a copy, because holders that fail again are appended to the list
        yield from self._wait_for_busy()
        if self._has_last_resort:
            self._is_last_round, self._parent = True, None
            yield from tuple(self._too_slow.values())
            yield from self._wait_for_busy()

    def _wait_for_busy(self) -> Iterator[Member]:
        """Yield the busy holders again and again, and new holders as soon as they are found.

        The pauses are random, so that many nodes don't ask at the same time. A holder lets a request wait for a free
        upload slot. But it refuses at once when it has too many connections: then the pauses grow. There is no time
        limit while a holder delivers other content to this node, which may occupy the slot.
        """
        registry_s = self.descriptor.size / self.network.registry_bytes_per_s
        give_up = time.monotonic() + self._patience * min(registry_s, self.network.search_s)
        pause_s, self._insists = _BUSY_PAUSE_S, True
        while self._busy and (time.monotonic() < give_up or any(map(self._delivers, self._busy))):
            gevent.sleep(self.network.rng.uniform(0.0, pause_s))
            busy, self._busy = self._busy, []
            if (fresh := self._search()) is not None:
                yield from self._new(fresh)
            began = time.monotonic()
            yield from busy
            has_waited = time.monotonic() - began > _BUSY_PAUSE_S
            pause_s = _BUSY_PAUSE_S if has_waited else min(2 * pause_s, _BUSY_PAUSE_CAP_S)

    def _search_start(self) -> int | None:
        """Return `Query.start` for another search."""
        return self.offset if self.span.stop == self.descriptor.size else None

    def _search(self) -> Holders | None:
        busy = (self._busy[0].name, self.descriptor.size) if self._busy else None
        avoid = tuple(name for name, strikes in self._strikes.items() if strikes >= 2)
        found = self.network.finder.find(replace(self.query, start=self._search_start()), Failover(avoid, busy))
        return found.resume() if isinstance(found, Pending) else found

    def _new(self, holders: Holders) -> Iterator[Member]:
        """Yield the holders that were not asked before. One that has already begun its response comes first."""
        self._opened, self._parent = holders.opened, holders.parent
        if holders.opened is not None:
            self._asked.add(holders.winner.name)
            yield holders.winner
        for member in (holders.winner, *holders.others):
            if member is not holders.winner and self._health.unresponsive(member.name):
                continue  # the winner is never skipped, because it has responded just now
            if member.name not in self._asked and len(self._asked) < MAX_ASKED:
                self._asked.add(member.name)
                yield member


class ManifestDownload(Download):
    """Downloads a whole manifest. Use only `verified`: then `descriptor` has the size and type of its result.

    containerd believes the size and the type in a response to HEAD. Version 1.x does not verify a manifest at all if
    the type is `text/plain` or Docker's schema 1, and it stops reading after 8 MB. So a check at the end is too late.

    Each holder's size and type count only for its own body. Otherwise one liar would make all others look wrong.
    """

    def _check_head(self, head: ResponseHead) -> None:
        if head.status == 200:
            size, media_type = head.content_length or 0, media_type_in(head)
            if media_type not in IMAGE_TYPES or size > VERIFIED_BYTES:
                problem = f"offers {size} bytes of the type {media_type!r}, not an OCI or schema 2 manifest up to 4 MiB"
                raise PeerError("protocol", self.peer, problem)
            self.descriptor, self.span = Descriptor(self.descriptor.digest, size, media_type), Span(0, size)
        super()._check_head(head)

    def _checked(self, stream: PeerStream, ends: float, *, keep: bool) -> bytearray:
        content = super()._checked(stream, ends, keep=keep)
        if media_type_of(bytes(content)) != self.descriptor.media_type:
            raise PeerError("protocol", self.peer, f"gave the wrong type {self.descriptor.media_type!r} for a manifest")
        return content

    def _search_start(self) -> int | None:
        return self.query.start  # None for a HEAD request, which must not join a shared download
