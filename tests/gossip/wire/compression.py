"""Compresses messages as Serf agents do. Our nodes only decompress, so the product has no such code.

The algorithm is LZW. It replaces each run of bytes that it has seen before by a *code*. The codes 0 to 255 stand for
single bytes, and each written code defines a new one: its run, followed by the next byte. Codes are 9 bits wide at
first, and get wider as the table of codes grows.
"""

from gossip.wire.fields import pack
from tests.gossip.wire import message_types

#: The two special codes: "empty the table", and "the data ends here".
_CLEAR = 256
_END = 257
_FIRST_WIDTH = 9
_MAX_ENTRIES = 1 << 12


def compressed(message: bytes, algorithm: int = 0) -> bytes:
    """Return a compressed message, as memberlist sends it."""
    return message_types.COMPRESSED + pack({"Algo": algorithm, "Buf": compress(message)})


class _BitWriter:
    """Collects codes, least significant bit first."""

    def __init__(self) -> None:
        self._out = bytearray()
        self._bits = 0
        self._bit_count = 0

    def write(self, code: int, width: int) -> None:
        self._bits |= code << self._bit_count
        self._bit_count += width
        while self._bit_count >= 8:
            self._out.append(self._bits & 0xFF)
            self._bits >>= 8
            self._bit_count -= 8

    def finish(self) -> bytes:
        if self._bit_count:
            self._out.append(self._bits)
        return bytes(self._out)


def compress(data: bytes) -> bytes:
    """Compress `data` to the same bytes as Go's `compress/lzw`."""
    writer = _BitWriter()
    codes_by_run: dict[bytes, int] = {}
    width = _FIRST_WIDTH
    newest_code = _END
    writer.write(_CLEAR, width)

    position = 0
    while position < len(data):
        # Write the code of the longest known run that begins here.
        code = data[position]
        end = position + 1
        while end < len(data) and data[position : end + 1] in codes_by_run:
            code = codes_by_run[data[position : end + 1]]
            end += 1
        writer.write(code, width)

        # Define the next code. Go's writer clears its table instead of the last one, so the reader's never gets full.
        newest_code += 1
        if newest_code == 1 << width:
            width += 1
        if newest_code == _MAX_ENTRIES - 1:
            writer.write(_CLEAR, width)
            codes_by_run.clear()
            width = _FIRST_WIDTH
            newest_code = _END
        else:
            codes_by_run[data[position : end + 1]] = newest_code
        position = end

    writer.write(_END, width)
    return writer.finish()
