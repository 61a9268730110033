"""Waits for the growth of files that another process writes. One inotify(7) descriptor watches all of them."""

import time
from contextlib import closing, suppress
from math import inf

import gevent
import inotify_simple
from gevent.event import Event
from gevent.socket import wait_read

from app.content.watch import open_inotify

_FLAGS = inotify_simple.flags
# ATTRIB: the last name of an open file was removed
_MASK = _FLAGS.MODIFY | _FLAGS.CLOSE_WRITE | _FLAGS.ATTRIB | _FLAGS.MOVE_SELF | _FLAGS.DELETE_SELF
#: Seconds between two polls of a file that the kernel refuses to watch.
_FILE_POLL_INTERVAL_S = 0.02
_RENAME_TIMEOUT_S = 0.5  # containerd renames a complete file much sooner after closing it


class GrowthWatcher:
    """Wakes greenlets that wait until a file changes. Use it from one hub only."""

    def __init__(self) -> None:
        self._inotify: inotify_simple.INotify | None = None
        self._reader: gevent.Greenlet[[inotify_simple.INotify], None] | None = None
        self._watches: dict[int, list[GrowingFile]] = {}  # lists, so that a simulation can be repeated
        #: The numbers of the watches for the files that were passed to `keep_private`.
        self.private: set[int] = set()
        #: The number of bodies that have sent all bytes of their file, and wait for more.
        self.waiting = 0

    def watch(self, path: str) -> "GrowingFile":
        """Start to watch a file. The caller must close the result."""
        try:
            if self._inotify is None:
                self._inotify = open_inotify()
                self._reader = gevent.spawn(self._read, self._inotify)
            number = self._inotify.add_watch(path, _MASK)
        except OSError:
            return GrowingFile(self, None)
        file = GrowingFile(self, number)
        files = self._watches.setdefault(number, [])
        file.closed_at = min((other.closed_at for other in files), default=inf)
        files.append(file)
        return file

    def keep_private(self, path: str) -> None:
        """Let all who watch this file treat its download as abandoned, although it continues."""
        with closing(self.watch(path)) as file:
            if file.number is not None:
                self.private.add(file.number)
                for other in self._watches[file.number]:
                    other.changed.set()

    def stop(self) -> None:
        """Stop watching all files. May be called twice."""
        if self._reader is not None:
            self._reader.kill()
            self._reader = None
        if self._inotify is not None:
            self._inotify.close()
            self._inotify = None

    def _read(self, inotify: inotify_simple.INotify) -> None:
        while True:
            wait_read(inotify.fileno())
            for event in inotify.read(timeout=0):
                for file in self._watches.get(event.wd, ()):
                    if event.mask & _FLAGS.CLOSE_WRITE:
                        file.closed_at = time.monotonic()
                    elif event.mask & _FLAGS.MODIFY:
                        file.closed_at = inf
                        if file.ignores_growth:
                            continue
                    file.changed.set()

    def release(self, file: "GrowingFile", number: int) -> None:
        """Remove a file from its watch, and end the watch if it has no other file. `GrowingFile.close` calls this."""
        files = self._watches[number]
        files.remove(file)
        if not files and self._inotify is not None:
            self._watches.pop(number, None)
            self.private.discard(number)
            with suppress(OSError):  # the kernel removed it together with the file
                self._inotify.rm_watch(number)


class GrowingFile:
    """A file that is being written."""

    def __init__(self, growth: GrowthWatcher, number: int | None) -> None:
        self.changed = Event()
        #: Whether `wait` returns only when the writer is done with the file. That costs less than to wake for each MiB.
        self.ignores_growth = False
        #: When the writer closed the file, by the monotonic clock. Infinite while it is being written.
        self.closed_at = inf
        self._growth = growth
        #: The number of the watch. None if the kernel refused it.
        self.number = number

    def wait(self, timeout_s: float) -> None:
        """Wait until the file has changed since the last call."""
        if self.number is None:
            gevent.sleep(min(_FILE_POLL_INTERVAL_S, timeout_s))
            return
        self.changed.wait(timeout_s)
        self.changed.clear()

    @property
    def abandoned(self) -> bool:
        """Whether the download was cancelled, has failed, or is private.

        Callers stop waiting when the file is complete. So a file that was closed `_RENAME_TIMEOUT_S` ago is abandoned.
        """
        return self.is_private or time.monotonic() - self.closed_at > _RENAME_TIMEOUT_S

    @property
    def is_private(self) -> bool:
        """Whether other nodes must not wait for this download; see `GrowthWatcher.keep_private`."""
        return self.number in self._growth.private

    def close(self) -> None:
        """Stop watching this file. May be called twice."""
        if self.number is not None:
            self._growth.release(self, self.number)
            self.number = None
