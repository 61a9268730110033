"""Tests for the virtual clock and network of `lab/simulation/gossip/virtual.py`, on which the simulations rely.

The network carries datagrams (UDP) and streams (TCP) between *endpoints*. Each endpoint has its own numbers for
streams. Here, `a` opens its stream 1, which `b` accepts as its stream -1.
"""

from functools import partial
from itertools import count
from random import Random

import pytest

from gossip.errors import Unreachable, UsageError
from lab.simulation.gossip.virtual import RETRANSMIT_S, Conditions, VirtualClock, VirtualNetwork

# -- the clock --


def test_callbacks_run_by_time_and_then_in_the_order_in_which_they_were_scheduled() -> None:
    clock = VirtualClock()
    ran: list[tuple[str, float]] = []

    def record(name: str) -> None:
        ran.append((name, clock.now))

    clock.schedule(2.0, partial(record, "first"))
    clock.schedule(2.0, partial(record, "second"))
    clock.schedule(1.0, lambda: clock.schedule(0.0, partial(record, "scheduled for the past")))
    clock.run(5.0)

    assert ran == [("scheduled for the past", 1.0), ("first", 2.0), ("second", 2.0)]
    assert clock.now == 5.0


def test_run_until_stops_as_soon_as_the_condition_holds_or_else_at_the_timeout() -> None:
    clock = VirtualClock()
    ran: list[int] = []
    for second in (1, 2, 3):
        clock.schedule(second, partial(ran.append, second))

    assert clock.run_until(lambda: 2 in ran, timeout_s=10.0)
    assert clock.now == 2.0
    assert ran == [1, 2]

    assert not clock.run_until(lambda: False, timeout_s=10.0)
    assert clock.now == 12.0
    assert ran == [1, 2, 3]


def test_a_callback_that_runs_the_clock_fails_and_the_clock_stays_usable() -> None:
    clock = VirtualClock()
    clock.schedule(1.0, lambda: clock.run(1.0))

    with pytest.raises(UsageError, match="inside an event"):
        clock.run(2.0)

    clock.run(1.0)


def test_traces_are_equal_only_if_the_events_and_their_times_are() -> None:

    def trace(at: float, what: str) -> str:
        clock = VirtualClock()
        clock.traced = True
        clock.run(at)
        clock.record("node", what)
        return clock.trace()

    assert trace(1.0, "a") == trace(1.0, "a")
    assert len({trace(1.0, "a"), trace(1.0, "b"), trace(2.0, "a")}) == 3


# -- the network --

#: What `b` records when it gets the datagram of `TwoHosts.send_datagram`, and the stream of `TwoHosts.open_stream`.
DATAGRAM_FROM_A = ("datagram", b"data", "a")
STREAM_FROM_A = ("accepted", -1, "a")


class RecordingEndpoint:
    """Records each call of the network as (method, arguments...)."""

    def __init__(self, network: VirtualNetwork, host: str) -> None:
        self.address = (host, 1)
        self.calls: list[tuple[object, ...]] = []
        self.closes_accepted_streams = False
        self._network = network
        self._stream_numbers = count(-1, -1)

    def datagram(self, data: bytes, source: tuple[str, int]) -> None:
        self.calls.append(("datagram", data, source[0]))

    def next_stream(self) -> int:
        return next(self._stream_numbers)

    def accepted(self, stream: int, peer: tuple[str, int]) -> None:
        self.calls.append(("accepted", stream, peer[0]))
        if self.closes_accepted_streams:
            self._network.close(self, stream)

    def opened(self, stream: int) -> None:
        self.calls.append(("opened", stream))

    def received(self, stream: int, data: bytes) -> None:
        self.calls.append(("received", stream, data))

    def closed(self, stream: int, reason: str) -> None:
        self.calls.append(("closed", stream, reason))


class TwoHosts:
    """The endpoints `a` and `b`, on a network with a latency of 10 to 20 ms."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.conditions = Conditions(latency_s=(0.01, 0.02))
        self.network = VirtualNetwork(self.clock, Random(1), self.conditions)
        self.a = RecordingEndpoint(self.network, "a")
        self.b = RecordingEndpoint(self.network, "b")
        self.network.attach(self.a)
        self.network.attach(self.b)

    def send_datagram(self, *, then_wait_s: float = 1.0) -> None:
        self.network.send(self.a.address, self.b.address, b"data")
        self.clock.run(then_wait_s)

    def open_stream(self, *, then_wait_s: float = 0.1) -> None:
        self.network.connect(self.a, stream=1, to=self.b.address)
        self.clock.run(then_wait_s)


@pytest.fixture
def hosts() -> TwoHosts:
    return TwoHosts()


def test_a_datagram_arrives_after_the_latency_and_is_counted(hosts: TwoHosts) -> None:
    hosts.send_datagram(then_wait_s=0.0099)
    assert hosts.b.calls == []

    hosts.clock.run(0.0102)
    assert hosts.b.calls == [DATAGRAM_FROM_A]
    assert hosts.network.bytes_sent == {"a": len(b"data")}
    assert hosts.network.datagram_bytes == len(b"data")


def test_the_distance_between_two_hosts_delays_datagrams_and_streams(hosts: TwoHosts) -> None:
    hosts.conditions.distance_s = lambda here, there: 1.0 if {here, there} == {"a", "b"} else 5.0

    hosts.send_datagram(then_wait_s=1.0)
    assert hosts.b.calls == []
    hosts.clock.run(0.1)
    assert hosts.b.calls == [DATAGRAM_FROM_A]

    hosts.open_stream(then_wait_s=1.0)
    assert hosts.b.calls == [DATAGRAM_FROM_A]
    hosts.clock.run(0.1)
    assert hosts.b.calls == [DATAGRAM_FROM_A, STREAM_FROM_A]


def test_datagrams_are_lost_according_to_the_current_share_of_losses(hosts: TwoHosts) -> None:
    hosts.conditions.loss = 1.0
    hosts.send_datagram()
    assert hosts.b.calls == []

    hosts.conditions.loss = 0.0
    hosts.send_datagram()
    assert hosts.b.calls == [DATAGRAM_FROM_A]


def test_a_host_gets_no_datagrams_while_it_is_muted(hosts: TwoHosts) -> None:
    hosts.conditions.muted.append("b")
    hosts.send_datagram()
    assert hosts.b.calls == []

    hosts.conditions.muted.clear()
    hosts.send_datagram()
    assert hosts.b.calls == [DATAGRAM_FROM_A]


def test_a_detached_host_gets_no_datagrams(hosts: TwoHosts) -> None:
    hosts.network.detach(hosts.b)

    hosts.send_datagram()

    assert hosts.b.calls == []


def test_a_partition_blocks_datagrams_until_it_is_healed(hosts: TwoHosts) -> None:
    hosts.network.partition(["a"])
    hosts.send_datagram()
    assert hosts.b.calls == []

    hosts.network.heal()
    hosts.send_datagram()
    assert hosts.b.calls == [DATAGRAM_FROM_A]


@pytest.mark.parametrize(
    "groups", [pytest.param([["a", "b"], ["c"]], id="both in one group"), pytest.param([["c"]], id="both in no group")]
)
def test_hosts_on_the_same_side_of_a_partition_reach_each_other(hosts: TwoHosts, groups: list[list[str]]) -> None:
    hosts.network.partition(*groups)

    hosts.send_datagram()

    assert hosts.b.calls == [DATAGRAM_FROM_A]


def test_a_stream_delivers_its_data_in_order_and_its_end_last(hosts: TwoHosts) -> None:
    hosts.open_stream()
    pieces = [b"%d" % number for number in range(50)]

    for piece in pieces:
        hosts.network.write(hosts.a, stream=1, data=piece)
    hosts.network.close(hosts.a, stream=1)
    hosts.network.write(hosts.a, stream=1, data=b"after the end")
    hosts.clock.run(1.0)

    assert hosts.a.calls == [("opened", 1)]
    assert hosts.b.calls == [STREAM_FROM_A, *(("received", -1, piece) for piece in pieces), ("closed", -1, "")]


def test_data_that_a_stream_loses_arrives_after_a_retransmission(hosts: TwoHosts) -> None:
    hosts.open_stream()
    hosts.conditions.loss = 1.0

    hosts.network.write(hosts.a, stream=1, data=b"late")

    hosts.clock.run(RETRANSMIT_S)
    assert hosts.b.calls == [STREAM_FROM_A]
    hosts.clock.run(0.1)
    assert hosts.b.calls == [STREAM_FROM_A, ("received", -1, b"late")]


def test_a_stream_to_a_missing_host_is_refused(hosts: TwoHosts) -> None:
    hosts.network.detach(hosts.b)

    hosts.open_stream()

    assert hosts.a.calls == [("closed", 1, "connection refused")]


def test_through_a_partition_a_stream_is_not_even_refused(hosts: TwoHosts) -> None:
    hosts.network.detach(hosts.b)
    hosts.network.partition(["a"])

    hosts.open_stream(then_wait_s=100)

    assert hosts.a.calls == []


def test_the_streams_of_a_detached_host_are_reset(hosts: TwoHosts) -> None:
    hosts.open_stream()

    hosts.network.detach(hosts.b)
    hosts.network.detach(hosts.b)  # a second call must do no harm
    hosts.clock.run(1.0)

    assert hosts.a.calls[-1] == ("closed", 1, "connection reset")


def test_a_host_may_close_a_stream_while_it_accepts_it(hosts: TwoHosts) -> None:
    hosts.b.closes_accepted_streams = True

    hosts.open_stream()

    assert ("closed", 1, "") in hosts.a.calls


def test_an_address_cannot_be_used_twice(hosts: TwoHosts) -> None:
    with pytest.raises(Unreachable, match="a:1 is taken"):
        hosts.network.attach(RecordingEndpoint(hosts.network, "a"))
