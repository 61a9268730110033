"""Sends all datagrams, and spreads messages through the cluster by gossip.

No node sends its news to all members. It sends each message a few times (the *transmits*), and the receivers do the
same. With the default settings and 61 members, that is 8 transmits each. Messages wait in queues, and leave in three
ways:

* *Piggybacked:* a ping, an ack or any other packet that is sent anyway is filled up from the queues.
* In a *gossip round:* at a fixed interval, a few random members get a packet each.
* In an *eager round:* a new user event goes to a few random members without waiting for the next gossip round.

A packet may be too small for all that waits, so the queues have priorities, which the constructor lists. In a
large cluster, a user event is *demoted* after its first few transmits: the remaining ones are only piggybacked.

Source: memberlist `state.go` (`gossip`), Serf `delegate.go` (`GetBroadcasts`). Unlike them, we have eager rounds,
pause the gossip rounds while nothing urgent is queued, speed them up while this node leaves, and don't let membership
changes take every packet.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from gossip.swim.context import Component, Context
from gossip.swim.effects import Address, SendDatagram
from gossip.swim.members import MemberRecord
from gossip.swim.queue import BroadcastQueue
from gossip.swim.timers import Timer
from gossip.wire import codec
from gossip.wire.messages import Message, WireState

#: A packet with several messages (a compound) begins with its type and the number of messages.
_COMPOUND_HEADER_BYTES = 2
#: The header of a compound also has the length of each message.
_LENGTH_FIELD_BYTES = 2


class Dissemination(Component):
    """The gossip queues of one node, and the timers that empty them."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._max_packet_bytes = self._settings.packet_budget_bytes - self._security.overhead_bytes
        max_message_bytes = self._max_packet_bytes - _COMPOUND_HEADER_BYTES - _LENGTH_FIELD_BYTES

        # The queues, from the highest priority to the lowest. An urgent queue causes gossip rounds.
        new_queue = partial(BroadcastQueue, self._settings.queue_limit, max_message_bytes)
        self._membership = new_queue()  # a member is alive, suspect or dead
        self._intents = new_queue()  # Serf's announcements of a join or leave, and its queries
        self._events = new_queue()  # user events, which are the application's broadcasts
        self._old_news = new_queue()  # membership changes that other nodes already gossip about
        self._piggyback = new_queue()  # user events that get no packets of their own
        self._urgent_queues = [self._membership, self._intents, self._events, self._old_news]
        self._all_queues = [*self._urgent_queues, self._piggyback]

        # Events that have left `_events`, and may go on in `_piggyback` after the next packet. A node without other
        # members sends no packets, so the oldest ones are dropped at the limit.
        self._demoted_events: deque[bytes] = deque(maxlen=self._settings.queue_limit)
        self._packet_count = 0  # without those of eager rounds

        self._round_interval_s = self._settings.gossip_interval_s
        self._round_phase_s = self._rng.random() * self._round_interval_s
        self._round_timer: Timer | None = None  # None while the rounds are paused
        self._last_round_due_at = float("-inf")

        self._eager_timer: Timer | None = None
        self._last_eager_round_at = float("-inf")

    def queue_membership(
        self,
        claim: Message,
        subject: str,
        now: float,
        on_done: Callable[[], object] | None = None,
        *,
        old_news: bool = False,
    ) -> None:
        """Queue a message about a member. It replaces one with the same `subject` (usually the name) in its queue.

        With `old_news`, it is sent only a few times, because other nodes already gossip about it. `on_done` is called
        when the message leaves the queue.
        """
        queue = self._old_news if old_news else self._membership
        queue.push(codec.encode(claim), subject, on_done)
        self._schedule_round(now)

    def queue_intent(self, data: bytes, now: float, on_done: Callable[[], object] | None = None) -> None:
        """Queue an encoded `UserMessage` that contains an intent or a query."""
        self._queue_user_message(self._intents, data, now, on_done)

    def queue_event(self, topic: str, data: bytes, now: float) -> None:
        """Queue an encoded `UserMessage` that contains a user event."""
        if topic in self._settings.piggyback_topics:
            self._queue_user_message(self._piggyback, data, now)
            return

        demote = partial(self._demoted_events.append, data)
        is_queued = self._queue_user_message(self._events, data, now, on_done=demote)
        if is_queued:
            self._schedule_eager_round(now)

    def send(self, to: Address, *messages: Message) -> None:
        """Send these messages now, and fill the rest of the packet from the queues."""
        encoded = [codec.encode(message) for message in messages]
        self._send_packet(to, encoded, fill_from=self._take_next_queue_order())

    def tick_early(self, now: float) -> None:
        """Run the next gossip round now if it is nearly due, which saves a wake-up."""
        max_early_s = self._round_interval_s * self._settings.early_tick_share
        if self._round_timer is not None and self._round_timer.when - now <= max_early_s:
            self._round_timer.cancel()
            self._run_gossip_round(now)

    def speed_up_for_leave(self, now: float) -> None:
        """Gossip more often from now on, so that this node can leave sooner."""
        self._round_interval_s = self._settings.leave_gossip_interval_s
        if self._round_timer is not None:
            self._round_timer.cancel()
            self._round_timer = None
        self._last_round_due_at = now
        self._schedule_round(now)

    def warn_of_long_queues(self, now: float) -> None:
        """Warn if messages arrive faster than this node sends them (Serf `checkQueueDepth`)."""
        # A node that is alone keeps its messages until another one joins, so long queues are normal.
        if len(self._table.ring) == 1:
            return

        for kind, queue in (("membership", self._membership), ("intents", self._intents), ("events", self._events)):
            if len(queue) > self._settings.queue_warning:
                self._outbox.warn(f"gossip queue of {kind} is long", now, messages=len(queue))

    def _queue_user_message(
        self, queue: BroadcastQueue, data: bytes, now: float, on_done: Callable[[], object] | None = None
    ) -> bool:
        """Return False if the message fits into no packet, and therefore was not queued."""
        if not queue.push(data, on_done=on_done):
            self._outbox.warn("message too large for gossip", now, bytes=len(data))
            return False
        self._schedule_round(now)
        return True

    # -- rounds --

    def _schedule_round(self, now: float) -> None:
        """Make sure that a gossip round follows if anything urgent is queued."""
        if self._round_timer is not None or not any(self._urgent_queues):
            return

        # Rounds keep their times, even after a pause: with a phase of 0.05 s and an interval of 0.2 s, a message that
        # is queued at 7.1 s is sent at 7.25 s. If the last round ran early, we count from when it was due.
        earliest = max(now, self._last_round_due_at)
        interval_s = self._round_interval_s
        delay_s = interval_s - (earliest - self._round_phase_s) % interval_s

        # If `earliest` is itself the time of a round, a rounding error can give a tiny delay instead of an interval.
        if delay_s < interval_s / 100:
            delay_s += interval_s
        self._round_timer = self._timers.at(earliest + delay_s, self._run_gossip_round)

    def _run_gossip_round(self, now: float) -> None:
        if self._round_timer is not None:
            self._last_round_due_at = self._round_timer.when
            self._round_timer = None

        # A node that is alone pauses its rounds. When a member joins, the message about it starts them again.
        receivers = self._choose_receivers()
        if not receivers:
            return

        for receiver in receivers:
            if not any(self._urgent_queues):
                break
            self._send_packet(receiver.address, [], fill_from=self._take_next_queue_order())
        self._schedule_round(now)

    def _schedule_eager_round(self, now: float) -> None:
        if self._eager_timer is not None:
            return

        # Eager rounds keep a minimum distance, so that the events of a burst share packets.
        spacing_s = self._settings.eager_spacing(len(self._table.ring))
        due_at = max(now + self._settings.eager_delay_s, self._last_eager_round_at + spacing_s)
        self._eager_timer = self._timers.at(due_at, self._run_eager_round)

    def _run_eager_round(self, now: float) -> None:
        self._eager_timer = None
        self._last_eager_round_at = now
        for receiver in self._choose_receivers():
            if not self._events:
                break
            self._send_packet(receiver.address, [], fill_from=[self._events, self._piggyback])

    def _choose_receivers(self) -> list[MemberRecord]:
        """Choose random members for one round. Those that died recently are eligible too, so that they can refute."""
        own = self._own
        return self._table.choose(
            self._settings.gossip_nodes, lambda record: record is not own and record.state is not WireState.LEFT
        )

    # -- packets --

    def _take_next_queue_order(self) -> Sequence[BroadcastQueue]:
        """Count a packet, and return the queues in the order in which they fill it."""
        self._packet_count += 1
        if self._packet_count % 2 == 1:
            return self._all_queues

        # When many nodes join at once, membership changes would fill every packet and delay all else (memberlist#299).
        # So every second packet starts with intents or events. If both are waiting, they take turns.
        waiting = [queue for queue in (self._intents, self._events) if queue]
        if not waiting:
            return self._all_queues
        turn = self._packet_count // 2
        first = waiting[turn % len(waiting)]
        return [first, *(queue for queue in self._all_queues if queue is not first)]

    def _send_packet(self, to: Address, messages: list[bytes], *, fill_from: Sequence[BroadcastQueue]) -> None:
        """Append as many queued messages to the encoded `messages` as fit, and send all in one packet."""
        for queue in fill_from:
            if not queue:
                continue
            used_bytes = _COMPOUND_HEADER_BYTES + sum(len(message) + _LENGTH_FIELD_BYTES for message in messages)
            messages += queue.take(
                budget_bytes=self._max_packet_bytes - used_bytes,
                overhead_bytes=_LENGTH_FIELD_BYTES,
                transmit_limit=self._transmit_limit(queue),
                maximum=codec.MAX_COMPOUND - len(messages),
            )
        self._outbox.put(SendDatagram(to, self._security.wrap(codec.pack(messages))))

        # Demoted events move only now that the packet is complete. Otherwise it could get them from both queues.
        if self._demoted_events:
            self._move_demoted_events_to_piggyback()

    def _move_demoted_events_to_piggyback(self) -> None:
        """Let events that have had their urgent transmits use the remaining ones as piggybacked messages.

        With the default settings and 500 members, an event has 12 transmits, of which 5 are urgent. In a small cluster
        all are urgent, so none remain.
        """
        urgent_transmits = self._transmit_limit(self._events)
        if urgent_transmits < self._transmit_limit(self._piggyback):
            for event in self._demoted_events:
                self._piggyback.push(event, transmits=urgent_transmits)
        self._demoted_events.clear()

    def _transmit_limit(self, queue: BroadcastQueue) -> int:
        """Return the number of transmits after which a message leaves this queue."""
        if queue is self._old_news:
            return self._settings.old_news_transmits
        if queue is self._events:
            return self._settings.urgent_limit(len(self._table.ring))
        return self._settings.retransmit_limit(len(self._table.ring))
