"""A dictionary of limited size, for what a node remembers of requests and peers."""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from itertools import islice
from typing import TypeVar

K = TypeVar("K")
V = TypeVar("V")


def least_needed(table: Mapping[K, V], need: Callable[[V], int]) -> K:
    """Return the key that a full table gives up: the oldest one of those with the lowest `need`, which is 0 or more.

    The table has its oldest entry first. Its newer half is spared, so that new entries have time to prove themselves.
    """
    oldest: dict[int, K] = {}
    for key, value in islice(table.items(), max(1, len(table) // 2)):
        oldest.setdefault(need(value), key)
        if 0 in oldest:
            break
    return oldest[min(oldest)]


class LimitedDict(OrderedDict[K, V]):
    """Holds at most `maximum` entries. A new one replaces the one that was set longest ago; see `least_needed`."""

    def __init__(self, maximum: int, need: Callable[[V], int] = lambda _value: 0) -> None:
        super().__init__()
        self._maximum = maximum
        self._need = need

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self._maximum:
            del self[least_needed(self, self._need)]
