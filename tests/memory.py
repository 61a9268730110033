"""Measures how much memory a piece of work needs."""

import tracemalloc
from collections.abc import Callable

#: However hostile a message is, it must not make a node grow by 50 MB. This limit for `growth` is lower, because
#: Python's count leaves out what the allocator wastes.
ALLOWED_BYTES = 42_000_000


def growth(work: Callable[[], object]) -> int:
    """Return the highest number of bytes that `work` has allocated at a time."""
    tracemalloc.start()
    try:
        work()
        _, peak_bytes = tracemalloc.get_traced_memory()
        return peak_bytes
    finally:
        tracemalloc.stop()
