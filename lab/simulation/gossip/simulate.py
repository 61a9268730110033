"""Runs hundreds of `Swim` nodes in one process, with a virtual clock and a virtual network.

Two runs with the same seed are equal. `Simulation.trace` returns a hash of all events to compare them.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import count
from random import Random

from gossip.membership import Member, MembershipListener
from gossip.reports import report
from gossip.swim.effects import (
    Address,
    CloseStream,
    Effect,
    Finished,
    Notice,
    OpenStream,
    SendDatagram,
    WriteStream,
)
from gossip.swim.protocol import LocalNode, Swim
from gossip.swim.settings import LAN, Settings
from gossip.wire.keyring import Keyring
from gossip.wire.security import Security
from lab.simulation.gossip.virtual import Conditions, VirtualClock, VirtualNetwork

#: After a stall, late timers run this much later than the messages that waited. With `timers_first`, the messages are
#: this much later than the timers.
_SECOND_S = 1e-6


#: The effects that the network carries out.
SENDING = (SendDatagram, OpenStream, WriteStream, CloseStream)


class Simulation(VirtualClock):
    """A virtual clock with a network. Creates the nodes."""

    def __init__(self, seed: int, conditions: Conditions | None = None) -> None:
        super().__init__()
        self.seed = seed
        self.network = VirtualNetwork(self, Random(seed), conditions or Conditions())
        self._hosts = count(1)

    def node(
        self,
        name: str,
        tags: Mapping[str, str] | None = None,
        *,
        host: str = "",
        port: int = 7946,
        settings: Settings = LAN,
        notify: Callable[[Notice], None] = lambda _notice: None,
        keyring: Keyring | None = None,
    ) -> "SimulatedMembership":
        """Return a node that has not been started. Without `host`, it gets a free address."""
        local = LocalNode(name, host or self._next_host(), port, dict(tags or {}))
        return SimulatedMembership(self, local, settings, notify, keyring)

    def _next_host(self) -> str:
        number = next(self._hosts)
        return f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"


class SimulatedMembership:
    """One node. The blocking methods of `Membership` run the simulation until they are finished.

    Listeners and scheduled callbacks must use `begin_join` and `begin_leave`, which don't block.
    """

    def __init__(
        self,
        simulation: Simulation,
        local: LocalNode,
        settings: Settings,
        notify: Callable[[Notice], None],
        keyring: Keyring | None,
    ) -> None:
        self.name = local.name
        self.address: Address = (local.host, local.port)
        identity = f"{simulation.seed}/{local.name}"
        self.swim = Swim(settings, local, Random(identity), Security(keyring))
        self._simulation = simulation
        self._network = simulation.network
        self._notify = notify
        self._listener: MembershipListener | None = None
        self._accepted = count(-1, -1)
        self._tick_at = float("inf")
        self._stalled_until = 0.0
        self._timers_first = False
        self._held_until = 0.0
        self._tokens = count(1)
        self._waiting: dict[int, Callable[[int], None]] = {}

    def start(self, listener: MembershipListener) -> None:
        """See `Membership.start`."""
        self._network.attach(self)
        self._listener = listener
        self._input(lambda swim, now: swim.start(now))

    def join(self, addresses: Sequence[Address]) -> int:
        """See `Membership.join`. Runs the simulation."""
        finished: list[int] = []
        self.begin_join(addresses, finished.append)
        self._simulation.run_until(lambda: bool(finished), float("inf"))
        return finished[0]

    def begin_join(self, addresses: Sequence[Address], done: Callable[[int], None]) -> None:
        """Start to join. `done` is called with the number of addresses that responded."""
        token = self._token(done)
        self._input(lambda swim, now: swim.join(token, addresses, now))

    def broadcast(self, topic: str, payload: bytes) -> None:
        self._input(lambda swim, now: swim.broadcast(topic, payload, now))

    def set_tags(self, tags: Mapping[str, str]) -> None:
        self._input(lambda swim, now: swim.set_tags(tags, now))

    def members(self) -> tuple[Member, ...]:
        return self.swim.members()

    def local(self) -> Member:
        return self.swim.local()

    def leave(self, timeout_s: float) -> bool:
        """See `Membership.leave`. Runs the simulation."""
        finished: list[int] = []
        self.begin_leave(timeout_s, finished.append)
        self._simulation.run_until(lambda: bool(finished), float("inf"))
        return bool(finished[0])

    def begin_leave(self, timeout_s: float, done: Callable[[int], None]) -> None:
        """Start to leave. `done` is called with True if the other nodes learned in time that this node leaves."""
        token = self._token(done)
        self._input(lambda swim, now: swim.leave(token, timeout_s, now))

    def stop(self) -> None:
        """Stop without leaving, like a killed process. Idempotent."""
        self._listener = None
        self._network.detach(self)

    def stall(self, duration_s: float, *, timers_first: bool = False) -> None:
        """Stop the process for this time. Incoming messages wait, and nothing is sent.

        Afterwards it reads the messages before it runs late timers, like `gossip.loop`. `timers_first` reverses this.
        """
        self._stalled_until = self._simulation.now + duration_s
        self._timers_first = timers_first

    def hold_messages(self, duration_s: float) -> None:
        """Delay all messages of this node, but not its timers, like the slow node in the Lifeguard paper."""
        self._held_until = self._simulation.now + duration_s

    # -- called by the network, see `lab.simulation.gossip.virtual.Endpoint` --

    def datagram(self, data: bytes, source: Address) -> None:
        """Handle a datagram. Then call `tick_early`, but not after a stall or delay, since more datagrams may wait."""
        is_held_up = self._simulation.now < max(self._stalled_until, self._held_until)

        def hear(swim: Swim, now: float) -> None:
            swim.receive_datagram(data, source, now)
            if not is_held_up:
                swim.tick_early(now)

        self._happen(hear)

    def next_stream(self) -> int:
        """Return a number for an accepted stream."""
        return next(self._accepted)

    def accepted(self, stream: int, peer: Address) -> None:
        self._happen(lambda swim, now: swim.streams.accepted(stream, peer, now))

    def opened(self, stream: int) -> None:
        self._happen(lambda swim, _now: swim.streams.opened(stream))

    def received(self, stream: int, data: bytes) -> None:
        self._happen(lambda swim, now: swim.streams.received(stream, data, now))

    def closed(self, stream: int, reason: str) -> None:
        """Handle the end of a stream, or a failed attempt to open one."""
        self._happen(lambda swim, now: swim.streams.closed(stream, reason, now))
        if reason:
            self._network.close(self, stream)

    # -- the driver: after each input, carry out the effects and set the next tick --

    def _happen(self, act: Callable[[Swim, float], None]) -> None:
        """Pass an input to the core, after the current stall or delay."""
        free_at = max(self._stalled_until, self._held_until)
        if self._simulation.now < free_at:
            self._simulation.schedule(free_at + _SECOND_S * self._timers_first, lambda: self._happen(act))
        elif self._listener is not None:
            self._input(act)

    def _token(self, done: Callable[[int], None]) -> int:
        """Return a number that stands for `done`. The callback itself would make traces differ between processes."""
        token = next(self._tokens)
        self._waiting[token] = done
        return token

    def _input(self, act: Callable[[Swim, float], None]) -> None:
        act(self.swim, self._simulation.now)
        for effect in self.swim.take_effects():
            self._simulation.record(self.name, effect)
            self._carry_out(effect)
        deadline = self.swim.next_deadline()
        if deadline is not None and deadline < self._tick_at:
            self._set_tick(deadline)

    def _set_tick(self, when: float) -> None:
        self._tick_at = when
        self._simulation.schedule(when, lambda: self._tick(when))

    def _tick(self, when: float) -> None:
        if when != self._tick_at or self._listener is None:
            return  # an earlier tick was set in the meantime, or the node was stopped
        if self._simulation.now < self._stalled_until:
            self._set_tick(self._stalled_until + _SECOND_S * (not self._timers_first))
            return
        self._tick_at = float("inf")
        deadline = self.swim.next_deadline()
        if deadline is not None and deadline > when:  # the timer was cancelled
            self._set_tick(deadline)
        else:
            self._input(Swim.tick)

    def _carry_out(self, effect: Effect) -> None:
        if self._simulation.now < self._held_until and isinstance(effect, SENDING):
            self._simulation.schedule(self._held_until, lambda: self._carry_out(effect))
            return
        match effect:
            case SendDatagram(to, data):
                self._network.send(self.address, to, data)
            case OpenStream(stream, to):
                self._network.connect(self, stream, to)
            case WriteStream(stream, data):
                self._network.write(self, stream, data)
            case CloseStream(stream):
                self._network.close(self, stream)
            case Finished(token, result):
                self._waiting.pop(token)(result)
            case Notice():
                self._notify(effect)
            case _:
                if self._listener is not None:  # None if the node was stopped by another effect
                    report(self._listener, effect)
