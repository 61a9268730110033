"""Simulates the directories of a cluster without the gossip protocol. The same seed gives the same run.

A node's *directory* has a copy of every other node's Bloom filter, and so tells who has some content. A node adds the
*key* of new content to its own filter, and broadcasts that change as a *delta*. A node that has missed deltas asks a
peer for them in a request. Here, a broadcast reaches each node after a random delay, unless it is lost:

    cluster = DirectoryCluster(seed=1, loss=0.05)
    cluster.add_node("a")
    cluster.add_node("b")
    cluster.add_key("a", 42)  # a key is given by its hash, the *fingerprint*; any number will do
    cluster.run(60.0)
    assert cluster.find_wrong_copies() == []

`directory_on_swim.py` is the slower simulation that also runs the real gossip protocol.
"""

import heapq
import random
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import count

from app.directory.protocol import DirectoryProtocol, DirectoryRequest
from app.directory.versions import Delta, encode_delta, origin_of
from app.telemetry.metrics import Metrics
from gossip.membership import Member, MemberState

#: The share of the broadcasts that reach a node twice, as they can with gossip.
_DUPLICATE_SHARE = 0.1
_MIN_LATENCY_S = 0.001


def member(name: str, state: MemberState = MemberState.ALIVE, **tags: str) -> Member:
    """Return a member with an HTTP port and protocol version 1, unless `tags` say otherwise."""
    return Member(name, "127.0.0.1", 7946, state, {"v": "1", "http": "5000", **tags})


@dataclass
class DirectoryNode:
    member: Member
    protocol: DirectoryProtocol
    #: Requests to this node fail until this time, because its HTTP server has not started yet.
    listens_at: float
    sent_request_count: int = 0
    sent_response_bytes: int = 0
    next_tick_at: float | None = None


class DirectoryCluster:
    """The nodes, their network and their virtual clock.

    `loss` is the share of broadcasts that a node does not receive, and of requests that fail.
    """

    def __init__(self, seed: int, loss: float = 0.0, max_latency_s: float = 0.1) -> None:
        self.rng = random.Random(seed)
        self.now = 1000.0
        self.loss = loss
        self.max_latency_s = max_latency_s
        self.metrics = Metrics()  # of all nodes together
        self.nodes: dict[str, DirectoryNode] = {}
        self._events: list[tuple[float, int, Callable[[], None]]] = []  # a heap of (time, serial number, action)
        self._serial_numbers = count()
        self._disconnected_names: set[str] = set()

    # -- nodes --

    def add_node(self, name: str, listens_after_s: float = 0.0) -> DirectoryNode:
        """Start a node, or restart the one with this name. It knows the others at once, and they soon learn of it."""
        new_member = member(name)
        protocol = DirectoryProtocol(
            new_member,
            first_epoch=int(self.now),
            rng=random.Random(self.rng.random()),
            metrics=self.metrics,
            now=self.now,
        )
        node = DirectoryNode(new_member, protocol, listens_at=self.now + listens_after_s)
        self.nodes[name] = node

        for peer in self._peers_of(node):
            self._deliver(peer, partial(peer.protocol.add_member, new_member))
            protocol.add_member(peer.member, self.now)
        self._carry_out_effects(node)
        return node

    def disconnect(self, name: str) -> None:
        """Cut a node off. It and the others at once see each other as failed."""
        self._disconnected_names.add(name)
        for observer, observed in self._pairs_with(self.nodes[name]):
            observer.protocol.mark_failed(replace(observed.member, state=MemberState.FAILED))
            self._carry_out_effects(observer)

    def reconnect(self, name: str) -> None:
        """Undo `disconnect`. The node and the others at once see each other as alive."""
        self._disconnected_names.discard(name)
        for observer, observed in self._pairs_with(self.nodes[name]):
            observer.protocol.add_member(observed.member, self.now)
            self._carry_out_effects(observer)

    # -- keys --

    def add_key(self, name: str, fingerprint: int) -> None:
        """Act as if the node had just got the content with this key."""
        node = self.nodes[name]
        self._apply(node, partial(node.protocol.add_key, fingerprint))

    def remove_key(self, name: str, fingerprint: int) -> None:
        """Act as if the node had deleted the content. The key stays in its filter until that is rebuilt."""
        node = self.nodes[name]
        self._apply(node, partial(node.protocol.own.remove, fingerprint))

    def revoke_key(self, name: str, fingerprint: int) -> None:
        """Take a key back without a rebuild, as when a tag has moved: add a second key, its *tombstone*."""
        node = self.nodes[name]
        self._apply(node, partial(node.protocol.revoke_key, fingerprint))

    def find_wrong_copies(self) -> list[str]:
        """Return a line for each copy of a filter that is missing, outdated or wrong. It begins with its owner."""
        lines = []
        for node in self.nodes.values():
            for peer in self._peers_of(node):
                original = peer.protocol.own
                original_version = (original.epoch, original.revision)
                copy = node.protocol.directory.snapshot(origin_of(peer.member.name))
                copy_version = None if copy is None else (copy.version.epoch, copy.version.revision)
                if copy is None or copy_version != original_version or copy.filter != original.filter:
                    lines.append(f"{node.member.name} has {peer.member.name} at {copy_version}: {original_version}")
        return lines

    # -- time --

    def schedule(self, at: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._events, (at, next(self._serial_numbers), action))

    def run(self, seconds: float) -> None:
        """Let the virtual time pass."""
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.now, _, action = heapq.heappop(self._events)
            action()
        self.now = end

    # -- driving a node's protocol, which does no I/O itself --

    def _apply(self, node: DirectoryNode, change: Callable[[float], object]) -> None:
        """Call `change(now)`, and do what the node's protocol wants as a result."""
        if self._is_running(node):
            change(self.now)
            self._carry_out_effects(node)

    def _carry_out_effects(self, node: DirectoryNode) -> None:
        """Send the broadcasts and requests that the protocol wants to send, and schedule its next tick."""
        for effect in node.protocol.take_effects():
            if isinstance(effect, Delta):
                self._broadcast(node, encode_delta(effect))
            else:
                node.sent_request_count += 1
                self.schedule(self._draw_arrival_time(), partial(self._handle_request, node, effect))

        deadline = node.protocol.next_deadline()
        if node.next_tick_at is None or deadline < node.next_tick_at:
            node.next_tick_at = deadline
            self.schedule(max(deadline, self.now), partial(self._tick, node, deadline))

    def _tick(self, node: DirectoryNode, deadline: float) -> None:
        # A scheduled action can't be cancelled, so a tick also arrives if an earlier deadline has replaced it.
        if deadline == node.next_tick_at:
            node.next_tick_at = None
            self._apply(node, node.protocol.tick)

    def _is_running(self, node: DirectoryNode) -> bool:
        """Return False if a restart has replaced this node."""
        return self.nodes.get(node.member.name) is node

    # -- the network --

    def _broadcast(self, sender: DirectoryNode, payload: bytes) -> None:
        for peer in self._peers_of(sender):
            if self._draw_loss(sender, peer):
                continue
            copy_count = 2 if self.rng.random() < _DUPLICATE_SHARE else 1
            for _ in range(copy_count):
                self._deliver(peer, partial(peer.protocol.receive_delta, payload))

    def _handle_request(self, client: DirectoryNode, request: DirectoryRequest) -> None:
        """Let the peer respond to a request that arrives now, and send the response or the failure to the client."""
        peer = self.nodes.get(request.member.name)
        if peer is None or self._draw_loss(client, peer) or peer.listens_at > self.now:
            self._deliver(client, partial(client.protocol.handle_failure, request.member))
            return

        response = b"".join(peer.protocol.answer(request.kind, request.body, self.now))
        peer.sent_response_bytes += len(response)

        def handle_response(now: float) -> None:
            # This is a generator, which does its work only while we iterate.
            for _pause in client.protocol.handle_response(request, response, now):
                pass

        self._deliver(client, handle_response)

    def _deliver(self, receiver: DirectoryNode, change: Callable[[float], object]) -> None:
        """Apply a change to a node after the network's latency."""
        self.schedule(self._draw_arrival_time(), partial(self._apply, receiver, change))

    def _draw_arrival_time(self) -> float:
        return self.now + self.rng.uniform(_MIN_LATENCY_S, self.max_latency_s)

    def _draw_loss(self, sender: DirectoryNode, receiver: DirectoryNode) -> bool:
        """Return whether a message between these two nodes is lost."""
        if sender.member.name in self._disconnected_names or receiver.member.name in self._disconnected_names:
            return True
        return self.rng.random() < self.loss

    def _peers_of(self, node: DirectoryNode) -> list[DirectoryNode]:
        return [peer for peer in self.nodes.values() if peer is not node]

    def _pairs_with(self, node: DirectoryNode) -> list[tuple[DirectoryNode, DirectoryNode]]:
        """Return (peer, node) and (node, peer) for each peer."""
        pairs = []
        for peer in self._peers_of(node):
            pairs += [(peer, node), (node, peer)]
        return pairs
