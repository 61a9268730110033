"""Tests for the detection of duplicate events, which gossip delivers many times.

Each event has a *Lamport time* (`ltime`): a counter that a node raises for each own event, and moves past the time of
each event that it receives (*witnesses*). An `EventWindow` remembers the events of the latest few times. It refuses
older events, because it can't tell whether they are duplicates.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip.swim.events import MAX_LAMPORT_JUMP, REMEMBERED_LIMIT, EventWindow, LamportClock


def test_own_events_get_the_times_from_one_on() -> None:
    clock = LamportClock()

    assert clock.stamp() == 1
    assert clock.stamp() == 2


@pytest.mark.parametrize(
    ("witnessed", "expected_time"),
    [
        pytest.param(3, 8, id="an old time"),
        pytest.param(7, 8, id="the same time again"),
        pytest.param(8, 9, id="the clock's own time"),
    ],
)
def test_the_clock_moves_past_a_witnessed_time_but_never_back(witnessed: int, expected_time: int) -> None:
    clock = LamportClock()
    assert clock.witness(7)
    assert clock.time == 8

    assert clock.witness(witnessed)

    assert clock.time == expected_time


def test_the_clock_follows_a_time_just_within_the_largest_jump() -> None:
    clock = LamportClock()
    far_ahead = clock.time + MAX_LAMPORT_JUMP - 1

    assert clock.witness(far_ahead) is True
    assert clock.time == far_ahead + 1


def test_the_clock_ignores_a_time_that_is_implausibly_far_ahead() -> None:
    clock = LamportClock()

    assert clock.witness(clock.time + MAX_LAMPORT_JUMP) is False
    assert clock.time == 1


def test_an_event_is_a_duplicate_only_if_it_has_the_same_bytes() -> None:
    window = EventWindow(size=8)

    assert window.add(b"x", ltime=5)
    assert not window.add(b"x", ltime=5)
    assert window.add(b"y", ltime=5)
    assert window.add(b"z", ltime=6)
    assert not window.add(b"x", ltime=5)

    assert b"x" in window
    assert b"other" not in window


@pytest.mark.parametrize(("ltime", "is_new"), [(100, True), (99, True), (93, True), (92, False), (1, False)])
def test_an_event_that_is_older_than_the_window_is_refused(ltime: int, is_new: bool) -> None:
    window = EventWindow(size=8)
    window.clock.witness(100)  # the window now has the times 93 to 100

    assert window.add(b"x", ltime) is is_new


@given(st.lists(st.tuples(st.integers(1, 40), st.integers(1, 3)), max_size=60))
def test_no_event_is_new_twice_whatever_the_order(times_and_senders: list[tuple[int, int]]) -> None:
    window = EventWindow(size=8)

    new_events = []
    for ltime, sender in times_and_senders:
        event = bytes((ltime, sender))
        if window.add(event, ltime):
            new_events.append(event)

    assert len(new_events) == len(set(new_events))


def test_after_a_flood_the_oldest_event_is_forgotten_and_counts_as_too_old() -> None:
    window = EventWindow(size=512)
    window.add(b"first", ltime=1)

    # The flood has the times 2 to 67, so the time 1 is still within the window.
    for number in range(REMEMBERED_LIMIT):
        window.add(b"%d" % number, ltime=2 + number // 1000)

    assert b"first" not in window
    assert not window.add(b"first", ltime=1)
    assert window.add(b"after the flood", ltime=70)


def test_events_that_have_left_the_window_are_forgotten() -> None:
    window = EventWindow(size=8)

    for ltime in range(1, 100):
        window.add(b"%d" % ltime, ltime)

    assert b"91" not in window
    assert b"92" in window
