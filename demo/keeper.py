"""Brings back the mirrors of a demonstration, as the kubelet would. Stopping one is the first thing that people try.

A mirror that has ended or is frozen stays down for a while, so that the web UI has time to show it.
"""

import os
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Lock, Thread
from typing import Protocol

from demo.narration import say

#: How long a mirror stays down. The gossip needs about six seconds to lose it.
DOWN_S = 15.0
_POLL_INTERVAL_S = 0.2


class Mirror(Protocol):
    @property
    def name(self) -> str: ...

    @property
    def process(self) -> subprocess.Popen[bytes]:
        """gunicorn's master of the latest start."""

    def start(self) -> None:
        """Start it again, without waiting for it."""

    def is_ready(self) -> bool: ...


class Keeper:
    def __init__(self, mirrors: Sequence[Mirror], down_s: float = DOWN_S) -> None:
        self._mirrors = {mirror.name: mirror for mirror in mirrors}
        self._down_s = down_s
        #: When each mirror that is down comes back, by its name.
        self._return_at: dict[str, float] = {}
        #: The mirrors that we have brought back, and that are not ready yet.
        self._returning: set[str] = set()
        self._lock = Lock()

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Watch the mirrors in a thread of its own."""
        should_stop = Event()

        def watch() -> None:
            while not should_stop.wait(_POLL_INTERVAL_S):
                for mirror in self._mirrors.values():
                    with self._lock:
                        self._tend(mirror)

        thread = Thread(target=watch)
        thread.start()
        try:
            yield
        finally:
            should_stop.set()
            thread.join()
            for mirror in self._mirrors.values():
                _send_signal(mirror, signal.SIGCONT)  # a frozen mirror would ignore the SIGTERM that ends the demo

    def are_all_up(self) -> bool:
        """Return whether each mirror is ready. One that is shutting down still runs, but is not."""
        with self._lock:
            if self._return_at or self._returning:
                return False
        return all(not _find_trouble(mirror) and mirror.is_ready() for mirror in self._mirrors.values())

    def wait_until_all_up(self) -> None:
        while not self.are_all_up():
            time.sleep(_POLL_INTERVAL_S)

    def kill_if_all_up(self, name: str) -> bool:
        """Kill a mirror, and return True. But if the visitor has stopped another, this one may have the last copy."""
        if not self.are_all_up():
            return False
        with self._lock:
            _send_signal(self._mirrors[name], signal.SIGKILL)
            self._return_at[name] = time.monotonic() + self._down_s
        say("kill", f"the mirror of {name} dies in the middle of a layer")
        return True

    def _tend(self, mirror: Mirror) -> None:
        return_at = self._return_at.get(mirror.name)
        if return_at is not None:
            if time.monotonic() >= return_at:
                self._bring_back(mirror)
        elif trouble := _find_trouble(mirror):
            self._return_at[mirror.name] = time.monotonic() + self._down_s
            say("down", f"the mirror of {mirror.name} {trouble}; the demo brings it back in {self._down_s:.0f} s")
        elif mirror.name in self._returning and mirror.is_ready():
            self._returning.remove(mirror.name)
            say("start", f"{mirror.name} is back, as process {mirror.process.pid}")

    def _bring_back(self, mirror: Mirror) -> None:
        if mirror.process.poll() is None:
            _send_signal(mirror, signal.SIGCONT)
        else:
            mirror.start()
        del self._return_at[mirror.name]
        self._returning.add(mirror.name)


def _find_trouble(mirror: Mirror) -> str:
    """Return what has happened to the mirror, or "" if it runs."""
    exit_code = mirror.process.poll()
    if exit_code is None:
        return "is frozen" if any(map(_is_frozen, _process_ids(mirror))) else ""
    if exit_code < 0:
        return f"was killed by signal {-exit_code}"
    return "has stopped" if exit_code == 0 else f"has failed with exit code {exit_code}"


def _process_ids(mirror: Mirror) -> list[int]:
    """Return the ids of the master and its worker, or none if the mirror has ended."""
    if mirror.process.poll() is not None:
        return []
    master = mirror.process.pid
    with suppress(OSError):
        return [master, *map(int, Path(f"/proc/{master}/task/{master}/children").read_text().split())]
    return []


def _is_frozen(pid: int) -> bool:
    with suppress(OSError):
        return "\nState:\tT" in Path(f"/proc/{pid}/status").read_text()
    return False


def _send_signal(mirror: Mirror, number: signal.Signals) -> None:
    for pid in _process_ids(mirror):
        with suppress(ProcessLookupError):
            os.kill(pid, number)
