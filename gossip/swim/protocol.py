"""One node of the gossip protocol. A driver provides the sockets and the clock.

The driver passes datagrams, stream data and commands such as `join` to `Swim`. Each call has the time `now` in seconds,
which must never go back. After each call, the driver carries out `take_effects()`. It calls `tick` at
`next_deadline()`, but first passes on the datagrams that are waiting.

Only mistakes of the caller raise an error (`UsageError`). Invalid input from other nodes is ignored and logged.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random

from gossip.errors import UsageError, WireError
from gossip.membership import Member
from gossip.swim.context import Component, Context
from gossip.swim.dissemination import Dissemination
from gossip.swim.effects import Address, Effect, Finished, Outbox
from gossip.swim.members import MemberRecord, MemberTable, host_bytes
from gossip.swim.probe import Prober
from gossip.swim.push_pull import PushPulls
from gossip.swim.serf import Serf
from gossip.swim.settings import Settings
from gossip.swim.streams import Streams
from gossip.swim.timers import RateLimiter, Timers
from gossip.swim.view import View
from gossip.wire import codec, messages
from gossip.wire.messages import SERF_VERSIONS, Message
from gossip.wire.security import Security
from gossip.wire.serf import encode_tags


@dataclass(frozen=True, slots=True)
class LocalNode:
    """This node. Each start needs a new, unique `name`. `host` is an IP address at which other nodes reach it."""

    name: str
    host: str
    port: int
    tags: Mapping[str, str] = field(default_factory=dict)


class Swim(Component):
    """A protocol node. Deterministic: the same calls with the same `rng` have the same effects."""

    def __init__(self, settings: Settings, local: LocalNode, rng: Random, security: Security) -> None:
        """Raises `UsageError` if the name, address or tags are invalid."""
        context = Context(settings, _own_record(local), MemberTable(rng), Timers(), Outbox(), rng, security)
        super().__init__(context)
        self.refused: Mapping[str, int] = self._outbox.refused
        self._decompression = RateLimiter(settings.decompress_bytes_per_s)
        self._dissemination = Dissemination(context)
        self._view = View(context, self._dissemination)
        self._serf = Serf(context, self._view, self._dissemination)
        # The lambda delays the lookup, since `_push_pulls` needs the streams and is created after them.
        self.streams = Streams(context, self._respond, lambda row: self._push_pulls.is_known(row))
        self.prober = Prober(context, self._dissemination, self.streams, self._view)
        self._push_pulls = PushPulls(context, self._view, self._serf, self.streams)
        self._leave_token: object = None  # the `token` passed to `leave`, until `Finished` returns it

    def start(self, now: float) -> None:
        """Start to take part in the gossip, at first without other members."""
        self._view.start(now)
        self.prober.start(now)
        self._push_pulls.start(now)
        self._reap(now)

    def receive_datagram(self, data: bytes, sender: Address, now: float) -> None:
        """Handle a datagram. An invalid message does not affect the other messages in it.

        Only one ping per datagram gets a response. memberlist never sends more, and an attacker with a forged address
        could otherwise make this node send a hundred acks.
        """
        try:
            parts = codec.unpack(self._security.unwrap(data), lambda size: self._decompression.allow(size, now))
        except WireError as error:
            self._outbox.refuse("invalid datagram", error, sender[0], now)
            return
        pinged = False
        for part in parts:
            if part in self._serf.events:  # a duplicate of a user event, which we need not decode
                continue
            try:
                message = codec.decode(part)
                if isinstance(message, (messages.Ping, messages.IndirectPing)):
                    if pinged:
                        raise WireError("a second ping in one datagram")
                    pinged = True
                self._handle(message, sender, now)
            except WireError as error:
                self._outbox.refuse("invalid message", error, sender[0], now)

    def tick(self, now: float) -> None:
        """Run the timers that are due."""
        self._timers.run(now)

    def tick_early(self, now: float) -> None:
        """Do work that is nearly due, to save a wake-up. The caller must already have passed all waiting datagrams to
        `receive_datagram`, because one of them may refute a suspicion that this node would gossip now.
        """
        self._dissemination.tick_early(now)
        self.prober.tick_early(now)

    def join(self, token: object, addresses: Sequence[Address], now: float) -> None:
        """Contact these addresses. A `Finished` with this `token` tells later how many of them responded."""
        self._push_pulls.join(token, addresses, now)

    def broadcast(self, topic: str, payload: bytes, now: float) -> None:
        """Send a user event to all members. Raises `UsageError` if it has more than `MAX_PAYLOAD_BYTES`."""
        self._serf.broadcast(topic, payload, now)

    def set_tags(self, tags: Mapping[str, str], now: float) -> None:
        """Replace this node's tags. Raises `UsageError` if they take more than 512 bytes."""
        meta = encode_tags(tags)
        if not self._own.leaving:
            self._view.set_meta(meta, now)

    def leave(self, token: object, timeout_s: float, now: float) -> None:
        """Leave the cluster. Call it once. A `Finished` with this `token` follows within `timeout_s`, and says whether
        the other members know that this node has left.

        The steps are: gossip a leave intent, gossip the goodbye (the claim that this node has left), and emit
        `Finished`. Without the intent, Serf agents show the node as failed (Serf `serf.go` `Leave`). Pings still get a
        response afterwards.
        """
        self._leave_token = token
        self.prober.stop()
        self._push_pulls.stop()
        self._own.leaving = True
        self._dissemination.speed_up_for_leave(now)

        # The callback runs when the intent has been sent often enough, while a packet is being filled from the queues.
        # So it does not queue the goodbye itself, but sets a timer that does.
        schedule_goodbye = partial(self._timers.at, now, self._say_goodbye)
        self._serf.announce_leave(now, on_done=schedule_goodbye)

        # If the intent has not been sent often enough after half of the time, continue anyway.
        self._timers.at(now + timeout_s / 2, self._say_goodbye)
        self._timers.at(now + timeout_s, lambda _: self._finish_leaving(others_know=False))

        # A node that is alone has nobody to tell.
        if all(record.gone or record is self._own for record in self._table):
            self._say_goodbye(now)
            self._finish_leaving(others_know=True)

    def take_effects(self) -> list[Effect]:
        """Return the effects since the last call, in order. The driver has to carry them out."""
        return self._outbox.drain()

    def next_deadline(self) -> float | None:
        """Return when to call `tick` next. The time can be in the past."""
        return self._timers.next_deadline()

    def members(self) -> tuple[Member, ...]:
        """Return all known members, this node included, in order of arrival: the same tuple until a member changes."""
        if self._table.reported is None:
            self._table.reported = tuple(record.reported for record in self._table if record.reported is not None)
        return self._table.reported

    def local(self) -> Member:
        """Return this node's member. Raises `UsageError` before `start`."""
        if self._own.reported is None:
            raise UsageError("the node has not been started")
        return self._own.reported

    def _handle(self, message: Message, sender: Address, now: float) -> None:
        """Handle one message of a datagram. Raises `WireError` for an invalid Serf message."""
        match message:
            case messages.UserMessage(payload):
                self._serf.receive(payload, now)
            case messages.Ping():
                self.prober.ping(message, sender)
            case messages.Ack(seq_no):
                self.prober.ack(seq_no)
            case messages.Alive():
                self._view.handle_alive(message, now)
            case messages.Suspect():
                self._view.handle_suspect(message, now)
            case messages.Dead():
                self._view.handle_dead(message, now)
            case messages.IndirectPing():
                self.prober.indirect_ping(message, sender, now)
            case messages.Nack(seq_no):
                self.prober.nack(seq_no)
            case _:
                raise WireError(f"{type(message).__name__} is not allowed in a datagram")

    def _respond(self, message: Message, now: float) -> bytes | None:
        """Return the reply to the message of an accepted stream. Raises `WireError` to refuse it."""
        match message:
            case messages.Ping(seq_no, node):
                return codec.encode(messages.Ack(seq_no)) if node in (self._own.name, "") else None
            case messages.PushPull():
                return self._push_pulls.answer(message, now)
            case messages.UserMessage(payload):
                self._serf.receive(payload, now)
                return None
            case _:
                raise WireError(f"a stream does not begin with {type(message).__name__}")

    def _reap(self, now: float) -> None:
        self._view.reap(now)
        self._dissemination.warn_of_long_queues(now)
        self._timers.at(now + self._settings.reap_interval_s, self._reap)

    def _say_goodbye(self, now: float) -> None:
        if not self._own.gone:
            claim = self._view.leave(now)
            schedule_finish = partial(self._timers.at, now, lambda _: self._finish_leaving(others_know=True))
            self._dissemination.queue_membership(claim, claim.node, now, on_done=schedule_finish)

    def _finish_leaving(self, *, others_know: bool) -> None:
        if self._leave_token is not None:
            self._outbox.put(Finished(self._leave_token, others_know))
            self._leave_token = None


def _own_record(local: LocalNode) -> MemberRecord:
    if not local.name:
        raise UsageError("the node's name is empty; give it one that is unique in the cluster")
    try:
        addr = host_bytes(local.host)
    except ValueError as error:
        raise UsageError(f"advertised host {local.host!r} is not an IPv4 or IPv6 address") from error
    return MemberRecord(local.name, addr, local.port, encode_tags(local.tags), SERF_VERSIONS)
