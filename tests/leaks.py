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
from typing import Self

import gevent
from gevent import Greenlet

#: Threads that start in these files belong to the process, and not to a test. gevent's thread pool grows when needed,
#: and gRPC has its own threads.
_SHARED_THREAD_FILES = ("gevent/threadpool.py", "gevent/_threading.py", "grpc/", "pytest_timeout.py")
#: The end of the `repr` of gRPC's own greenlet, which all channels share, and which may outlive them all. A channel
#: that is left open is still found, by its socket.
_SHARED_GREENLET_SUFFIX = ": spawn_greenlets>"
#: gevent closes descriptors only in a later turn of its loop. A few turns cost much less than a garbage collection.
_TURNS_BEFORE_GC = 3


class GreenletRegister:
    """Knows the running greenlets that were started since `install`. To find them with `gc` would take longer."""

    def __init__(self) -> None:
        self._spawned: weakref.WeakSet[Greenlet] = weakref.WeakSet()
        self._hub = gevent.get_hub()

    def install(self) -> None:
        Greenlet.add_spawn_callback(self._record_spawn)

    def uninstall(self) -> None:
        Greenlet.remove_spawn_callback(self._record_spawn)

    def alive(self) -> set[Greenlet]:
        return {greenlet for greenlet in list(self._spawned) if not greenlet.dead}

    def _record_spawn(self, greenlet: Greenlet) -> None:
        # greenlets of another thread end with that thread, and a thread that does not end is a leak of its own
        if greenlet.parent is self._hub:
            self._spawned.add(greenlet)


@dataclass(frozen=True)
class Census:
    """The greenlets, threads and descriptors at one moment."""

    greenlet_ids: frozenset[int]
    thread_ids: frozenset[int]
    #: The device and inode of each descriptor's file. The number alone is not enough, since numbers are reused.
    descriptors: dict[int, tuple[int, int]]

    @classmethod
    def take(cls, register: GreenletRegister) -> Self:
        return cls(
            greenlet_ids=frozenset(map(id, register.alive())),
            thread_ids=frozenset(_threads()),
            descriptors=_descriptors(),
        )

    def what_is_new(self, register: GreenletRegister, timeout_s: float) -> list[str]:
        """Wait up to `timeout_s` for the end of all that is new since this census. Return a line for each leak.

        This runs after each test, so it tries the cheapest ways first, and returns as soon as nothing is left.
        """
        gevent.sleep(0)
        leaks = self._describe_new(register)
        for _ in range(_TURNS_BEFORE_GC):
            if not leaks:
                break
            gevent.sleep(0.001)
            leaks = self._describe_new(register)

        # Sockets and greenlets that are only left in a reference cycle are no leaks.
        if leaks:
            gc.collect()
            leaks = self._describe_new(register)

        deadline = time.monotonic() + timeout_s
        while leaks and time.monotonic() < deadline:
            gevent.sleep(0.01)
            leaks = self._describe_new(register)
        return leaks

    def _describe_new(self, register: GreenletRegister) -> list[str]:
        lines = []
        for greenlet in register.alive():
            if id(greenlet) not in self.greenlet_ids and not repr(greenlet).endswith(_SHARED_GREENLET_SUFFIX):
                lines.append(f"greenlet {_describe_greenlet(greenlet)}")
        for thread_id, function in _threads().items():
            if thread_id not in self.thread_ids:
                lines.append(f"thread in {function}")
        for descriptor, file_identity in _descriptors().items():
            if self.descriptors.get(descriptor) != file_identity:
                lines.append(f"file descriptor {descriptor}: {_descriptor_path(descriptor)}")
        return lines


def _describe_greenlet(greenlet: Greenlet) -> str:
    """Return the greenlet's function, and the line at which it waits, if it has begun."""
    if greenlet.gr_frame is None:
        return repr(greenlet)
    location = traceback.format_stack(greenlet.gr_frame, limit=1)[-1].strip().replace("\n", " ")
    return f"{greenlet!r} at {location}"


def _threads() -> dict[int, str]:
    """Return the outermost function of each Python thread by thread id, also of threads unknown to `threading`."""
    found = {}
    for ident, frame in sys._current_frames().items():
        root = frame
        while root.f_back is not None:
            root = root.f_back
        if not any(part in root.f_code.co_filename for part in _SHARED_THREAD_FILES):
            found[ident] = f"{root.f_code.co_qualname} ({root.f_code.co_filename})"
    return found


def _descriptor_path(descriptor: int) -> str:
    try:
        return str(Path(f"/proc/self/fd/{descriptor}").readlink())
    except FileNotFoundError:
        return "closed by another thread since"


def _descriptors() -> dict[int, tuple[int, int]]:
    """Return the open descriptors with the device and inode of their files."""
    found = {}
    for entry in list(os.scandir("/proc/self/fd")):
        try:
            stat = entry.stat()
        except FileNotFoundError:
            continue  # the descriptor of `scandir` itself
        found[int(entry.name)] = (stat.st_dev, stat.st_ino)
    return found
