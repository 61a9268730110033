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

import struct
import zlib
from collections.abc import Callable, Iterator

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
