"""A dictionary of limited size, for what a node remembers of requests and peers."""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from itertools import islice
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


def least_needed(table: Mapping[K, V], is_proven: Callable[[V], object]) -> K:
    """Return the key that a full table gives up: the oldest one that is not proven, or else the oldest one.

    The table has its oldest entry first. Its newer half is spared, so that new entries have time to prove themselves.
    """
    older = islice(table.items(), len(table) // 2)
    return next((key for key, value in older if not is_proven(value)), next(iter(table)))


class LimitedDict(OrderedDict[K, V]):
    """Holds at most `most` entries. A new one replaces the one that was set longest ago; see `least_needed`."""

    def __init__(self, most: int, is_proven: Callable[[V], object] = lambda _value: False) -> None:
        super().__init__()
        self._most = most
        self._is_proven = is_proven

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._most:
            del self[least_needed(self, self._is_proven)]
