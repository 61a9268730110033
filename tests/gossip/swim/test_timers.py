"""Tests for the timers and the rate limiter of the protocol core. Neither has a clock: the caller passes the time."""

import pytest

from gossip.swim.timers import Callback, RateLimiter, Timers


def test_due_timers_run_by_time_and_then_in_the_order_in_which_they_were_set() -> None:
    timers = Timers()
    ran: list[tuple[str, float]] = []

    def recorder_for(name: str) -> Callback:
        return lambda now: ran.append((name, now))

    for name, when in (("c", 3.0), ("a", 1.0), ("b1", 2.0), ("b2", 2.0)):
        timers.at(when, recorder_for(name))
    assert timers.next_deadline() == 1.0

    timers.run(2.5)

    assert ran == [("a", 2.5), ("b1", 2.5), ("b2", 2.5)]
    assert timers.next_deadline() == 3.0


def test_a_timer_does_not_run_if_another_timer_cancels_it_in_the_same_run() -> None:
    timers = Timers()
    ran: list[float] = []
    later = timers.at(2.0, ran.append)
    timers.at(1.0, lambda _now: later.cancel())

    timers.run(now=5.0)

    assert ran == []


def test_a_cancelled_timer_is_no_deadline() -> None:
    timers = Timers()

    timers.at(6.0, lambda _now: None).cancel()

    assert timers.next_deadline() is None


def test_a_timer_may_be_cancelled_twice_and_after_it_ran() -> None:
    timers = Timers()
    ran: list[float] = []
    timer = timers.at(1.0, ran.append)
    timers.run(1.0)

    timer.cancel()
    timer.cancel()

    assert ran == [1.0]


def test_a_timer_that_is_set_during_a_run_waits_for_the_next_so_that_each_run_ends() -> None:
    timers = Timers()
    ran: list[float] = []

    def again(now: float) -> None:
        ran.append(now)
        timers.at(now, again)

    timers.at(1.0, again)
    timers.run(1.0)

    assert ran == [1.0]
    assert timers.next_deadline() == 1.0


def test_cancelled_timers_are_removed_from_the_queue_and_the_others_still_run_in_order() -> None:
    timers = Timers()
    ran: list[int] = []

    # Each timer is due a millisecond before the previous one. For a hundred cancelled timers, one stays.
    for number in range(20_000):
        due_at = 100.0 - number / 1000
        timers.at(due_at, lambda _now: pytest.fail("a cancelled timer ran")).cancel()
        if number % 100 == 0:
            timers.at(due_at, lambda _now, number=number: ran.append(number))
    assert len(timers._heap) < 2500

    timers.run(now=200.0)
    assert ran == list(reversed(range(0, 20_000, 100)))


def test_the_rate_limiter_allows_the_amount_of_one_second_at_once_and_charges_no_refusal() -> None:
    limiter = RateLimiter(100)

    assert limiter.allow(100, now=1000.0)
    assert not limiter.allow(1, now=1000.0)

    # Half a second restores half of the amount.
    assert not limiter.allow(51, now=1000.5)
    assert limiter.allow(50, now=1000.5)

    # A long pause restores no more than one second does.
    assert not limiter.allow(101, now=5000.0)
    assert limiter.allow(100, now=5000.0)
