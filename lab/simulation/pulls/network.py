"""The simulated network: TCP sockets with buffers, FIN and RST, between machines whose links can be slow or cut.

There are no packets. Bytes move in *steps* of 20 ms, in which all connections share each link fairly. For example, a
link of 125 MB/s moves 2.5 MB in a step, so each of two downloads from that machine gets 1.25 MB. A step would be far
too slow for a request, so a small *message* moves on its own, and takes only the latency of the two machines.

Bytes are passed on as views and not copied, and simulated layers are nearly all zeros. So gigabytes cost little.

From the top down: gevent's socket wraps a `Socket`, which has the interface of the system calls. Its `Endpoint` has
what the kernel would keep: the buffers and the state of the connection. `NETWORK` moves bytes between the endpoints.
"""

import _socket
import errno
import os
import socket
from collections import Counter, deque
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from math import inf
from types import SimpleNamespace

import gevent.monkey
import gevent.socket

from lab.simulation.pulls.kernel import KERNEL, LOOP, READ, IoWatcher

_STEP_S = 0.02
#: Number of rounds in which a step's bandwidth is divided. Each round divides what the last one left.
_ROUNDS = 3
#: The size of a socket's buffer, in each direction; see also `allow_speed`.
_BUFFER_BYTES = 3 << 20
#: Up to this size, unsent bytes count as a message, which does not wait for the next step.
_MESSAGE_BYTES = 16 << 10
#: Only this many bytes at the end of a blob, its *tail*, may be other than zero; see `registry.py`.
TAIL_BYTES = 8 << 10
#: All layers are sent as views of this buffer, except for their tails.
ZEROS = memoryview(bytes(128 << 20))
#: The descriptors of simulated sockets are larger than all real ones.
DESCRIPTORS = count(1_000_000)
_PORTS = count(20_000)
#: Linux repeats a SYN that has got no response after this time.
_SYN_RETRY_S = 1.0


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
    quality: float = 1.0
    #: It has no network at all.
    is_cut: bool = False
    #: Other machines can't connect to it, but it can connect to them.
    has_firewall: bool = False
    #: The address of a machine to which there is no route.
    blocked: str = ""
    #: The registry refuses to send blobs to it.
    is_refused: bool = False
    #: The last byte of each file that it sends is wrong.
    lies: bool = False
    #: The connections that wait for its CPU, and so fill its backlog. Only `load.py` changes this.
    unaccepted: float = 0.0
    #: Its listening sockets, by port.
    listeners: dict[int, "Endpoint"] = field(default_factory=dict)

    def __post_init__(self) -> None:
        NETWORK.machines[self.address] = self

    def rate(self, direction: str) -> float:
        """Return the present bytes per second in a direction, which is "in" or "out"."""
        full_rate = self.link if direction == "out" else self.receive_speed or self.link
        return self.quality * full_rate

    def reaches(self, other: "Machine") -> bool:
        is_blocked = self.blocked == other.address or other.blocked == self.address
        return other is self or not (self.is_cut or other.is_cut or is_blocked)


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
        return b"".join(self._pieces)[:max_bytes]


class Endpoint:
    """The kernel's side of a socket."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.descriptor = next(DESCRIPTORS)
        self.address = machine.address, next(_PORTS)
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
        has_room = self.peer is not None and self.unsent.size < _BUFFER_BYTES // 2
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
        listener = other.listeners.get(port)
        if listener is None:
            self.error = errno.ECONNREFUSED
        elif other is not self.machine and other.unaccepted > listener.max_backlog:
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

    def room(self) -> int:
        """Return how many bytes can be sent now. Raises `OSError` if none can."""
        if self.error or self.sends_fin:
            raise OSError(errno.EPIPE, os.strerror(errno.EPIPE))
        if self.unsent.size >= _BUFFER_BYTES:
            raise BlockingIOError(errno.EAGAIN, "the buffer is full")
        return _BUFFER_BYTES - self.unsent.size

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
            self.peer.transmit(_BUFFER_BYTES)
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
        if self.machine.listeners.get(self.address[1]) is self:
            del self.machine.listeners[self.address[1]]
        for unaccepted in self.backlog:
            unaccepted.close()
        self.shut_down(socket.SHUT_WR)

    # -- moving bytes to the peer --

    def _start_transmission(self) -> None:
        if self.peer.machine is self.machine:
            self.transmit(_BUFFER_BYTES)
            return
        NETWORK.add(self)
        if self.unsent.size <= _MESSAGE_BYTES:
            KERNEL.call_later(self._latency_s(self.peer.machine), self.transmit, _MESSAGE_BYTES)

    def movable_bytes(self) -> int:
        return min(self.unsent.size, _BUFFER_BYTES - self.peer.arrived.size)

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


class Network:
    """Moves bytes between machines, in one step each `_STEP_S` for as long as any endpoint has something to send."""

    def __init__(self) -> None:
        self.machines: dict[str, Machine] = {}
        #: The endpoints that have something to send to another machine.
        self.senders: dict[Endpoint, None] = {}
        #: What machines have sent to other zones.
        self.cross_zone_bytes = 0
        self._is_running = False

    def add(self, sender: Endpoint) -> None:
        self.senders[sender] = None
        if not self._is_running:
            self._is_running = True
            KERNEL.call_later(_STEP_S, self._step)

    def _step(self) -> None:
        for sender, granted_bytes in self._divide_bandwidth().items():
            sender.transmit(granted_bytes)

        self._is_running = bool(self.senders)
        if self._is_running:
            KERNEL.call_later(_STEP_S, self._step)

    def _divide_bandwidth(self) -> dict[Endpoint, int]:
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
        wanted = {
            sender: int(min(sender.movable_bytes(), _STEP_S * sender.machine.connection_speed)) for sender in links_of
        }
        granted = dict.fromkeys(links_of, 0)

        for _ in range(_ROUNDS):
            competing = [
                sender
                for sender, (way_out, way_in) in links_of.items()
                if wanted[sender] and free_bytes[way_out] and free_bytes[way_in]
            ]
            users_by_link = Counter(link for sender in competing for link in links_of[sender])
            fair_share = {link: free_bytes[link] // users for link, users in users_by_link.items()}
            for sender in competing:
                way_out, way_in = links_of[sender]
                share = min(wanted[sender], fair_share[way_out], fair_share[way_in])
                granted[sender] += share
                wanted[sender] -= share
                free_bytes[way_out] -= share
                free_bytes[way_in] -= share
        return granted


NETWORK = Network()


class Socket:
    """Replaces `_socket.socket`, on which gevent builds its sockets. It never blocks.

    A socket that is not for TCP connects to every address at once, and carries nothing.
    """

    def __init__(
        self, family: int = socket.AF_INET, kind: int = socket.SOCK_STREAM, proto: int = 0, fileno: int | None = None
    ) -> None:
        self.family = family
        self.type = kind
        self.proto = proto
        if fileno is None:
            fileno = self._give_to_current_process(Endpoint(LOOP.process.machine))
        self._endpoint: Endpoint = LOOP.sockets[fileno]

    @staticmethod
    def _give_to_current_process(end: Endpoint) -> int:
        end.process = LOOP.process
        end.process.sockets[end] = None
        return end.descriptor

    def fileno(self) -> int:
        return self._endpoint.descriptor

    detach = fileno

    def setblocking(self, flag: bool) -> None:
        pass

    def setsockopt(self, level: int, name: int, value: int) -> None:
        if (level, name) == (socket.SOL_SOCKET, socket.SO_RCVLOWAT):
            self._endpoint.min_readable_bytes = value

    def getsockopt(self, level: int, name: int) -> int:
        return {socket.SO_ERROR: self._endpoint.error, socket.SO_SNDBUF: _BUFFER_BYTES}[name]

    def getsockname(self) -> tuple[str, int]:
        return self._endpoint.address

    def bind(self, address: tuple[str, int]) -> None:
        self._endpoint.address = address[0], address[1] or self._endpoint.address[1]

    def listen(self, backlog: int = 0) -> None:
        self._endpoint.max_backlog = backlog
        self._endpoint.machine.listeners[self._endpoint.address[1]] = self._endpoint

    def _accept(self) -> tuple[int, tuple[str, int]]:
        if not self._endpoint.backlog:
            raise BlockingIOError(errno.EAGAIN, "no client waits")
        accepted = self._endpoint.backlog.popleft()
        return self._give_to_current_process(accepted), accepted.peer.address

    def connect_ex(self, address: tuple[str, int]) -> int:
        if self._endpoint.peer is not None or self.family == socket.AF_UNIX or self.type != socket.SOCK_STREAM:
            return 0
        if not self._endpoint.is_connecting:
            self._endpoint.connect(*address[:2])
        return errno.EINPROGRESS

    def send(self, data: bytes | memoryview, flags: int = 0) -> int:
        view = memoryview(data)[: self._endpoint.room()]
        if not view:
            return self._endpoint.send([])
        if not isinstance(view.obj, bytes):  # the caller may change its buffer before the peer has read it
            view = memoryview(bytes(view))
        return self._endpoint.send([view])

    def recv(self, max_bytes: int, flags: int = 0) -> bytes:
        if flags & socket.MSG_PEEK:
            self._endpoint.check_readable()
            return self._endpoint.arrived.peek(max_bytes)
        return b"".join(self._endpoint.take(max_bytes))

    def recv_into(self, buffer: memoryview) -> int:
        return _readv(self.fileno(), [buffer])

    def shutdown(self, how: int) -> None:
        self._endpoint.shut_down(how)

    def close(self) -> None:
        self._endpoint.close()


# -- the system calls with which a mirror moves bytes without copying them --


def _readv(descriptor: int, buffers: list[memoryview]) -> int:
    (buffer,) = buffers
    size = 0
    for piece in LOOP.sockets[descriptor].take(len(buffer)):
        buffer[size : size + len(piece)] = piece
        size += len(piece)
    return size


def _sendfile(target: int, file: int, offset: int, max_bytes: int) -> int:
    """Replaces `os.sendfile`. It reads only the end of the range, because a blob has only zeros before its tail."""
    endpoint = LOOP.sockets[target]
    size = max(0, min(max_bytes, endpoint.room(), os.fstat(file).st_size - offset))
    zeros = max(0, size - TAIL_BYTES)
    tail = os.pread(file, size - zeros, offset + zeros)

    # A lying machine changes the last byte of a blob. That byte is never zero, which tells it from the present end of a
    # file that is still growing.
    reaches_end_of_file = offset + size == os.fstat(file).st_size
    if endpoint.machine.lies and reaches_end_of_file and tail and tail[-1] != 0:
        tail = tail[:-1] + b"?"

    pieces = ZEROS[:zeros], memoryview(tail)
    return endpoint.send([piece for piece in pieces if piece])


#: What was spliced into each real pipe, by its inode. It follows the bytes that were written to the pipe.
_PIPES: dict[int, Buffer] = {}


def _splice(source: int, target: int, max_bytes: int, flags: int = 0) -> int:
    """Replaces `os.splice`, from a simulated socket into a real pipe, or the other way round.

    The bytes never enter the real pipe. They wait in `_PIPES`, where they can stay views.
    """
    pipe_descriptor = min(source, target)  # real descriptors are the smaller ones
    pipe = _PIPES.setdefault(os.fstat(pipe_descriptor).st_ino, Buffer())
    if source in LOOP.sockets:
        return pipe.put(LOOP.sockets[source].take(max_bytes))

    # What the mirror has really written into the pipe comes first.
    end = LOOP.sockets[target]
    max_bytes = min(max_bytes, end.room())
    with suppress(BlockingIOError):
        return end.send([memoryview(os.read(source, min(max_bytes, _MESSAGE_BYTES)))])
    return end.send(pipe.take(max_bytes))


# -- the set-up --


def _look_up(host: str, port: int | None, *_: object, **__: object) -> list[tuple[object, ...]]:
    """Replaces `getaddrinfo`. There is no DNS, since all simulated names are IP addresses."""
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port or 0))]


def allow_speed(bytes_per_s: float) -> None:
    """Make the buffers large enough for this speed. A connection moves at most one buffer in each step."""
    global _BUFFER_BYTES
    headroom = 1.25
    _BUFFER_BYTES = max(_BUFFER_BYTES, int(headroom * bytes_per_s * _STEP_S))


def install() -> None:
    """Give this interpreter the simulated sockets. Call this before the product is imported."""
    gevent.monkey.patch_socket()
    _socket.socket = gevent.socket.socket._gevent_sock_class = Socket
    gevent.get_hub().resolver = SimpleNamespace(getaddrinfo=_look_up)
    os.readv = _readv
    os.sendfile = _sendfile
    os.splice = _splice
