"""Limits the size of the documents that peers exchange, and of the responses that are made from them. Pure.

The limits apply to every field, whatever its name and type. So a new field needs no limit of its own.
"""

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import msgspec
from msgspec.structs import force_setattr, replace

from app.admin.documents import Document, PullInfo, to_json
from app.json_size import MAX_VALUES, count_values

#: A longer text of a peer is cut. The doctor's longest sentences have about 400 characters.
MAX_CHARACTERS = 2000
#: The list of 5,000 nodes has about 2 MB, and as much again for a finding on each.
MAX_RESPONSE_BYTES = 12_000_000

T = TypeVar("T", bound=Document)


class TooLarge(ValueError):
    """A document has more than `MAX_VALUES` values."""


def read_document(body: bytes, kind: type[T]) -> T:
    """Decode a peer's document, and cut its long texts. Raises `TooLarge`, `ValueError` or `RecursionError`."""
    if count_values(body) > MAX_VALUES:
        raise TooLarge(f"it has more than {MAX_VALUES} values")
    document: T = _cut(msgspec.json.decode(body, type=kind))
    return document


def _cut(value: Any) -> Any:
    """Return the value without long texts. Changes documents in place, so they must not be shared yet."""
    if isinstance(value, str):
        return value if len(value) <= MAX_CHARACTERS else f"{value[: MAX_CHARACTERS - 3]}..."
    if isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            force_setattr(value, name, _cut(getattr(value, name)))
    elif isinstance(value, dict):
        return {_cut(key): _cut(each) for key, each in value.items()}
    elif isinstance(value, (list, tuple, set, frozenset)):
        return type(value)(map(_cut, value))
    return value


def fit_entries(entries: Sequence[T], max_bytes: int, shorten: Callable[[T], T]) -> list[T]:
    """Return a list that has at most `max_bytes` as JSON, and few enough values for `read_document`.

    The largest entries are shortened first. If that is not enough, the largest are left out. Of equal ones, the last
    goes first.
    """
    # The list is limited in bytes and in JSON values. To enforce both with one number, charge each value a minimum
    # size. The list may use four fifths of the values, so that the rest of the document fits too.
    value_bytes = max_bytes / (0.8 * MAX_VALUES)

    def size(entry: T) -> float:
        text = to_json(entry) + b","
        return max(len(text), value_bytes * count_values(text))

    kept = dict(enumerate(entries))
    sizes = list(map(size, entries))
    excess = sum(sizes) - max_bytes
    waiting = sorted(kept, key=sizes.__getitem__)
    while excess > 0 and waiting:
        at = waiting.pop()
        kept[at] = shorten(kept[at])
        new_size = size(kept[at])
        excess -= sizes[at] - new_size
        sizes[at] = new_size
    waiting = sorted(kept, key=sizes.__getitem__)
    while excess > 0 and waiting:
        at = waiting.pop()
        del kept[at]
        excess -= sizes[at]
    return list(kept.values())


def fit_pulls(pulls: Sequence[PullInfo], max_bytes: int) -> list[PullInfo]:
    """See `fit_entries`. The largest pulls lose their parts, and keep their sums."""
    return fit_entries(pulls, max_bytes, lambda pull: replace(pull, parts=[]))


def fit_response(response: T, max_bytes: int = MAX_RESPONSE_BYTES) -> tuple[T, int]:
    """Leave out the largest entries of the response's lists, until these have at most `max_bytes` as JSON.

    Returns the response, and the number of entries that were left out. The largest go first, so that a few nodes with
    huge reports can't push out all others.
    """
    lists = {name: value for name in response.__struct_fields__ if isinstance(value := getattr(response, name), list)}
    # Encode one entry at a time. Entries can share texts, so the whole response as JSON could fill the memory.
    sizes = [(len(to_json(each)) + 1, name, at) for name, entries in lists.items() for at, each in enumerate(entries)]
    excess = sum(size for size, _, _ in sizes) - max_bytes
    if excess <= 0:
        return response, 0
    sizes.sort()
    dropped = set()
    while excess > 0:
        size, name, at = sizes.pop()
        excess -= size
        dropped.add((name, at))
    kept = {name: [each for at, each in enumerate(lists[name]) if (name, at) not in dropped] for name in lists}
    return replace(response, **kept), len(dropped)
