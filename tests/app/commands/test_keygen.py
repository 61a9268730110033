"""Tests for `rykte keygen`, which prints a new line for the cluster's key file."""

from app.access.key_file import parse_keys
from app.commands.keygen import new_key


def test_each_new_key_is_a_valid_line_with_32_random_bytes() -> None:
    key_file = f"{new_key()}\n{new_key()}"

    first_key, second_key = parse_keys(key_file)

    assert first_key != second_key
    assert len(first_key.secret) == 32
