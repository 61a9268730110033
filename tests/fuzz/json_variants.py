"""Makes variants of a valid JSON document that are as large as a message may be, for tests of memory.

Each variant fills all the room with one field. From `{"node": "n1", "avoid": ["n3"]}`, for example, come a message with
a huge `node`, one with a huge list `avoid`, and one in which both share the room. So the tests try a new field of a
message as soon as it has a value in their examples.
"""

import json
from collections.abc import Callable, Iterator
from typing import Any

from app.admin.reporting.bounds import MAX_CHARACTERS
from app.json_size import MAX_VALUES, count_values

#: Fields that only allow a few words. With any other text, a message would be refused at once.
_ENUM_FIELDS = ("kind", "state", "source")
#: Some lists have a limit of their own, so a list is also tried with this length.
_MODEST_LIST_LENGTH = 1000


def to_compact_json(document: Any) -> bytes:
    return json.dumps(document, separators=(",", ":"), ensure_ascii=False).encode()


def _variants(value: Any, replacements_of: Callable[[Any], list[Any]]) -> Iterator[Any]:
    """Yield copies in which one value, at any depth, is replaced. In a list, only the first entry is tried."""
    yield from replacements_of(value)
    if isinstance(value, dict):
        for name, field in value.items():
            for variant in _variants(field, replacements_of):
                yield value | {name: variant}
    elif isinstance(value, list) and value:
        for variant in _variants(value[0], replacements_of):
            yield [variant, *value[1:]]


def _long_texts(value: Any, free_bytes: int) -> list[str]:
    """Return a text of `free_bytes` to replace `value`, or nothing if `value` is no text."""
    if not isinstance(value, str):
        return []
    # The emoji has four bytes in UTF-8, and makes Python store each other character in four bytes too.
    return ["\N{BOMB}" + "x" * (free_bytes - 4)]


def _numbered_copy(value: Any, number: int) -> Any:
    """Return a small value of this shape. Its texts are the number, so that a merge can't fold the copies into one."""
    if isinstance(value, dict):
        return {name: field if name in _ENUM_FIELDS else _numbered_copy(field, number) for name, field in value.items()}
    if isinstance(value, str):
        return f"{number:x}"
    if isinstance(value, list):
        return []
    return value


def _long_lists(value: Any, free_bytes: int, free_values: int) -> list[list[Any]]:
    """Return lists like `value` with as many entries as the limits on a message's bytes and JSON values allow."""
    if not isinstance(value, list) or not value:
        return []
    largest_entry = to_compact_json(_numbered_copy(value[0], free_values))
    bytes_per_entry = len(largest_entry) + 1  # with its comma
    values_per_entry = count_values(largest_entry) + 1  # with the entry itself
    max_length = min(free_bytes // bytes_per_entry, free_values // values_per_entry)
    lengths = {max_length, min(max_length, _MODEST_LIST_LENGTH)}
    return [[_numbered_copy(value[0], number) for number in range(length)] for length in lengths]


def oversized_variants(valid: dict[str, Any], max_bytes: int) -> Iterator[bytes]:
    """Yield messages of up to `max_bytes`: with one long text, with one long list, and with both."""
    free_bytes = max_bytes - len(to_compact_json(valid))
    free_values = MAX_VALUES - count_values(to_compact_json(valid))

    for variant in _variants(valid, lambda value: _long_texts(value, free_bytes)):
        yield to_compact_json(variant)
    for variant in _variants(valid, lambda value: _long_lists(value, free_bytes, free_values)):
        yield to_compact_json(variant)

    # A response that is made from the message may repeat a text for each entry of a list, which multiplies their sizes.
    # So here, a text and a list get half of the room each. The text's character takes six bytes in JSON: `\u0001`.
    half = free_bytes // 2
    long_text = "\x01" * min(MAX_CHARACTERS, half // 6)
    text_fields = [name for name, field in valid.items() if isinstance(field, str)]
    for variant in _variants(valid, lambda value: _long_lists(value, half, free_values)):
        for name in text_fields:
            yield to_compact_json(variant | {name: long_text})
