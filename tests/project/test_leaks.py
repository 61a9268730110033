"""After each test, the suite looks for leaks: greenlets, threads and file descriptors that the test has left behind.

A leak could make a later test fail, far from its cause. So `tests/leaks.py` takes a *census* of these things before a
test, and reports in one line each what is new afterwards. The tests here leak on purpose, look at the report, and clean
up before their assertions, so that the suite's own check finds nothing.
"""

import os

import gevent
import pytest
from gevent import monkey

from tests.leaks import Census, GreenletRegister

# gevent has patched these functions, so that they would start a greenlet instead of a native thread.
_start_native_thread = monkey.get_original("_thread", "start_new_thread")
_new_native_lock = monkey.get_original("_thread", "allocate_lock")


@pytest.fixture
def find_leaks(greenlet_register: GreenletRegister):
    """Take a census, and return a function that lists what is new since then and does not end within `timeout_s`."""
    census = Census.take(greenlet_register)
    return lambda timeout_s=0.0: census.what_is_new(greenlet_register, timeout_s)


def test_nothing_is_reported_without_a_leak(find_leaks):
    assert find_leaks() == []


def test_a_leaked_greenlet_is_reported_with_its_waiting_place(find_leaks):
    greenlet = gevent.spawn(gevent.sleep, 60)
    gevent.idle()  # lets it start

    (leak,) = find_leaks()
    greenlet.kill()

    assert leak.startswith("greenlet")
    assert "sleep" in leak


def test_a_greenlet_that_ends_within_the_timeout_is_no_leak(find_leaks):
    greenlet = gevent.spawn(gevent.sleep, 0)

    leaks = find_leaks(timeout_s=1.0)
    greenlet.join()

    assert leaks == []


def test_an_open_descriptor_is_reported_with_its_file(find_leaks):
    read_end, write_end = os.pipe()

    leaks = find_leaks()
    os.close(read_end)
    os.close(write_end)

    assert len(leaks) == 2  # the two ends
    assert all("pipe:" in leak for leak in leaks)


class NativeEvent:
    """An event between native threads, for one use. gevent has patched `threading.Event`."""

    def __init__(self) -> None:
        self._lock = _new_native_lock()
        self._lock.acquire()

    def set(self) -> None:
        self._lock.release()

    def wait(self) -> None:
        self._lock.acquire()


def test_a_native_thread_is_reported_with_its_function(find_leaks):
    """This thread is started without the module `threading`, so `threading.enumerate` would miss it."""
    has_started = NativeEvent()
    may_end = NativeEvent()
    has_ended = NativeEvent()

    def leaked_function() -> None:
        has_started.set()
        may_end.wait()
        has_ended.set()

    _start_native_thread(leaked_function, ())
    has_started.wait()

    (leak,) = find_leaks()
    may_end.set()
    has_ended.wait()

    assert "leaked_function" in leak
