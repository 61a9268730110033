"""`BackgroundTask` calls a function again and again. The function returns the seconds until its next call."""

from collections.abc import Callable, Iterator

import gevent
import pytest
from gevent.event import Event
from structlog.testing import capture_logs

from app.background import BackgroundTask, in_turns
from lab.waiting import wait_until

#: Longer than any test.
_LONG_S = 1000.0


class _ScriptedWork:
    """Returns or raises the next of the given results at each call. After the last, it asks for a long pause."""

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


MakeTask = Callable[..., BackgroundTask]


@pytest.fixture
def make_task() -> Iterator[MakeTask]:
    """Creates tasks with the name `work`, and stops them at the end of the test."""
    tasks: list[BackgroundTask] = []

    def make(work: Callable[[], float | None], *, retry_s: float) -> BackgroundTask:
        tasks.append(BackgroundTask("work", work, retry_s=retry_s))
        return tasks[-1]

    yield make
    for task in tasks:
        task.stop()


def test_after_the_function_returns_none_it_is_not_called_again(make_task: MakeTask) -> None:
    work = _ScriptedWork(0.0, 0.001, None, 0.0)
    task = make_task(work, retry_s=_LONG_S)

    task.start()
    wait_until("the function was called three times", lambda: work.calls, satisfies=lambda calls: calls >= 3)
    gevent.idle()

    assert work.calls == 3


def test_an_exception_is_logged_with_the_tasks_name_and_the_task_goes_on(make_task: MakeTask) -> None:
    work = _ScriptedWork(ValueError("a bug"), 0.0)
    task = make_task(work, retry_s=0.001)

    with capture_logs() as lines:
        task.start()
        assert work.is_idle.wait(10), f"the task has not used up its results, but made {work.calls} calls"

    assert work.calls == 3
    assert [(line["event"], line["task"]) for line in lines] == [("background task failed", "work")]


def test_wake_ends_each_kind_of_pause(make_task: MakeTask) -> None:
    work = _ScriptedWork(ValueError("a bug"), 0.5 * _LONG_S)
    task = make_task(work, retry_s=_LONG_S)
    task.start(after_s=_LONG_S)
    with capture_logs():
        # These are the pauses before the first call, after an exception, and after a normal call.
        for calls in (1, 2, 3):
            task.wake()
            gevent.idle()
            assert work.calls == calls


def test_wake_during_a_call_causes_another_call_right_after_it(make_task: MakeTask) -> None:
    has_begun = Event()
    may_end = Event()
    calls = []

    def work() -> float:
        calls.append(None)
        has_begun.set()
        may_end.wait()
        return _LONG_S

    task = make_task(work, retry_s=_LONG_S)
    task.start()
    assert has_begun.wait(30), "waited in vain for the first call"

    task.wake()
    may_end.set()
    gevent.idle()
    assert len(calls) == 2


def test_stop_ends_a_running_call_and_is_harmless_at_other_times() -> None:
    has_begun = Event()

    def work() -> float:
        has_begun.set()
        gevent.sleep(_LONG_S)
        return 0.0

    task = BackgroundTask("work", work, retry_s=_LONG_S)
    task.stop()
    task.start()
    assert has_begun.wait(30), "waited in vain for the first call"

    task.stop()
    task.stop()


def test_in_turns_lets_other_greenlets_run_during_a_long_list() -> None:
    items = in_turns(range(1200))
    first_item = next(items)
    other_greenlet = gevent.spawn(lambda: None)  # only now, since a pause before the first item is not enough

    later_items = list(items)

    assert [first_item, *later_items] == list(range(1200))
    assert other_greenlet.ready()
