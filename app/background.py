"""Work that a node repeats in the background, such as looking for peers or reading a file again."""

from collections.abc import Callable, Iterable, Iterator
from math import inf
from typing import TypeVar

import gevent
import structlog
from gevent import Greenlet
from gevent.event import Event

log = structlog.get_logger()

T = TypeVar("T")


def in_turns(items: Iterable[T], size: int = 100) -> Iterator[T]:
    """Yield the items of a long list, and let other greenlets run after each `size` of them."""
    for number, item in enumerate(items, 1):
        yield item
        if number % size == 0:
            let_others_run()


def let_others_run() -> None:
    """Return after the hub has run the greenlets that are ready, also those that wait for a socket."""
    gevent.sleep(0.0001)  # after 0 s, this greenlet may run again before the hub looks at its sockets


class BackgroundTask:
    """Calls a function again and again, in a greenlet of its own.

    The function returns the seconds until its next call, infinity to wait for `wake`, or None when there is nothing
    left to do. If it raises an exception, that is logged, and the function is called again after `retry_s`.
    """

    def __init__(self, name: str, run: Callable[[], float | None], *, retry_s: float) -> None:
        self._name = name
        self._run = run
        self._retry_s = retry_s
        self._awake = Event()
        self._greenlet: Greenlet[..., None] | None = None

    def start(self, after_s: float = 0.0) -> None:
        """Make the first call after this time. Returns at once."""
        self._greenlet = gevent.spawn(self._repeat, after_s)

    def stop(self) -> None:
        """Stop the greenlet, even in the middle of a call. May be called twice."""
        if self._greenlet is not None:
            self._greenlet.kill()
            self._greenlet = None

    def wake(self) -> None:
        """Make the next call now. If a call is running, the next one follows right after it. Never blocks."""
        self._awake.set()

    def _repeat(self, pause_s: float | None) -> None:
        while pause_s is not None:
            if pause_s > 0:
                self._awake.wait(pause_s if pause_s < inf else None)
            else:
                gevent.sleep(0)  # let other greenlets run
            self._awake.clear()
            try:
                pause_s = self._run()
            except Exception:
                log.exception("background task failed", task=self._name, retry_in_s=self._retry_s)
                pause_s = self._retry_s
