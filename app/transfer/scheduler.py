"""Lets large bodies take turns, slice by slice, so that small requests don't wait for them.

The hub polls its sockets, and then runs all greenlets whose sockets are ready. With eight bodies, it would send eight
slices before it polls again, which takes some 2 ms. And a HEAD request that is passed on to a peer needs four polls. So
only one slice may be sent between two polls, and the other bodies wait in a queue.

A turn may have several slices of one body, with a poll after each. This saves CPU time, because the client need not be
woken for each slice: with eight files, turns of one slice take 1.4 times the CPU time of turns of four. Relayed bodies
gain nothing from longer turns, since one slice uses up everything that the peer has sent so far.
"""

from collections import deque
from typing import Any

import gevent
from gevent.hub import Waiter
from gevent.lock import BoundedSemaphore

#: Number of slices in a turn of a body from this node's store. A relayed body has turns of one slice.
SLICES_A_TURN = 4
#: Number of bodies that can wait for the disk at a time. The hub has ten threads, which also hash and resolve names.
_DISK_READERS = 4
_MIN_PRIORITY = -2  # libev's EV_MINPRI


class FairScheduler:
    """The queue of the bodies that wait for their next slice. Use it from one hub only."""

    def __init__(self) -> None:
        #: The number of bodies that are being sent. The senders update it.
        self.bodies = 0
        #: A sender holds this while a thread reads its next slice from the disk.
        self.disk_readers = BoundedSemaphore(_DISK_READERS)
        self._queue: deque[Any] = deque()  # gevent's `Waiter` objects, which have no types
        self._last_slice_in = -1  # the loop's iteration in which a slice was last sent
        self._timer: Any = None

    def wait(self, slices: int = 0) -> None:
        """Block until this body may send its next slice. Only one slice is sent between two polls of the hub.

        `slices` is the number of slices that this body has sent. After each `SLICES_A_TURN`, the other bodies go first.
        """
        loop = gevent.get_hub().loop
        if not self._queue and self._last_slice_in != loop.iteration:
            self._last_slice_in = loop.iteration
            return
        waiter: Any = Waiter()
        if slices % SLICES_A_TURN:
            self._queue.appendleft(waiter)
        else:
            self._queue.append(waiter)
        if self._timer is None:
            # Use a timer, because timers run only after a poll. Callbacks can run for up to 5 ms without a poll.
            # The timer has the lowest priority, so that sockets that became ready go first.
            self._timer = loop.timer(0, priority=_MIN_PRIORITY)
            self._timer.start(self._next)
        try:
            waiter.get()
        finally:
            if waiter in self._queue:
                self._queue.remove(waiter)

    def _next(self) -> None:
        """Let the first body in the queue send its slice. The hub calls this."""
        self._timer.stop()
        if len(self._queue) > 1:
            self._timer.start(self._next)
        else:
            self._timer.close()
            self._timer = None
        if self._queue:
            self._last_slice_in = gevent.get_hub().loop.iteration
            self._queue.popleft().switch(None)
