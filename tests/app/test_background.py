"""Tasks that are repeated in the background."""

from collections.abc import Iterator

import gevent
import pytest
from gevent.event import Event
from structlog.testing import capture_logs

from app.background import BackgroundTask, in_turns

#: Longer than any test.
_LONG_S = 1000.0


class _Work:
    """Returns or raises the next of the given results at each call."""

    def __init__(self, *results: float | Exception | None) -> None:
        self.calls = 0
        self._results = iter(results)
        self.is_idle = Event()  # set when no result is left

    def __call__(self) -> float | None:
        self.calls += 1
        result = next(self._results, _LONG_S)
        if result == _LONG_S:
            self.is_idle.set()
        if isinstance(result, Exception):
            raise result
        return result


@pytest.fixture
def tasks() -> Iterator[list[BackgroundTask]]:
    """An empty list. The tasks that a test adds to it are stopped at the end of the test."""
    tasks: list[BackgroundTask] = []
    yield tasks
    for task in tasks:
        task.stop()


def test_pause_and_end(tasks: list[BackgroundTask]) -> None:
    """The function returns the seconds until its next call. After it has returned None, it is not called again."""
    work = _Work(0.0, 0.001, None, 0.0)
    tasks.append(BackgroundTask("work", work, retry_s=_LONG_S))
    tasks[0].start()
    while work.calls < 3:
        gevent.sleep(0.001)
    gevent.idle()
    assert work.calls == 3


def test_exception_is_logged(tasks: list[BackgroundTask]) -> None:
    """An exception is logged with the task's name, and the function is called again later."""
    work = _Work(ValueError("a bug"), 0.0)
    tasks.append(BackgroundTask("work", work, retry_s=0.001))
    with capture_logs() as lines:
        tasks[0].start()
        assert work.is_idle.wait(10)
    assert work.calls == 3
    assert [(line["event"], line["task"]) for line in lines] == [("background task failed", "work")]


def test_a_pause_can_be_ended(tasks: list[BackgroundTask]) -> None:
    """`wake` ends every pause."""
    work = _Work(ValueError("a bug"), 0.5 * _LONG_S)
    tasks.append(BackgroundTask("work", work, retry_s=_LONG_S))
    tasks[0].start(after_s=_LONG_S)
    with capture_logs():
        for calls in (1, 2, 3):
            tasks[0].wake()
            gevent.idle()
            assert work.calls == calls


def test_wake_during_a_call(tasks: list[BackgroundTask]) -> None:
    """`wake` during a call causes another call right after it."""
    begun, end, calls = Event(), Event(), []

    def work() -> float:
        calls.append(None)
        begun.set()
        end.wait()
        return _LONG_S

    tasks.append(BackgroundTask("work", work, retry_s=_LONG_S))
    tasks[0].start()
    begun.wait()
    tasks[0].wake()
    end.set()
    gevent.idle()
    assert len(calls) == 2


def test_stop_ends_a_call() -> None:
    """`stop` ends a running call. It may be called twice, or without a start."""
    begun = Event()

    def work() -> float:
        begun.set()
        gevent.sleep(_LONG_S)
        return 0.0

    task = BackgroundTask("work", work, retry_s=_LONG_S)
    task.stop()
    task.start()
    begun.wait()
    task.stop()
    task.stop()


def test_long_lists_let_others_run() -> None:
    """Other greenlets run while a long list is processed."""
    others: list[int] = []
    items = [item for item in in_turns(range(1200)) if item or gevent.spawn(others.append, item)]
    assert (len(items), others) == (1200, [0])
