"""Serf's layer above memberlist: join and leave intents, user events and queries.

Its messages are sent as memberlist's user messages and in push/pulls (Serf `delegate.go`, `serf.go`). Differences:

* Push/pulls contain no recent events, because 512 events would double the size. A program that uses this package has to
  repair missed events by other means.
* Intents about unknown members are ignored. The next push/pull repeats them.
"""

from collections.abc import Callable

from gossip.errors import UsageError, WireError
from gossip.membership import MAX_PAYLOAD_BYTES, MemberState
from gossip.swim.context import Component, Context
from gossip.swim.dissemination import Dissemination
from gossip.swim.effects import Received
from gossip.swim.events import EventWindow, LamportClock
from gossip.swim.queries import Queries
from gossip.swim.view import View
from gossip.wire import codec
from gossip.wire.messages import JoinIntent, LeaveIntent, SerfQuery, SerfState, UserEvent, UserMessage
from gossip.wire.serf import RELAY, decode_serf, encode_serf


class Serf(Component):
    """Handles Serf's messages for one node."""

    def __init__(self, context: Context, view: View, dissemination: Dissemination) -> None:
        super().__init__(context)
        self._view = view
        self._dissemination = dissemination
        self._queries = Queries(context, dissemination)
        self._clock = LamportClock()
        #: The latest user events, as whole memberlist messages.
        self.events = EventWindow(self._settings.event_window)

    def receive(self, payload: bytes, now: float) -> None:
        """Handle the payload of a user message. Raises `WireError`; then nothing has changed."""
        if payload.startswith(RELAY):
            return  # a query response to forward; its receiver also gets it directly
        message = decode_serf(payload)
        if len(payload) > self._settings.event_limit_bytes:
            self._outbox.warn("Serf message too large, ignored", now, bytes=len(payload))
            return
        encoded = codec.encode(UserMessage(payload))
        match message:
            case UserEvent(ltime, name, content):
                if self.events.add(encoded, ltime):
                    self._outbox.put(Received(name, content))
                    self._dissemination.queue_event(name, encoded, now)
            case LeaveIntent(ltime, node) | JoinIntent(ltime, node):
                if self._apply_intent(node, ltime, now, leaving=isinstance(message, LeaveIntent)):
                    self._dissemination.queue_intent(encoded, now)
            case SerfQuery():
                self._queries.receive(message, encoded, now)
            case _:
                pass  # other messages, such as query responses, are not for this node

    def broadcast(self, topic: str, payload: bytes, now: float) -> None:
        """Send a user event to all members. Raises `UsageError` if it is too large."""
        check_size(topic, payload)
        event = UserEvent(self.events.clock.stamp(), topic, payload)
        encoded = codec.encode(UserMessage(encode_serf(event)))
        self.events.add(encoded, event.ltime)
        self._dissemination.queue_event(topic, encoded, now)

    def announce_join(self, now: float) -> None:
        """Announce to all members that this node has joined. Nodes that have listed it as left then correct that."""
        if not self._own.leaving:
            self._announce(JoinIntent(self._clock.time, self._own.name), now)

    def announce_leave(self, now: float, on_done: Callable[[], object]) -> None:
        """Announce to all members that this node is leaving, then call `on_done`."""
        self._announce(LeaveIntent(self._clock.stamp(), self._own.name), now, on_done)

    def state(self) -> bytes:
        """Return this node's Serf state for a push/pull, encoded."""
        state = SerfState(
            ltime=self._clock.time,
            status_ltimes={record.name: record.ltime for record in self._table},
            left_members=tuple(record.name for record in self._table if record.shown_state is MemberState.LEFT),
            event_ltime=self.events.clock.time,
            query_ltime=self._queries.clock.time,
        )
        return encode_serf(state)

    @staticmethod
    def parse_state(data: bytes) -> SerfState:
        """Decode the user state of a push/pull, which may be empty. Raises `WireError`."""
        state = decode_serf(data) if data else SerfState(0)
        if not isinstance(state, SerfState):
            raise WireError(f"the user state of a push/pull is a {type(state).__name__}, not Serf's state")
        return state

    def merge(self, state: SerfState, now: float) -> None:
        """Merge another node's Serf state."""
        for clock, time in (
            (self._clock, state.ltime),
            (self.events.clock, state.event_ltime),
            (self._queries.clock, state.query_ltime),
        ):
            if time > 0:
                clock.witness(time - 1)
        left = set(state.left_members)
        for name in state.left_members:  # before the joins, as Serf does
            # The state has the time of the latest intent, which may be the join. One more makes the leave win over it.
            self._apply_intent(name, state.status_ltimes.get(name, 0) + 1, now, leaving=True)
        for name, ltime in state.status_ltimes.items():
            if name not in left:
                self._apply_intent(name, ltime, now, leaving=False)

    def _announce(
        self, intent: LeaveIntent | JoinIntent, now: float, on_done: Callable[[], object] | None = None
    ) -> None:
        self._apply_intent(intent.node, intent.ltime, now, leaving=isinstance(intent, LeaveIntent))
        self._dissemination.queue_intent(codec.encode(UserMessage(encode_serf(intent))), now, on_done)

    def _apply_intent(self, name: str, ltime: int, now: float, *, leaving: bool) -> bool:
        """Apply an intent: a member has joined or is `leaving`, or an operator removes a failed one.

        Return whether the intent is new and should be forwarded.
        """
        record = self._table.get(name)
        if record is None or ltime <= record.ltime:
            return False
        if not self._clock.witness(ltime):
            return False

        # Only this node knows whether it is leaving. It corrects a false leave by a newer join intent, which comes
        # through this method too, and passes this check.
        if record is self._own and leaving != self._own.leaving:
            if leaving:
                self.announce_join(now)  # the intent is about an earlier process with the same name
            return False

        record.ltime = ltime
        # A join intent must not turn a member that has left into a failed one.
        if leaving or not record.gone:
            record.leaving = leaving
            self._view.publish_member(record, now)
        return True


def check_size(topic: str, payload: bytes) -> None:
    """Raise `UsageError` if a broadcast is too large."""
    size = len(topic.encode()) + len(payload)
    if size > MAX_PAYLOAD_BYTES:
        raise UsageError(f"topic and payload have {size} bytes, more than {MAX_PAYLOAD_BYTES}")
