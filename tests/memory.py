"""Measures how much memory a piece of work needs."""

import tracemalloc
from collections.abc import Callable

#: No message may make a node grow by 50 MB. This is less, since Python's count leaves out what the allocator wastes.
ALLOWED_BYTES = 42_000_000


def growth(work: Callable[[], object]) -> int:
    """Return the highest number of bytes that `work` has allocated at a time."""
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
