"""The simulated network: TCP sockets with buffers, FIN and RST, between machines whose links can be slow or cut.

A small message takes the machines' latency. Other bytes move in steps, in which all connections share each link fairly.
Bytes are passed on as views and not copied, so the cost of a transfer does not depend on its size.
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
_BUFFER_BYTES = 3 << 20
_MESSAGE_BYTES = 16 << 10
#: Only this many bytes at the end of a file may be other than zero; see `Blob`.
TAIL_BYTES = 8 << 10
ZEROS = memoryview(bytes(128 << 20))
#: The descriptors of simulated sockets are larger than all real ones.
NUMBERS = count(1_000_000)
_PORTS = count(20_000)


@dataclass(eq=False)
class Machine:
    """It sends `link` bytes per second. It receives `receives`, or as many if that is None."""

    address: str
    link: float
    receives: float | None = None
    zone: str = ""
    latency_s: float = 0.0002
    #: The highest speed at which it sends on one connection.
    stream: float = inf
    #: The share of its speed that the link has at the moment.
    quality: float = 1.0
    is_cut: bool = False
    has_firewall: bool = False
    #: The address of a machine to which there is no route.
    blocked: str = ""
    #: The registry refuses to send blobs to it.
    is_refused: bool = False
    #: The last byte of each file that it sends is wrong.
    lies: bool = False
    #: The connections that its mirror has had no time to accept; see `load.py`.
    unaccepted: float = 0.0
    listeners: dict[int, "Endpoint"] = field(default_factory=dict)

    def __post_init__(self) -> None:
        NETWORK.machines[self.address] = self

    def rate(self, direction: str) -> float:
        return self.quality * (self.link if direction == "out" else self.receives or self.link)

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

    def take(self, most: int) -> list[memoryview]:
        taken, left = [], min(most, self.size)
        self.size -= left
        while left:
            piece = self._pieces.popleft()
            if len(piece) > left:
                self._pieces.appendleft(piece[left:])
                piece = piece[:left]
            taken.append(piece)
            left -= len(piece)
        return taken

    def peek(self, most: int) -> bytes:
        return b"".join(self._pieces)[:most]


class Endpoint:
    """The kernel's side of a socket."""

    def __init__(self, machine: Machine) -> None:
        self.machine, self.number = machine, next(NUMBERS)
        self.address = machine.address, next(_PORTS)
        self.process = KERNEL
        self.peer: Endpoint | None = None
        self.backlog: deque[Endpoint] = deque()
        self.max_backlog = 0
        self.unsent, self.arrived = Buffer(), Buffer()
        self.watchers: dict[IoWatcher, None] = {}
        self.wakes_at = 1
        self.error = 0
        self.is_connecting = self.is_closed = self.sends_fin = self.sends_rst = self.at_end = False
        LOOP.sockets[self.number] = self

    def notify(self) -> None:
        """Wake the greenlets that wait for what is possible now."""
        for watcher in [each for each in self.watchers if self._is_ready(each.events)]:
            del self.watchers[watcher]
            watcher.schedule()

    def _is_ready(self, events: int) -> bool:
        if events == READ:
            return bool(self.error or self.at_end or self.backlog) or self.arrived.size >= self.wakes_at
        return bool(self.error or self.sends_fin) or (self.peer is not None and self.unsent.size < _BUFFER_BYTES // 2)

    def connect(self, host: str, port: int) -> None:
        """Send a SYN. Like the kernel, repeat it each second until it arrives."""
        other = self.machine if host.startswith("127.") else NETWORK.machines.get(host)
        self.is_connecting = True
        if self.is_closed or other is None or (other.has_firewall and other is not self.machine):
            return
        if self.machine.reaches(other):
            KERNEL.call_later(2 * self._latency_s(other), self._establish, other, (host, port))
        else:
            KERNEL.call_later(1.0, self.connect, host, port)

    def _establish(self, other: Machine, address: tuple[str, int]) -> None:
        if (listener := other.listeners.get(address[1])) is None:
            self.error = errno.ECONNREFUSED
        elif other is not self.machine and other.unaccepted > listener.max_backlog:
            KERNEL.call_later(1.0, self.connect, *address)
        elif not self.is_closed:
            self.peer = Endpoint(other)
            self.peer.peer, self.peer.address = self, address
            self.address = address[0] if other is self.machine else self.machine.address, self.address[1]
            listener.backlog.append(self.peer)
            listener.notify()
        self.notify()

    def _latency_s(self, other: Machine) -> float:
        return 0.0 if other is self.machine else self.machine.latency_s + other.latency_s

    def room(self) -> int:
        """Return how many bytes can be sent now. Raises `OSError` if none can."""
        if self.error or self.sends_fin:
            raise OSError(errno.EPIPE, os.strerror(errno.EPIPE))
        if self.unsent.size >= _BUFFER_BYTES:
            raise BlockingIOError(errno.EAGAIN, "the buffer is full")
        return _BUFFER_BYTES - self.unsent.size

    def send(self, pieces: list[memoryview]) -> int:
        count = self.unsent.put(pieces)
        self._push()
        return count

    def take(self, most: int) -> list[memoryview]:
        """Remove received bytes; none at the end of the stream. Raises `OSError`."""
        self.check_readable()
        pieces = self.arrived.take(most)
        if self.peer.machine is self.machine and self.peer.unsent.size:
            self.peer.transmit(_BUFFER_BYTES)
        return pieces

    def check_readable(self) -> None:
        if not (self.arrived.size or self.at_end):
            raise OSError(self.error or errno.EAGAIN, os.strerror(self.error or errno.EAGAIN))

    def shut_down(self, how: int) -> None:
        self.at_end |= how != socket.SHUT_WR
        if how != socket.SHUT_RD and self.peer is not None:
            self.sends_fin = True
            self._push()
        self.notify()

    def close(self) -> None:
        """Close by FIN after the unsent bytes, or by RST if input is unread."""
        if self.is_closed:
            return
        self.is_closed, self.sends_rst = True, self.arrived.size > 0
        self.process.sockets.pop(self, None)
        if self.machine.listeners.get(self.address[1]) is self:
            del self.machine.listeners[self.address[1]]
        for each in self.backlog:
            each.close()
        self.shut_down(socket.SHUT_WR)

    def _push(self) -> None:
        if self.peer.machine is self.machine:
            self.transmit(_BUFFER_BYTES)
            return
        NETWORK.add(self)
        if self.unsent.size <= _MESSAGE_BYTES:
            KERNEL.call_later(self._latency_s(self.peer.machine), self.transmit, _MESSAGE_BYTES)

    def movable(self) -> int:
        return min(self.unsent.size, _BUFFER_BYTES - self.peer.arrived.size)

    def transmit(self, most: int) -> None:
        """Move up to `most` bytes to the peer, and then a FIN or RST."""
        peer = self.peer
        if not self.machine.reaches(peer.machine):
            return
        if self.sends_rst or (peer.is_closed and self.unsent.size):
            for each in self, peer:
                each.error, each.unsent = errno.ECONNRESET, Buffer()
        moved = peer.arrived.put(self.unsent.take(min(most, self.movable())))
        if self.machine.zone and peer.machine.zone not in ("", self.machine.zone):
            NETWORK.crossed_bytes += moved
        if not self.unsent.size:
            peer.at_end |= self.sends_fin and not peer.error
            NETWORK.senders.pop(self, None)
        peer.notify()
        self.notify()


class Network:
    def __init__(self) -> None:
        self.machines: dict[str, Machine] = {}
        #: The endpoints that have something to send to another machine.
        self.senders: dict[Endpoint, None] = {}
        #: What machines have sent to other zones.
        self.crossed_bytes = 0
        self._is_running = False

    def add(self, sender: Endpoint) -> None:
        self.senders[sender] = None
        if not self._is_running:
            self._is_running = True
            KERNEL.call_later(_STEP_S, self._step)

    def _step(self) -> None:
        links = {
            each: ((each.machine, "out"), (each.peer.machine, "in"))
            for each in self.senders
            if each.machine.reaches(each.peer.machine)
        }
        left = {link: int(_STEP_S * link[0].rate(link[1])) for both in links.values() for link in both}
        shares = dict.fromkeys(links, 0)
        wanted = {each: int(min(each.movable(), _STEP_S * each.machine.stream)) for each in links}
        for _ in range(_ROUNDS):
            active = [each for each, (out, into) in links.items() if wanted[each] and left[out] and left[into]]
            users = Counter(link for each in active for link in links[each])
            fair = {link: left[link] // number for link, number in users.items()}
            for each in active:
                out, into = links[each]
                share = min(wanted[each], fair[out], fair[into])
                shares[each] += share
                wanted[each] -= share
                left[out] -= share
                left[into] -= share
        for each, share in shares.items():
            each.transmit(share)
        self._is_running = bool(self.senders)
        if self._is_running:
            KERNEL.call_later(_STEP_S, self._step)


NETWORK = Network()


class Socket:
    """Replaces `_socket.socket`, on which gevent builds its sockets. It never blocks.

    A socket that is not for TCP connects to every address at once, and carries nothing.
    """

    def __init__(
        self, family: int = socket.AF_INET, kind: int = socket.SOCK_STREAM, proto: int = 0, fileno: int | None = None
    ) -> None:
        self.family, self.type, self.proto = family, kind, proto
        if fileno is None:
            fileno = self._own(Endpoint(LOOP.process.machine))
        self._end: Endpoint = LOOP.sockets[fileno]

    @staticmethod
    def _own(end: Endpoint) -> int:
        end.process = LOOP.process
        end.process.sockets[end] = None
        return end.number

    def fileno(self) -> int:
        return self._end.number

    detach = fileno

    def setblocking(self, flag: bool) -> None:
        pass

    def setsockopt(self, level: int, name: int, value: int) -> None:
        if (level, name) == (socket.SOL_SOCKET, socket.SO_RCVLOWAT):
            self._end.wakes_at = value

    def getsockopt(self, level: int, name: int) -> int:
        return {socket.SO_ERROR: self._end.error, socket.SO_SNDBUF: _BUFFER_BYTES}[name]

    def getsockname(self) -> tuple[str, int]:
        return self._end.address

    def bind(self, address: tuple[str, int]) -> None:
        self._end.address = address[0], address[1] or self._end.address[1]

    def listen(self, backlog: int = 0) -> None:
        self._end.max_backlog = backlog
        self._end.machine.listeners[self._end.address[1]] = self._end

    def _accept(self) -> tuple[int, tuple[str, int]]:
        if not self._end.backlog:
            raise BlockingIOError(errno.EAGAIN, "no client waits")
        accepted = self._end.backlog.popleft()
        return self._own(accepted), accepted.peer.address

    def connect_ex(self, address: tuple[str, int]) -> int:
        if self._end.peer is not None or self.family == socket.AF_UNIX or self.type != socket.SOCK_STREAM:
            return 0
        if not self._end.is_connecting:
            self._end.connect(*address[:2])
        return errno.EINPROGRESS

    def send(self, data: bytes | memoryview, flags: int = 0) -> int:
        view = memoryview(data)[: self._end.room()]
        return self._end.send([view if isinstance(view.obj, bytes) else memoryview(bytes(view))] if view else [])

    def recv(self, most: int, flags: int = 0) -> bytes:
        if flags & socket.MSG_PEEK:
            self._end.check_readable()
            return self._end.arrived.peek(most)
        return b"".join(self._end.take(most))

    def recv_into(self, buffer: memoryview) -> int:
        return _readv(self.fileno(), [buffer])

    def shutdown(self, how: int) -> None:
        self._end.shut_down(how)

    def close(self) -> None:
        self._end.close()


def _readv(number: int, buffers: list[memoryview]) -> int:
    (buffer,), size = buffers, 0
    for piece in LOOP.sockets[number].take(len(buffer)):
        buffer[size : size + len(piece)] = piece
        size += len(piece)
    return size


def _sendfile(target: int, file: int, offset: int, most: int) -> int:
    end = LOOP.sockets[target]
    size = max(0, min(most, end.room(), os.fstat(file).st_size - offset))
    zeros = max(0, size - TAIL_BYTES)
    tail = os.pread(file, size - zeros, offset + zeros)
    if end.machine.lies and tail and offset + size == os.fstat(file).st_size and tail[-1]:
        tail = tail[:-1] + b"?"
    pieces = ZEROS[:zeros], memoryview(tail)
    return end.send([each for each in pieces if each])


#: What was spliced into each real pipe, by its inode. It follows the bytes that were written to the pipe.
_PIPES: dict[int, Buffer] = {}


def _splice(source: int, target: int, most: int, flags: int = 0) -> int:
    pipe = _PIPES.setdefault(os.fstat(min(source, target)).st_ino, Buffer())
    if source in LOOP.sockets:
        return pipe.put(LOOP.sockets[source].take(most))
    end = LOOP.sockets[target]
    most = min(most, end.room())
    with suppress(BlockingIOError):
        return end.send([memoryview(os.read(source, min(most, _MESSAGE_BYTES)))])
    return end.send(pipe.take(most))


def _look_up(host: str, port: int | None, *_: object, **__: object) -> list[tuple[object, ...]]:
    return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (host, port or 0))]


def allow_speed(bytes_per_s: float) -> None:
    """Make the buffers large enough for this speed. A connection moves at most one buffer in each step."""
    global _BUFFER_BYTES
    _BUFFER_BYTES = max(_BUFFER_BYTES, int(1.25 * bytes_per_s * _STEP_S))


def install() -> None:
    """Give this interpreter the simulated sockets. Call this before the product is imported."""
    gevent.monkey.patch_socket()
    _socket.socket = gevent.socket.socket._gevent_sock_class = Socket
    gevent.get_hub().resolver = SimpleNamespace(getaddrinfo=_look_up)
    os.readv, os.sendfile, os.splice = _readv, _sendfile, _splice
