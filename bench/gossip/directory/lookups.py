"""Measures how long a node needs to find the members that may hold a layer.

Each layer has a *key*, a number of 64 bits. The node's directory has a Bloom *filter* of each member's keys, and a
*lookup* returns some of the members whose filters contain a key.
"""

import random
import time
from collections.abc import Callable
from functools import partial

from app.directory.index import FilterIndex
from app.fetch.settings import MAX_RANKED_CANDIDATES
from bench.gossip.directory.filters import DIFFERENT_FILTERS, random_filters

_LOOKUP_ROUNDS = 7
_LOOKUPS_PER_ROUND = 300


def print_lookup_table() -> None:
    print("lookup, us\n  filters  nobody  three    all")
    for size in (50, 500, 1000, 5000):
        print(f"  {size:7}  " + "  ".join(f"{time_us:5.1f}" for time_us in _measure_lookups_us(size)), flush=True)


def _measure_lookups_us(size: int) -> list[float]:
    """Return the microseconds of a lookup for a key in no filter, in three filters, and in all."""
    rng = random.Random(1)
    filters = random_filters(size, rng)
    index: FilterIndex[int] = FilterIndex()
    for owner in range(size):
        index.put(owner, filters[owner % DIFFERENT_FILTERS])
        index.set_state(owner, live=True, zone="")

    key_of_nobody, key_of_three, key_of_all = (rng.getrandbits(64) for _ in range(3))
    third = size // 3
    for owner in range(size):
        index.add(owner, key_of_all)
        if owner in (0, third, 2 * third):
            index.add(owner, key_of_three)

    return [
        _time_call_us(partial(index.sample, key, MAX_RANKED_CANDIDATES, rng))
        for key in (key_of_nobody, key_of_three, key_of_all)
    ]


def _time_call_us(call: Callable[[], object]) -> float:
    """Return the CPU time of one call, in the fastest of several rounds."""
    rounds_s = []
    for _ in range(_LOOKUP_ROUNDS):
        began_at = time.process_time()
        for _ in range(_LOOKUPS_PER_ROUND):
            call()
        rounds_s.append(time.process_time() - began_at)
    return min(rounds_s) / _LOOKUPS_PER_ROUND * 1e6
