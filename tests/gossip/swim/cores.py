"""A protocol core on a test's own clock. Tests pass it messages and read its effects."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from random import Random

from gossip.membership import MemberState
from gossip.swim.effects import Address, CloseStream, Effect, Notice, OpenStream, SendDatagram, WriteStream
from gossip.swim.members import host_bytes
from gossip.swim.protocol import LocalNode, Swim
from gossip.swim.settings import LAN, Settings
from gossip.wire import codec
from gossip.wire.keyring import Keyring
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
from gossip.wire.security import PLAIN, Security
from gossip.wire.serf import decode_serf, encode_serf, encode_tags
from gossip.wire.stream import StreamDecoder
from lab.fakes.streams import encode_stream
from tests.gossip.wire.encryption import KEYS

ME = "me"
MY_ADDRESS = ("10.0.0.1", 7946)
#: Disables automatic push/pulls and reconnects, so that a test sees only those that it causes. Probes continue.
QUIET = replace(
    LAN,
    push_pull_interval_s=7200.0,
    push_pull_after_join_s=7200.0,
    reconnect_s=(7200, 7200),
    reconnect_max_s=7200.0,
)


def address_of(name: str) -> Address:
    """Return the address of a member: `m7` is at 10.0.7.2."""
    return f"10.0.{int(name[1:])}.2", 7946


def alive(name: str, incarnation: int = 1, tags: Mapping[str, str] | None = None) -> Alive:
    """Return the `Alive` of a member (`m1`, `m2` ...)."""
    host, port = address_of(name)
    return Alive(incarnation, name, host_bytes(host), port, encode_tags(tags or {}))


def entry(name: str, state: WireState = WireState.ALIVE, incarnation: int = 1) -> NodeEntry:
    """Return a member as a row of a push/pull."""
    claim = alive(name)
    return NodeEntry(name, claim.addr, claim.port, claim.meta, incarnation, state)


def unwrapped(data: bytes) -> list[Message | SerfMessage]:
    """Return the messages in a datagram. Serf's messages are decoded, too."""
    messages = [codec.decode(part) for part in codec.unpack(data)]
    return [decode_serf(item.payload) if isinstance(item, UserMessage) else item for item in messages]


def serf(message: SerfMessage) -> UserMessage:
    """Return a Serf message as memberlist's user message."""
    return UserMessage(encode_serf(message))


class Core:
    """A started node called `me`. Its pings are acked at once, except those to the names in `silent`."""

    def __init__(self, settings: Settings = QUIET, *members: str, seed: int = 1, settled: bool = True) -> None:
        """Start with these members. `settled`: the first push/pull, and the gossip that follows it, are over."""
        self.now = 1000.0
        self.swim = Swim(settings, LocalNode(ME, *MY_ADDRESS), Random(seed), security=PLAIN)
        self.swim.start(self.now)
        self.effects: list[Effect] = []
        self.silent: list[str] = []
        if settled:
            self.push_pull([entry(name) for name in members])
        self.after(5)
        self.effects.clear()

    def hear(self, *messages: Message, sender: Address = ("10.0.99.9", 7946)) -> list[Effect]:
        """Pass a datagram with these messages to the core. Return the effects."""
        self.swim.receive_datagram(codec.pack([codec.encode(message) for message in messages]), sender, self.now)
        return self._drain()

    def tick_early(self) -> list[Effect]:
        """Call `tick_early`. Return the effects."""
        self.swim.tick_early(self.now)
        return self._drain()

    def push_pull(
        self, entries: Sequence[NodeEntry], state: SerfState | None = None, *, join: bool = False
    ) -> Message | None:
        """Make a push/pull with the core on a stream. Return its reply."""
        self.swim.streams.accepted(-1, ("10.0.99.9", 40000), self.now)
        user_state = b"" if state is None else encode_serf(state)
        self.swim.streams.received(-1, encode_stream(PushPull(join, tuple(entries), user_state)), self.now)
        return written(self._drain(), -1)

    def after(self, seconds: float) -> list[Effect]:
        """Let time pass. Return the effects."""
        end = self.now + seconds
        effects = []
        while (deadline := self.swim.next_deadline()) is not None and deadline <= end:
            self.now = max(self.now, deadline)
            self.swim.tick(self.now)
            effects += self._drain()
        self.now = end
        return effects

    def state(self, name: str) -> MemberState | None:
        """Return the state of a member, or None if `Swim.members` does not have it."""
        return next((member.state for member in self.swim.members() if member.name == name), None)

    def table(self) -> dict[str, NodeEntry]:
        """Return the member table, as a push/pull shows it."""
        reply = self.push_pull([])
        assert isinstance(reply, PushPull)
        return {row.name: row for row in reply.nodes}

    def _drain(self) -> list[Effect]:
        effects = self.swim.take_effects()
        for to, message in sent(effects, Ping):
            if isinstance(message, Ping) and message.node not in self.silent:
                self.swim.receive_datagram(codec.encode(Ack(message.seq_no)), to, self.now)
        effects += self.swim.take_effects()
        self.effects += effects
        return effects


class EncryptedNode:
    """A node with the first two of `KEYS`, and a member `m1` with the keyring `theirs`."""

    def __init__(self, theirs: Keyring) -> None:
        self.ring = Keyring(KEYS[:2], Random(2).randbytes)
        self.theirs = theirs
        self.swim = Swim(QUIET, LocalNode(ME, *MY_ADDRESS), Random(1), Security(self.ring))
        self.swim.start(0.0)
        self.swim.take_effects()
        self.notices: list[Notice] = []

    def hear(self, *messages: Message) -> list[tuple[Address, Message]]:
        """Return what the node sends when it gets these messages from `m1`. All of it must be encrypted."""
        data = self.theirs.encrypt(codec.pack([codec.encode(message) for message in messages]))
        self.swim.receive_datagram(data, address_of("m1"), 0.0)
        answers = []
        effects = self.swim.take_effects()
        self.notices += [effect for effect in effects if isinstance(effect, Notice)]
        for effect in effects:
            if isinstance(effect, SendDatagram):
                for part in codec.unpack(self.theirs.decrypt(effect.data)):
                    answers.append((effect.to, codec.decode(part)))
        return answers


def told(effects: Sequence[Effect]) -> list[Message | SerfMessage]:
    """Return the messages that these effects pass on, without pings and acks."""
    return [message for _, message in sent(effects) if not isinstance(message, Ping | IndirectPing | Ack | Nack)]


def sent(effects: Sequence[Effect], kind: type | None = None) -> list[tuple[Address, Message | SerfMessage]]:
    """Return each message in the datagrams among these effects, with its receiver."""
    found = []
    for effect in effects:
        if isinstance(effect, SendDatagram):
            found += [(effect.to, message) for message in unwrapped(effect.data)]
    return [pair for pair in found if kind is None or isinstance(pair[1], kind)]


def opened(effects: Sequence[Effect]) -> list[OpenStream]:
    """Return the streams that these effects open."""
    return [effect for effect in effects if isinstance(effect, OpenStream)]


def closed(effects: Sequence[Effect]) -> list[int]:
    """Return the streams that these effects close."""
    return [effect.stream for effect in effects if isinstance(effect, CloseStream)]


def written(effects: Sequence[Effect], stream: int) -> Message | None:
    """Return the message that these effects write to a stream, or None."""
    decoder, message = StreamDecoder(security=PLAIN), None
    for effect in effects:
        if isinstance(effect, WriteStream) and effect.stream == stream:
            message = decoder.feed(effect.data) or message
    return message
