"""Lets a thousand simulated *mirrors* (Rykte's processes) watch their files through one instance of inotify.

Linux allows a user only 128 instances. So each mirror gets an `InotifyView` of the shared one, with the events of its
own watches. An event takes two hops:

1. The event loop finds the real instance readable, and `SharedInotify` sorts the events into the queues of the views.
2. To its mirror, a view looks like a simulated socket, which becomes readable when its queue has events.
"""

import select
from collections import deque
from collections.abc import Sequence
from pathlib import Path

from inotify_simple import Event

from app.content.watch import open_inotify
from lab.simulation.pulls import network
from lab.simulation.pulls.kernel import LOOP, IoWatcher


class SharedInotify:
    """The only real inotify instance."""

    def __init__(self) -> None:
        self.real = open_inotify()
        #: The view that has added each watch, by the watch's descriptor.
        self.view_by_watch: dict[int, InotifyView] = {}
        self._wait_for_events()

    def open_view(self) -> InotifyView:
        """Replaces the product's `open_inotify`."""
        return InotifyView(self)

    def schedule(self) -> None:
        """Pass the real events on to their views. The event loop calls this when there are new ones."""
        for event in self.real.read(timeout=0):
            view = self.view_by_watch.get(event.wd)
            if view is not None:
                view.add_event(event)
        self._wait_for_events()

    def _wait_for_events(self) -> None:
        # The loop expects an `IoWatcher` here, but only ever calls its `schedule`, once for each registration.
        LOOP.polled[self.real.fileno()] = self
        LOOP.poll.register(self.real.fileno(), select.POLLIN)


class InotifyView:
    """What one caller of `open_inotify` gets in place of an inotify instance."""

    def __init__(self, shared: SharedInotify) -> None:
        self._shared = shared
        self._descriptor = next(network.DESCRIPTORS)
        self._events: deque[Event] = deque()
        #: The greenlets' waits for an event, as an ordered set. `IoWatcher` adds itself here, as with a socket.
        self.watchers: dict[IoWatcher, None] = {}
        LOOP.sockets[self._descriptor] = self

    def add_event(self, event: Event) -> None:
        self._events.append(event)
        self.notify()

    def notify(self) -> None:
        """Wake the waiting greenlets if there are events."""
        while self._events and self.watchers:
            watcher, _ = self.watchers.popitem()
            watcher.schedule()

    # -- the interface of `inotify_simple.INotify` --

    def add_watch(self, path: str | Path, mask: int) -> int:
        watch = self._shared.real.add_watch(path, mask)
        self._shared.view_by_watch[watch] = self
        return watch

    def rm_watch(self, watch: int) -> None:
        self._shared.real.rm_watch(watch)

    def read(self, timeout: int | None = None) -> Sequence[Event]:
        events = self._events
        self._events = deque()
        return events

    def fileno(self) -> int:
        return self._descriptor

    def close(self) -> None:
        pass
