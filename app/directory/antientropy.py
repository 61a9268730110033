"""The HTTP messages by which a node gets the filters that gossip has not brought it (*anti-entropy*).

With 5,000 members, even the list of all filters' versions, the *vector*, has 80 kB. So a node first finds out cheaply
whether a peer has anything newer, and then requests only that. Both requests are a POST with a binary body:

| Request | Its body | The response |
| --- | --- | --- |
| `compare` | The hash of the sender's vector, and who it is | A flag for "equal", or else the receiver's vector |
| `filters` | A vector, and a flag for "also all other filters" | The filters that are newer than in that vector |

Nothing is pushed: the requesting node decides what it takes. A node responds with its copies of other nodes' filters
too, so one peer can bring a new node up to date. `sync_schedule.py` decides when to send these requests.

Each message begins with a byte for the format's version. Vectors and lists of filters are compressed with zlib. We
decompress them in small pieces and up to a limit, so that a small body can't use much memory.
"""

import struct
import zlib
from collections.abc import Callable, Iterator
from typing import NamedTuple

from app.directory import DirectoryError
from app.directory.bloom import Bloom
from app.directory.versions import VECTOR_ENTRY, FilterSnapshot, Origin, Vector, Version, hash_vector

#: The kinds of requests. Each is the last part of its URL's path.
COMPARE = "compare"
FILTERS = "filters"
KINDS = (COMPARE, FILTERS)

MAX_REQUEST_BYTES = 1 << 20
#: The limit also holds after decompression. Filters that don't fit need another request. The receiver of a response
#: needs up to four times its size in memory.
MAX_RESPONSE_BYTES = 8 << 20

_FORMAT_VERSION = 1
_MAX_VECTOR_BYTES = 32_768 * VECTOR_ENTRY.size  # after decompression
_PIECE_BYTES = 1 << 16  # decompressed at a time
#: This level finds the repetitions if nodes have equal filters. The rest looks random, so a higher one saves nothing.
_COMPRESSION_LEVEL = 1

_FLAG_HEADER = struct.Struct(">BB")  # format version, flag
_COMPARE_REQUEST = struct.Struct(">B8s8s")  # format version, hash of the vector, sender
_FILTER_HEADER = struct.Struct(">8sIIIH")  # origin, epoch, revision, sequence, length of the filter that follows


# -- compare --


class CompareAnswer(NamedTuple):
    response: bytes
    differing_peer: Origin | None  # the request's sender, or None if its vector equals ours


def encode_compare(vector: Vector, sender: Origin) -> bytes:
    """Return the body of a `compare` request."""
    return _COMPARE_REQUEST.pack(_FORMAT_VERSION, hash_vector(vector), sender)


def answer_compare(body: bytes, own_vector: Vector) -> CompareAnswer:
    """Answer a `compare` request. Raises `DirectoryError`."""
    _check_format_version(body)
    if len(body) != _COMPARE_REQUEST.size:
        raise DirectoryError(f"a compare request must have {_COMPARE_REQUEST.size} bytes, not {len(body)}")
    _, their_hash, sender = _COMPARE_REQUEST.unpack(body)

    is_equal = their_hash == hash_vector(own_vector)
    header = _FLAG_HEADER.pack(_FORMAT_VERSION, is_equal)
    if is_equal:
        return CompareAnswer(header, differing_peer=None)
    return CompareAnswer(header + _encode_vector(own_vector), differing_peer=sender)


def decode_comparison(response: bytes) -> dict[Origin, Version] | None:
    """Return the peer's vector from its response to `compare`, or None if it equals ours. Raises `DirectoryError`."""
    is_equal, rest = _split_flag(response)
    if not is_equal:
        return _decode_vector(rest)
    if rest:
        raise DirectoryError(f"the response says that the vectors are equal, but has {len(rest)} more bytes")
    return None


# -- filters --


def encode_wanted(known: Vector, everything: bool) -> bytes:
    """Return the body of a `filters` request, which asks for newer versions of the filters in `known`.

    With `everything`, it also asks for all filters that `known` does not list.
    """
    return _FLAG_HEADER.pack(_FORMAT_VERSION, everything) + _encode_vector(known)


def answer_filters(
    body: bytes, own_vector: Vector, get_snapshot: Callable[[Origin], FilterSnapshot | None]
) -> Iterator[bytes]:
    """Yield the response to a `filters` request in pieces, so that the caller can do other work in between.

    Raises `DirectoryError` for an invalid request, before the first piece.
    """
    wanted_origins = _find_wanted_origins(body, own_vector)
    yield bytes([_FORMAT_VERSION])

    compressor = zlib.compressobj(_COMPRESSION_LEVEL)
    uncompressed_bytes = 0
    for origin in wanted_origins:
        snapshot = get_snapshot(origin)
        if snapshot is None:  # the filter was deleted while the caller did other work
            continue
        entry = encode_filter(snapshot)
        uncompressed_bytes += len(entry)
        yield compressor.compress(entry)
        if is_response_full(uncompressed_bytes):
            break
    yield compressor.flush()


def _find_wanted_origins(body: bytes, own_vector: Vector) -> list[Origin]:
    """Return the filters that a `filters` request asks for, as far as we have a newer version than its sender."""
    wants_everything, rest = _split_flag(body)
    their_vector = _decode_vector(rest)
    requested = own_vector if wants_everything else their_vector
    absent = Version()
    return [origin for origin in requested if own_vector.get(origin, absent) > their_vector.get(origin, absent)]


def is_response_full(uncompressed_bytes: int) -> bool:
    """Return whether a response to `filters` takes no further filter after entries of this size."""
    reserve_bytes = 4 * _PIECE_BYTES  # for the filter that crosses the line, and for what the compressor adds
    return uncompressed_bytes >= MAX_RESPONSE_BYTES - reserve_bytes


def decode_filters(response: bytes) -> Iterator[FilterSnapshot]:
    """Yield the filters of a response. Raises `DirectoryError` at the first invalid one; those before it are valid."""
    _check_format_version(response)
    buffer = bytearray()
    for piece in _decompress(response[1:], max_bytes=MAX_RESPONSE_BYTES):
        buffer += piece

        # A piece may end in the middle of an entry. That part stays in the buffer for the next piece.
        start = 0
        while len(buffer) - start >= _FILTER_HEADER.size:
            *_, filter_length = _FILTER_HEADER.unpack_from(buffer, start)
            end = start + _FILTER_HEADER.size + filter_length
            if len(buffer) < end:
                break
            yield _decode_filter(bytes(buffer[start:end]))
            start = end
        del buffer[:start]

    if buffer:
        raise DirectoryError(f"the last filter is cut off after {len(buffer)} bytes")


def encode_filter(snapshot: FilterSnapshot) -> bytes:
    """Return a filter's entry in a response, before compression."""
    encoded = snapshot.filter.encode()
    return _FILTER_HEADER.pack(snapshot.origin, *snapshot.version, snapshot.sequence, len(encoded)) + encoded


def _decode_filter(entry: bytes) -> FilterSnapshot:
    origin, epoch, revision, sequence, _ = _FILTER_HEADER.unpack_from(entry)
    if epoch == 0:
        raise DirectoryError(f"filter {origin.hex()} has epoch 0, which is not valid")
    filter_ = Bloom.decode(entry[_FILTER_HEADER.size :])
    return FilterSnapshot(origin, Version(epoch, revision), sequence, filter_)


# -- parts of both kinds --


def _check_format_version(message: bytes) -> None:
    if not message:
        raise DirectoryError("the message is empty")
    if message[0] != _FORMAT_VERSION:
        raise DirectoryError(f"message version {message[0]} is not supported; this node uses version {_FORMAT_VERSION}")


def _split_flag(message: bytes) -> tuple[bool, bytes]:
    """Return the flag of a message that begins with `_FLAG_HEADER`, and the bytes after it."""
    _check_format_version(message)
    if len(message) < _FLAG_HEADER.size or message[1] > 1:
        raise DirectoryError("the message has no valid flag after its version")
    return bool(message[1]), message[_FLAG_HEADER.size :]


def _encode_vector(vector: Vector) -> bytes:
    entries = (VECTOR_ENTRY.pack(origin, *version) for origin, version in vector.items())
    return zlib.compress(b"".join(entries), _COMPRESSION_LEVEL)


def _decode_vector(compressed: bytes) -> dict[Origin, Version]:
    entries = b"".join(_decompress(compressed, max_bytes=_MAX_VECTOR_BYTES))
    extra_bytes = len(entries) % VECTOR_ENTRY.size
    if extra_bytes:
        raise DirectoryError(f"the last entry of the vector has {extra_bytes} bytes instead of {VECTOR_ENTRY.size}")
    return {origin: Version(epoch, revision) for origin, epoch, revision in VECTOR_ENTRY.iter_unpack(entries)}


def _decompress(compressed: bytes, max_bytes: int) -> Iterator[bytes]:
    """Yield a zlib stream's content in small pieces. Raises `DirectoryError` for bad data and above `max_bytes`."""
    decompressor = zlib.decompressobj()
    total_bytes = 0
    for start in range(0, len(compressed), _PIECE_BYTES):
        end = start + _PIECE_BYTES

        # One piece of input can expand to many pieces of output.
        unconsumed = compressed[start:end]
        while unconsumed and not decompressor.eof:
            try:
                piece = decompressor.decompress(unconsumed, _PIECE_BYTES)
            except zlib.error as error:
                raise DirectoryError(f"the list is not a valid zlib stream: {error}") from None
            unconsumed = decompressor.unconsumed_tail
            total_bytes += len(piece)
            if total_bytes > max_bytes:
                raise DirectoryError(f"the decompressed list is longer than {max_bytes} bytes")
            yield piece

        has_more_input = bool(decompressor.unused_data) or end < len(compressed)
        if decompressor.eof and has_more_input:
            raise DirectoryError("more bytes follow the end of the list")

    if not decompressor.eof:
        raise DirectoryError("the list is cut off")
