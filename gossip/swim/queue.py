"""A queue of gossip messages. Each message is sent a limited number of times.

Messages with the fewest transmits are sent first, so new messages overtake old ones. Of messages sent equally often,
the largest that fits goes first, and of equally large ones the newest (memberlist `queue.go`). There is a sorted list
for each number of transmits, so a packet is filled with a few binary searches.
"""

from bisect import bisect_left, insort
from collections.abc import Callable
from dataclasses import dataclass
from itertools import count


@dataclass(slots=True, eq=False)
class _Message:
    data: bytes
    serial: int
    subject: str | None
    on_done: Callable[[], object] | None
    transmits: int

    def key(self) -> tuple[int, int]:
        return (len(self.data), self.serial)


class BroadcastQueue:
    """Holds at most `limit` encoded messages."""

    def __init__(self, limit: int, largest_bytes: int) -> None:
        """`largest_bytes` is the size of the largest message that fits into an empty packet."""
        self._limit = limit
        self._largest_bytes = largest_bytes
        self._tiers: list[list[tuple[int, int, _Message]]] = [[]]  # by number of transmits; sorted by (size, serial)
        self._by_subject: dict[str, _Message] = {}
        self._serial = count()
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def push(
        self,
        data: bytes,
        subject: str | None = None,
        on_done: Callable[[], object] | None = None,
        *,
        transmits: int = 0,
    ) -> bool:
        """Queue `data`, which has been sent `transmits` times before. Return False if it is too large for any packet.

        It replaces a message with the same `subject`. `on_done` is called once when the message leaves the queue: after
        its last transmit, or because it was replaced or dropped.
        """
        if len(data) > self._largest_bytes:
            return False
        message = _Message(data, next(self._serial), subject, on_done, transmits)
        if subject is not None and subject in self._by_subject:
            self._drop(self._by_subject[subject])
        if self._length >= self._limit:
            # Drop the smallest of the messages with the most transmits.
            last_tier = next(tier for tier in reversed(self._tiers) if tier)
            _, _, smallest = last_tier[0]
            self._drop(smallest)
        self._insert(message)
        return True

    def take(self, budget_bytes: int, overhead_bytes: int, transmit_limit: int, maximum: int) -> list[bytes]:
        """Return up to `maximum` messages for one packet. Each uses its size + `overhead_bytes` of the budget."""
        taken: list[_Message] = []
        for tier in self._tiers:
            while tier and budget_bytes > overhead_bytes and len(taken) < maximum:
                # Find the largest message that fits: the one before the first that is a byte too large.
                index = bisect_left(tier, (budget_bytes - overhead_bytes + 1,)) - 1
                if index < 0:
                    break
                size, _, message = tier.pop(index)
                budget_bytes -= size + overhead_bytes
                taken.append(message)
        self._length -= len(taken)
        for message in taken:
            message.transmits += 1
            if message.transmits < transmit_limit:
                self._insert(message)
            else:
                self._finish(message)
        return [message.data for message in taken]

    def _insert(self, message: _Message) -> None:
        while len(self._tiers) <= message.transmits:
            self._tiers.append([])
        insort(self._tiers[message.transmits], (*message.key(), message))
        if message.subject is not None:
            self._by_subject[message.subject] = message
        self._length += 1

    def _drop(self, message: _Message) -> None:
        tier = self._tiers[message.transmits]
        del tier[bisect_left(tier, message.key())]
        self._length -= 1
        self._finish(message)

    def _finish(self, message: _Message) -> None:
        if message.subject is not None:
            del self._by_subject[message.subject]
        if message.on_done is not None:
            message.on_done()
