"""Kills a worker that stands still, by a timer in the kernel.

The kernel accepts connections for a frozen process, so containerd would wait for it forever. When the worker is killed,
the kernel ends its connections, and containerd continues at the registry. The timer needs no other process, so it also
works if the master is frozen too.

A native thread sets the timer again and again, as long as the hub runs or waits for the CPU or the disk. So neither a
slow disk nor a lack of CPU time gets the worker killed: a new worker would be no faster. If the hub is stuck in one of
these states, the master replaces the worker after 30 s.
"""

import ctypes
import logging
import mmap
import os
import signal
import struct
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from gevent.monkey import get_original

#: A worker that stands still for this long is killed. A frozen mirror delays a pull by this time at most.
WATCHDOG_TIMEOUT_S = 5
_WATCHDOG_INTERVAL_S = 0.5
#: This clock does not count the time in which the machine is suspended.
_CLOCK = time.CLOCK_MONOTONIC
_DUE = struct.Struct("d")

log = logging.getLogger(__name__)  # not structlog, see `master.py`


class Watchdog:
    """The timer of one worker. The master creates it before the fork, so that both see when it is due."""

    def __init__(self) -> None:
        self._due = mmap.mmap(-1, _DUE.size)  # 0 while the timer is not set

    @property
    def has_expired(self) -> bool:
        return bool(0 < _DUE.unpack_from(self._due)[0] <= time.clock_gettime(_CLOCK))

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Kill this process if its main thread stands still within this block. Its hub must wake up each second."""
        library, timer = ctypes.PyDLL("librt.so.1", use_errno=True), ctypes.c_void_p()
        # struct sigevent with SIGEV_SIGNAL. No other signal ends a stopped process.
        event = struct.pack("Pii", 0, signal.SIGKILL, 0).ljust(64, b"\0")
        if library.timer_create(_CLOCK, event, ctypes.byref(timer)):
            log.warning("can't create a timer, so a frozen mirror can block pulls: %s", os.strerror(ctypes.get_errno()))
            yield
            return
        hub_clock = time.pthread_getcpuclockid(get_original("_thread", "get_ident")())
        allocate_lock = get_original("_thread", "allocate_lock")
        needed, running = allocate_lock(), allocate_lock()

        def set_timer() -> None:
            _DUE.pack_into(self._due, 0, time.clock_gettime(_CLOCK) + WATCHDOG_TIMEOUT_S)
            library.timer_settime(timer, 0, struct.pack("4l", 0, 0, WATCHDOG_TIMEOUT_S, 0), None)

        def watch() -> None:
            used_s = 0.0
            try:
                while not needed.acquire(timeout=_WATCHDOG_INTERVAL_S):
                    before_s, used_s = used_s, time.clock_gettime(hub_clock)
                    if used_s > before_s or _waits_for_machine():
                        set_timer()
            finally:
                library.timer_delete(timer)
                _DUE.pack_into(self._due, 0, 0)
                running.release()

        needed.acquire()
        running.acquire()
        set_timer()
        get_original("_thread", "start_new_thread")(watch, ())
        try:
            yield
        finally:
            needed.release()
            running.acquire()


def _waits_for_machine() -> bool:
    """Return whether the main thread waits for the CPU or the disk. True if that is unknown."""
    try:
        return Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[0] in (b"R", b"D")
    except OSError:  # for example, no file descriptor is left
        return True
