"""Tests for how the gossip writes and reads msgpack, and for the limits that protect it from hostile input.

`unpack_fields` reads the small map of an ordinary message. `unpack_table` reads Serf's state, which may have an item
for each member of the cluster.
"""

import pytest

from gossip.errors import WireError
from gossip.wire import fields


def test_texts_and_bytes_are_written_in_the_old_format_which_has_no_8_bit_length() -> None:
    raw16_of_32_bytes = b"\xda\x00\x20" + b"x" * 32

    assert fields.pack("x" * 32) == raw16_of_32_bytes
    assert fields.pack(b"x" * 32) == raw16_of_32_bytes


def test_other_values_are_written_as_usual() -> None:
    assert fields.pack({"A": None, "B": 300, "C": True}) == b"\x83\xa1A\xc0\xa1B\xcd\x01\x2c\xa1C\xc3"


def test_bytes_after_the_first_object_are_ignored() -> None:
    assert fields.unpack_table(fields.pack({}) + b"rest") == {}
    assert fields.unpack(fields.pack(5) + b"rest") == fields.unpack(fields.pack(5)) == 5


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="no bytes"),
        pytest.param(b"\xc1", id="unused type"),
        pytest.param(b"\xa5abc", id="truncated text"),
        pytest.param(b"\xdd\xff\xff\xff\xff", id="array of 4 billion"),
        pytest.param(b"\x91" * 5000, id="5000 nested arrays"),
        pytest.param(b"\x81\x90\x01", id="an array as a key"),
    ],
)
def test_invalid_msgpack_raises_a_wire_error(data: bytes) -> None:
    for read in (fields.unpack, fields.unpack_table):
        with pytest.raises(WireError):
            read(data)


def test_only_a_table_may_have_a_long_array() -> None:
    with_long_array = fields.pack({"A": [0] * fields.MAX_TABLE_ITEMS})

    assert len(fields.unpack_table(with_long_array)[b"A"]) == fields.MAX_TABLE_ITEMS
    with pytest.raises(WireError):
        fields.unpack_fields(with_long_array)


def test_the_total_number_of_arrays_and_maps_in_a_table_is_limited() -> None:
    arrays: list[object] = [[]] * (fields.MAX_CONTAINERS // 2)
    maps: list[object] = [{}] * fields.MAX_CONTAINERS

    with pytest.raises(WireError, match="arrays and maps"):
        fields.unpack_table(fields.pack({"A": arrays, "B": maps}))


def test_a_value_is_shown_in_at_most_60_characters() -> None:
    assert len(fields.shown(b"x" * 10_000)) <= 60
    assert fields.shown([1] * 1000) == "list of 1000"
    assert fields.shown({}) == "dict of 0"


def test_the_error_about_a_huge_value_stays_short() -> None:
    with pytest.raises(WireError) as raised:
        fields.get({b"Port": b"x" * 10_000}, b"Port", fields.uint16)

    assert len(str(raised.value)) < 120


def test_the_largest_number_is_read_and_the_next_one_is_refused() -> None:
    assert fields.uint16(65535) == 65535
    with pytest.raises(WireError, match="65536"):
        fields.uint16(65536)


def test_the_longest_bytes_are_read_and_one_more_is_refused() -> None:
    assert fields.raw(b"four", max_bytes=4) == b"four"
    with pytest.raises(WireError, match="5 bytes"):
        fields.raw(b"fives", max_bytes=4)
