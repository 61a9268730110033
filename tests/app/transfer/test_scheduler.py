"""`FairScheduler` lets the bodies of large responses take turns, so that small requests don't wait for them.

A body is sent in *slices*, and calls `wait_for_turn` before each. Only one body may go on between two polls of the
event loop, which counts its polls in `loop.iteration`. Here a greenlet stands for a body, and sends nothing.
"""

import gevent
import gevent.socket
import pytest
from gevent.event import Event

from app.transfer.scheduler import SLICES_PER_TURN, FairScheduler

#: Only ends a test that hangs.
TIMEOUT_S = 5


def test_a_single_body_does_not_wait() -> None:
    gevent.sleep(0.001)  # begins a new iteration of the loop

    with gevent.Timeout(TIMEOUT_S):
        FairScheduler().wait_for_turn()


def test_bodies_take_turns_with_a_poll_after_each_slice() -> None:
    scheduler = FairScheduler()
    senders = []
    iterations = []

    def send_body(name: str) -> None:
        for _slice in range(3):
            scheduler.wait_for_turn()
            senders.append(name)
            iterations.append(gevent.get_hub().loop.iteration)

    gevent.joinall([gevent.spawn(send_body, name) for name in "abc"], raise_error=True, timeout=TIMEOUT_S)

    # `a` sends its first slice without waiting, and so is in the queue again before the others have started.
    assert "".join(senders) == "a" + "abc" + "abc" + "bc"
    assert len(set(iterations)) == len(iterations)


def test_a_body_that_counts_its_slices_gets_several_in_a_turn_with_a_poll_after_each() -> None:
    scheduler = FairScheduler()
    senders = []
    iterations = []

    def send_body(name: str) -> None:
        for sent_slices in range(2 * SLICES_PER_TURN):
            scheduler.wait_for_turn(sent_slices)
            senders.append(name)
            iterations.append(gevent.get_hub().loop.iteration)

    gevent.joinall([gevent.spawn(send_body, name) for name in "ab"], raise_error=True, timeout=TIMEOUT_S)

    one_round = "a" * SLICES_PER_TURN + "b" * SLICES_PER_TURN
    assert "".join(senders) == one_round * 2
    assert len(set(iterations)) == len(iterations)


def test_a_socket_that_has_become_readable_is_served_before_the_next_slice() -> None:
    scheduler = FairScheduler()
    order = []
    ours, theirs = gevent.socket.socketpair()

    def send_body() -> None:
        scheduler.wait_for_turn()
        theirs.send(b"x")
        scheduler.wait_for_turn()
        order.append("slice")

    def serve_request() -> None:
        ours.recv(1)
        order.append("request")

    with ours, theirs:
        gevent.joinall([gevent.spawn(serve_request), gevent.spawn(send_body)], raise_error=True, timeout=TIMEOUT_S)
    assert order == ["request", "slice"]


def test_a_small_request_does_not_wait_for_bodies_that_could_always_send_more() -> None:
    scheduler = FairScheduler()
    body_count = 8
    sent_slices = 0
    is_request_served = False

    def send_endless_body() -> None:
        nonlocal sent_slices
        while not is_request_served:
            scheduler.wait_for_turn()
            sent_slices += 1

    bodies = [gevent.spawn(send_endless_body) for _ in range(body_count)]

    # A timer of 0 s stands for the request: like a socket, it is noticed only by the loop's next poll.
    request_noticed = Event()
    gevent.get_hub().loop.timer(0).start(request_noticed.set)
    assert request_noticed.wait(TIMEOUT_S), f"the request was not noticed during {sent_slices} slices"
    is_request_served = True
    gevent.joinall(bodies, raise_error=True, timeout=TIMEOUT_S)

    # Without turns, the bodies would keep the loop from polling for milliseconds.
    assert sent_slices < 4 * body_count


@pytest.mark.parametrize("killed", [0, 1, 2])
def test_a_killed_body_leaves_the_queue_and_the_others_continue(killed: int) -> None:
    scheduler = FairScheduler()
    finished = []

    def send_body(name: int) -> None:
        scheduler.wait_for_turn()
        scheduler.wait_for_turn()
        finished.append(name)

    bodies = [gevent.spawn(send_body, name) for name in range(3)]
    gevent.sleep(0)  # all three are in the queue now
    bodies[killed].kill()
    gevent.joinall(bodies, timeout=TIMEOUT_S)
    assert finished == [name for name in range(3) if name != killed]
    with gevent.Timeout(TIMEOUT_S):
        scheduler.wait_for_turn()
