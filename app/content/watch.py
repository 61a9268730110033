"""Watches directories with inotify(7), and reports new and deleted files within a millisecond.

inotify watches only directories that exist, and not their subdirectories. But a store's directories may be created,
moved or deleted while we run. So after each batch of events we add the watches that are missing. Files may have arrived
in a directory before its watch began, so we then tell the caller to list its content again.

Events can also be lost: network file systems send none, and queues overflow. So stores list their content regularly.
"""

import ctypes
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import inotify_simple
from gevent.socket import wait_read

from app.content.values import StoreUnavailable


class FileEvent(NamedTuple):
    """A file or directory was created, written or removed."""

    #: None means that events may have been lost, so the caller must list its content again.
    path: Path | None
    is_gone: bool = False


_EVENTS_LOST = FileEvent(path=None)

_FLAGS = inotify_simple.flags
_FILE_NEW = _FLAGS.MOVED_TO | _FLAGS.CLOSE_WRITE | _FLAGS.CREATE
_FILE_GONE = _FLAGS.DELETE | _FLAGS.MOVED_FROM
_DIRECTORY_GONE = _FLAGS.DELETE_SELF | _FLAGS.MOVE_SELF
#: All watches use one mask, because a second watch on a directory replaces the mask of the first.
_WATCH_MASK = _FILE_NEW | _FILE_GONE | _DIRECTORY_GONE | _FLAGS.ONLYDIR
#: After these events, a watch no longer shows its path. The kernel sends the last two without being asked.
_WATCH_BROKEN = _DIRECTORY_GONE | _FLAGS.IGNORED | _FLAGS.UNMOUNT


class NoInotify(StoreUnavailable):
    """The kernel refuses an inotify instance, so no directory can be watched."""


class DirectoryWatch:
    """Watches some directories with one inotify descriptor. Only one greenlet may use it.

    The first directory must exist. The others may be created later, if their parents come before them in `directories`.
    """

    def __init__(self, directories: Sequence[Path]) -> None:
        """Start to watch. Raises `StoreUnavailable`, with the fix, if the kernel refuses."""
        self._directories = directories
        self._watched: dict[int, Path] = {}  # by the id that inotify gives each watch
        try:
            self._inotify = open_inotify()
        except OSError as error:
            raise NoInotify(f"can't watch files: {error.strerror} (raise fs.inotify.max_user_instances)") from error

        try:
            self._add_missing_watches()
        except StoreUnavailable:
            self.close()
            raise

    def read(self, timeout_s: float | None) -> list[FileEvent]:
        """Wait up to `timeout_s` for events and return them in order. With None it waits forever.

        Raises `StoreUnavailable` if the first of the watched directories is gone, or a new one can't be watched.
        """
        try:
            wait_read(self._inotify.fileno(), timeout=timeout_s)
        except TimeoutError:
            return []
        events = list(self._translate_events(self._inotify.read(timeout=0)))

        watch_count = len(self._watched)
        self._add_missing_watches()
        if len(self._watched) > watch_count:
            events.append(_EVENTS_LOST)
        return events

    def close(self) -> None:
        """Close the descriptor. May be called twice, but not during `read`."""
        self._inotify.close()

    def _translate_events(self, events: Sequence[inotify_simple.Event]) -> Iterator[FileEvent]:
        for event in events:
            directory = self._watched.get(event.wd)
            if event.mask & _FLAGS.Q_OVERFLOW:
                yield _EVENTS_LOST
            elif directory is None:
                continue  # the event is from a watch that we have removed
            elif event.mask & _WATCH_BROKEN:
                # If a directory was moved, those below it have new paths but get no event. So we renew all watches.
                self._remove_all_watches()
            else:
                yield FileEvent(directory / event.name, is_gone=bool(event.mask & _FILE_GONE))

    def _remove_all_watches(self) -> None:
        for watch_id in self._watched:
            with suppress(OSError):  # the kernel has already removed the watch of a deleted directory
                self._inotify.rm_watch(watch_id)
        self._watched.clear()

    def _add_missing_watches(self) -> None:
        """Watch the directories that exist now. Raises `StoreUnavailable`."""
        for directory in self._directories:
            if directory in self._watched.values():
                continue
            try:
                watch_id = self._inotify.add_watch(directory, _WATCH_MASK)
                self._watched[watch_id] = directory
            except (FileNotFoundError, NotADirectoryError) as error:
                # We will see the other directories appear in their parents, but nothing shows the return of the first.
                if directory == self._directories[0]:
                    raise StoreUnavailable(f"can't watch {directory}: there is no such directory") from error
            except OSError as error:
                raise StoreUnavailable(
                    f"can't watch {directory}: {error.strerror} (may this user list it? is fs.inotify.max_user_watches"
                    " used up?)"
                ) from error


def open_inotify() -> inotify_simple.INotify:
    """Return a new inotify instance. Raises `OSError`."""
    # By default the library calls ctypes.util.find_library, which forks ldconfig. A process that runs gRPC must not
    # fork. So use the C library that this process has loaded already.
    if inotify_simple._libc is None:
        inotify_simple._libc = ctypes.CDLL(None, use_errno=True)
    return inotify_simple.INotify(nonblocking=True)
