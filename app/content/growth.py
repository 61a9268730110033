"""Lets greenlets wait for the next bytes of a file that containerd is writing.

Other nodes copy a layer while this node still downloads it. When we have sent all that the file has, we must wait for
more, and polling would add a delay at each node on the way. So inotify(7) wakes the waiting greenlets.

They must also learn when no more bytes will come. containerd closes the file in any case. If the download is complete,
it renames the file right away, and the caller stops waiting because it has all bytes. So if a caller still waits some
time after the close, the download is *abandoned*. containerd may open the file again for a retry, and the first new
write then makes it a running download again.

A node that downloads too slowly can also declare a download *private*. containerd continues it, but it looks abandoned
to the callers, so that other nodes stop copying from this one.

Each caller gets a `GrowingFile` of its own. The kernel has one *watch* for each file, which those callers share. If the
kernel refuses the watch, the caller polls, and never learns that the download is abandoned or private.
"""

import time
from contextlib import closing, suppress
from math import inf

import gevent
import inotify_simple
from gevent.event import Event
from gevent.socket import wait_read

from app.content.watch import open_inotify

_FLAGS = inotify_simple.flags
#: If a file is deleted while somebody has it open, the kernel reports ATTRIB, and DELETE_SELF only after the close.
_WATCHED_EVENTS = _FLAGS.MODIFY | _FLAGS.CLOSE_WRITE | _FLAGS.ATTRIB | _FLAGS.MOVE_SELF | _FLAGS.DELETE_SELF
#: We poll a file that the kernel refuses to watch.
_FILE_POLL_INTERVAL_S = 0.02
#: After it has closed a complete file, containerd renames it much sooner than this.
_RENAME_TIMEOUT_S = 0.5


class GrowthWatcher:
    """Watches all growing files with one inotify instance and one greenlet. Use it from one thread only."""

    def __init__(self) -> None:
        # Both are created for the first file.
        self._inotify: inotify_simple.INotify | None = None
        self._dispatcher: gevent.Greenlet[[inotify_simple.INotify], None] | None = None
        # These are lists and not sets, so that callers wake in a fixed order, and a simulation can be repeated.
        self._files_by_watch: dict[int, list[GrowingFile]] = {}
        #: The ids of the watches whose files were passed to `keep_private`.
        self.private_watches: set[int] = set()
        #: How many responses to peers have sent all bytes of their file, and wait for more. This class only holds the
        #: number: the responses in `app/herd/parent.py` count themselves.
        self.waiting_responses = 0

    def watch(self, path: str) -> GrowingFile:
        """Start to watch a file. The caller must close the result. If the kernel refuses, the result polls instead."""
        try:
            watch_id = self._ensure_inotify().add_watch(path, _WATCHED_EVENTS)
        except OSError:
            return GrowingFile(self, watch_id=None)

        # If containerd has already closed the file, only those who were watching it then can know that.
        file = GrowingFile(self, watch_id)
        files = self._files_by_watch.setdefault(watch_id, [])
        file.writer_closed_at = min((other.writer_closed_at for other in files), default=inf)
        files.append(file)
        return file

    def keep_private(self, path: str) -> None:
        """Declare a download private. That lasts only as long as some caller watches its file."""
        with closing(self.watch(path)) as own_file:  # this is how we learn the id of the file's watch
            if own_file.watch_id is None:
                return
            self.private_watches.add(own_file.watch_id)
            for file in self._files_by_watch[own_file.watch_id]:
                file.wake()

    def release(self, file: GrowingFile, watch_id: int) -> None:
        """Remove a caller's file from its watch, and end the watch with the last. `GrowingFile.close` calls this."""
        files = self._files_by_watch[watch_id]
        files.remove(file)
        if files or self._inotify is None:
            return

        del self._files_by_watch[watch_id]
        self.private_watches.discard(watch_id)
        with suppress(OSError):  # the kernel has removed the watch together with the file
            self._inotify.rm_watch(watch_id)

    def stop(self) -> None:
        """Stop watching all files. May be called twice."""
        if self._dispatcher is not None:
            self._dispatcher.kill()
            self._dispatcher = None
        if self._inotify is not None:
            self._inotify.close()
            self._inotify = None

    def _ensure_inotify(self) -> inotify_simple.INotify:
        if self._inotify is None:
            self._inotify = open_inotify()
            self._dispatcher = gevent.spawn(self._dispatch_events, self._inotify)
        return self._inotify

    def _dispatch_events(self, inotify: inotify_simple.INotify) -> None:
        while True:
            wait_read(inotify.fileno())
            for event in inotify.read(timeout=0):
                for file in self._files_by_watch.get(event.wd, ()):
                    file.handle_event(event.mask)


class GrowingFile:
    """One caller's view of a file that containerd is writing. `GrowthWatcher.watch` creates it."""

    def __init__(self, watcher: GrowthWatcher, watch_id: int | None) -> None:
        self._watcher = watcher
        self._changed = Event()
        #: inotify's watch descriptor. None if the kernel has refused the watch, and after `close`.
        self.watch_id = watch_id
        #: When containerd closed the file, by the monotonic clock. Infinite while it is writing, as far as we know.
        self.writer_closed_at = inf
        #: A caller that does not need each new byte sets this, and saves CPU time: mere writes then don't end `wait`.
        self.ignores_growth = False

    @property
    def is_abandoned(self) -> bool:
        """Whether a caller that still lacks bytes should give up: the download was cancelled, failed or is private."""
        closed_for_s = time.monotonic() - self.writer_closed_at
        return self.is_private or closed_for_s > _RENAME_TIMEOUT_S

    @property
    def is_closed_by_writer(self) -> bool:
        """Whether containerd has closed the file, and has not written to it since."""
        return self.writer_closed_at < inf

    @property
    def is_private(self) -> bool:
        """Whether other nodes must not wait for this download, although containerd continues it."""
        return self.watch_id in self._watcher.private_watches

    def wait(self, timeout_s: float) -> None:
        """Wait until the file may have changed since the last call, but no longer than `timeout_s`."""
        if self.watch_id is None:
            gevent.sleep(min(_FILE_POLL_INTERVAL_S, timeout_s))
            return
        self._changed.wait(timeout_s)
        self._changed.clear()

    def close(self) -> None:
        """Stop watching this file. May be called twice."""
        if self.watch_id is not None:
            self._watcher.release(self, self.watch_id)
            self.watch_id = None

    # -- for `GrowthWatcher` --------------------------------------------------

    def handle_event(self, mask: int) -> None:
        if mask & _FLAGS.CLOSE_WRITE:
            self.writer_closed_at = time.monotonic()
            self.wake()
        elif mask & _FLAGS.MODIFY:
            self.writer_closed_at = inf
            if not self.ignores_growth:
                self.wake()
        else:  # for example, the file was renamed or deleted
            self.wake()

    def wake(self) -> None:
        """End the running `wait`, or else the next one."""
        self._changed.set()
