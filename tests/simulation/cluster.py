"""A cluster of simulated nodes that run the real gossip protocol, with the questions that tests ask about it.

All times are those of the virtual clock. What a node *sees* of a member is the latest report to the node's listener.
"""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random

from gossip.membership import MemberState
from gossip.wire.keyring import ClusterKey, Keyring
from lab.simulation.gossip.simulate import SimulatedMembership, Simulation
from lab.simulation.gossip.virtual import Conditions
from tests.contracts.membership import Recorder

#: A new node joins through this many of the oldest nodes.
_SEED_NODE_COUNT = 3
#: A condition that looks at all pairs of nodes takes too long to be checked after every event.
_CHECK_INTERVAL_S = 0.02


class Cluster:
    """The nodes `n0`, `n1` and so on. They have been started, and join each other when the simulation runs."""

    def __init__(
        self, size: int, *, seed: int = 1, loss: float = 0.0, spread_s: float = 0.0, keys: Sequence[ClusterKey] = ()
    ) -> None:
        """The starts are spread over `spread_s`. `loss` is the share of lost datagrams. `keys` encrypt the gossip."""
        self.simulation = Simulation(seed, Conditions(loss=loss))
        #: The keys with which `start_node` starts a node.
        self.keys = keys
        self.keyrings: dict[str, Keyring] = {}
        #: The running nodes.
        self.nodes: dict[str, SimulatedMembership] = {}
        #: The listeners, including those of stopped nodes.
        self.recorders: dict[str, Recorder] = {}

        for number in range(size):
            self.simulation.schedule(spread_s * number / size, partial(self.start_node, f"n{number}"))
        self.simulation.run(spread_s)

    # -- changing the cluster --

    def start_node(self, name: str, host: str = "") -> None:
        """Start another node, which begins to join the cluster."""
        if self.keys:
            self.keyrings[name] = Keyring(self.keys, Random(name).randbytes)
        seed_nodes = list(self.nodes.values())[:_SEED_NODE_COUNT]
        node = self.simulation.node(name, host=host, keyring=self.keyrings.get(name))
        self.nodes[name] = node
        self.recorders[name] = Recorder()

        node.start(self.recorders[name])
        node.begin_join([seed_node.address for seed_node in seed_nodes], lambda _reached_count: None)

    def kill(self, name: str) -> None:
        """Stop a node without leaving the cluster first."""
        self.nodes.pop(name).stop()

    def leave_and_stop(self, name: str) -> None:
        """Let a node leave the cluster, check that it could tell the others in time, and stop it."""
        node = self.nodes.pop(name)
        assert node.leave(timeout_s=5.0)
        node.stop()

    def cut_off(self, names: Sequence[str]) -> None:
        """Split the network, so that these nodes reach only each other. `simulation.network.heal` undoes it."""
        self.simulation.network.partition([self.host_of(name) for name in names])

    # -- questions --

    def host_of(self, name: str) -> str:
        host, _port = self.nodes[name].address
        return host

    def all_see(self, names: Sequence[str], state: MemberState, seen_by: Sequence[str] = ()) -> bool:
        """Return whether all running nodes, or those of `seen_by`, see all these members in this state."""
        return all(self._state_seen_by(observer, name) is state for observer in seen_by or self.nodes for name in names)

    def is_complete(self) -> bool:
        """Return whether every running node sees every other one alive."""
        return self.all_see(list(self.nodes), MemberState.ALIVE)

    def members_ever_reported_as(self, event: str) -> set[str]:
        """Return the members for which any node has ever reported this event, such as `failed`."""
        reports = (report for recorder in self.recorders.values() for report in recorder.told)
        return {name for reported_event, name in reports if reported_event == event}

    def count_receivers(self, payload: bytes) -> int:
        """Return how many running nodes have received this payload."""
        return sum(1 for name in self.nodes if payload in self._payloads_received_by(name))

    # -- waiting; each method returns the seconds that it took --

    def wait_until_complete(self, *, timeout_s: float) -> float:
        return self.wait_until_all_see(list(self.nodes), MemberState.ALIVE, timeout_s=timeout_s)

    def wait_until_all_see(
        self, names: Sequence[str], state: MemberState, *, seen_by: Sequence[str] = (), timeout_s: float
    ) -> float:
        def describe_other_views() -> str:
            views = (
                (observer, name, self._state_seen_by(observer, name))
                for observer in seen_by or self.nodes
                for name in names
            )
            others = [f"{observer} sees {name} as {seen}" for observer, name, seen in views if seen is not state]
            return f"{len(others)} other views, such as {others[:5]}"

        return self._wait_until(
            f"all see {names} as {state}", partial(self.all_see, names, state, seen_by), describe_other_views, timeout_s
        )

    def wait_for_receivers(self, payload: bytes, *, at_least: int, timeout_s: float) -> float:
        count_receivers = partial(self.count_receivers, payload)
        return self._wait_until(
            f"{at_least} receivers of {payload!r}", lambda: count_receivers() >= at_least, count_receivers, timeout_s
        )

    def _wait_until(
        self, what: str, condition: Callable[[], bool], observe: Callable[[], object], timeout_s: float
    ) -> float:
        started_at = self.simulation.now
        while not condition():
            self.simulation.run(_CHECK_INTERVAL_S)
            if self.simulation.now - started_at > timeout_s:
                seed = self.simulation.seed
                raise AssertionError(f"waited {timeout_s} s in vain for: {what}\nlast seen: {observe()}\nseed: {seed}")
        return self.simulation.now - started_at

    def _payloads_received_by(self, name: str) -> list[bytes]:
        return [payload for _topic, payload in self.recorders[name].payloads]

    def _state_seen_by(self, observer: str, name: str) -> MemberState | None:
        if observer == name:  # a listener gets no reports about its own node
            return self.nodes[name].local().state
        member = self.recorders[observer].members.get(name)
        return None if member is None else member.state
