"""Runs a Python module, such as `app` or `gunicorn`, whose workers show a fault when they get a certain signal.

    python -m lab.loopback.sick app serve ...

The handlers are set at the worker's fork, so the product needs no hook. They run in the main thread, like the hub.
"""

import ctypes
import os
import runpy
import signal
import sys
import time
from collections.abc import Callable
from time import sleep as blocking_sleep  # imported before gevent patches it

#: Stands for a credential.
SECRET = "not-for-the-log"
WAITING_GREENLETS = 300
#: Long enough to be logged, and short enough to be no case for the watchdog.
_STALL_S = 2
_FREEZE_S = 90


def crash() -> None:
    ctypes.string_at(0)


def abort() -> None:
    os.abort()


def stall_in_sleep() -> None:
    blocking_sleep(_STALL_S)


def stall_in_loop() -> None:
    _spin(_STALL_S)


def stall_with_gil() -> None:
    ctypes.PyDLL(None).sleep(_STALL_S)


def freeze_in_sleep() -> None:
    blocking_sleep(_FREEZE_S)


def freeze_in_loop() -> None:
    _spin(_FREEZE_S)


def _spin(duration_s: float) -> None:
    end = time.monotonic() + duration_s
    while time.monotonic() < end:
        pass


def freeze_with_gil() -> None:
    ctypes.PyDLL(None).sleep(_FREEZE_S)


def spawn_greenlets() -> None:
    """Start greenlets that have the secret as an argument and as a greenlet's local, and then say so."""
    import gevent.local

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
    return signal.SIGRTMAX - _FAULTS.index(fault)


def _set_handlers() -> None:
    faults = {signal_for(fault): fault for fault in _FAULTS}
    for number in faults:
        signal.signal(number, lambda received, _frame: faults[received]())


if __name__ == "__main__":
    os.register_at_fork(after_in_child=_set_handlers)
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
