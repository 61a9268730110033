"""The simulated operating system: a clock that jumps to the next event, and processes that can be frozen or killed.

All greenlets run on one gevent hub, whose event loop is `LOOP`. A callback belongs to the process that has started it.
So processes must not share gevent's events or queues: they use sockets, or `Process.call_later`.

Files and inotify are real. The kernel reports a change before the system call returns, so they are deterministic.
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

#: Each event takes this long, so that a loop that waits for a deadline reaches it.
_EVENT_S = 1e-6
_EPOCH_S = 1_800_000_000
READ, WRITE = 1, 2


@dataclass(eq=False)
class Process:
    name: str
    #: The `Machine` whose network it uses.
    machine: Any = None
    runs: bool = True
    #: The callbacks that became due while it did not run.
    held: list[tuple["Watcher", int]] = field(default_factory=list)
    #: What the kernel closes when the process ends.
    sockets: dict[Any, None] = field(default_factory=dict)

    @contextmanager
    def current(self) -> Iterator[None]:
        before, LOOP.process = LOOP.process, self
        try:
            yield
        finally:
            LOOP.process = before

    def spawn(self, function: Callable[..., object], *args: object) -> gevent.Greenlet:
        with self.current():
            return gevent.spawn(function, *args)

    def call_later(self, after_s: float, function: Callable[..., object], *args: object) -> None:
        """Call a function that does not block."""
        with self.current():
            LOOP.timer(after_s).start(function, *args)

    def freeze(self) -> None:
        self.runs = False

    def thaw(self) -> None:
        self.runs = True
        LOOP.ready.extend(self.held)
        self.held.clear()

    def kill(self) -> None:
        """End the process like SIGKILL: none of its code runs any more."""
        self.runs = False
        for each in list(self.sockets):
            each.close()


class Watcher:
    """A callback or timer of the event loop, with the interface that gevent expects."""

    ref, active, pending = True, False, False

    def __init__(self, after_s: float = 0.0) -> None:
        self.after_s = after_s
        self.callback: Callable[..., object] | None = None
        self.args: tuple[object, ...] = ()
        #: Changes with each `start` and `stop`, which makes the older entries in the loop's queues invalid.
        self.turn = 0

    def arm(self, callback: Callable[..., object], args: tuple[object, ...]) -> None:
        self.callback, self.args, self.active, self.process = callback, args, True, LOOP.process
        self.turn += 1

    def start(self, callback: Callable[..., object], *args: object, update: object = None) -> None:
        self.arm(callback, args)
        self.schedule()

    def schedule(self) -> None:
        heapq.heappush(LOOP.timers, (LOOP.time + max(self.after_s, _EVENT_S), next(LOOP.order), self, self.turn))

    def fire(self) -> None:
        callback, self.active, self.pending = self.callback, False, False
        self.turn += 1
        callback(*self.args)

    def stop(self) -> None:
        self.callback, self.args, self.active, self.pending = None, (), False, False
        self.turn += 1

    def close(self) -> None:
        self.stop()

    def __enter__(self) -> "Watcher":
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


class IoWatcher(Watcher):
    """Waits until a simulated socket, or a real descriptor of inotify, is ready."""

    def __init__(self, number: int, events: int) -> None:
        super().__init__()
        self.number, self.events, self.socket = number, events, LOOP.sockets.get(number)

    def start(self, callback: Callable[..., object], *args: object, update: object = None) -> None:
        self.arm(callback, args)
        if self.socket is None:
            LOOP.polled[self.number] = self
            LOOP.poll.register(self.number, select.POLLIN)
        else:
            self.socket.watchers[self] = None
            self.socket.notify()

    def stop(self) -> None:
        super().stop()
        if self.socket is not None:
            self.socket.watchers.pop(self, None)
        elif LOOP.polled.get(self.number) is self:
            del LOOP.polled[self.number]
            LOOP.poll.unregister(self.number)


class Loop:
    """An event loop for gevent that never waits."""

    default, error_handler, approx_timer_resolution = False, None, _EVENT_S

    def __init__(self) -> None:
        self.time, self.iteration, self.order = 1000.0, 0, count()
        self.process = KERNEL
        self.ready: deque[tuple[Watcher, int]] = deque()
        self.timers: list[tuple[float, int, Watcher, int]] = []
        #: The simulated sockets by their descriptors.
        self.sockets: dict[int, Any] = {}
        self.poll = select.poll()
        self.polled: dict[int, IoWatcher] = {}

    def now(self) -> float:
        return self.time

    def update_now(self) -> None:
        pass

    def closing_fd(self, number: int) -> bool:
        return False

    def timer(self, after: float, repeat: float = 0.0, ref: bool = True, priority: object = None) -> Watcher:
        return Watcher(after)

    def io(self, number: int, events: int, ref: bool = True, priority: object = None) -> IoWatcher:
        return IoWatcher(number, events)

    def run_callback(self, callback: Callable[..., object], *args: object) -> Watcher:
        watcher = _Callback()
        watcher.arm(callback, args)
        watcher.pending = True
        self.ready.append((watcher, watcher.turn))
        return watcher

    run_callback_threadsafe = run_callback

    def run(self) -> None:
        while self.ready or self._advance():
            watcher, turn = entry = self.ready.popleft()
            if turn != watcher.turn:
                continue
            if not watcher.process.runs:
                watcher.process.held.append(entry)
                continue
            self.process = watcher.process
            try:
                watcher.fire()
            except Exception:  # noqa: BLE001 - as gevent's own loop does
                self.error_handler.handle_error(watcher, *sys.exc_info())

    def _advance(self) -> bool:
        """Make the next event ready. Return False if there is none."""
        for number, _ in self.poll.poll(0):
            self.poll.unregister(number)
            self.polled.pop(number).schedule()
        while self.timers:
            at, _, watcher, turn = heapq.heappop(self.timers)
            if turn == watcher.turn:
                self.time, self.iteration = at, self.iteration + 1
                self.ready.append((watcher, turn))
                return True
        return False


class _Callback(Watcher):
    def __bool__(self) -> bool:
        """gevent takes a callback for true until it has run to its end."""
        return self.callback is not None

    def fire(self) -> None:
        try:
            super().fire()
        finally:
            self.stop()


class _OrderedSet(dict[object, None]):
    def add(self, item: object) -> None:
        self[item] = None

    def discard(self, item: object) -> None:
        self.pop(item, None)


#: The process of the network, and of the code that causes faults.
KERNEL = Process("kernel")
LOOP = Loop()


def install() -> None:
    """Give this interpreter the simulated clock and event loop. Call this before the product is imported."""
    hub = gevent.hub.Hub(loop=LOOP)
    set_hub(hub)
    hub.threadpool = SimpleNamespace(apply=lambda function, args=(), kwds=None: function(*args, **kwds or {}))
    time.monotonic, time.sleep = LOOP.now, gevent.sleep
    time.perf_counter = lambda: LOOP.time + next(LOOP.order) * 1e-12  # the real one never returns a value twice
    time.time = lambda: _EPOCH_S + LOOP.time
    # The collector would end the greenlets of a killed process, and so run their code.
    gc.disable()
    # Every file counts as cached: RWF_NOWAIT would show the state of the real machine.
    read = os.preadv
    os.preadv = lambda file, buffers, offset, flags=0: read(file, buffers, offset)
    # Nothing may depend on the order of a directory, or on the addresses of greenlets.
    list_directory, new_group = os.listdir, gevent.pool.Group.__init__
    os.listdir = lambda path=".": sorted(list_directory(path))

    def new_ordered_group(group: gevent.pool.Group) -> None:
        new_group(group)
        group.greenlets = _OrderedSet()

    gevent.pool.Group.__init__ = new_ordered_group


def seed_randomness(seed: int) -> None:
    """Let the seed decide what the product takes from the system's random source."""
    rng = random.Random(f"system {seed}")
    secrets.randbits, os.urandom, secrets.token_bytes = rng.getrandbits, rng.randbytes, rng.randbytes
