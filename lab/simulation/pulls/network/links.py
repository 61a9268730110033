"""The machines of the simulated network, and how the connections between them share the bandwidth.

There are no packets. Bytes move in *steps* of 20 ms, in which all connections share each link fairly. For example, a
link of 125 MB/s moves 2.5 MB in a step, so each of two downloads from that machine gets 1.25 MB.

Each end of a connection is an `Endpoint`, which has the socket's buffers. One that has unsent bytes is a *sender*, and
the other end is its *peer*.
"""

from collections import Counter
from dataclasses import dataclass
from math import inf
from typing import Protocol

from lab.simulation.pulls.kernel import KERNEL

_STEP_S = 0.02
#: Number of rounds in which a step's bandwidth is divided. Each round divides what the last one left.
_SHARING_ROUNDS = 3
#: The size of a socket's buffer in each direction, unless `Network.enlarge_buffers_for` raises it.
_DEFAULT_BUFFER_BYTES = 3 << 20


@dataclass(eq=False)
class Machine:
    """A host or the registry, as the network sees it. Faults change these fields during a run."""

    address: str
    #: The bytes per second that it can send.
    link: float
    #: The bytes per second that it can receive, if that is not `link`.
    receive_speed: float | None = None
    zone: str = ""
    latency_s: float = 0.0002
    #: The highest speed at which it sends on one connection.
    connection_speed: float = inf
    #: The share of its speed that the link has at the moment.
    speed_share: float = 1.0
    #: It has no network at all.
    is_cut: bool = False
    #: Other machines can't connect to it, but it can connect to them.
    has_firewall: bool = False
    #: The address of a machine to which there is no route.
    unreachable_address: str = ""
    #: The registry refuses to send blobs to it.
    is_refused_by_registry: bool = False
    #: The last byte of each file that it sends is wrong.
    sends_wrong_bytes: bool = False
    #: The connections that wait for its CPU, and so fill its backlog. Only `load.py` changes this.
    unaccepted_connections: float = 0.0

    def __post_init__(self) -> None:
        NETWORK.machines[self.address] = self

    def rate(self, direction: str) -> float:
        """Return the present bytes per second in a direction, which is "in" or "out"."""
        full_rate = self.link if direction == "out" else self.receive_speed or self.link
        return self.speed_share * full_rate

    def reaches(self, other: Machine) -> bool:
        is_blocked = self.unreachable_address == other.address or other.unreachable_address == self.address
        return other is self or not (self.is_cut or other.is_cut or is_blocked)


class Sender(Protocol):
    """What the network needs of an `Endpoint`."""

    machine: Machine
    peer: Sender

    def movable_bytes(self) -> int: ...

    def transmit(self, max_bytes: int) -> None: ...


class Network:
    """Moves bytes between machines, in one step each `_STEP_S` for as long as any endpoint has something to send."""

    def __init__(self) -> None:
        self.machines: dict[str, Machine] = {}
        #: The endpoints that have something to send to another machine.
        self.senders: dict[Sender, None] = {}
        #: What machines have sent to other zones.
        self.cross_zone_bytes = 0
        #: The size of each socket's buffer, in each direction.
        self.buffer_bytes = _DEFAULT_BUFFER_BYTES
        self._is_step_scheduled = False

    def enlarge_buffers_for(self, bytes_per_s: float) -> None:
        """Make the buffers large enough for this speed. A connection moves at most one buffer in each step."""
        headroom = 1.25
        self.buffer_bytes = max(self.buffer_bytes, int(headroom * bytes_per_s * _STEP_S))

    def add_sender(self, sender: Sender) -> None:
        self.senders[sender] = None
        if not self._is_step_scheduled:
            self._is_step_scheduled = True
            KERNEL.call_later(_STEP_S, self._step)

    def _step(self) -> None:
        for sender, granted_bytes in self._divide_bandwidth().items():
            sender.transmit(granted_bytes)

        self._is_step_scheduled = bool(self.senders)
        if self._is_step_scheduled:
            KERNEL.call_later(_STEP_S, self._step)

    def _divide_bandwidth(self) -> dict[Sender, int]:
        """Return how many bytes each sender may move in this step.

        A connection uses two links: the way out of its own machine, and the way into its peer's. In each round, it gets
        an equal share of what is left of the tighter one. If one connection can't use its share, the others get the
        rest in the next round.
        """
        links_of = {
            sender: ((sender.machine, "out"), (sender.peer.machine, "in"))
            for sender in self.senders
            if sender.machine.reaches(sender.peer.machine)
        }
        free_bytes = {
            (machine, direction): int(_STEP_S * machine.rate(direction))
            for links in links_of.values()
            for machine, direction in links
        }
        wanted_bytes = {
            sender: int(min(sender.movable_bytes(), _STEP_S * sender.machine.connection_speed)) for sender in links_of
        }
        granted_bytes = dict.fromkeys(links_of, 0)

        for _ in range(_SHARING_ROUNDS):
            competing = [
                sender
                for sender, (way_out, way_in) in links_of.items()
                if wanted_bytes[sender] and free_bytes[way_out] and free_bytes[way_in]
            ]
            users_by_link = Counter(link for sender in competing for link in links_of[sender])
            fair_share = {link: free_bytes[link] // users for link, users in users_by_link.items()}
            for sender in competing:
                way_out, way_in = links_of[sender]
                share = min(wanted_bytes[sender], fair_share[way_out], fair_share[way_in])
                granted_bytes[sender] += share
                wanted_bytes[sender] -= share
                free_bytes[way_out] -= share
                free_bytes[way_in] -= share
        return granted_bytes


NETWORK = Network()
