"""The simulated operating system: a clock that jumps to the next event, and processes that can be frozen or killed.

Rykte uses gevent, so whenever its code waits, it leaves a callback with gevent's event loop. `LOOP` replaces that loop.
It never really waits: if nothing is ready, it sets the clock to the next timer. So `gevent.sleep(60)` returns at once,
but only after all that the other greenlets would have done in that minute, and always in the same order.

All programs of a simulated cluster run on this one loop. Each callback belongs to the `Process` that has created it,
and the loop holds it back while that process is frozen or killed. Therefore processes must not share gevent's events or
queues, which would wake one process's greenlet in the name of another. They use sockets, or `Process.call_later`.

Files and inotify are real. Linux reports a change before the system call returns, so they are deterministic too.
"""

import gc
import heapq
import os
import random
import secrets
import select
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import count
from types import SimpleNamespace
from typing import Any

import gevent
import gevent.hub
import gevent.pool
from gevent._hub_local import set_hub

#: Even a timer of 0 s takes this long. Otherwise code that polls until a deadline would stop the clock for ever.
_EVENT_S = 1e-6
#: The wall clock is this far ahead of the monotonic one.
_EPOCH_S = 1_800_000_000
#: gevent's codes for what an `IoWatcher` waits for.
READ = 1
WRITE = 2


@dataclass(eq=False)
class Process:
    """A simulated program, such as a mirror or a containerd. All of them run in one real process."""

    name: str
    #: The `Machine` whose network it uses.
    machine: Any = None
    #: False while it is frozen, and after it was killed.
    is_running: bool = True
    #: The callbacks that became due while it did not run.
    postponed: list[tuple[Watcher, int]] = field(default_factory=list)
    #: Its open sockets, as an ordered set. The kernel closes them when the process is killed.
    sockets: dict[Any, None] = field(default_factory=dict)

    @contextmanager
    def current(self) -> Iterator[None]:
        """Let the timers, greenlets and sockets that the `with` block creates belong to this process."""
        before = LOOP.process
        LOOP.process = self
        try:
            yield
        finally:
            LOOP.process = before

    def spawn(self, function: Callable[..., object], *args: object) -> gevent.Greenlet:
        with self.current():
            return gevent.spawn(function, *args)

    def call_later(self, after_s: float, function: Callable[..., object], *args: object) -> None:
        """Call a function in this process, after this time. It runs in the event loop, so it must not block."""
        with self.current():
            LOOP.timer(after_s).start(function, *args)

    def freeze(self) -> None:
        self.is_running = False

    def thaw(self) -> None:
        self.is_running = True
        LOOP.ready.extend(self.postponed)
        self.postponed.clear()

    def kill(self) -> None:
        """End the process like SIGKILL: none of its code runs any more."""
        self.is_running = False
        for endpoint in list(self.sockets):
            endpoint.close()


class Watcher:
    """A callback or timer of the event loop, with the interface that gevent expects."""

    # gevent reads these three.
    ref = True
    active = False
    pending = False

    def __init__(self, after_s: float = 0.0) -> None:
        self.after_s = after_s
        self.callback: Callable[..., object] | None = None
        self.args: tuple[object, ...] = ()
        #: Removing a stopped timer from the loop's heap would be slow. So each entry there has the generation at which
        #: it was queued, each `start` and `stop` raises this number, and the loop skips the entries that are behind.
        self.generation = 0

    def arm(self, callback: Callable[..., object], args: tuple[object, ...]) -> None:
        """Set the callback, which belongs to the current process, without scheduling it."""
        self.callback = callback
        self.args = args
        self.active = True
        self.process = LOOP.process
        self.generation += 1

    def start(self, callback: Callable[..., object], *args: object, update: object = None) -> None:
        self.arm(callback, args)
        self.schedule()

    def schedule(self) -> None:
        """Let the loop call `fire` after `after_s`."""
        due_at = LOOP.time + max(self.after_s, _EVENT_S)
        heapq.heappush(LOOP.timers, (due_at, next(LOOP.order), self, self.generation))

    def fire(self) -> None:
        self.active = False
        self.pending = False
        self.generation += 1
        self.callback(*self.args)

    def stop(self) -> None:
        self.callback = None
        self.args = ()
        self.active = False
        self.pending = False
        self.generation += 1

    def close(self) -> None:
        self.stop()

    def __enter__(self) -> Watcher:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


class IoWatcher(Watcher):
    """Waits until a simulated socket, or a real descriptor of inotify, is ready."""

    def __init__(self, descriptor: int, events: int) -> None:
        super().__init__()
        self.descriptor = descriptor
        self.events = events
        #: None if the descriptor is a real one.
        self.socket = LOOP.sockets.get(descriptor)

    def start(self, callback: Callable[..., object], *args: object, update: object = None) -> None:
        self.arm(callback, args)
        if self.socket is None:
            LOOP.polled[self.descriptor] = self
            LOOP.poll.register(self.descriptor, select.POLLIN)
        else:
            self.socket.watchers[self] = None
            self.socket.notify()  # it may be ready already

    def stop(self) -> None:
        super().stop()
        if self.socket is not None:
            self.socket.watchers.pop(self, None)
        elif LOOP.polled.get(self.descriptor) is self:
            del LOOP.polled[self.descriptor]
            LOOP.poll.unregister(self.descriptor)


class Loop:
    """An event loop for gevent that never waits: if no callback is ready, it sets the clock to the next timer.

    gevent dictates the names and the arguments of the public methods.
    """

    default = False
    error_handler = None
    approx_timer_resolution = _EVENT_S

    def __init__(self) -> None:
        #: The monotonic clock. As on a real machine, it does not begin at 0.
        self.time = 1000.0
        self.iteration = 0
        #: Numbers the timers, so that two with the same time fire in the order of their starts.
        self.order = count()
        #: The process whose code is running.
        self.process = KERNEL
        #: The watchers that are due, each with its generation at the time when it was queued.
        self.ready: deque[tuple[Watcher, int]] = deque()
        #: A heap of time, order, watcher and generation.
        self.timers: list[tuple[float, int, Watcher, int]] = []
        #: The simulated sockets by their descriptors.
        self.sockets: dict[int, Any] = {}
        #: The real descriptors that a watcher waits for.
        self.poll = select.poll()
        self.polled: dict[int, IoWatcher] = {}

    def now(self) -> float:
        return self.time

    def update_now(self) -> None:
        pass

    def closing_fd(self, descriptor: int) -> bool:
        return False

    def timer(self, after: float, repeat: float = 0.0, ref: bool = True, priority: object = None) -> Watcher:
        return Watcher(after)

    def io(self, descriptor: int, events: int, ref: bool = True, priority: object = None) -> IoWatcher:
        return IoWatcher(descriptor, events)

    def run_callback(self, callback: Callable[..., object], *args: object) -> Watcher:
        watcher = _Callback()
        watcher.arm(callback, args)
        watcher.pending = True
        self.ready.append((watcher, watcher.generation))
        return watcher

    run_callback_threadsafe = run_callback

    def run(self) -> None:
        while self.ready or self._advance_clock():
            watcher, generation = self.ready.popleft()
            if generation != watcher.generation:  # stopped or restarted since it was queued
                continue
            if not watcher.process.is_running:
                watcher.process.postponed.append((watcher, generation))
                continue

            self.process = watcher.process
            try:
                watcher.fire()
            except Exception:  # noqa: BLE001 - as gevent's own loop does
                self.error_handler.handle_error(watcher, *sys.exc_info())

    def _advance_clock(self) -> bool:
        """Make the next event ready. Return False if there is none."""
        # The last callbacks may have changed files. Their inotify events must come before any later timer.
        for descriptor, _ in self.poll.poll(0):
            self.poll.unregister(descriptor)
            self.polled.pop(descriptor).schedule()

        while self.timers:
            due_at, _, watcher, generation = heapq.heappop(self.timers)
            if generation == watcher.generation:
                self.time = due_at
                self.iteration += 1
                self.ready.append((watcher, generation))
                return True
        return False


class _Callback(Watcher):
    """A function that gevent wants to run as soon as possible, such as the start of a greenlet."""

    def __bool__(self) -> bool:
        """gevent takes a callback for true until it has run to its end."""
        return self.callback is not None

    def fire(self) -> None:
        try:
            super().fire()
        finally:
            self.stop()


class _OrderedSet(dict[object, None]):
    """A set that keeps its order of insertion. Elsewhere, a `dict[..., None]` serves the same purpose."""

    def add(self, item: object) -> None:
        self[item] = None

    def discard(self, item: object) -> None:
        self.pop(item, None)


#: The process of the network, and of the code that causes faults.
KERNEL = Process("kernel")
LOOP = Loop()


def wait_for_greenlets(greenlets: list[gevent.Greenlet], poll_interval_s: float = 0.05) -> None:
    """Wait for greenlets of another process. It polls, since `join` would resume the caller as part of that process."""
    while not all(greenlet.ready() for greenlet in greenlets):
        gevent.sleep(poll_interval_s)


def install() -> None:
    """Give this interpreter the simulated clock and event loop. Call this before the product is imported."""
    hub = gevent.hub.Hub(loop=LOOP)
    set_hub(hub)
    # Real threads would finish in any order, so their work is done on the spot.
    hub.threadpool = SimpleNamespace(apply=lambda function, args=(), kwds=None: function(*args, **kwds or {}))

    time.monotonic = LOOP.now
    time.sleep = gevent.sleep
    time.perf_counter = lambda: LOOP.time + next(LOOP.order) * 1e-12  # the real one never returns a value twice
    time.time = lambda: _EPOCH_S + LOOP.time

    # The garbage collector would end the greenlets of a killed process, and so run their code.
    gc.disable()

    _hide_real_machine()


def _hide_real_machine() -> None:
    """Remove the ways in which the state of the real machine could change a run."""
    # The order of a directory depends on the file system.
    real_listdir = os.listdir
    os.listdir = lambda path=".": sorted(real_listdir(path))

    # A `Group` keeps its greenlets in a set, whose order depends on their addresses in memory.
    real_group_init = gevent.pool.Group.__init__

    def new_ordered_group(group: gevent.pool.Group) -> None:
        real_group_init(group)
        group.greenlets = _OrderedSet()

    gevent.pool.Group.__init__ = new_ordered_group


def seed_randomness(seed: int) -> None:
    """Let the seed decide what the product takes from the system's random source."""
    rng = random.Random(f"system {seed}")
    secrets.randbits = rng.getrandbits
    secrets.token_bytes = rng.randbytes
    os.urandom = rng.randbytes
