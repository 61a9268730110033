"""Makes glibc's allocator return free memory to the kernel, so that a worker shrinks again after a burst of work.

With a C library that lacks these calls, nothing happens.
"""

import ctypes

_M_ARENA_MAX = -8  # from malloc.h
_LIBC = ctypes.CDLL(None)


def share_one_arena() -> None:
    """Make all threads allocate from one heap, which glibc calls an arena. Call this before any thread starts.

    By default, threads get heaps of their own, and each heap stays as large as it has ever been.
    """
    if hasattr(_LIBC, "mallopt"):
        _LIBC.mallopt(_M_ARENA_MAX, 1)


def trim_heap() -> None:
    """Release the heap's free pages, including those between used ones, which `free` would keep."""
    if hasattr(_LIBC, "malloc_trim"):
        _LIBC.malloc_trim(0)
