"""Decompresses LZW, memberlist's only compression, as in Go's `compress/lzw` (least significant bit first).

Literals have 8 bits, and codes 9 to 12. The width grows as soon as the number of the next entry needs it (in TIFF, one
code earlier), and is reset by each CLEAR.
"""

from collections.abc import Generator

from gossip.errors import WireError

_CLEAR = 256
_END = 257
_FIRST_WIDTH = 9
_MAX_WIDTH = 12
_MAX_ENTRIES = 1 << _MAX_WIDTH
#: The index is the code. The two control codes have empty entries.
_INITIAL_TABLE = [bytes((literal,)) for literal in range(256)] + [b"", b""]
#: `decompressing` yields after this many compressed bytes, which take about 10 ms.
SLICE_BYTES = 16 << 10


def decompress(data: bytes, limit_bytes: int) -> bytes:
    """Return the original bytes, at most `limit_bytes`. Ignores data after the end code. Raises `WireError`."""
    steps = decompressing(data, limit_bytes)
    while True:
        try:
            next(steps)
        except StopIteration as finished:
            original: bytes = finished.value
            return original


def decompressing(data: bytes, limit_bytes: int) -> Generator[None, None, bytes]:
    """Like `decompress`, but as a generator that yields after each `SLICE_BYTES`."""
    chunks: list[bytes] = []
    room = limit_bytes
    table, width, previous = _INITIAL_TABLE.copy(), _FIRST_WIDTH, b""
    bits = bit_count = 0
    for position, byte in enumerate(data, 1):
        if position % SLICE_BYTES == 0:
            yield
        bits |= byte << bit_count
        bit_count += 8
        if bit_count < width:  # codes are longer than a byte, so one byte never completes two codes
            continue
        code = bits & ((1 << width) - 1)
        bits >>= width
        bit_count -= width
        if code == _CLEAR:
            table, width, previous = _INITIAL_TABLE.copy(), _FIRST_WIDTH, b""
            continue
        if code == _END:
            return b"".join(chunks)
        entry = table[code] if code < len(table) else _new_entry(code, len(table), previous)
        room -= len(entry)
        if room < 0:
            raise WireError(f"compressed data grows beyond {limit_bytes} bytes")
        chunks.append(entry)
        if previous and len(table) < _MAX_ENTRIES:
            # If the code is the one being defined, `entry` is the new row. Building it again would double the memory.
            table.append(entry if code == len(table) else previous + entry[:1])
        previous = entry
        if len(table) >= 1 << width and width < _MAX_WIDTH:
            width += 1
    raise WireError("compressed data ends without an end code")


def _new_entry(code: int, defined: int, previous: bytes) -> bytes:
    """Return the entry of a code that is not in the table yet: the sender may use the one that it has just defined."""
    if code != defined or not previous:
        raise WireError(f"compressed data uses code {code}, only {defined} are defined")
    return previous + previous[:1]
