"""The virtual clock and network: time, losses, partitions, and the order of data on streams."""

from itertools import count
from random import Random

import pytest

from gossip.errors import Unreachable, UsageError
from lab.simulation.gossip.virtual import RETRANSMIT_S, Conditions, VirtualClock, VirtualNetwork


def test_order_of_callbacks() -> None:
    """Callbacks run at their times and in order. If the time has passed, they run at once."""
    clock, ran = VirtualClock(), list[tuple[str, float]]()
    clock.schedule(2.0, lambda: ran.append(("b", clock.now)))
    clock.schedule(2.0, lambda: ran.append(("c", clock.now)))
    clock.schedule(1.0, lambda: clock.schedule(0.0, lambda: ran.append(("a", clock.now))))
    clock.run(5.0)
    assert ran == [("a", 1.0), ("b", 2.0), ("c", 2.0)]
    assert clock.now == 5.0


def test_run_until() -> None:
    """`run_until` stops when the condition holds. Otherwise it stops at the limit and returns False."""
    clock, ran = VirtualClock(), list[int]()
    for second in (1, 2, 3):
        clock.schedule(second, lambda second=second: ran.append(second))  # type: ignore[misc]
    assert clock.run_until(lambda: 2 in ran, 10.0)
    assert (clock.now, ran) == (2.0, [1, 2])
    assert not clock.run_until(lambda: False, 10.0)
    assert (clock.now, ran) == (12.0, [1, 2, 3])


def test_clock_within_a_callback() -> None:
    """A callback that runs the clock gets an error."""
    clock = VirtualClock()
    clock.schedule(1.0, lambda: clock.run(1.0))
    with pytest.raises(UsageError, match="inside an event"):
        clock.run(2.0)
    clock.run(1.0)


def test_traces() -> None:
    """Traces are equal only if the events and their times are."""

    def trace(at: float, what: str) -> str:
        clock = VirtualClock()
        clock.traced = True
        clock.run(at)
        clock.record("node", what)
        return clock.trace()

    assert trace(1.0, "a") == trace(1.0, "a")
    assert len({trace(1.0, "a"), trace(1.0, "b"), trace(2.0, "a")}) == 3


class Node:
    """An endpoint that records each call to it. With `closing`, it closes each accepted stream."""

    def __init__(self, world: "World", host: str, *, closing: bool = False) -> None:
        self.address = (host, 1)
        self.log: list[tuple[object, ...]] = []
        self._world = world
        self._closing = closing
        self._numbers = count(-1, -1)

    def datagram(self, data: bytes, source: tuple[str, int]) -> None:
        self.log.append(("datagram", data, source[0]))

    def next_stream(self) -> int:
        return next(self._numbers)

    def accepted(self, stream: int, peer: tuple[str, int]) -> None:
        self.log.append(("accepted", stream, peer[0]))
        if self._closing:
            self._world.network.close(self, stream)

    def opened(self, stream: int) -> None:
        self.log.append(("opened", stream))

    def received(self, stream: int, data: bytes) -> None:
        self.log.append(("received", stream, data))

    def closed(self, stream: int, reason: str) -> None:
        self.log.append(("closed", stream, reason))


class World:
    """A clock, and a network with a latency of 10 to 20 ms and the nodes `a` and `b`."""

    def __init__(self, *, closing: bool = False) -> None:
        self.clock = VirtualClock()
        self.conditions = Conditions(latency_s=(0.01, 0.02))
        self.network = VirtualNetwork(self.clock, Random(1), self.conditions)
        self.a, self.b = Node(self, "a"), Node(self, "b", closing=closing)
        self.network.attach(self.a)
        self.network.attach(self.b)

    def send(self) -> list[tuple[object, ...]]:
        """Send a datagram from `a` to `b`. Return the calls that `b` has recorded since then."""
        before = len(self.b.log)
        self.network.send(self.a.address, self.b.address, b"data")
        self.clock.run(1.0)
        return self.b.log[before:]

    def connect(self) -> None:
        """Open stream 1 from `a` to `b`."""
        self.network.connect(self.a, 1, self.b.address)
        self.clock.run(0.1)


@pytest.fixture
def world() -> World:
    return World()


def test_latency_of_a_datagram(world: World) -> None:
    """A datagram arrives after the latency, and is counted."""
    world.network.send(world.a.address, world.b.address, b"data")
    world.clock.run(0.0099)
    assert world.b.log == []
    world.clock.run(0.0102)
    assert world.b.log == [("datagram", b"data", "a")]
    assert world.network.bytes_sent == {"a": 4}
    assert world.network.datagram_bytes == 4


def test_distance_between_hosts(world: World) -> None:
    """The distance between two hosts is added to the latency of datagrams and streams."""
    world.conditions.distance_s = lambda here, there: 1.0 if {here, there} == {"a", "b"} else 5.0
    world.network.send(world.a.address, world.b.address, b"data")
    world.clock.run(1.0)
    assert world.b.log == []
    world.clock.run(0.1)
    assert world.b.log == [("datagram", b"data", "a")]
    world.network.connect(world.a, 1, world.b.address)
    world.clock.run(1.0)
    assert len(world.b.log) == 1
    world.clock.run(0.1)
    assert world.b.log[1:] == [("accepted", -1, "a")]


def test_lost_datagrams(world: World) -> None:
    """Datagrams are lost by chance, by a muted host, by a partition, and if the receiver is gone."""
    world.conditions.loss = 1.0
    assert world.send() == []
    world.conditions.loss = 0.0
    world.conditions.muted.append("b")
    assert world.send() == []
    world.conditions.muted.clear()
    world.network.partition(["a"])
    assert world.send() == []
    world.network.heal()
    assert world.send() != []
    world.network.detach(world.b)
    assert world.send() == []


def test_partition(world: World) -> None:
    """After a partition, hosts in the same group reach each other. All hosts without a group are one group."""
    world.network.partition(["a", "b"], ["c"])
    assert world.send() != []
    world.network.partition(["c"])
    assert world.send() != []


def test_order_on_a_stream(world: World) -> None:
    """Data arrives in the order of writing, and the end of the stream comes last."""
    world.connect()
    for number in range(50):
        world.network.write(world.a, 1, b"%d" % number)
    world.network.close(world.a, 1)
    world.network.write(world.a, 1, b"after the end")
    world.clock.run(1.0)
    assert world.a.log == [("opened", 1)]
    assert world.b.log == [
        ("accepted", -1, "a"),
        *(("received", -1, b"%d" % number) for number in range(50)),
        ("closed", -1, ""),
    ]


def test_packet_loss_on_a_stream(world: World) -> None:
    """Lost data on a stream arrives later."""
    world.connect()
    world.conditions.loss = 1.0
    world.network.write(world.a, 1, b"late")
    world.clock.run(RETRANSMIT_S)
    assert len(world.b.log) == 1
    world.clock.run(0.1)
    assert world.b.log[-1] == ("received", -1, b"late")


def test_stream_to_a_missing_host(world: World) -> None:
    """A stream is refused if nobody listens. Through a partition there is no response."""
    world.network.detach(world.b)
    world.connect()
    assert world.a.log == [("closed", 1, "connection refused")]
    world.network.partition(["a"])
    world.network.connect(world.a, 2, world.b.address)
    world.clock.run(100)
    assert len(world.a.log) == 1


def test_node_disappears(world: World) -> None:
    """If a node is killed, its streams are reset."""
    world.connect()
    world.network.detach(world.b)
    world.network.detach(world.b)
    world.clock.run(1.0)
    assert world.a.log[-1] == ("closed", 1, "connection reset")


def test_new_stream_is_closed_at_once() -> None:
    """A node may close a stream while it accepts it."""
    world = World(closing=True)
    world.connect()
    assert ("closed", 1, "") in world.a.log


def test_address_is_in_use(world: World) -> None:
    """An address can't be used twice. The error names it."""
    with pytest.raises(Unreachable, match="a:1 is taken"):
        world.network.attach(Node(world, "a"))
