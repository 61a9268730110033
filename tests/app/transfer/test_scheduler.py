"""The order in which large bodies send their slices."""

import gevent
import gevent.socket
import pytest
from gevent.event import Event

from app.transfer.scheduler import SLICES_PER_TURN, FairScheduler


def test_single_body_does_not_wait() -> None:
    """If no other body is being sent, `wait_for_turn` returns at once."""
    gevent.sleep(0.001)
    with gevent.Timeout(5):
        FairScheduler().wait_for_turn()


def test_bodies_take_turns() -> None:
    """The bodies take turns. The event loop polls the sockets after each slice."""
    scheduler, order = FairScheduler(), []
    loop = gevent.get_hub().loop

    def stream(name: str) -> None:
        for _ in range(3):
            scheduler.wait_for_turn()
            order.append((name, loop.iteration))

    gevent.joinall([gevent.spawn(stream, name) for name in "abc"], raise_error=True, timeout=5)
    # the first greenlet does not wait, and queues again before the others start
    assert "".join(name for name, _ in order) == "aabcabcbc"
    iterations = [iteration for _, iteration in order]
    assert len(set(iterations)) == len(iterations)


def test_a_turn_may_be_several_slices() -> None:
    """A body that tells `wait_for_turn` how many slices it has sent may send several in one turn.

    The hub polls its sockets after each slice, also within a turn.
    """
    scheduler, order = FairScheduler(), []
    loop = gevent.get_hub().loop

    def stream(name: str) -> None:
        for moved in range(2 * SLICES_PER_TURN):
            scheduler.wait_for_turn(moved)
            order.append((name, loop.iteration))

    gevent.joinall([gevent.spawn(stream, name) for name in "ab"], raise_error=True, timeout=5)
    turn_of_a, turn_of_b = "a" * SLICES_PER_TURN, "b" * SLICES_PER_TURN
    assert "".join(name for name, _ in order) == (turn_of_a + turn_of_b) * 2
    assert len({iteration for _, iteration in order}) == len(order)


def test_readable_sockets_come_first() -> None:
    """Sockets that became ready are served before the next slice."""
    scheduler, order = FairScheduler(), []
    ours, theirs = gevent.socket.socketpair()

    def stream() -> None:
        scheduler.wait_for_turn()
        theirs.send(b"x")
        scheduler.wait_for_turn()
        order.append("slice")

    def request() -> None:
        ours.recv(1)
        order.append("request")

    with ours, theirs:
        gevent.joinall([gevent.spawn(request), gevent.spawn(stream)], raise_error=True, timeout=5)
    assert order == ["request", "slice"]


def test_small_request_between_large_bodies() -> None:
    """A small request does not wait for large bodies, even if these could always send more."""
    scheduler, done, answered = FairScheduler(), Event(), Event()
    left = [0]

    def stream() -> None:
        while not answered.is_set():
            scheduler.wait_for_turn()
            left[0] += 1

    streams = [gevent.spawn(stream) for _ in range(8)]
    gevent.get_hub().loop.timer(0).start(done.set)
    with gevent.Timeout(5):
        done.wait()
    answered.set()
    gevent.joinall(streams, raise_error=True, timeout=5)
    assert left[0] < 8 * 4


@pytest.mark.parametrize("ended", [0, 1, 2])
def test_body_ends_while_it_waits(ended: int) -> None:
    """A body that is killed leaves the queue, and the others continue."""
    scheduler, served = FairScheduler(), []

    def stream(name: int) -> None:
        scheduler.wait_for_turn()
        scheduler.wait_for_turn()
        served.append(name)

    streams = [gevent.spawn(stream, name) for name in range(3)]
    gevent.sleep(0)
    streams[ended].kill()
    gevent.joinall(streams, timeout=5)
    assert served == [name for name in range(3) if name != ended]
    with gevent.Timeout(5):
        scheduler.wait_for_turn()
