"""Sends all datagrams, and spreads messages by gossip: in rounds, and piggybacked on other packets.

There are five queues. Each packet is filled in this order: membership changes; Serf's intents and queries; user events;
then old news (which other nodes already gossip about) and events that are not urgent (memberlist `state.go` `gossip`,
Serf `delegate.go` `GetBroadcasts`). Differences from memberlist:

* Every second packet starts with an intent, a query or an event, in turn. In memberlist, many joins at once delay
  everything else (memberlist#299).
* Rounds take place only while an urgent message is queued.
* A new user event is sent at once, in an eager round. After some transmits it is only piggybacked.
* The rounds are faster while the node leaves.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from gossip.swim.context import Component, Context
from gossip.swim.effects import Address, SendDatagram
from gossip.swim.queue import BroadcastQueue
from gossip.swim.timers import Timer
from gossip.wire import codec
from gossip.wire.messages import Message, WireState

#: Bytes in the header of a compound (a packet with several messages): its type and the number of messages. Each message
#: also has a length field.
COMPOUND_OVERHEAD = 2
MESSAGE_OVERHEAD = 2


class Dissemination(Component):
    """The gossip queues of one node."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._packet_bytes = self._settings.packet_budget_bytes - self._security.overhead_bytes
        self._interval_s = self._settings.gossip_interval_s
        self._phase_s = self._rng.random() * self._interval_s
        self._last_round = float("-inf")  # when the last round was due
        self._tick: Timer | None = None
        self._eager: Timer | None = None
        self._last_eager = float("-inf")
        largest = self._packet_bytes - COMPOUND_OVERHEAD - MESSAGE_OVERHEAD
        queues = [BroadcastQueue(self._settings.queue_limit, largest) for _ in range(5)]
        self._membership, self._intents, self._events, self._old_news, self._piggyback = queues
        self._queues, self._urgent = queues, queues[:-1]
        self._packets = 0
        # Events that move to `_piggyback` after the current packet. Bounded, since a lone node sends no packets.
        self._demoted: deque[bytes] = deque(maxlen=self._settings.queue_limit)

    def tell_membership(
        self,
        claim: Message,
        subject: str,
        now: float,
        on_done: Callable[[], object] | None = None,
        *,
        old_news: bool = False,
    ) -> None:
        """Queue a message about a member. It replaces a queued message with the same `subject`.

        With `old_news`, it is sent only a few times, because other nodes already gossip about it. `on_done` is called
        after the last transmit.
        """
        queue = self._old_news if old_news else self._membership
        queue.push(codec.encode(claim), subject, on_done)
        self._wake(now)

    def tell_intent(self, data: bytes, now: float, on_done: Callable[[], object] | None = None) -> None:
        """Queue an encoded `UserMessage` that contains an intent or a query."""
        self._push(self._intents, data, now, on_done)

    def tell_event(self, topic: str, data: bytes, now: float) -> None:
        """Queue an encoded `UserMessage` with an event. An early gossip round sends it, unless it is piggybacked."""
        if topic in self._settings.piggyback_topics:
            self._push(self._piggyback, data, now)
        elif self._push(self._events, data, now, partial(self._demoted.append, data)) and self._eager is None:
            spacing_s = self._settings.eager_spacing(len(self._table.ring))
            when = max(now + self._settings.eager_delay_s, self._last_eager + spacing_s)
            self._eager = self._timers.at(when, self._eager_round)

    def send(self, to: Address, *messages: Message) -> None:
        """Send these messages now, and fill the rest of the packet from the queues."""
        self._send(to, [codec.encode(message) for message in messages], self._order())

    def tick_early(self, now: float) -> None:
        """Start the next gossip round now if it is nearly due."""
        if self._tick is not None and self._tick.when - now <= self._interval_s * self._settings.early_tick_share:
            self._tick.cancel()
            self._gossip_round(now)

    def check_depth(self, now: float) -> None:
        """Log long queues. They mean that messages arrive faster than this node sends them (Serf `checkQueueDepth`)."""
        if len(self._table.ring) == 1:
            return  # this node is alone: its messages wait until another one joins
        kinds = ("membership", "intents", "events")
        for kind, queue in zip(kinds, self._queues, strict=False):
            if len(queue) > self._settings.queue_warning:
                self._outbox.warn(f"gossip queue of {kind} is long", now, messages=len(queue))

    def hurry(self, now: float) -> None:
        """Gossip more often from now on, because this node is leaving."""
        self._interval_s = self._settings.leave_gossip_interval_s
        if self._tick is not None:
            self._tick.cancel()
            self._tick = None
        self._last_round = now
        self._wake(now)

    def _push(
        self, queue: BroadcastQueue, data: bytes, now: float, on_done: Callable[[], object] | None = None
    ) -> bool:
        if not queue.push(data, None, on_done):
            self._outbox.warn("message too large for gossip", now, bytes=len(data))
            return False
        self._wake(now)
        return True

    def _wake(self, now: float) -> None:
        """Set the timer for the next round. Rounds keep a fixed interval with a random phase, even after a pause."""
        if self._tick is None and any(self._urgent):
            after = max(now, self._last_round)
            delay_s = self._interval_s - (after - self._phase_s) % self._interval_s
            if delay_s < self._interval_s / 100:  # rounding error: `after` is a round's time, so wait for the next one
                delay_s += self._interval_s
            self._tick = self._timers.at(after + delay_s, self._gossip_round)

    def _gossip_round(self, now: float) -> None:
        if self._tick is not None:
            self._last_round = self._tick.when
            self._tick = None
        if self._round(self._urgent, self._order):  # False if this node is alone; then a join sets the timer
            self._wake(now)

    def _eager_round(self, now: float) -> None:
        self._eager = None
        self._last_eager = now
        self._round([self._events], lambda: [self._events, self._piggyback])

    def _round(self, urgent: Sequence[BroadcastQueue], order: Callable[[], Sequence[BroadcastQueue]]) -> bool:
        """Send packets to random members while something `urgent` is queued. Return False if there are no members.

        Members that died recently get packets too, so that they can refute.
        """
        own = self._own
        receivers = self._table.choose(
            self._settings.gossip_nodes, lambda record: record is not own and record.state is not WireState.LEFT
        )
        for record in receivers:
            if not any(urgent):
                break
            self._send(record.address, [], order())
        return bool(receivers)

    def _order(self) -> Sequence[BroadcastQueue]:
        """Return the queues in the order in which they fill the next packet."""
        self._packets += 1
        waiting = [queue for queue in (self._intents, self._events) if len(queue)]
        if self._packets % 2 or not waiting:
            return self._queues
        first = waiting[self._packets // 2 % len(waiting)]
        return [first, *(queue for queue in self._queues if queue is not first)]

    def _send(self, to: Address, packet: list[bytes], queues: Sequence[BroadcastQueue]) -> None:
        """Send a packet with these encoded messages, and fill the rest of it from the queues."""
        for queue in queues:
            if len(queue):
                used_bytes = COMPOUND_OVERHEAD + sum(len(message) + MESSAGE_OVERHEAD for message in packet)
                room = codec.MAX_COMPOUND - len(packet)
                packet += queue.take(self._packet_bytes - used_bytes, MESSAGE_OVERHEAD, self._transmits(queue), room)
        self._outbox.put(SendDatagram(to, self._security.wrap(codec.pack(packet))))
        # Do this after the packet was filled, so that the packet can't contain an event twice.
        if self._demoted:
            told = self._transmits(self._events)
            if told < self._transmits(self._piggyback):
                for data in self._demoted:
                    self._piggyback.push(data, transmits=told)
            self._demoted.clear()

    def _transmits(self, queue: BroadcastQueue) -> int:
        """Return the number of transmits after which a message leaves this queue."""
        if queue is self._old_news:
            return self._settings.old_news_transmits
        limit = self._settings.urgent_limit if queue is self._events else self._settings.retransmit_limit
        return limit(len(self._table.ring))
