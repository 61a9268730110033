"""Finds greenlets, native threads and file descriptors that a test has left behind.

A leak did not exist before the test, and still exists a moment after it. The moment is necessary: for example, a killed
greenlet ends only in the hub's next turn.
"""

import gc
import os
import sys
import time
import traceback
import weakref
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Self

import gevent
from gevent import Greenlet

# Threads that belong to the process instead of a test. gevent's thread pool grows when needed, and gRPC has its own
# threads.
_SHARED_THREADS = ("gevent/threadpool.py", "gevent/_threading.py", "grpc/", "pytest_timeout.py")
# gRPC's own greenlet, which all channels share. It may outlive the last one. An open channel is found by its socket.
_SHARED_GREENLET = ": spawn_greenlets>"
# gevent closes descriptors only in a later turn of its loop. A few turns cost much less than a garbage collection.
_TURNS_BEFORE_GC = 3


class GreenletRegister:
    """Knows the running greenlets that were started since `install`. To find them with `gc` would take longer."""

    def __init__(self) -> None:
        self._spawned: weakref.WeakSet[Greenlet] = weakref.WeakSet()
        self._hub = gevent.get_hub()

    def install(self) -> None:
        Greenlet.add_spawn_callback(self._note)

    def uninstall(self) -> None:
        Greenlet.remove_spawn_callback(self._note)

    def alive(self) -> set[Greenlet]:
        return {greenlet for greenlet in list(self._spawned) if not greenlet.dead}

    def _note(self, greenlet: Greenlet) -> None:
        # greenlets of another thread end with that thread, and a thread that does not end is a leak of its own
        if greenlet.parent is self._hub:
            self._spawned.add(greenlet)


@dataclass(frozen=True)
class Census:
    """The greenlets, threads and descriptors at one moment."""

    greenlets: frozenset[int]
    threads: frozenset[int]
    descriptors: dict[int, tuple[int, int]]

    @classmethod
    def take(cls, register: GreenletRegister) -> Self:
        return cls(
            frozenset(map(id, register.alive())),
            frozenset(_threads()),
            _descriptors(),
        )

    def what_is_new(self, register: GreenletRegister, timeout_s: float) -> list[str]:
        """Return a line for each leak: new since this census, and still there after `timeout_s`."""
        gevent.sleep(0)
        found = self._compare(register)
        for _ in range(_TURNS_BEFORE_GC):
            if found:
                gevent.sleep(0.001)
                found = self._compare(register)
        if found:
            gc.collect()  # sockets and greenlets that are only left in a reference cycle are no leaks
            found = self._compare(register)
        deadline = time.monotonic() + timeout_s
        while found and time.monotonic() < deadline:
            gevent.sleep(0.01)
            found = self._compare(register)
        return found

    def _compare(self, register: GreenletRegister) -> list[str]:
        new = [g for g in register.alive() if id(g) not in self.greenlets and not repr(g).endswith(_SHARED_GREENLET)]
        lines = [f"greenlet {_told(g)}" for g in new]
        lines += [f"thread in {where}" for ident, where in _threads().items() if ident not in self.threads]
        lines += [
            f"file descriptor {number}: {_target(number)}"
            for number, what in _descriptors().items()
            if self.descriptors.get(number) != what
        ]
        return lines


def _told(greenlet: Greenlet) -> str:
    place = ""
    if greenlet.gr_frame is not None:
        place = " at " + _place(greenlet.gr_frame)
    return f"{greenlet!r}{place}"


def _place(frame: FrameType) -> str:
    return traceback.format_stack(frame, limit=1)[-1].strip().replace("\n", " ")


def _threads() -> dict[int, str]:
    """Return the outermost function of each Python thread by thread id, also of threads unknown to `threading`."""
    found = {}
    for ident, frame in sys._current_frames().items():
        root = frame
        while root.f_back is not None:
            root = root.f_back
        if not any(part in root.f_code.co_filename for part in _SHARED_THREADS):
            found[ident] = f"{root.f_code.co_qualname} ({root.f_code.co_filename})"
    return found


def _target(descriptor: int) -> str:
    try:
        return str(Path(f"/proc/self/fd/{descriptor}").readlink())
    except FileNotFoundError:
        return "closed by another thread since"


def _descriptors() -> dict[int, tuple[int, int]]:
    """Return the open descriptors with the device and inode of their files."""
    found = {}
    for entry in list(os.scandir("/proc/self/fd")):
        try:
            about = entry.stat()
        except FileNotFoundError:
            continue  # the descriptor of `scandir` itself
        found[int(entry.name)] = (about.st_dev, about.st_ino)
    return found
