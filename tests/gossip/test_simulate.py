"""The simulated engine passes the contract suite, and can stall like a real process. Its runs can be repeated."""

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

    def __init__(self, *, sealed: bool = False) -> None:
        self.simulation = Simulation(seed=1)
        self._sealed = sealed

    def node(self, name: str, tags: Mapping[str, str] | None = None, *, host: str = "") -> Membership:
        return self.simulation.node(name, tags, host=host, keyring=encryption(*KEYS[:2]) if self._sealed else None)

    def wait(self, condition: Callable[[], bool]) -> None:
        assert self.simulation.run_until(condition, 60.0)

    def settle(self) -> None:
        self.simulation.run(5.0)


class TestSimulatedMembership(MembershipSuite):
    """Applies the tests of all engines to simulated nodes."""

    @pytest.fixture
    def harness(self) -> Harness:
        return SimulatedHarness()


class TestSealedMembership(MembershipSuite):
    """Applies the tests of all engines to simulated nodes with encryption."""

    @pytest.fixture
    def harness(self) -> Harness:
        return SimulatedHarness(sealed=True)


def pair(simulation: Simulation) -> tuple[SimulatedMembership, SimulatedMembership]:
    """Return two nodes that have joined each other."""
    one, two = simulation.node("one"), simulation.node("two")
    one.start(Recorder())
    two.start(Recorder())
    assert two.join([one.address]) == 1
    return one, two


def life(seed: int) -> str:
    """Return the trace of a small cluster's first 30 s."""
    simulation = Simulation(seed)
    simulation.traced = True
    one, two = pair(simulation)
    one.broadcast("topic", b"payload")
    simulation.run(20)
    two.stop()
    simulation.run(10)
    return simulation.trace()


def test_same_seed_same_trace() -> None:
    """Two runs are equal if and only if they have the same seed."""
    assert life(1) == life(1)
    assert life(1) != life(2)


def test_stalled_node_answers_late() -> None:
    """A stalled node sends nothing. Afterwards it handles the messages that have arrived."""
    simulation = Simulation(1)
    one, two = pair(simulation)
    two.stall(0.3)
    before = dict(simulation.network.bytes_sent)
    one.broadcast("topic", b"payload")
    simulation.run(0.25)
    assert simulation.network.bytes_sent[two.address[0]] == before[two.address[0]]
    simulation.run(2)
    assert simulation.network.bytes_sent[two.address[0]] > before[two.address[0]]


class Watched(Simulation):
    """Records the types of the messages that each node sends in datagrams."""

    def __init__(self, conditions: Conditions) -> None:
        super().__init__(1, conditions)
        self.sent: list[tuple[str, type]] = []

    def record(self, *what: object) -> None:
        name, effect = what
        if isinstance(name, str) and isinstance(effect, SendDatagram):
            self.sent += [(name, type(decode(part))) for part in unpack(effect.data)]


@pytest.mark.parametrize("timers_first", [False, True])
def test_order_after_a_stall(timers_first: bool) -> None:
    """After a stall, a waiting ack is read before the probe's timer runs. With `timers_first`, the ack is too late."""
    simulation = Watched(Conditions(latency_s=(0.05, 0.05)))
    one, two = pair(simulation)
    three = simulation.node("three")
    three.start(Recorder())
    three.join([one.address])
    simulation.run(5)
    simulation.sent.clear()
    assert simulation.run_until(lambda: ("two", Ping) in simulation.sent, 5.0)
    two.stall(2.0, timers_first=timers_first)
    simulation.run(2.1)
    assert (("two", IndirectPing) in simulation.sent) is timers_first


def test_blocking_call_within_an_event() -> None:
    """A callback can't call `join`, since that would run the clock again. `begin_join` works."""
    simulation = Simulation(1)
    one, two = simulation.node("one"), simulation.node("two")
    one.start(Recorder())
    two.start(Recorder())
    results: list[object] = []

    def inside() -> None:
        two.begin_join([one.address], results.append)
        try:
            two.join([one.address])
        except UsageError as error:
            results.append(str(error))

    simulation.schedule(1.0, inside)
    simulation.run(5)
    assert 1 in results
    assert any("inside an event" in str(result) for result in results)
