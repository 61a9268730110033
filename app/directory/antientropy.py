"""Anti-entropy: nodes compare their directories and fetch the filters that they are missing.

There are two HTTP requests, both POST with a binary body:

- `compare` sends the hash of the version vector. The response says "equal" or contains the other node's vector.
- `filters` sends a version vector. The response contains all filters that are newer.

Nothing is pushed: the requesting node decides what it takes. Any node may return the filter of any other node.
`SyncSchedule` decides when to send a request, and to which node:

- A new node requests all filters from one node. If that fails, it tries all others before it asks the same one again.
  If the response is full, it requests the remaining filters from the same node at once.
- After that it compares its directory with a random node every `SYNC_INTERVAL_S`. After a difference the interval is
  shorter: it starts at `SHORT_SYNC_INTERVAL_S`, and doubles up to `SYNC_INTERVAL_S` while the directories are equal. If
  they differ, the other node soon sends a comparison too, since it may lack changes of the requesting node.
- If a broadcast of a node was lost, its filter is fetched from that node after a random delay. Without the delay all
  nodes would send this request at the same moment.

This module does no I/O. Callers pass the time and the random source. Lists are compressed with zlib, and decompressed
in small pieces up to a limit, so that a small body can't use much memory.
"""

import random
import struct
import zlib
from collections.abc import Callable, Collection, Iterator
from enum import Enum
from math import inf

from app.directory import DirectoryError
from app.directory.bloom import Bloom
from app.directory.versions import ENTRY, FilterSnapshot, Origin, Vector, Version, hash_of

#: The kinds of requests. They are the last part of the path.
KINDS = COMPARE, FILTERS = "compare", "filters"
#: Maximum bytes of a request and of a response, also after decompression. Filters that don't fit into a response are
#: sent with the next one. The receiver needs up to four times their size.
MAX_REQUEST_BYTES = 1 << 20
MAX_ANSWER_BYTES = 8 << 20

_VERSION = 1
_MAX_VECTOR_BYTES = 32_768 * ENTRY.size
_PIECE = 1 << 16
_COMPRESSION_LEVEL = 1  # finds what equal nodes have in common. The rest looks random: a higher level saves nothing

_HEAD = struct.Struct(">BB")  # version, flag
_COMPARE = struct.Struct(">B8s8s")  # version, hash, requesting node
_FILTER = struct.Struct(">8sIIIH")  # origin, epoch, revision, sequence, length of the filter after it


def encode_compare(vector: Vector, asker: Origin) -> bytes:
    """Return the body of a `compare` request from the node `asker`."""
    return _COMPARE.pack(_VERSION, hash_of(vector), asker)


def answer_compare(body: bytes, vector: Vector) -> tuple[bytes, Origin | None]:
    """Return the response to `compare`, and the requesting node if its vector differs. Raises `DirectoryError`."""
    _check_version(body)
    if len(body) != _COMPARE.size:
        raise DirectoryError(f"a compare request must have {_COMPARE.size} bytes, not {len(body)}")
    _, theirs, asker = _COMPARE.unpack(body)
    if theirs == hash_of(vector):
        return _HEAD.pack(_VERSION, True), None
    return _HEAD.pack(_VERSION, False) + _encode_vector(vector), asker


def decode_comparison(answer: bytes) -> dict[Origin, Version] | None:
    """Return the other node's vector, or None if it equals ours. Raises `DirectoryError`."""
    equal, rest = _split_head(answer)
    if equal and rest:
        raise DirectoryError(f"the response says that the vectors are equal, but has {len(rest)} more bytes")
    return None if equal else _decode_vector(rest)


def encode_wanted(known: Vector, everything: bool) -> bytes:
    """Return the body that requests filters newer than `known`, and with `everything` also those not in `known`."""
    return _HEAD.pack(_VERSION, everything) + _encode_vector(known)


def answer_filters(body: bytes, vector: Vector, snapshot: Callable[[Origin], FilterSnapshot | None]) -> Iterator[bytes]:
    """Yield the response to `filters` in pieces, so that the caller can do other work in between.

    Raises `DirectoryError` for an invalid request, before the first piece.
    """
    everything, rest = _split_head(body)
    known = _decode_vector(rest)
    wanted = [o for o in (vector if everything else known) if vector.get(o, Version()) > known.get(o, Version())]
    packer = zlib.compressobj(_COMPRESSION_LEVEL)
    size = 0
    yield bytes([_VERSION])
    for found in filter(None, map(snapshot, wanted)):
        entry = encode_filter(found)
        size += len(entry)
        yield packer.compress(entry)
        if is_full(size):
            break
    yield packer.flush()


def encode_filter(snapshot: FilterSnapshot) -> bytes:
    """Return a filter's entry in a response, before compression."""
    filter_ = snapshot.filter.encode()
    return _FILTER.pack(snapshot.origin, *snapshot.version, snapshot.sequence, len(filter_)) + filter_


def is_full(size: int) -> bool:
    """Return whether a response takes no further filter if its entries have `size` bytes."""
    return size >= MAX_ANSWER_BYTES - 4 * _PIECE  # leave room for the last filter, and for what the compressor adds


def decode_filters(answer: bytes) -> Iterator[FilterSnapshot]:
    """Yield the filters of a response. Raises `DirectoryError` at the first invalid one; those before it are valid."""
    _check_version(answer)
    buffer = bytearray()
    for piece in _inflate(answer[1:], MAX_ANSWER_BYTES):
        buffer += piece
        at = 0
        while len(buffer) - at >= _FILTER.size:
            end = at + _FILTER.size + _FILTER.unpack_from(buffer, at)[4]
            if len(buffer) < end:
                break
            yield _decode_filter(bytes(buffer[at:end]))
            at = end
        del buffer[:at]
    if buffer:
        raise DirectoryError(f"the last filter is cut off after {len(buffer)} bytes")


def _check_version(data: bytes) -> None:
    if not data:
        raise DirectoryError("the message is empty")
    if data[0] != _VERSION:
        raise DirectoryError(f"message version {data[0]} is not supported; this node uses version {_VERSION}")


def _split_head(data: bytes) -> tuple[bool, bytes]:
    _check_version(data)
    if len(data) < _HEAD.size or data[1] > 1:
        raise DirectoryError("the message has no valid flag after its version")
    return bool(data[1]), data[_HEAD.size :]


def _encode_vector(vector: Vector) -> bytes:
    entries = (ENTRY.pack(origin, *version) for origin, version in vector.items())
    return zlib.compress(b"".join(entries), _COMPRESSION_LEVEL)


def _decode_vector(data: bytes) -> dict[Origin, Version]:
    entries = b"".join(_inflate(data, _MAX_VECTOR_BYTES))
    if rest := len(entries) % ENTRY.size:
        raise DirectoryError(f"the last entry of the vector has {rest} bytes instead of {ENTRY.size}")
    return {origin: Version(epoch, revision) for origin, epoch, revision in ENTRY.iter_unpack(entries)}


def _decode_filter(data: bytes) -> FilterSnapshot:
    origin, epoch, revision, sequence, _ = _FILTER.unpack_from(data)
    if not epoch:
        raise DirectoryError(f"filter {origin.hex()} has epoch 0, which is not valid")
    return FilterSnapshot(origin, Version(epoch, revision), sequence, Bloom.decode(data[_FILTER.size :]))


def _inflate(data: bytes, limit: int) -> Iterator[bytes]:
    """Decompress into small pieces. Raises `DirectoryError` for bad data and above `limit` bytes."""
    unpacker = zlib.decompressobj()
    total = 0
    for at in range(0, len(data), _PIECE):
        packed = data[at : at + _PIECE]
        while packed and not unpacker.eof:
            try:
                piece = unpacker.decompress(packed, _PIECE)
            except zlib.error as error:
                raise DirectoryError(f"the list is not a valid zlib stream: {error}") from None
            packed = unpacker.unconsumed_tail
            total += len(piece)
            if total > limit:
                raise DirectoryError(f"the decompressed list is longer than {limit} bytes")
            yield piece
        if unpacker.unused_data or (unpacker.eof and at + _PIECE < len(data)):
            raise DirectoryError("more bytes follow the end of the list")
    if not unpacker.eof:
        raise DirectoryError("the list is cut off")


SYNC_INTERVAL_S = 10.0
SHORT_SYNC_INTERVAL_S = 2.0
#: After the first peer joins, wait this many seconds for others that join with it. Then send the first request.
FIRST_SYNC_DELAY_S = 0.005
#: Seconds between retries. A member is in the gossip shortly before its HTTP port is open.
SYNC_RETRY_DELAYS_S = (0.1, 0.3, 1.0, 2.0, 5.0)
#: Maximum number of requests at the same time. Each peer gets one at most.
MAX_REQUESTS = 4

#: Intervals vary by this share at random.
_SPREAD = 0.1
#: The pause after a comparison is at least this many times as long as it took, up to `SYNC_INTERVAL_S`. If thousands of
#: nodes pull an image at the same time, each comparison transfers megabytes.
_SYNC_PAUSE_FACTOR = 9


def jitter_s(members: int) -> float:
    """Return the seconds over which nodes spread their requests after they all missed the same change.

    Up to 1,500 members, a node gets at most 100 of these requests a second, and with 5,000 members 333.
    """
    return min(max(0.5, members / 100), 15.0)


class SyncReason(Enum):
    """Why a request is sent. This decides what it asks for."""

    JOIN = "join"  # this node is new: request all filters
    ROUND = "round"  # regular comparison
    GAP = "gap"  # a broadcast was lost: request the peer's own filter


class SyncSchedule:
    """Decides which requests are due. The caller reports the end of each with `record_success` or `record_failure`."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        #: Whether another node has sent all filters that it has.
        self.synchronised = False
        self._round_at = inf  # the next comparison; infinite during one, and while there is no peer
        #: How many requests for all filters have failed in a row.
        self.failures = 0
        self._pause_s = SYNC_INTERVAL_S  # until the next comparison
        self._began_at = self._rests_until = 0.0  # when the last comparison began, and the earliest time for the next
        self._next: Origin | None = None  # the peer to prefer in the next comparison, if any
        self._silent: set[Origin] = set()  # peers that did not answer the first request for all filters
        # Peers whose own filter must be fetched: when to do that, and how often it has failed.
        self._gaps: dict[Origin, tuple[float, int]] = {}
        # When to fetch the next of these filters, or None if that must be computed again. This is cached, because after
        # a partition thousands of peers return, and `next_deadline` is called for each of them.
        self._gap_at: float | None = inf
        #: The running requests. Read-only for callers.
        self.asked: dict[Origin, SyncReason] = {}

    def add_peer(self, peer: Origin, members: int, now: float) -> None:
        """Record a new or returned peer, whose filter may be unknown or outdated."""
        is_comparing = any(reason is not SyncReason.GAP for reason in self.asked.values())
        if self._round_at == inf and not is_comparing:
            self._round_at = now + FIRST_SYNC_DELAY_S
        if self.synchronised:
            self.schedule_fetch(peer, members, now)

    def remove_peer(self, peer: Origin) -> None:
        self.cancel_fetch(peer)
        self._silent.discard(peer)

    def schedule_fetch(self, peer: Origin, members: int, now: float) -> bool:
        """Schedule a fetch of this peer's filter. Returns False if one is pending, or if not `synchronised`.

        If a fetch has failed, this call brings the retry forward, because the peer may be reachable by now.
        """
        if not self.synchronised:
            return False
        known = self._gaps.get(peer)
        if known is None or known[1]:
            at = now + self._rng.random() * jitter_s(members)
            self._gaps[peer] = (at, 0) if known is None else (min(at, known[0]), known[1])
            if self._gap_at is not None and peer not in self.asked:
                self._gap_at = min(self._gap_at, at)
        return known is None

    def cancel_fetch(self, peer: Origin) -> None:
        """Cancel the fetch of this peer's filter; nothing is missing any more."""
        if self._gaps.pop(peer, None) is not None:
            self._gap_at = None

    def compare_soon(self, now: float) -> None:
        """Compare soon, because broadcasts were lost, and it is not known which peers sent them."""
        if self._round_at < inf:
            self._round_at = min(self._round_at, now + self._rng.uniform(0.0, jitter_s(0)))

    def record_difference(self, peer: Origin, now: float) -> None:
        """Compare soon with this peer, which found a difference to this node, unless a comparison is due anyway."""
        if self.synchronised and now + SHORT_SYNC_INTERVAL_S * (1.0 + _SPREAD) < self._round_at < inf:
            self._next = peer
            self._round_at = max(self._rests_until, now + self._rng.uniform(0.0, SHORT_SYNC_INTERVAL_S))

    def take_due(self, peers: Collection[Origin], now: float) -> dict[Origin, SyncReason]:
        """Return the requests to send now. `peers` are the present peers."""
        asks: dict[Origin, SyncReason] = {}
        if self._round_at <= now and self._room():
            free = [peer for peer in peers if peer not in self.asked]
            free = [peer for peer in free if peer not in self._silent] or free
            self._round_at = inf
            if free:
                peer = self._next if self._next in free else self._rng.choice(free)
                asks[peer] = self.asked[peer] = SyncReason.ROUND if self.synchronised else SyncReason.JOIN
                self._next = None
                self._began_at = now
            elif peers:
                self._round_at = now + SYNC_RETRY_DELAYS_S[0]
        for peer, (at, _) in self._gaps.items():
            if not self._room():
                break
            if at <= now and peer not in self.asked:
                asks[peer] = self.asked[peer] = SyncReason.GAP
        if asks:
            self._gap_at = None
        return asks

    def next_deadline(self) -> float:
        """Return when to call `take_due` next. It is infinite if nothing is scheduled."""
        if not self._room():
            return inf
        if self._gap_at is None:
            self._gap_at = min((at for peer, (at, _) in self._gaps.items() if peer not in self.asked), default=inf)
        return min(self._round_at, self._gap_at)

    def record_success(self, peer: Origin, differs: bool, now: float) -> None:
        """Record a successful request. `differs` says whether the two directories were different before it."""
        self._gap_at = None
        if self.asked.pop(peer, None) is SyncReason.GAP:
            self.cancel_fetch(peer)
            return
        self.synchronised = True
        self._silent.clear()
        self.failures = 0
        self._pause_s = SHORT_SYNC_INTERVAL_S if differs else min(2 * self._pause_s, SYNC_INTERVAL_S)
        self._rests_until = now + min(_SYNC_PAUSE_FACTOR * (now - self._began_at), SYNC_INTERVAL_S)
        self._round_at = max(self._rests_until, now + self._spread(self._pause_s))

    def record_failure(self, peer: Origin, now: float) -> None:
        """Record a request that failed or did not return what was missing."""
        self._gap_at = None
        reason = self.asked.pop(peer, None)
        if reason is SyncReason.GAP:
            # A peer that is not in `_gaps` any more needs no retry. After the last retry, a comparison finds the gap.
            _, failures = self._gaps.pop(peer, (now, len(SYNC_RETRY_DELAYS_S)))
            if failures < len(SYNC_RETRY_DELAYS_S):
                self._gaps[peer] = now + SYNC_RETRY_DELAYS_S[failures], failures + 1
        elif reason is SyncReason.JOIN:
            self._silent.add(peer)
            self._round_at = now + SYNC_RETRY_DELAYS_S[min(self.failures, len(SYNC_RETRY_DELAYS_S) - 1)]
            self.failures += 1
        elif reason is SyncReason.ROUND:
            self._round_at = now + self._spread(SHORT_SYNC_INTERVAL_S)

    def _room(self) -> bool:
        return len(self.asked) < MAX_REQUESTS

    def _spread(self, interval_s: float) -> float:
        return interval_s * self._rng.uniform(1.0 - _SPREAD, 1.0 + _SPREAD)
