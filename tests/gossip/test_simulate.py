"""Tests for the simulated engine of `lab/simulation/gossip/simulate.py`, on which the simulations of clusters rely.

It runs the real protocol on a virtual clock and network. It must pass the tests of all engines, give the same run for
the same seed, and be able to *stall* like a process that gets no CPU time.
"""

from collections.abc import Callable, Mapping

import pytest

from gossip.errors import UsageError
from gossip.membership import Membership
from gossip.swim.effects import SendDatagram
from gossip.wire.codec import decode, unpack
from gossip.wire.messages import IndirectPing, Ping
from lab.simulation.gossip.simulate import SimulatedMembership, Simulation
from lab.simulation.gossip.virtual import Conditions
from tests.contracts.membership import Harness, MembershipSuite, Recorder
from tests.gossip.wire.encryption import KEYS, encryption


class SimulatedHarness:
    """Creates simulated nodes for `MembershipSuite`."""

    def __init__(self, *, encrypted: bool = False) -> None:
        self.simulation = Simulation(seed=1)
        self._encrypted = encrypted

    def node(self, name: str, tags: Mapping[str, str] | None = None, *, host: str = "") -> Membership:
        keyring = encryption(*KEYS[:2]) if self._encrypted else None
        return self.simulation.node(name, tags, host=host, keyring=keyring)

    def wait(self, condition: Callable[[], bool]) -> None:
        assert self.simulation.run_until(condition, timeout_s=60.0)

    def settle(self) -> None:
        self.simulation.run(5.0)


class TestSimulatedMembership(MembershipSuite):
    """Applies the tests of all engines to simulated nodes."""

    @pytest.fixture
    def harness(self) -> Harness:
        return SimulatedHarness()


class TestEncryptedMembership(MembershipSuite):
    """Applies the tests of all engines to simulated nodes with encryption."""

    @pytest.fixture
    def harness(self) -> Harness:
        return SimulatedHarness(encrypted=True)


def start_node(simulation: Simulation, name: str) -> SimulatedMembership:
    node = simulation.node(name)
    node.start(Recorder())
    return node


def start_joined_pair(simulation: Simulation) -> tuple[SimulatedMembership, SimulatedMembership]:
    one = start_node(simulation, "one")
    two = start_node(simulation, "two")
    assert two.join([one.address]) == 1
    return one, two


def trace_of_a_run(seed: int) -> str:
    """Return a hash of everything that two nodes do during a join, a broadcast and a crash."""
    simulation = Simulation(seed)
    simulation.traced = True
    one, two = start_joined_pair(simulation)
    one.broadcast("topic", b"payload")
    simulation.run(20)
    two.stop()
    simulation.run(10)
    return simulation.trace()


def test_two_runs_are_equal_only_if_they_have_the_same_seed() -> None:
    assert trace_of_a_run(seed=1) == trace_of_a_run(seed=1)
    assert trace_of_a_run(seed=1) != trace_of_a_run(seed=2)


def test_a_node_sends_nothing_until_its_stall_has_ended() -> None:
    simulation = Simulation(seed=1)
    one, two = start_joined_pair(simulation)
    bytes_by_host = simulation.network.bytes_sent
    stalled_host = two.local().host
    bytes_before = bytes_by_host[stalled_host]

    two.stall(0.3)
    one.broadcast("topic", b"payload")

    simulation.run(0.25)
    assert bytes_by_host[stalled_host] == bytes_before
    simulation.run(2)
    assert bytes_by_host[stalled_host] > bytes_before


class RecordingSimulation(Simulation):
    """Records (node's name, message's type) for each message in a datagram."""

    def __init__(self, conditions: Conditions) -> None:
        super().__init__(seed=1, conditions=conditions)
        self.sent: list[tuple[str, type]] = []

    def record(self, *what: object) -> None:
        name, effect = what
        if isinstance(name, str) and isinstance(effect, SendDatagram):
            self.sent += [(name, type(decode(part))) for part in unpack(effect.data)]


@pytest.mark.parametrize("timers_first", [False, True])
def test_after_a_stall_waiting_messages_are_read_before_timers_run_unless_timers_go_first(timers_first: bool) -> None:
    simulation = RecordingSimulation(Conditions(latency_s=(0.05, 0.05)))
    one, two = start_joined_pair(simulation)
    start_node(simulation, "three").join([one.address])
    simulation.run(5)
    simulation.sent.clear()
    assert simulation.run_until(lambda: ("two", Ping) in simulation.sent, timeout_s=5.0), simulation.sent

    # During the stall, the ack to that ping arrives, and the ping's timeout expires.
    two.stall(2.0, timers_first=timers_first)
    simulation.run(2.1)

    # A node that has missed an ack asks others to ping the member.
    has_missed_the_ack = ("two", IndirectPing) in simulation.sent
    assert has_missed_the_ack is timers_first


def test_a_scheduled_callback_may_begin_a_join_but_not_wait_for_one() -> None:
    simulation = Simulation(seed=1)
    one = start_node(simulation, "one")
    two = start_node(simulation, "two")
    reached_counts: list[int] = []

    def join_in_both_ways() -> None:
        two.begin_join([one.address], reached_counts.append)
        with pytest.raises(UsageError, match="inside an event"):
            two.join([one.address])  # this would run the clock, which is running already

    simulation.schedule(1.0, join_in_both_ways)
    simulation.run(5)

    assert reached_counts == [1]
