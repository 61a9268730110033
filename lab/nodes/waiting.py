"""Waits for conditions, with a deadline and a reason."""

import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")

#: All timeouts are multiplied by this, because several tests share the CPU. Timeouts only end tests that hang.
_SLOWER_THAN_ALONE = 3
#: No timeout is shorter, because a virtual machine can stand still for ten seconds.
_MIN_TIMEOUT_S = 30.0
#: Seconds between two checks. The pause grows with the time waited, since each check takes CPU time from other tests.
_MIN_PAUSE_S, _MAX_PAUSE_S = 0.02, 0.3


def eventually(condition: Callable[[], T], timeout_s: float, what: str) -> T:
    """Wait until `condition` returns a true value, and return it. Raises `AssertionError` with the text `what`.

    If `condition` raises an `AssertionError`, the test fails at once. All other exceptions mean "not yet", because a
    program that is starting refuses connections, and its files or first values may be missing.

    The real timeout is three times `timeout_s`, which is for an idle machine, and at least 30 s.
    """
    timeout_s = max(timeout_s * _SLOWER_THAN_ALONE, _MIN_TIMEOUT_S)
    started = time.monotonic()
    while True:
        waited_s = time.monotonic() - started
        answer: T | Exception
        try:
            answer = condition()
            if answer:
                return answer
        except AssertionError:
            raise
        except Exception as problem:  # noqa: BLE001 - see above
            answer = problem
        if waited_s > timeout_s:
            raise AssertionError(f"not within {timeout_s:g} s: {what} (last answer: {answer!r})")
        time.sleep(min(max(_MIN_PAUSE_S, waited_s / 10), _MAX_PAUSE_S))
