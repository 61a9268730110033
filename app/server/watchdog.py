"""Kills a frozen worker, so that pulls don't wait for it.

A worker can freeze, for example if it is stopped by a signal, or blocks on writing to its log. The kernel still accepts
connections for it, so containerd would wait for a response that never comes. If the worker is killed instead, the
kernel ends its connections, and containerd goes on to the registry.

gunicorn's master kills a silent worker too, but only after 30 s, and the master may be frozen as well. So the worker
sets a timer in the kernel that sends it SIGKILL. A native thread keeps restarting that timer as long as the main
thread, which runs gevent's hub, shows a sign of life:

- It has used CPU time since the last look. Even an idle worker does, because it wakes up once a second.
- Or it is waiting for the CPU or the disk. Killing it would not help then, since a new worker would be no faster.

So a main thread that spins in a loop, or waits for the disk for ever, is left to the master. But our thread needs the
GIL, so a single call into C that holds it for too long gets the worker killed, even if it uses CPU time.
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

#: A worker without a sign of life for this long is killed. So this is about how long a frozen mirror can delay a pull.
WATCHDOG_TIMEOUT_S = 5
_CHECK_INTERVAL_S = 0.5
#: This clock does not count the time in which the machine is suspended.
_CLOCK = time.CLOCK_MONOTONIC

#: C's `struct sigevent`, which says what the timer does: no value, the signal, and `SIGEV_SIGNAL` (0), padded to its
#: full size. The signal must be SIGKILL, because no other one ends a stopped process.
_SEND_SIGKILL = struct.pack("Pii", 0, signal.SIGKILL, 0).ljust(64, b"\0")
#: C's `struct itimerspec`, which says when: no repetition, and the timeout, each in seconds and nanoseconds.
_ONCE_AFTER_TIMEOUT = struct.pack("4l", 0, 0, WATCHDOG_TIMEOUT_S, 0)
#: The format of the deadline in shared memory.
_DEADLINE = struct.Struct("d")

log = logging.getLogger(__name__)


class Watchdog:
    """The timer of one worker. If the master creates it before the fork, it can later tell why the worker has died."""

    def __init__(self) -> None:
        #: When the timer expires, or 0 while it is not set. This memory stays shared after a fork.
        self._shared_deadline = mmap.mmap(-1, _DEADLINE.size)

    @property
    def has_expired(self) -> bool:
        (deadline,) = _DEADLINE.unpack_from(self._shared_deadline)
        return bool(0 < deadline <= time.clock_gettime(_CLOCK))

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Kill this process if it freezes within the block. Call this in the main thread."""
        # Python has no binding for timer_create(2).
        librt = ctypes.PyDLL("librt.so.1", use_errno=True)
        timer_id = ctypes.c_void_p()
        if librt.timer_create(_CLOCK, _SEND_SIGKILL, ctypes.byref(timer_id)) != 0:
            log.warning("can't create a timer, so a frozen mirror can block pulls: %s", os.strerror(ctypes.get_errno()))
            yield
            return

        # gevent has replaced threads by greenlets, which would freeze together with the hub. So we need the originals.
        main_thread_id = get_original("_thread", "get_ident")()
        allocate_lock = get_original("_thread", "allocate_lock")
        start_new_thread = get_original("_thread", "start_new_thread")
        main_cpu_clock = time.pthread_getcpuclockid(main_thread_id)

        # These two locks serve as events. Each begins locked, and is released when its event has happened.
        block_has_ended = allocate_lock()
        block_has_ended.acquire()
        timer_is_deleted = allocate_lock()
        timer_is_deleted.acquire()

        def restart_timer() -> None:
            _DEADLINE.pack_into(self._shared_deadline, 0, time.clock_gettime(_CLOCK) + WATCHDOG_TIMEOUT_S)
            librt.timer_settime(timer_id, 0, _ONCE_AFTER_TIMEOUT, None)

        def watch_main_thread() -> None:
            previous_cpu_s = 0.0
            try:
                while not block_has_ended.acquire(timeout=_CHECK_INTERVAL_S):
                    cpu_s = time.clock_gettime(main_cpu_clock)
                    if cpu_s > previous_cpu_s or _is_main_thread_waiting_for_cpu_or_disk():
                        restart_timer()
                    previous_cpu_s = cpu_s
            finally:
                librt.timer_delete(timer_id)
                _DEADLINE.pack_into(self._shared_deadline, 0, 0)
                timer_is_deleted.release()

        restart_timer()
        start_new_thread(watch_main_thread, ())
        try:
            yield
        finally:
            block_has_ended.release()
            timer_is_deleted.acquire()


def _is_main_thread_waiting_for_cpu_or_disk() -> bool:
    try:
        stat = Path("/proc/self/stat").read_bytes()
    except OSError:
        return True  # we can't tell, for example without a free file descriptor, and so we spare the worker

    # The line begins with `pid (program) state`, and the program's name may itself contain parentheses (proc(5)).
    _, _, after_program = stat.rpartition(b")")
    state = after_program.split()[0]
    return state in (b"R", b"D")  # ready to run, or in the uninterruptible sleep of disk I/O
