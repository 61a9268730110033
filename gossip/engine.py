"""The embedded membership engine, as seen from the *web hub*: the gevent hub that serves HTTP. `loop` runs the protocol
and its sockets in a native thread.

The web hub's thread and the native thread call the protocol core under one lock. These calls are short and do no I/O.
Reports from the core go through a queue to one greenlet of the web hub, which calls the listener.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any

import gevent
from gevent import Greenlet
from gevent.event import AsyncResult, Event
from gevent.monkey import get_original

from gossip.errors import Unreachable, UsageError
from gossip.loop import SocketLoop
from gossip.membership import Member, MembershipListener
from gossip.reports import QueueItem, ReportQueue, report
from gossip.swim.effects import Address, Finished, Notice
from gossip.swim.protocol import LocalNode, Swim
from gossip.swim.settings import Settings
from gossip.wire.keyring import Keyring
from gossip.wire.security import Security

#: A received payload on one of the `piggyback_topics` does not wake the web hub. The payload waits until another report
#: wakes the hub, at most this long.
_MAX_PIGGYBACK_DELAY_S = 15.0
#: After passing on this many reports, the engine gives other greenlets a turn.
_BATCH = 256
#: After `stop`, the thread normally ends within milliseconds. After this time, the thread counts as hung.
_STOP_TIMEOUT_S = 10.0


class SwimEngine:
    """The engine `swim`; see `Engine`. Call it from one gevent hub only."""

    def __init__(
        self,
        settings: Settings,
        local: LocalNode,
        *,
        rng: Random,
        notify: Callable[[Notice], None],
        keyring: Callable[[], Keyring | None],
        bind: Address | None = None,
    ) -> None:
        """`local` has this node's public address. `bind` is the address to listen on, if it differs.

        `start` calls `keyring`. If that returns keys, all gossip is encrypted.
        `notify` gets the engine's log lines and must not switch greenlets.
        """
        self._bind = bind or (local.host, local.port)
        self._settings = settings
        self._make_swim: Callable[[], Swim] = lambda: Swim(settings, local, rng, Security(keyring()))
        self._notify = notify
        # The lock guards the state of `_swim`, `_reports` and `_ended`, which both threads use.
        self._lock = get_original("_thread", "allocate_lock")()
        self._swim: Swim | None = None  # None before the start
        self._loop: SocketLoop | None = None  # None while the engine is stopped
        self._reports = ReportQueue(settings.piggyback_topics)
        self._arrived = Event()
        self._wakeup: Any = None
        self._ended = False  # whether the thread has ended
        self._error: BaseException | None = None
        self._reader: Greenlet[..., Any] | None = None
        self._answers: set[AsyncResult[int]] = set()  # greenlets wait for them
        self._leaving: AsyncResult[int] | None = None
        self.refused: Mapping[str, int] = {}

    @property
    def alive(self) -> bool:
        return self._loop is not None

    @property
    def by_stream_only(self) -> frozenset[str]:
        return frozenset() if self._swim is None else self._swim.prober.by_stream_only

    def start(self, listener: MembershipListener) -> None:
        """See `Membership.start`. Raises `UsageError` if `local` can't be sent to others."""
        if self._swim is not None:
            raise UsageError("the gossip engine has been started already")
        swim = self._make_swim()
        loop = SocketLoop(self._bind, self._settings, swim, self._lock, self._report)
        swim.start(time.monotonic())
        self._wakeup = gevent.get_hub().loop.async_()
        self._wakeup.start(self._arrived.set)
        try:
            get_original("_thread", "start_new_thread")(self._run, (loop,))
        except RuntimeError as error:
            loop.close()
            self._wakeup.close()
            raise Unreachable(f"can't start a thread for the gossip engine: {error}") from error
        self._swim, self._loop, self.refused = swim, loop, swim.refused
        self._reader = gevent.spawn(self._deliver_reports, listener, loop)

    def join(self, addresses: Sequence[Address]) -> int:
        if self._loop is None:
            return 0
        return self._start_command(lambda swim, answer, now: swim.join(answer, addresses, now)).get() or 0

    def broadcast(self, topic: str, payload: bytes) -> None:
        self._call_core(lambda swim, now: swim.broadcast(topic, payload, now))

    def set_tags(self, tags: Mapping[str, str]) -> None:
        self._call_core(lambda swim, now: swim.set_tags(tags, now))

    def members(self) -> Sequence[Member]:
        with self._lock:
            return () if self._swim is None else self._swim.members()

    def local(self) -> Member:
        if self._swim is None:
            raise UsageError("the gossip engine has not been started")
        return self._swim.local()  # reads one reference, which needs no lock

    def leave(self, timeout_s: float) -> bool:
        if self._loop is None:
            return False
        if self._leaving is None:
            self._leaving = self._start_command(lambda swim, answer, now: swim.leave(answer, timeout_s, now))
        return bool(self._leaving.get())

    def stop(self) -> None:
        """See `Membership.stop`. Waits up to `_STOP_TIMEOUT_S` for the thread to end."""
        if self._reader is None:
            return
        if self._loop is not None:
            self._loop.stop()
            self._loop = None
        self._reader.join(_STOP_TIMEOUT_S)
        if not self._reader.dead:  # the sockets stay open, since the thread may still use them
            self._notify(Notice("error", "gossip thread did not stop", (("waited_s", _STOP_TIMEOUT_S),)))
            self._reader.kill()

    def _start_command(self, command: Callable[[Swim, object, float], None]) -> AsyncResult[int]:
        """Start a command on the protocol core. Return its future result, which is 0 if the thread ends first.

        The future is also the command's `token`, which comes back in `Finished`. If the thread hangs, it is never set.
        """
        answer: AsyncResult[int] = AsyncResult()
        self._answers.add(answer)
        self._call_core(lambda swim, now: command(swim, answer, now))
        return answer

    def _call_core(self, command: Callable[[Swim, float], None]) -> None:
        """Run a command on the protocol core. Does nothing if the engine is stopped."""
        if self._swim is not None and self._loop is not None:
            with self._lock:
                command(self._swim, time.monotonic())
            self._loop.wake()

    # -- in the engine's thread --

    def _run(self, loop: SocketLoop) -> None:
        try:
            loop.run()
        except BaseException as error:  # noqa: BLE001 (`_deliver_reports` logs every error that ends the thread)
            self._error = error
        with self._lock:
            self._ended = True
            self._wakeup.send()

    def _report(self, item: QueueItem) -> None:
        with self._lock:
            if self._reports.put(item):
                self._wakeup.send()

    # -- in the web hub --

    def _deliver_reports(self, listener: MembershipListener, loop: SocketLoop) -> None:
        """Pass the reports to the listener until the thread has ended, then free its resources."""
        ended = False
        while not ended:
            self._arrived.wait(_MAX_PIGGYBACK_DELAY_S)
            self._arrived.clear()
            with self._lock:  # if `_ended` is set, these are the last reports, and the thread no longer uses `_wakeup`
                ended = self._ended
                reports = self._reports.take()
            for number, item in enumerate(reports, 1):
                try:
                    self._handle(listener, item)
                except Exception as error:  # noqa: BLE001 (if a listener raises, it misses one report)
                    self._notify(Notice("error", "membership listener failed", (("error", repr(error)),)))
                if number % _BATCH == 0:
                    gevent.sleep(0.0001)  # after 0 s, this greenlet may run again before the hub looks at its sockets
        self._loop = None
        loop.close()
        self._wakeup.stop()
        self._wakeup.close()
        if self._error is not None:
            self._notify(Notice("error", "gossip engine failed", (("error", repr(self._error)),)))
        for answer in self._answers:
            answer.set(0)

    def _handle(self, listener: MembershipListener, item: QueueItem) -> None:
        match item:
            case Notice():
                self._notify(item)
            case Finished(answer, result):
                self._answers.remove(answer)
                answer.set(result)
            case _:
                report(listener, item)
