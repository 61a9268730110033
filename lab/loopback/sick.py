"""Runs a Python module, such as `app` or `gunicorn`, whose workers crash or hang when a test tells them to.

    python -m lab.loopback.sick app serve ...

Each fault is a function below, and has a signal of its own: `os.kill(worker_pid, signal_for(crash))`. A *stall* blocks
the worker for a moment, and a *freeze* for so long that the watchdog has to end it.

The signal handlers are set when a worker is forked, so the product needs no hook. They run in the main thread, and so
block gevent's event loop.
"""

import ctypes
import os
import runpy
import signal
import sys
import time
from collections.abc import Callable
from time import sleep as blocking_sleep  # imported before gevent patches it

#: Stands for a credential, which must not appear when the worker logs its greenlets.
SECRET = "not-for-the-log"
WAITING_GREENLETS = 300
#: Long enough to be logged, but too short for the watchdog to end the worker.
_STALL_S = 2
_FREEZE_S = 90


def _spin(duration_s: float) -> None:
    ends_at = time.monotonic() + duration_s
    while time.monotonic() < ends_at:
        pass


def _sleep_with_gil(duration_s: int) -> None:
    """Call C's `sleep` without releasing the GIL, so that no other thread can run either."""
    ctypes.PyDLL(None).sleep(duration_s)


def crash() -> None:
    ctypes.string_at(0)  # reading the address 0 is a segmentation fault


def abort() -> None:
    os.abort()


def stall_in_sleep() -> None:
    blocking_sleep(_STALL_S)


def stall_in_loop() -> None:
    _spin(_STALL_S)


def stall_with_gil() -> None:
    _sleep_with_gil(_STALL_S)


def freeze_in_sleep() -> None:
    blocking_sleep(_FREEZE_S)


def freeze_in_loop() -> None:
    _spin(_FREEZE_S)


def freeze_with_gil() -> None:
    _sleep_with_gil(_FREEZE_S)


def spawn_greenlets() -> None:
    """Prepare a fault: start greenlets that hold `SECRET`. Write a line to stderr when they are all waiting."""
    import gevent.local  # not at the top, so that the module that we run decides when gevent is loaded

    def wait_with_secret(secret: str) -> None:
        local = gevent.local.local()
        local.secret = secret
        gevent.sleep(_FREEZE_S)

    for _ in range(WAITING_GREENLETS):
        gevent.spawn(wait_with_secret, SECRET)
    gevent.spawn(os.write, 2, b"greenlets are waiting\n")


_FAULTS = (
    crash,
    abort,
    stall_in_sleep,
    stall_in_loop,
    stall_with_gil,
    freeze_in_sleep,
    freeze_in_loop,
    freeze_with_gil,
    spawn_greenlets,
)


def signal_for(fault: Callable[[], None]) -> int:
    """Return the signal that makes a worker call this function. It is a real-time signal, which nothing else uses."""
    return signal.SIGRTMAX - _FAULTS.index(fault)


def _set_handlers() -> None:
    faults = {signal_for(fault): fault for fault in _FAULTS}
    for number in faults:
        signal.signal(number, lambda received, _frame: faults[received]())


if __name__ == "__main__":
    os.register_at_fork(after_in_child=_set_handlers)
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
