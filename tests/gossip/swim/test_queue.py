"""Tests for the queue of gossip messages: which message goes first, and when a message leaves the queue.

`take` fills one packet, which counts as a *transmit* of each message in it. A message stays in the queue until it has
had enough transmits, or until a newer message about the same *subject*, such as a member's name, replaces it.
"""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from gossip.swim.queue import BroadcastQueue

#: In a packet, each message needs this many additional bytes for its length.
OVERHEAD_BYTES = 2


def queue_of(*messages: bytes, limit: int = 100, largest_bytes: int = 1000) -> BroadcastQueue:
    queue = BroadcastQueue(limit, largest_bytes)
    for message in messages:
        queue.push(message)
    return queue


def take_packet(
    queue: BroadcastQueue, *, budget_bytes: int = 100, transmit_limit: int = 4, max_messages: int = 99
) -> list[bytes]:
    return queue.take(budget_bytes, OVERHEAD_BYTES, transmit_limit, max_messages)


def test_the_message_with_the_fewest_transmits_goes_first() -> None:
    queue = queue_of(b"old-and-long")
    take_packet(queue)

    queue.push(b"new")

    assert take_packet(queue) == [b"new", b"old-and-long"]


def test_with_equal_transmits_the_largest_message_that_fits_goes_first_and_then_the_newest() -> None:
    queue = queue_of(b"a1", b"large", b"a2", b"too-large-for-this")

    packet = take_packet(queue, budget_bytes=len(b"large") + len(b"a2") + 3 * OVERHEAD_BYTES)

    assert packet == [b"large", b"a2"]


def test_a_message_must_fit_with_its_overhead() -> None:
    queue = queue_of(b"12345")
    needed_bytes = 5 + OVERHEAD_BYTES

    assert take_packet(queue, budget_bytes=needed_bytes - 1) == []
    assert take_packet(queue, budget_bytes=0) == []
    assert take_packet(queue, budget_bytes=needed_bytes) == [b"12345"]


def test_the_number_of_messages_in_a_packet_is_limited() -> None:
    queue = queue_of(b"a", b"b", b"c")

    assert take_packet(queue, budget_bytes=1000, max_messages=2) == [b"c", b"b"]


def test_after_its_last_transmit_a_message_leaves_the_queue_and_its_callback_runs_once() -> None:
    queue = queue_of()
    done: list[bytes] = []
    queue.push(b"message", on_done=lambda: done.append(b"message"))

    assert take_packet(queue, transmit_limit=3) == [b"message"]
    assert take_packet(queue, transmit_limit=3) == [b"message"]
    assert done == []

    assert take_packet(queue, transmit_limit=3) == [b"message"]
    assert len(queue) == 0
    assert take_packet(queue, transmit_limit=3) == []
    assert done == [b"message"]


def test_a_message_replaces_the_one_with_the_same_subject_whose_callback_runs() -> None:
    queue = queue_of()
    done: list[bytes] = []
    queue.push(b"suspect", subject="x", on_done=lambda: done.append(b"suspect"))
    queue.push(b"alive-y", subject="y")
    take_packet(queue)

    queue.push(b"dead", subject="x")

    assert done == [b"suspect"]
    assert take_packet(queue) == [b"dead", b"alive-y"]


def test_a_message_that_fits_into_no_packet_is_refused_because_it_would_never_leave() -> None:
    queue = queue_of(largest_bytes=5)

    assert not queue.push(b"123456")
    assert queue.push(b"12345")
    assert len(queue) == 1


def test_a_full_queue_drops_the_message_with_the_most_transmits_whose_callback_runs() -> None:
    queue = queue_of(limit=2)
    done: list[bytes] = []
    queue.push(b"sent", on_done=lambda: done.append(b"sent"))
    take_packet(queue)

    queue.push(b"new1")
    queue.push(b"new2")

    assert len(queue) == 2
    assert done == [b"sent"]
    assert sorted(take_packet(queue)) == [b"new1", b"new2"]


MESSAGE_AND_SUBJECT = st.tuples(st.binary(min_size=1, max_size=40), st.sampled_from([None, "x", "y"]))


@given(
    pushed=st.lists(MESSAGE_AND_SUBJECT, max_size=30),
    budget_bytes=st.integers(10, 120),
    transmit_limit=st.integers(1, 5),
)
def test_each_message_that_is_not_replaced_gets_all_its_transmits_in_packets_that_fit(
    pushed: list[tuple[bytes, str | None]], budget_bytes: int, transmit_limit: int
) -> None:
    queue = queue_of(largest_bytes=200)
    not_replaced: dict[str | int, bytes] = {}  # by subject, or by position if the message has none
    for position, (message, subject) in enumerate(pushed):
        if len(message) + OVERHEAD_BYTES <= budget_bytes:
            queue.push(message, subject)
            not_replaced[subject or position] = message
    assert len(queue) == len(not_replaced)

    transmits = Counter[bytes]()
    while packet := take_packet(queue, budget_bytes=budget_bytes, transmit_limit=transmit_limit):
        assert sum(len(message) + OVERHEAD_BYTES for message in packet) <= budget_bytes
        transmits.update(packet)

    assert transmits == Counter(list(not_replaced.values()) * transmit_limit)
    assert len(queue) == 0
