"""Lets glibc's allocator return free memory to the kernel. Does nothing with another C library."""

import ctypes

_M_ARENA_MAX = -8  # from malloc.h
_LIBC = ctypes.CDLL(None)


def share_one_arena() -> None:
    """Make all threads use one heap. Call it before a thread starts. With its own heap, each keeps its peak."""
    if hasattr(_LIBC, "mallopt"):
        _LIBC.mallopt(_M_ARENA_MAX, 1)


def trim() -> None:
    """Release the free pages of the heap, also those between used ones."""
    if hasattr(_LIBC, "malloc_trim"):
        _LIBC.malloc_trim(0)
