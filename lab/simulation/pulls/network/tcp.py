"""The kernel's side of the simulated TCP sockets: their buffers, the handshake, and the end by FIN or RST.

A connection is a pair of `Endpoint`s, each of which is the other's *peer*. What a program sends waits in `unsent`
until `transmit` moves it to the peer's `arrived`. That happens in one of three ways:

- Between machines, `NETWORK` calls `transmit` in *steps* of 20 ms, with the connection's share of the bandwidth.
- A step would be far too slow for a request. So a small *message* also moves on its own, after the latency.
- Within one machine, the bytes move at once.

Bytes are passed on as views and not copied, so gigabytes cost little.
"""

import errno
import os
import socket
from collections import deque
from itertools import count

from lab.simulation.pulls.kernel import KERNEL, LOOP, READ, IoWatcher
from lab.simulation.pulls.network.links import NETWORK, Machine

#: Up to this size, unsent bytes count as a message, which does not wait for the next step.
MAX_MESSAGE_BYTES = 16 << 10
#: The descriptors of simulated sockets are larger than all real ones.
DESCRIPTORS = count(1_000_000)
#: The listening sockets, by machine and port.
LISTENERS: dict[tuple[Machine, int], Endpoint] = {}
_PORTS = count(20_000)
#: Linux repeats a SYN that has got no response after this time.
_SYN_RETRY_S = 1.0


class Buffer:
    """A queue of bytes."""

    def __init__(self) -> None:
        self.size = 0
        self._pieces: deque[memoryview] = deque()

    def put(self, pieces: list[memoryview]) -> int:
        count = sum(map(len, pieces))
        self._pieces.extend(pieces)
        self.size += count
        return count

    def take(self, max_bytes: int) -> list[memoryview]:
        taken = []
        left = min(max_bytes, self.size)
        self.size -= left
        while left:
            piece = self._pieces.popleft()
            if len(piece) > left:
                self._pieces.appendleft(piece[left:])
                piece = piece[:left]
            taken.append(piece)
            left -= len(piece)
        return taken

    def peek(self, max_bytes: int) -> bytes:
        peeked = b""
        for piece in self._pieces:
            peeked += piece[: max_bytes - len(peeked)]
            if len(peeked) == max_bytes:
                break
        return peeked


class Endpoint:
    """The kernel's side of a socket."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.descriptor = next(DESCRIPTORS)
        self.address = machine.address, next(_PORTS)
        #: The program that has it open, and whose death closes it.
        self.process = KERNEL
        #: The other end of the connection, once that is established.
        self.peer: Endpoint | None = None
        #: Of a listening socket: the connections that nobody has accepted yet.
        self.backlog: deque[Endpoint] = deque()
        self.max_backlog = 0

        self.unsent = Buffer()
        self.arrived = Buffer()
        #: The greenlets' waits for this socket, as an ordered set.
        self.watchers: dict[IoWatcher, None] = {}
        #: A reader wakes up only when so many bytes have arrived (`SO_RCVLOWAT`).
        self.min_readable_bytes = 1

        #: An `errno`, or 0.
        self.error = 0
        self.is_connecting = False
        self.is_closed = False
        #: The program has closed it or shut it down, and the peer is to learn that in this way.
        self.sends_fin = False
        self.sends_rst = False
        #: Nothing more will arrive.
        self.is_at_eof = False
        LOOP.sockets[self.descriptor] = self

    def notify(self) -> None:
        """Wake the greenlets that wait for what is possible now."""
        for watcher in [watcher for watcher in self.watchers if self._is_ready(watcher.events)]:
            del self.watchers[watcher]
            watcher.schedule()

    def _is_ready(self, events: int) -> bool:
        if events == READ:
            has_enough_bytes = self.arrived.size >= self.min_readable_bytes
            return has_enough_bytes or bool(self.error or self.is_at_eof or self.backlog)

        # As in Linux, a writer wakes up only when a good part of the buffer is free, or when writing would fail.
        has_room = self.peer is not None and self.unsent.size < NETWORK.buffer_bytes // 2
        return bool(self.error or self.sends_fin) or has_room

    # -- opening a connection --

    def connect(self, host: str, port: int) -> None:
        """Send a SYN. Like the kernel, repeat it each second until it arrives."""
        other = self.machine if host.startswith("127.") else NETWORK.machines.get(host)
        self.is_connecting = True
        if self.is_closed or other is None or (other.has_firewall and other is not self.machine):
            return  # nobody will ever respond, so the caller runs into its timeout

        if self.machine.reaches(other):
            round_trip_s = 2 * self._latency_s(other)
            KERNEL.call_later(round_trip_s, self._establish, other, (host, port))
        else:
            KERNEL.call_later(_SYN_RETRY_S, self.connect, host, port)

    def _establish(self, other: Machine, address: tuple[str, int]) -> None:
        """Complete the handshake, if the other machine listens at this address and its backlog has room."""
        ip, port = address
        listener = LISTENERS.get((other, port))
        if listener is None:
            self.error = errno.ECONNREFUSED
        elif other is not self.machine and other.unaccepted_connections > listener.max_backlog:
            KERNEL.call_later(_SYN_RETRY_S, self.connect, ip, port)
        elif not self.is_closed:
            self.peer = Endpoint(other)
            self.peer.peer = self
            self.peer.address = address
            own_ip = ip if other is self.machine else self.machine.address  # a local client comes from 127.0.0.1
            self.address = own_ip, self.address[1]
            listener.backlog.append(self.peer)
            listener.notify()
        self.notify()

    def _latency_s(self, other: Machine) -> float:
        return 0.0 if other is self.machine else self.machine.latency_s + other.latency_s

    # -- what the program does with an open connection --

    def room_or_raise(self) -> int:
        """Return how many bytes can be sent now. Raises `OSError` if none can."""
        if self.error or self.sends_fin:
            raise OSError(errno.EPIPE, os.strerror(errno.EPIPE))
        if self.unsent.size >= NETWORK.buffer_bytes:
            raise BlockingIOError(errno.EAGAIN, "the buffer is full")
        return NETWORK.buffer_bytes - self.unsent.size

    def send(self, pieces: list[memoryview]) -> int:
        count = self.unsent.put(pieces)
        self._start_transmission()
        return count

    def take(self, max_bytes: int) -> list[memoryview]:
        """Remove received bytes; none at the end of the stream. Raises `OSError`."""
        self.check_readable()
        pieces = self.arrived.take(max_bytes)
        # A connection within one machine has no steps, so the sender fills the free room at once.
        if self.peer.machine is self.machine and self.peer.unsent.size:
            self.peer.transmit(NETWORK.buffer_bytes)
        return pieces

    def check_readable(self) -> None:
        if not (self.arrived.size or self.is_at_eof):
            raise OSError(self.error or errno.EAGAIN, os.strerror(self.error or errno.EAGAIN))

    def shut_down(self, how: int) -> None:
        if how != socket.SHUT_WR:
            self.is_at_eof = True
        if how != socket.SHUT_RD and self.peer is not None:
            self.sends_fin = True
            self._start_transmission()
        self.notify()

    def close(self) -> None:
        """Close by FIN after the unsent bytes, or by RST if input is unread."""
        if self.is_closed:
            return
        self.is_closed = True
        self.sends_rst = self.arrived.size > 0
        self.process.sockets.pop(self, None)
        if LISTENERS.get((self.machine, self.address[1])) is self:
            del LISTENERS[self.machine, self.address[1]]
        for unaccepted in self.backlog:
            unaccepted.close()
        self.shut_down(socket.SHUT_WR)

    # -- moving bytes to the peer --

    def _start_transmission(self) -> None:
        if self.peer.machine is self.machine:
            self.transmit(NETWORK.buffer_bytes)
            return
        NETWORK.add_sender(self)
        if self.unsent.size <= MAX_MESSAGE_BYTES:
            KERNEL.call_later(self._latency_s(self.peer.machine), self.transmit, MAX_MESSAGE_BYTES)

    def movable_bytes(self) -> int:
        return min(self.unsent.size, NETWORK.buffer_bytes - self.peer.arrived.size)

    def transmit(self, max_bytes: int) -> None:
        """Move up to `max_bytes` to the peer, and then a FIN or RST."""
        peer = self.peer
        if not self.machine.reaches(peer.machine):
            return

        # Bytes for a closed socket are answered by RST too. Either reset discards what both sides have not yet sent.
        if self.sends_rst or (peer.is_closed and self.unsent.size):
            for endpoint in self, peer:
                endpoint.error = errno.ECONNRESET
                endpoint.unsent = Buffer()

        moved_bytes = peer.arrived.put(self.unsent.take(min(max_bytes, self.movable_bytes())))
        if self.machine.zone and peer.machine.zone not in ("", self.machine.zone):
            NETWORK.cross_zone_bytes += moved_bytes

        if not self.unsent.size:
            if self.sends_fin and not peer.error:
                peer.is_at_eof = True
            NETWORK.senders.pop(self, None)
        peer.notify()
        self.notify()
