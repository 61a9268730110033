"""Runs one node of the gossip protocol without sockets, so that a test can play all other members.

The protocol's *core*, `Swim`, does no I/O. It is given messages and the time, and returns *effects*: datagrams to send,
streams (TCP connections) to open, reports for the listener, and log lines. `Core` wraps it with a clock that only the
test advances. The node is called `ME`, and the other members are `m1`, `m2` and so on:

    core = Core(["m1", "m2"])
    core.receive(Suspect(incarnation=1, node="m1", sender="m2"))
    effects = core.advance(30)
    assert Dead(incarnation=1, node="m1", sender=ME) in gossip_in(effects)

In a *push/pull*, two nodes exchange their member tables on a stream. Such a table has a *row* for each member.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import Any

from gossip.membership import MemberState
from gossip.swim.effects import Address, CloseStream, Effect, Notice, OpenStream, SendDatagram, WriteStream
from gossip.swim.members import host_bytes
from gossip.swim.protocol import LocalNode, Swim
from gossip.swim.settings import LAN, Settings
from gossip.wire import codec
from gossip.wire.messages import (
    Ack,
    Alive,
    IndirectPing,
    Message,
    Nack,
    NodeEntry,
    Ping,
    PushPull,
    SerfMessage,
    SerfState,
    UserMessage,
    WireState,
)
from gossip.wire.security import PLAIN
from gossip.wire.serf import decode_serf, encode_serf, encode_tags
from gossip.wire.stream import StreamDecoder
from lab.fakes.streams import encode_stream

ME = "me"
PORT = 7946
MY_HOST = "10.0.0.1"
MY_ADDRESS = (MY_HOST, PORT)
#: An address that no member has. Datagrams come from here, unless a test names their sender.
STRANGER = ("10.0.99.9", PORT)
#: The number of a stream that another node has opened. Such streams have negative numbers.
INCOMING_STREAM = -1

#: Disables automatic push/pulls and reconnects, so that a test sees only those that it causes. Probes continue.
QUIET = replace(
    LAN,
    push_pull_interval_s=7200.0,
    push_pull_after_join_s=7200.0,
    reconnect_s=(7200, 7200),
    reconnect_max_s=7200.0,
)
#: As an interval, this turns a regular task off for the length of a test.
HOUR_S = 3600.0
#: Also disables probes, so that the node sends nothing by itself.
NO_PROBES = replace(QUIET, probe_interval_s=HOUR_S)

#: A test that waits for longer than this, on the core's clock, fails.
_MAX_WAIT_S = 300


def member_names(count: int) -> list[str]:
    """Return the names `m1`, `m2` and so on."""
    return [f"m{number}" for number in range(1, count + 1)]


def address_of(name: str) -> Address:
    """Return the address of a member: `m7` is at 10.0.7.2."""
    number = int(name.removeprefix("m"))
    return f"10.0.{number}.2", PORT


def alive(name: str, incarnation: int = 1, tags: Mapping[str, str] | None = None) -> Alive:
    """Return the message which says that a member is alive at its usual address."""
    host, port = address_of(name)
    return Alive(incarnation, name, host_bytes(host), port, encode_tags(tags or {}))


def table_row(name: str, state: WireState = WireState.ALIVE, incarnation: int = 1) -> NodeEntry:
    """Return a member's row for a push/pull."""
    claim = alive(name)
    return NodeEntry(name, claim.addr, claim.port, claim.meta, incarnation, state)


def _decode_datagram(data: bytes) -> list[Message | SerfMessage]:
    messages = [codec.decode(part) for part in codec.unpack(data)]
    return [decode_serf(message.payload) if isinstance(message, UserMessage) else message for message in messages]


def _encode_message(message: Message | SerfMessage) -> bytes:
    if isinstance(message, SerfMessage):
        return codec.encode(UserMessage(encode_serf(message)))
    return codec.encode(message)


def datagrams_in(effects: Sequence[Effect]) -> list[bytes]:
    return [effect.data for effect in effects if isinstance(effect, SendDatagram)]


def addressed_messages_in(effects: Sequence[Effect], kind: type = object) -> list[tuple[Address, Any]]:
    """Return (receiver, message) for each message of this kind that the effects send in a datagram."""
    found = []
    for effect in effects:
        if isinstance(effect, SendDatagram):
            found += [(effect.to, message) for message in _decode_datagram(effect.data) if isinstance(message, kind)]
    return found


def messages_in(effects: Sequence[Effect], kind: type = object) -> list[Any]:
    """Return each message of this kind that the effects send in a datagram."""
    return [message for _, message in addressed_messages_in(effects, kind)]


def receivers_in(effects: Sequence[Effect], kind: type = object) -> list[Address]:
    """Return the receiver of each message of this kind that the effects send in a datagram."""
    return [receiver for receiver, _ in addressed_messages_in(effects, kind)]


def gossip_in(effects: Sequence[Effect]) -> list[Message | SerfMessage]:
    """Return the messages that the effects send in datagrams, except for those of probes."""
    return [message for message in messages_in(effects) if not isinstance(message, Ping | IndirectPing | Ack | Nack)]


def log_lines_in(effects: Sequence[Effect]) -> list[str]:
    return [effect.event for effect in effects if isinstance(effect, Notice)]


def opened_streams_in(effects: Sequence[Effect]) -> list[OpenStream]:
    return [effect for effect in effects if isinstance(effect, OpenStream)]


def closed_streams_in(effects: Sequence[Effect]) -> list[int]:
    return [effect.stream for effect in effects if isinstance(effect, CloseStream)]


def message_written_to(stream: int, effects: Sequence[Effect]) -> Message | None:
    """Return the message that the effects write to this stream, if any."""
    decoder = StreamDecoder(security=PLAIN)
    message = None
    for effect in effects:
        if isinstance(effect, WriteStream) and effect.stream == stream:
            message = decoder.feed(effect.data) or message
    return message


class Core:
    """A started node. The other members ack its pings at once, unless a test puts them into `silent_members`."""

    def __init__(
        self, members: Sequence[str] = (), settings: Settings = QUIET, *, seed: int = 1, has_joined: bool = True
    ) -> None:
        """A node that `has_joined` has learned the `members` in its first push/pull, and has passed them on."""
        self.now = 1000.0
        self.silent_members: list[str] = []
        #: The effects that the methods have returned since the set-up.
        self.all_effects: list[Effect] = []
        self.swim = Swim(settings, LocalNode(ME, *MY_ADDRESS), Random(seed), security=PLAIN)
        self.swim.start(self.now)

        if has_joined:
            self.push_pull([table_row(name) for name in members])
        self.advance(5)
        self.all_effects.clear()

    # -- input from other members --

    def receive(self, *messages: Message | SerfMessage, sender: Address = STRANGER) -> list[Effect]:
        """Pass one datagram with these messages to the node. Return the effects."""
        datagram = codec.pack([_encode_message(message) for message in messages])
        self.swim.receive_datagram(datagram, sender, self.now)
        return self._ack_pings_and_take_effects()

    def request_on_stream(self, request: Message) -> Message | None:
        """Open a stream to the node and send a request. Return the node's reply, if any."""
        self.swim.streams.accepted(INCOMING_STREAM, STRANGER, self.now)
        self.swim.streams.received(INCOMING_STREAM, encode_stream(request), self.now)
        return message_written_to(INCOMING_STREAM, self._ack_pings_and_take_effects())

    def push_pull(
        self, rows: Sequence[NodeEntry], serf_state: SerfState | None = None, *, join: bool = False
    ) -> Message | None:
        """Start a push/pull with the node. Return its reply."""
        user_state = b"" if serf_state is None else encode_serf(serf_state)
        return self.request_on_stream(PushPull(join, tuple(rows), user_state))

    def reply_on_stream(self, stream: int, reply: Message) -> None:
        """Reply on a stream that the node has opened."""
        self.swim.streams.received(stream, encode_stream(reply), self.now)

    # -- time --

    def advance(self, seconds: float) -> list[Effect]:
        """Let time pass, and run each timer when it is due. Return the effects."""
        end = self.now + seconds
        effects = []
        while (deadline := self.swim.next_deadline()) is not None and deadline <= end:
            self.now = max(self.now, deadline)
            self.swim.tick(self.now)
            effects += self._ack_pings_and_take_effects()
        self.now = end
        return effects

    def advance_to_next_ping(self, to: str | None = None) -> Ping:
        """Let time pass until at most 10 ms after the next ping to this member, or to any member. Return the ping."""
        give_up_at = self.now + _MAX_WAIT_S
        while self.now < give_up_at:
            pings: list[Ping] = messages_in(self.advance(0.01), Ping)
            for ping in pings:
                if to in (None, ping.node):
                    return ping
        raise AssertionError(f"waited in vain for a ping to {to or 'anybody'}; last effects: {self.all_effects[-3:]}")

    def advance_until_state(self, name: str, state: MemberState, *, step_s: float = 0.01) -> None:
        """Let time pass until the node sees a member in this state."""
        give_up_at = self.now + _MAX_WAIT_S
        while self.state_of(name) is not state:
            assert self.now < give_up_at, f"waited in vain for {name} to be {state}; last seen: {self.state_of(name)}"
            self.advance(step_s)

    def tick_early(self) -> list[Effect]:
        """Let the node do the work that is nearly due, as when a datagram has woken it. Return the effects."""
        self.swim.tick_early(self.now)
        return self._ack_pings_and_take_effects()

    # -- the node's view --

    def state_of(self, name: str) -> MemberState | None:
        """Return the state of a member, or None if `Swim.members` does not list it."""
        return next((member.state for member in self.swim.members() if member.name == name), None)

    def member_table(self) -> dict[str, NodeEntry]:
        """Return the rows that the node sends in a push/pull, by name."""
        reply = self.push_pull([])
        assert isinstance(reply, PushPull)
        return {row.name: row for row in reply.nodes}

    def health_score(self) -> int:
        """Return how much the node suspects that it is slow itself. 0 means healthy."""
        return self.swim._view.health

    def _ack_pings_and_take_effects(self) -> list[Effect]:
        effects = self.swim.take_effects()
        for receiver, ping in addressed_messages_in(effects, Ping):
            if ping.node not in self.silent_members:
                self.swim.receive_datagram(codec.encode(Ack(ping.seq_no)), receiver, self.now)

        effects += self.swim.take_effects()
        self.all_effects += effects
        return effects
