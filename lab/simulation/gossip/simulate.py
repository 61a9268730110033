"""Runs hundreds of nodes of the real gossip protocol in one process, with a virtual clock and a virtual network.

The protocol's *core*, `Swim`, does no I/O. It is given messages and the time, and returns *effects*, such as a datagram
to send. In the product, `gossip.loop` carries them out with sockets. Here, `SimulatedMembership` does it:

    simulation = Simulation(seed=1)
    one, two = simulation.node("one"), simulation.node("two")
    one.start(listener_of_one)
    two.start(listener_of_two)
    two.join([one.address])
    simulation.run(30)  # seconds on the virtual clock

Two runs with the same seed are equal. `Simulation.trace` returns a hash of all events to compare them.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from ipaddress import IPv4Address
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

#: When a stall ends, both messages and timers are overdue. Those that are to come second are delayed by this much.
_TIE_BREAK_S = 1e-6
#: The effects that the network carries out.
_NETWORK_EFFECTS = (SendDatagram, OpenStream, WriteStream, CloseStream)

#: A call of a node's core. It gets the core and the time.
CoreCall = Callable[[Swim, float], None]


class Simulation(VirtualClock):
    """A virtual clock with a network. Creates the nodes."""

    def __init__(self, seed: int, conditions: Conditions | None = None) -> None:
        super().__init__()
        self.seed = seed
        self.network = VirtualNetwork(self, Random(seed), conditions or Conditions())
        self._host_numbers = count(1)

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
    ) -> SimulatedMembership:
        """Return a node that has not been started. Without `host`, it gets a free address."""
        local = LocalNode(name, host or self._next_host(), port, dict(tags or {}))
        return SimulatedMembership(self, local, settings, notify, keyring)

    def _next_host(self) -> str:
        number = next(self._host_numbers)
        return str(IPv4Address("10.0.0.0") + number)


class SimulatedMembership:
    """One node. The blocking methods of `Membership` run the simulation until they have finished.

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
        self.swim = Swim(settings, local, Random(f"{simulation.seed}/{local.name}"), Security(keyring))
        self._simulation = simulation
        self._network = simulation.network
        self._notify = notify
        self._listener: MembershipListener | None = None  # None while the node is not running
        # Negative, so that they differ from the numbers of the streams that the core opens.
        self._accepted_stream_numbers = count(-1, -1)
        self._next_tick_at = math.inf

        # See `stall` and `hold_messages`.
        self._stalled_until = 0.0
        self._timers_first = False
        self._held_until = 0.0

        # For the joins and leaves that are in progress. The core reports the end of each with its number, the *token*.
        self._tokens = count(1)
        self._callbacks_by_token: dict[int, Callable[[int], None]] = {}

    def start(self, listener: MembershipListener) -> None:
        """See `Membership.start`."""
        self._network.attach(self)
        self._listener = listener
        self.call_core(lambda swim, now: swim.start(now))

    def join(self, addresses: Sequence[Address]) -> int:
        """See `Membership.join`. Runs the simulation."""
        results: list[int] = []
        self.begin_join(addresses, results.append)
        self._simulation.run_until(lambda: bool(results), math.inf)
        return results[0]

    def begin_join(self, addresses: Sequence[Address], on_done: Callable[[int], None]) -> None:
        """Start to join. `on_done` is called with the number of addresses that responded."""
        token = self._register_callback(on_done)
        self.call_core(lambda swim, now: swim.join(token, addresses, now))

    def broadcast(self, topic: str, payload: bytes) -> None:
        self.call_core(lambda swim, now: swim.broadcast(topic, payload, now))

    def set_tags(self, tags: Mapping[str, str]) -> None:
        self.call_core(lambda swim, now: swim.set_tags(tags, now))

    def members(self) -> tuple[Member, ...]:
        return self.swim.members()

    def local(self) -> Member:
        return self.swim.local()

    def leave(self, timeout_s: float) -> bool:
        """See `Membership.leave`. Runs the simulation."""
        results: list[int] = []
        self.begin_leave(timeout_s, results.append)
        self._simulation.run_until(lambda: bool(results), math.inf)
        return bool(results[0])

    def begin_leave(self, timeout_s: float, on_done: Callable[[int], None]) -> None:
        """Start to leave. `on_done` is called with True if the other nodes learned in time that this node leaves."""
        token = self._register_callback(on_done)
        self.call_core(lambda swim, now: swim.leave(token, timeout_s, now))

    def stop(self) -> None:
        """Stop without leaving, like a killed process. Idempotent."""
        self._listener = None
        self._network.detach(self)

    # -- faults --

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
        is_held_up = self._simulation.now < max(self._stalled_until, self._held_until)

        def receive(swim: Swim, now: float) -> None:
            swim.receive_datagram(data, source, now)
            # A woken node also does the work that is nearly due. After a stall or delay, more datagrams may wait first.
            if not is_held_up:
                swim.tick_early(now)

        self._deliver(receive)

    def next_stream(self) -> int:
        """Return a number for an accepted stream."""
        return next(self._accepted_stream_numbers)

    def accepted(self, stream: int, peer: Address) -> None:
        self._deliver(lambda swim, now: swim.streams.accepted(stream, peer, now))

    def opened(self, stream: int) -> None:
        self._deliver(lambda swim, _now: swim.streams.opened(stream))

    def received(self, stream: int, data: bytes) -> None:
        self._deliver(lambda swim, now: swim.streams.received(stream, data, now))

    def closed(self, stream: int, reason: str) -> None:
        """Handle the end of a stream, or a failed attempt to open one."""
        self._deliver(lambda swim, now: swim.streams.closed(stream, reason, now))
        is_broken = reason != ""
        if is_broken:
            self._network.close(self, stream)

    # -- the driver: after each input, carry out the effects and set the next tick --

    def _deliver(self, call: CoreCall) -> None:
        """Pass input from the network to the core, as soon as the node is neither stalled nor holding its messages."""
        resumes_at = max(self._stalled_until, self._held_until)
        if self._simulation.now < resumes_at:
            delay_s = _TIE_BREAK_S if self._timers_first else 0.0
            self._simulation.schedule(resumes_at + delay_s, lambda: self._deliver(call))
        elif self._listener is not None:
            self.call_core(call)

    def _register_callback(self, on_done: Callable[[int], None]) -> int:
        """Return a number that stands for `on_done`. The callback itself would make traces differ between processes."""
        token = next(self._tokens)
        self._callbacks_by_token[token] = on_done
        return token

    def call_core(self, call: CoreCall) -> None:
        """Make a call of the core now, carry out its effects, and schedule the core's next tick."""
        call(self.swim, self._simulation.now)

        for effect in self.swim.take_effects():
            self._simulation.record(self.name, effect)
            self._carry_out(effect)

        deadline = self.swim.next_deadline()
        if deadline is not None and deadline < self._next_tick_at:
            self._schedule_tick(deadline)

    def _schedule_tick(self, when: float) -> None:
        self._next_tick_at = when
        self._simulation.schedule(when, lambda: self._tick(when))

    def _tick(self, when: float) -> None:
        # A scheduled call can't be cancelled, so a tick also arrives if an earlier one has replaced it.
        is_replaced = when != self._next_tick_at
        if is_replaced or self._listener is None:
            return

        if self._simulation.now < self._stalled_until:
            delay_s = 0.0 if self._timers_first else _TIE_BREAK_S
            self._schedule_tick(self._stalled_until + delay_s)
            return

        self._next_tick_at = math.inf
        deadline = self.swim.next_deadline()
        if deadline is not None and deadline > when:  # the core has cancelled the timer for this tick
            self._schedule_tick(deadline)
        else:
            self.call_core(Swim.tick)

    def _carry_out(self, effect: Effect) -> None:
        if self._simulation.now < self._held_until and isinstance(effect, _NETWORK_EFFECTS):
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
                self._callbacks_by_token.pop(token)(result)
            case Notice():
                self._notify(effect)
            case _:
                if self._listener is not None:  # None if the node was stopped by another effect
                    report(self._listener, effect)
