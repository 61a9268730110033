"""The form of the small messages between mirrors."""

import heapq
from collections import Counter

import pytest

from app.peers.messages import MAX_BYTES, Backpressure, BadMessage, Count, Name, PeerMessage, parse_message
from lab.fakes.clock import FakeClock


class Hello(PeerMessage, frozen=True):
    node: Name
    added_later: Count = 0


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"null",
        b"{}",
        b"\xff",
        b'{"node": "\xff"}',
        b'{"node": "a", "other": ' + b"[" * 4000,
        b'{"type": "Other", "node": "a"}',
        Hello("a").to_json() + b" " * MAX_BYTES,
    ],
    ids=lambda body: ascii(body[:30]),
)
def test_invalid_message(body: bytes) -> None:
    """A message with missing fields, another type, invalid JSON or too many bytes is refused."""
    with pytest.raises(BadMessage):
        parse_message(body, Hello)


def test_other_versions() -> None:
    """Nodes of different versions understand each other: unknown fields are ignored, and new ones have a default."""
    assert parse_message(b'{"type": "Hello", "node": "a", "new": {"a": 1}}', Hello) == Hello("a")


@pytest.mark.parametrize(("nodes", "per_s"), [(500, 250), (3000, 500)])
def test_thousands_of_nodes_send_messages(nodes: int, per_s: int) -> None:
    """Nodes send a message every two seconds. If there are thousands, they pause longer, so 500 arrive in a second."""
    clock, pauses, arrived = FakeClock(), Backpressure(), Counter[int]()
    due = [clock.now + number / 1000 for number in range(nodes)]
    end = clock.now + 60
    while due[0] < end:
        clock.now = due[0]
        heapq.heapreplace(due, clock.now + max(2.0, pauses.assign_pause_s(clock.now)))
        arrived[int(end - clock.now)] += 1
    assert sum(arrived[second] for second in range(40)) / 40 == pytest.approx(per_s, rel=0.1)
