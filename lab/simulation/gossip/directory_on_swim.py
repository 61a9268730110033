"""Simulates nodes with directories and the real gossip protocol, on a virtual clock.

This module replaces `app.directory.service`: an HTTP request is a call of the other node's protocol object, and the
response arrives after a round trip of the virtual network.
"""

import math
import pickle
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from app.directory.directory import Directory
from app.directory.protocol import DirectoryProtocol, DirectoryRequest
from app.directory.versions import TOPICS, Delta, encode_delta
from app.node.engines import GOSSIP
from app.telemetry.metrics import Metrics
from gossip.membership import Member
from lab.simulation.gossip.acquainted import acquaint
from lab.simulation.gossip.simulate import Simulation
from lab.simulation.gossip.virtual import Address, Conditions

_ROUND_TRIP_S = 0.003
_JOIN_AGAIN_S = 0.5
_LOOK_EVERY_S = 0.05  # conditions that check all nodes are evaluated in this interval instead of after every event
TAGS = {"v": "1", "http": "5000"}


class SwimDirectories:
    """A cluster of `size` nodes. `settle` waits until all directories are complete.

    `loss` is the share of lost datagrams. With `acquainted`, all nodes know each other at once, and don't have to join.
    """

    def __init__(self, size: int, seed: int, loss: float = 0.0, *, acquainted: bool = False) -> None:
        self.simulation = Simulation(seed, Conditions(loss=loss))
        self.metrics = Metrics()  # of all nodes together
        self.nodes = [SwimDirectory(self, f"n{number}") for number in range(size)]
        self.by_name = {node.name: node for node in self.nodes}
        self.everybody: Sequence[Any] = self.nodes  # a subclass adds nodes without a directory
        #: Bytes of all requests and responses between nodes.
        self.http_bytes = 0
        #: How often a node reported another one as failed.
        self.failures = 0
        #: The time when an observer first saw that a member had left or failed, by (observer, member).
        self.gone_at: dict[tuple[str, str], float] = {}
        #: Number of nodes without a directory. They call `learned` too, so `known_after_s` counts them.
        self.bystanders = 0
        self._learned: dict[int, list[float]] = {}
        self._landed: dict[int, float] = {}
        if acquainted:
            self._acquaint()
            return
        for node in self.nodes:
            node.join([each.membership.address for each in self.nodes[:3] if each is not node])

    def add(self, name: str) -> None:
        """Start another node, which joins the first three nodes."""
        node = self.by_name[name] = SwimDirectory(self, name)
        node.join([each.membership.address for each in self.nodes[:3]])
        self.nodes.append(node)

    def settle(self, timeout_s: float = 120.0) -> bool:
        """Run until every directory has the filters of all others."""
        others = len(self.nodes) - 1
        return self.run_until(
            lambda: all(node.protocol.directory.index.live_count() == others for node in self.nodes), timeout_s
        )

    def _acquaint(self) -> None:
        everybody = Directory()
        for node in self.nodes:
            everybody.set_member(node.membership.local(), self.simulation.now)
            everybody.load_filter(node.protocol.own.snapshot(), self.simulation.now)
        copy = pickle.dumps(everybody)
        for node in self.nodes:
            node.know(pickle.loads(copy), self.nodes[0] if node is not self.nodes[0] else self.nodes[1])
        acquaint([node.membership for node in self.nodes])

    def run_until(self, condition: Callable[[], bool], timeout_s: float, step_s: float = _LOOK_EVERY_S) -> bool:
        """Run until the condition holds. It is checked every `step_s`, because each check takes long."""
        end = self.simulation.now + timeout_s
        while not condition():
            if self.simulation.now >= end:
                return False
            self.simulation.run(step_s)
        return True

    def watch(self, fingerprint: int) -> None:
        """Record from now on when each node learns that some node has this key."""
        self._learned[fingerprint] = []
        for node in self.nodes:
            node.unaware.add(fingerprint)

    def landed(self, fingerprint: int) -> None:
        """Record when the first node got the content of this key. Later calls change nothing."""
        self._landed.setdefault(fingerprint, self.simulation.now)

    def learned(self, fingerprint: int, now: float) -> None:
        """Record that one more node has learned who has the key."""
        self._learned[fingerprint].append(now)

    def known_after_s(self, fingerprint: int, share: float) -> float:
        """Return the time from the first `landed` until this share of the nodes knew a holder, or infinity."""
        times = self._learned[fingerprint]
        enough = math.ceil(share * (len(self.nodes) + self.bystanders))
        return times[enough - 1] - self._landed[fingerprint] if len(times) >= enough else math.inf

    def knowing(self, fingerprint: int, holder: str) -> int:
        """Return how many of the other nodes see `holder` as a candidate."""
        return sum(
            any(member.name == holder for member in node.protocol.directory.candidates(fingerprint))
            for node in self.nodes
            if node.name != holder
        )

    def equal(self) -> bool:
        """Return whether every directory has the current version of every other node's filter."""
        return all(node.is_current() for node in self.nodes)

    def differences(self) -> int:
        """Return how many of the nodes' copies of other nodes' filters are missing, wrong or outdated."""
        return sum(not node.has_exactly(other) for node in self.nodes for other in self.nodes if node is not other)


class SwimDirectory:
    """One node: the listener of a simulated engine, with a directory protocol."""

    def __init__(self, cluster: SwimDirectories, name: str) -> None:
        self.name = name
        self.unaware: set[int] = set()  # the watched keys that this node does not know
        self._cluster = cluster
        self._simulation = cluster.simulation
        self._tick_at = float("inf")
        self.membership = self._simulation.node(name, TAGS, settings=GOSSIP)
        self.membership.start(self)  # it is alone at first, so the listener gets no calls
        self.protocol = DirectoryProtocol(
            self.membership.local(), 1000, random.Random(f"{name}/feed"), cluster.metrics, self._simulation.now
        )
        self._runs = True
        self._serve()

    # -- methods for tests --

    def is_current(self) -> bool:
        """Return whether this node has the current filter of every other node."""
        peers = self.protocol.directory.peers
        for other in self._cluster.nodes:
            own = other.protocol.own
            if other is not self and (own.origin not in peers or peers[own.origin].replica.version != own.version):
                return False
        return True

    def has_exactly(self, other: "SwimDirectory") -> bool:
        copy = self.protocol.directory.snapshot(other.protocol.own.origin)
        return copy is not None and copy.filter == other.protocol.own.filter

    def add(self, fingerprint: int) -> None:
        self._cluster.landed(fingerprint)
        self.protocol.add_key(fingerprint, self._simulation.now)
        if fingerprint in self.unaware:
            self._learn(fingerprint)
        self._serve()

    def join(self, seeds: Sequence[Address]) -> None:
        """Join, and retry after a failure. When all nodes join at once, the first nodes refuse some of them."""

        def done(reached: int) -> None:
            if not reached:
                self._after(_JOIN_AGAIN_S, partial(self.join, seeds))

        self.membership.begin_join(seeds, done)

    def know(self, everybody: Directory, one: "SwimDirectory") -> None:
        """Use `everybody` as the directory. Report the node `one` as new, since that starts the regular comparisons."""
        self.protocol.add_member(one.membership.local(), self._simulation.now)
        everybody.remove_member(self.membership.local())
        self.protocol.directory = everybody

    def kill(self) -> None:
        """Stop the node, without leaving the cluster first. The node then sends neither gossip nor HTTP."""
        self._runs = False
        self.membership.stop()

    # -- MembershipListener --

    def joined(self, member: Member) -> None:
        self.protocol.add_member(member, self._simulation.now)
        self._serve()

    updated = joined

    def left(self, member: Member) -> None:
        self._cluster.gone_at.setdefault((self.name, member.name), self._simulation.now)
        self.protocol.remove_member(member)

    def failed(self, member: Member) -> None:
        self._cluster.failures += 1
        self._cluster.gone_at.setdefault((self.name, member.name), self._simulation.now)
        self.protocol.mark_failed(member)

    def received(self, topic: str, payload: bytes) -> None:
        if topic in TOPICS:
            self.protocol.receive_delta(payload, self._simulation.now)
            self._look()
            self._serve()

    def lost(self) -> None:
        self.protocol.schedule.compare_soon(self._simulation.now)

    # -- the tasks of the service --

    def _serve(self) -> None:
        for effect in self.protocol.take_effects():
            if isinstance(effect, Delta):
                # broadcast only after the current event has been handled, because a listener must not call its engine
                self._after(0.0, partial(self.membership.broadcast, effect.topic, encode_delta(effect)))
            else:
                self._after(_ROUND_TRIP_S, partial(self._fetched, effect))
        deadline = self.protocol.next_deadline()
        if deadline < self._tick_at:
            self._tick_at = deadline
            self._after(max(0.0, deadline - self._simulation.now), partial(self._tick, deadline))

    def _tick(self, deadline: float) -> None:
        if self._tick_at == deadline and self._runs:
            self._tick_at = float("inf")
            self.protocol.tick(self._simulation.now)
            self._serve()

    def _fetched(self, question: DirectoryRequest) -> None:
        peer = self._cluster.by_name[question.member.name]
        network = self._simulation.network
        if peer._runs and network.connected(self.membership.address, peer.membership.address):
            answer = b"".join(peer.protocol.answer(question.kind, question.body, self._simulation.now))
            peer._serve()
            self._cluster.http_bytes += len(question.body) + len(answer)
            for _ in self.protocol.handle_response(question, answer, self._simulation.now):
                pass
            self._look()
        else:
            self.protocol.handle_failure(question.member, self._simulation.now)
        self._serve()

    def _look(self) -> None:
        for fingerprint in [each for each in self.unaware if self.protocol.directory.index.count(each)]:
            self._learn(fingerprint)

    def _learn(self, fingerprint: int) -> None:
        self.unaware.discard(fingerprint)
        self._cluster.learned(fingerprint, self._simulation.now)

    def _after(self, delay_s: float, act: Callable[[], None]) -> None:
        self._simulation.schedule(self._simulation.now + delay_s, act)
