"""Waits for code that runs in this process, where each exception is a failure.

`lab.waiting` takes an exception for "not yet", because a program that is starting refuses connections. A node in this
process has already started, so a reset connection or an invalid document is a bug, even if the next attempt works.
"""

from collections.abc import Callable
from typing import TypeVar

from lab.waiting import wait_until, wait_until_equal

T = TypeVar("T")


def strict_wait_until(what: str, observe: Callable[[], T], *, satisfies: Callable[[T], object] = bool) -> T:
    """Like `wait_until`, but any exception of `observe` fails the test at once."""
    return wait_until(what, lambda: _observe_or_fail(what, observe), satisfies=satisfies)


def strict_wait_until_equal(what: str, observe: Callable[[], T], expected: T) -> None:
    """Like `wait_until_equal`, but any exception of `observe` fails the test at once."""
    wait_until_equal(what, lambda: _observe_or_fail(what, observe), expected)


def _observe_or_fail(what: str, observe: Callable[[], T]) -> T:
    try:
        return observe()
    except Exception as error:
        raise AssertionError(f"{error!r} during the wait for: {what}") from error
