"""Watches directories with inotify(7), and reports new and deleted files within a millisecond.

Events can be lost: network file systems send none, and queues overflow. So stores also list their content regularly.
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
    """A file or directory is complete or gone. If `path` is None, events may have been lost: list the content again."""

    path: Path | None
    is_gone: bool = False


_FLAGS = inotify_simple.flags
_NEW = _FLAGS.MOVED_TO | _FLAGS.CLOSE_WRITE | _FLAGS.CREATE
_GONE = _FLAGS.DELETE | _FLAGS.MOVED_FROM
_SELF = _FLAGS.DELETE_SELF | _FLAGS.MOVE_SELF


class NoInotify(StoreUnavailable):
    """The kernel refuses an inotify instance, so no directory can be watched."""


class DirectoryWatch:
    """Watches some directories with one inotify descriptor. Only one greenlet may use it.

    The first directory must exist. The others may be created later, if their parents come before them in `directories`.
    """

    def __init__(self, directories: Sequence[Path]) -> None:
        """Start to watch. Raises `StoreUnavailable`, with the fix, if the kernel refuses."""
        self._directories = directories
        self._watched: dict[int, Path] = {}  # by watch descriptor
        try:
            self._inotify = open_inotify()
        except OSError as error:
            raise NoInotify(f"can't watch files: {error.strerror} (raise fs.inotify.max_user_instances)") from error
        try:
            self._arm()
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
        return list(self._translate(self._inotify.read(timeout=0)))

    def close(self) -> None:
        """Close the descriptor. May be called twice, but not during `read`."""
        self._inotify.close()

    def _translate(self, events: Sequence[inotify_simple.Event]) -> Iterator[FileEvent]:
        for event in events:
            directory = self._watched.get(event.wd)
            if event.mask & _FLAGS.Q_OVERFLOW:
                yield FileEvent(None)
            elif directory is None:
                continue  # from a watch that was removed
            elif event.mask & (_SELF | _FLAGS.IGNORED | _FLAGS.UNMOUNT):
                # If a directory was moved, those below it have new paths but get no event. So set up all watches again.
                for descriptor in self._watched:
                    with suppress(OSError):  # the kernel removes the watch of a deleted directory
                        self._inotify.rm_watch(descriptor)
                self._watched.clear()
            else:
                yield FileEvent(directory / event.name, is_gone=bool(event.mask & _GONE))
        if self._arm():
            yield FileEvent(None)

    def _arm(self) -> bool:
        """Watch the directories that exist now. Returns True if one of them was not watched before."""
        before = len(self._watched)
        for directory in self._directories:
            if directory in self._watched.values():
                continue
            try:
                # All watches use one mask, because a second watch on a directory replaces the mask of the first.
                self._watched[self._inotify.add_watch(directory, _NEW | _GONE | _SELF | _FLAGS.ONLYDIR)] = directory
            except (FileNotFoundError, NotADirectoryError) as error:
                if directory == self._directories[0]:
                    raise StoreUnavailable(f"can't watch {directory}: there is no such directory") from error
            except OSError as error:
                raise StoreUnavailable(
                    f"can't watch {directory}: {error.strerror} (may this user list it? is fs.inotify.max_user_watches"
                    " used up?)"
                ) from error
        return len(self._watched) > before


def open_inotify() -> inotify_simple.INotify:
    """Return a new inotify instance. Raises `OSError`."""
    # By default the library calls ctypes.util.find_library, which forks ldconfig. A process that runs gRPC must not
    # fork. So use the C library that this process has loaded already.
    if inotify_simple._libc is None:
        inotify_simple._libc = ctypes.CDLL(None, use_errno=True)
    return inotify_simple.INotify(nonblocking=True)
