"""A virtual clock and a virtual network for simulations.

The clock is a queue of *events*, which are callbacks with a time. It jumps from one event to the next, so a simulated
minute takes only as long as its events need. The network turns each transfer into an event after a random latency. It
carries *datagrams* (UDP), which may be lost, and *streams* (TCP), on which lost data arrives late. The bandwidth is not
limited. The same seed gives the same times, and so the same run.
"""

import heapq
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import count
from random import Random
from typing import Protocol

from gossip.errors import Unreachable, UsageError

Address = tuple[str, int]

#: Delay of data that a stream has lost: the smallest retransmission timeout of Linux.
RETRANSMIT_S = 0.2


class VirtualClock:
    """A clock that starts at 0 and advances only in `run` and `run_until`."""

    def __init__(self) -> None:
        self.now = 0.0
        #: Whether `record` is enabled. It makes a run 10 % slower.
        self.traced = False
        self._events: list[tuple[float, int, Callable[[], None]]] = []  # a heap of (time, serial number, callback)
        self._serial_numbers = count()
        self._trace = blake2b(digest_size=16)
        self._is_running = False

    def schedule(self, at: float, callback: Callable[[], None]) -> None:
        """Call `callback` at this time, or now if it has passed. Callbacks with equal times run in order."""
        heapq.heappush(self._events, (max(at, self.now), next(self._serial_numbers), callback))

    def run(self, duration_s: float) -> None:
        """Advance the clock by this duration."""
        self.run_until(lambda: False, duration_s)

    def run_until(self, predicate: Callable[[], bool], timeout_s: float) -> bool:
        """Advance the clock until `predicate` holds, at most `timeout_s`. Return whether it holds."""
        if self._is_running:
            raise UsageError("the clock runs already: what lets time pass can't be called from inside an event")

        deadline = self.now + timeout_s
        self._is_running = True
        try:
            while not predicate():
                if not self._events or self._events[0][0] > deadline:
                    self.now = deadline
                    return False
                self.now, _, callback = heapq.heappop(self._events)
                callback()
            return True
        finally:
            self._is_running = False

    def record(self, *what: object) -> None:
        """Add an event with its time to the trace. Its `repr` must be the same in each process."""
        if self.traced:
            self._trace.update(repr((self.now, what)).encode())

    def trace(self) -> str:
        """Return a hash of all recorded events."""
        return self._trace.hexdigest()


class Endpoint(Protocol):
    """One node on the network, which calls these methods. Each node has its own numbers for streams."""

    address: Address

    def datagram(self, data: bytes, source: Address) -> None:
        """Handle a datagram."""

    def next_stream(self) -> int:
        """Return a new number for a stream that another node opens to this one."""

    def accepted(self, stream: int, peer: Address) -> None:
        """Handle a stream that another node has opened."""

    def opened(self, stream: int) -> None:
        """Handle the success of this node's `VirtualNetwork.connect`."""

    def received(self, stream: int, data: bytes) -> None:
        """Handle data on a stream."""

    def closed(self, stream: int, reason: str) -> None:
        """Handle the end of a stream. `reason` is the error, and is empty if the peer has closed the stream."""


@dataclass(slots=True)
class _RemoteEnd:
    """The other end of a stream: the node there, and its number for the stream."""

    peer: Endpoint
    peer_stream: int
    #: When the latest data that was sent to the peer arrives. Later data must not overtake it.
    last_arrival_at: float = 0.0


def _no_distance_s(_here: str, _there: str) -> float:
    return 0.0


@dataclass(slots=True)
class Conditions:
    """The state of the network. Tests may change it during a run."""

    #: The least and the most latency in one direction.
    latency_s: tuple[float, float] = (0.0002, 0.001)
    #: Additional latency between two hosts, for example in different zones.
    distance_s: Callable[[str, str], float] = _no_distance_s
    #: Share of the datagrams that are lost, and of the writes on a stream that are late.
    loss: float = 0.0
    #: Hosts that neither send nor receive datagrams. Their streams work.
    muted: list[str] = field(default_factory=list)


class VirtualNetwork:
    """Transports datagrams and streams between endpoints."""

    def __init__(self, clock: VirtualClock, rng: Random, conditions: Conditions) -> None:
        self.conditions = conditions
        #: Bytes that each host has sent in datagrams and on streams.
        self.bytes_sent: dict[str, int] = {}
        #: Bytes that all hosts have sent in datagrams.
        self.datagram_bytes = 0
        self._clock = clock
        self._rng = rng
        self._endpoints: dict[Address, Endpoint] = {}
        self._streams: dict[Address, dict[int, _RemoteEnd]] = {}  # by node, and then by its number for the stream
        self._group_by_host: dict[str, int] = {}  # see `partition`; the other hosts are in group 0

    def attach(self, endpoint: Endpoint) -> None:
        """Add a node to the network. Raises `Unreachable` if its address is in use."""
        host, port = endpoint.address
        if endpoint.address in self._endpoints:
            raise Unreachable(f"{host}:{port} is taken; choose another port or stop who uses it")
        self._endpoints[endpoint.address] = endpoint
        self._streams[endpoint.address] = {}

    def detach(self, endpoint: Endpoint) -> None:
        """Remove a node like a killed process. Its streams are reset. Idempotent."""
        if self._endpoints.get(endpoint.address) is endpoint:
            for stream in list(self._streams[endpoint.address]):
                self.close(endpoint, stream, "connection reset")
            del self._endpoints[endpoint.address]
            del self._streams[endpoint.address]

    def partition(self, *groups: Collection[str]) -> None:
        """Split the network into these groups of hosts. All other hosts are one more group."""
        self._group_by_host = {host: number for number, hosts in enumerate(groups, 1) for host in hosts}

    def heal(self) -> None:
        """Undo `partition`."""
        self._group_by_host = {}

    def send(self, source: Address, to: Address, data: bytes) -> None:
        """Send a datagram, which may be lost."""
        self._count_sent_bytes(source, data)
        self.datagram_bytes += len(data)

        muted_hosts = self.conditions.muted
        if source[0] in muted_hosts or to[0] in muted_hosts:
            return
        if not self.connected(source, to) or self._draw_loss():
            return

        def arrive() -> None:
            endpoint = self._endpoints.get(to)
            if endpoint is not None:
                endpoint.datagram(data, source)

        self._clock.schedule(self._clock.now + self._draw_latency_s(source, to), arrive)

    def connect(self, endpoint: Endpoint, stream: int, to: Address) -> None:
        """Open a stream. It is refused if there is no node at the address. Through a partition there is no response."""
        now = self._clock.now
        if not self.connected(endpoint.address, to):
            return
        latency_s = self._draw_stream_latency_s(endpoint.address, to)
        reply_arrives_at = now + 2 * latency_s

        def arrive() -> None:
            peer = self._endpoints.get(to)
            if peer is None:
                self._clock.schedule(reply_arrives_at, lambda: endpoint.closed(stream, "connection refused"))
            elif self._endpoints.get(endpoint.address) is endpoint:  # it has not been killed in the meantime
                peer_stream = peer.next_stream()
                self._streams[to][peer_stream] = _RemoteEnd(endpoint, stream)
                self._streams[endpoint.address][stream] = _RemoteEnd(peer, peer_stream)
                self._clock.schedule(reply_arrives_at, lambda: endpoint.opened(stream))
                peer.accepted(peer_stream, endpoint.address)  # do this last, because it may close the stream

        self._clock.schedule(now + latency_s, arrive)

    def write(self, endpoint: Endpoint, stream: int, data: bytes) -> None:
        """Write to a stream. Ignores closed streams."""
        remote = self._streams.get(endpoint.address, {}).get(stream)
        if remote is not None:
            self._count_sent_bytes(endpoint.address, data)
            self._deliver(endpoint, remote, lambda: remote.peer.received(remote.peer_stream, data))

    def close(self, endpoint: Endpoint, stream: int, reason: str = "") -> None:
        """Close a stream, or reset it if there is a `reason`. Ignores closed streams."""
        remote = self._streams.get(endpoint.address, {}).pop(stream, None)
        if remote is not None:
            self._deliver(endpoint, remote, lambda: remote.peer.closed(remote.peer_stream, reason))

    def _deliver(self, endpoint: Endpoint, remote: _RemoteEnd, on_arrival: Callable[[], None]) -> None:
        """Call `on_arrival` when all earlier data has arrived. If a partition separates the two nodes, do nothing."""
        if self.connected(endpoint.address, remote.peer.address):
            latency_s = self._draw_stream_latency_s(endpoint.address, remote.peer.address)
            remote.last_arrival_at = max(remote.last_arrival_at, self._clock.now + latency_s)
            self._clock.schedule(remote.last_arrival_at, on_arrival)

    def connected(self, here: Address, there: Address) -> bool:
        """Return whether two hosts are in the same part of the network."""
        return self._group_by_host.get(here[0], 0) == self._group_by_host.get(there[0], 0)

    def _draw_loss(self) -> bool:
        return self.conditions.loss > 0 and self._rng.random() < self.conditions.loss

    def _draw_stream_latency_s(self, here: Address, there: Address) -> float:
        retransmit_s = RETRANSMIT_S if self._draw_loss() else 0.0
        return self._draw_latency_s(here, there) + retransmit_s

    def _draw_latency_s(self, here: Address, there: Address) -> float:
        low, high = self.conditions.latency_s
        return low + (high - low) * self._rng.random() + self.conditions.distance_s(here[0], there[0])

    def _count_sent_bytes(self, source: Address, data: bytes) -> None:
        self.bytes_sent[source[0]] = self.bytes_sent.get(source[0], 0) + len(data)
