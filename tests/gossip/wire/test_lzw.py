"""Tests for the decompression of LZW, with which Serf agents compress their messages.

Compressed data is a sequence of *codes*, least significant bit first. The codes 0 to 255 are single bytes, 256 clears
the table, and 257 ends the data. Each further code is added to the table while reading. Codes are 9 bits wide at
first, and grow with the table up to 12 bits.
"""

import math

import pytest

from gossip.errors import WireError
from gossip.wire import lzw
from tests.golden.files import golden
from tests.gossip.wire.compression import compress

CLEAR_CODE = 256
END_CODE = 257
FULL_TABLE_SIZE = 4096

#: `tests/golden/lzw` has Go's output for each of these inputs.
INPUTS = {
    "empty": b"",
    "one": b"a",
    "words": b"TOBEORNOTTOBEORTOBEORNOT",
    "run": b"\x00" * 3000,
    "squares": bytes(n * n // 7 % 256 for n in range(20_000)),  # enough entries to clear the table twice
}


@pytest.mark.parametrize("name", INPUTS)
def test_the_output_of_go_is_decompressed(name: str) -> None:
    original = INPUTS[name]

    assert lzw.decompress(golden(f"lzw/{name}"), len(original)) == original


@pytest.mark.parametrize("name", INPUTS)
def test_the_compressor_of_our_tests_has_the_same_output_as_go(name: str) -> None:
    assert compress(INPUTS[name]) == golden(f"lzw/{name}")


@pytest.mark.parametrize("length", range(250, 262))
def test_data_may_end_just_where_the_codes_get_wider(length: int) -> None:
    # No pair of bytes is repeated, so each byte takes a code. After about 255 of them, the codes grow to 10 bits.
    without_repeats = bytes(range(256)) + bytes(range(255, -1, -2))
    original = without_repeats[:length]

    assert lzw.decompress(compress(original), length) == original


def test_data_that_would_exceed_the_limit_is_refused() -> None:
    packed = compress(b"\x00" * 3000)

    assert len(lzw.decompress(packed, 3000)) == 3000
    with pytest.raises(WireError, match="2999"):
        lzw.decompress(packed, 2999)


def test_truncated_data_is_refused() -> None:
    packed = compress(b"TOBEORNOTTOBE")

    for length in range(len(packed) - 1):
        with pytest.raises(WireError, match="without an end code"):
            lzw.decompress(packed[:length], 100)


def test_a_code_that_is_not_in_the_table_is_refused() -> None:
    two_codes = CLEAR_CODE | 300 << 9

    with pytest.raises(WireError, match="code 300"):
        lzw.decompress(two_codes.to_bytes(3, "little"), 100)


def encode_without_clearing(data: bytes) -> bytes:
    """Write each byte as a code of its own, and never clear the table."""
    bits = 0
    bit_count = 0
    width = 9
    table_size = END_CODE + 1
    for position, byte in enumerate(data):
        bits |= byte << bit_count
        bit_count += width

        if position > 0:  # the reader adds an entry for each code but the first
            table_size = min(table_size + 1, FULL_TABLE_SIZE)
        if table_size >= 1 << width and width < 12:
            width += 1

    bits |= END_CODE << bit_count
    bit_count += width
    return bits.to_bytes(math.ceil(bit_count / 8), "little")


def test_a_full_table_stays_as_it_is_if_the_writer_does_not_clear_it() -> None:
    """Go's writer always clears it, but a hostile one need not."""
    original = bytes(number % 251 for number in range(FULL_TABLE_SIZE))

    assert lzw.decompress(encode_without_clearing(original), len(original)) == original
