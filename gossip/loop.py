"""The embedded engine's native thread: runs the SWIM core on plain sockets, with one epoll loop and without gevent.

Why a thread: other nodes count a ping as missed if the ack takes half a second, and the web hub can be busy for longer.
We measured this with a web hub that was blocked for 2 s at a time. If the engine ran in that hub, other nodes suspected
it again and again. If it ran in its own thread, it missed no ping, since the interpreter switches threads every 5 ms.

Nothing here may call a function that gevent has patched. It would start a second hub in this thread.
"""

import os
import socket
import time
from _thread import LockType
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from select import EPOLLIN, EPOLLOUT

from gevent.monkey import get_original

from gossip.errors import Unreachable
from gossip.reports import QueueItem
from gossip.swim.effects import Address, CloseStream, Notice, OpenStream, SendDatagram, WriteStream
from gossip.swim.protocol import Swim
from gossip.swim.settings import Settings
from gossip.swim.timers import Timers

_Socket: type[socket.socket] = get_original("socket", "socket")
_Epoll = get_original("select", "epoll")

#: Room for a burst of datagrams in a large cluster, as in memberlist. The kernel grants at most net.core.rmem_max.
_RECEIVE_BUFFER_BYTES = 2 << 20
_MAX_DATAGRAM_BYTES = 64 << 10
_PIECE_BYTES = 64 << 10
_BACKLOG = 128
#: Handle datagrams for at most this long before timers and streams get a turn. Other nodes probe this node on a stream
#: if its datagrams are lost, so a flood of datagrams must not block the streams.
_MAX_DATAGRAM_TURN_S = 0.005
#: Pause after an error in `accept`. If no file descriptor is free, an immediate retry would only use CPU time.
_ACCEPT_RETRY_INTERVAL_S = 0.1


@dataclass(slots=True, eq=False)
class _Stream:
    """A TCP connection. `Swim` knows it by `number`, which is negative for accepted connections."""

    number: int
    connection: socket.socket
    is_connecting: bool
    client: str = ""  # the host that has connected, if this node has accepted the connection
    unsent: bytes = b""
    is_closing: bool = False  # `Swim` has ended the stream, but some data may be unsent

    def events(self) -> int:
        """Return the epoll events to wait for."""
        if self.is_connecting:
            return EPOLLOUT
        events = 0
        if not self.is_closing:
            events |= EPOLLIN
        if self.unsent:
            events |= EPOLLOUT
        return events


class SocketLoop:
    """One UDP socket and one TCP listener at the same address and port, and all TCP streams."""

    def __init__(
        self,
        bind: Address,
        settings: Settings,
        swim: Swim,
        lock: LockType,
        report: Callable[[QueueItem], None],
    ) -> None:
        """Bind the sockets. Raises `Unreachable` if the address can't be used; then no socket stays open.

        Calls to `swim` hold `lock`, which is never held during I/O. `report` gets the reports of `swim`.
        """
        self._settings = settings
        self._swim = swim
        self._lock = lock
        self._report = report
        self._tcp = _bind_socket(bind, socket.SOCK_STREAM)
        try:
            self._udp = _bind_socket(bind, socket.SOCK_DGRAM)
        except Unreachable:
            self._tcp.close()
            raise
        self._udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
        self._tcp.listen(_BACKLOG)
        self._wakeup = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._timers = Timers()
        self._streams: dict[int, _Stream] = {}
        self._accepted_numbers = count(-1, -1)
        self._is_stopping = False
        self._epoll = _Epoll()
        self._handlers: dict[int, Callable[[int], object]] = {}  # by descriptor
        self._watch(self._wakeup, lambda _events: os.eventfd_read(self._wakeup))
        self._watch(self._udp.fileno(), lambda _events: None)  # `run` reads the datagrams after each event anyway
        self._watch(self._tcp.fileno(), self._accept)

    def run(self) -> None:
        """Run the loop until `stop` is called. This is the body of the thread."""
        while not self._is_stopping:
            self._carry_out_effects()
            # One event at a time. Otherwise an event could be for a descriptor that was closed and reused since.
            for descriptor, events in self._epoll.poll(self._next_timer_s(), 1):
                self._handlers[descriptor](events)
            # Read datagrams before running timers. Otherwise an ack that waits in the socket would count as missing.
            all_received = self._receive_datagrams()
            self._timers.run(time.monotonic())
            with self._lock:
                now = time.monotonic()
                self._swim.tick(now)
                if all_received:
                    self._swim.tick_early(now)

    def wake(self) -> None:
        """Wake the loop after a call to `Swim` from another thread, so that it checks the effects and deadlines."""
        os.eventfd_write(self._wakeup, 1)

    def stop(self) -> None:
        """Make `run` return soon. Called from another thread."""
        self._is_stopping = True
        self.wake()

    def close(self) -> None:
        """Close all sockets. Call it after `run` has returned."""
        for stream in self._streams.values():
            stream.connection.close()
        for each in (self._tcp, self._udp, self._epoll):
            each.close()
        os.close(self._wakeup)

    def _watch(self, descriptor: int, handler: Callable[[int], object], events: int = EPOLLIN) -> None:
        self._handlers[descriptor] = handler
        self._epoll.register(descriptor, events)

    def _unwatch(self, descriptor: int) -> None:
        self._epoll.unregister(descriptor)
        del self._handlers[descriptor]

    def _next_timer_s(self) -> float | None:
        """Return the seconds until the next timer, or None if there is none."""
        with self._lock:
            deadline = self._swim.next_deadline()
        deadlines = [each for each in (deadline, self._timers.next_deadline()) if each is not None]
        return max(0.0, min(deadlines) - time.monotonic()) if deadlines else None

    def _carry_out_effects(self) -> None:
        while True:
            with self._lock:
                effects = self._swim.take_effects()
            if not effects:
                return
            for effect in effects:
                match effect:
                    case SendDatagram(to, data):
                        self._send(to, data)
                    case OpenStream(number, to):
                        self._open(number, to)
                    case WriteStream(number, data):
                        self._write(number, data)
                    case CloseStream(number):
                        self._close(number)
                    case _:
                        self._report(effect)

    # -- datagrams --

    def _receive_datagrams(self) -> bool:
        """Handle waiting datagrams for up to `_MAX_DATAGRAM_TURN_S`. Return whether none is left."""
        end = time.monotonic() + _MAX_DATAGRAM_TURN_S
        while time.monotonic() < end:
            try:
                data, sender = self._udp.recvfrom(_MAX_DATAGRAM_BYTES)
            except BlockingIOError:
                return True
            with self._lock:
                self._swim.receive_datagram(data, sender[:2], time.monotonic())
            self._carry_out_effects()
        return False

    def _send(self, to: Address, data: bytes) -> None:
        """Send a datagram. It is lost if the buffer is full or there is no route; the protocol tolerates that."""
        try:
            self._udp.sendto(data, to)
        except BlockingIOError:
            pass
        except OSError as error:
            self._report(Notice("debug", "datagram not sent", (("host", to[0]), ("error", str(error)))))

    # -- streams --

    def _accept(self, _events: int) -> None:
        try:
            descriptor, peer = self._tcp._accept()  # type: ignore[attr-defined]  # `accept` returns gevent's sockets
        except BlockingIOError:
            return
        except OSError as error:
            self._report(Notice("warning", "connection not accepted", (("error", str(error)),)))
            self._unwatch(self._tcp.fileno())
            again_at = time.monotonic() + _ACCEPT_RETRY_INTERVAL_S
            self._timers.at(again_at, lambda _now: self._watch(self._tcp.fileno(), self._accept))
            return
        connection = _Socket(self._tcp.family, socket.SOCK_STREAM, fileno=descriptor)
        if not self._make_room(peer[0]):
            connection.close()
            return
        connection.setblocking(False)
        number = next(self._accepted_numbers)
        self._add(_Stream(number, connection, is_connecting=False, client=peer[0]))
        with self._lock:
            self._swim.streams.accepted(number, peer[:2], time.monotonic())

    def _make_room(self, client: str) -> bool:
        """Return whether this host may have another stream. At the limit, close the oldest of the host with the most.

        So a non-member's idle connections can't keep members from joining.
        """
        counts = Counter(each.client for each in self._streams.values() if each.client)
        if counts.total() < self._settings.stream_limit:
            return True
        ((busiest, maximum),) = counts.most_common(1)
        if counts[client] + 1 >= maximum:  # with the new stream, this host would have the most itself
            return False
        oldest = next(each for each in self._streams.values() if each.client == busiest)
        self._fail(oldest.number, ConnectionAbortedError("too many streams"))
        return True

    def _open(self, number: int, to: Address) -> None:
        """Start to connect. `Swim` closes the stream if the whole exchange takes too long."""
        try:
            connection = _Socket(_family_of(to[0]), socket.SOCK_STREAM)
            connection.setblocking(False)
            self._add(_Stream(number, connection, is_connecting=True))
            with suppress(BlockingIOError):
                connection.connect(to)
        except OSError as error:
            self._fail(number, error)

    def _write(self, number: int, data: bytes) -> None:
        if stream := self._streams.get(number):
            stream.unsent += data
            self._handle_stream_events(stream, EPOLLOUT)

    def _close(self, number: int) -> None:
        """Send the remaining data, then close. A peer that reads too slowly gets only a part of it."""
        if stream := self._streams.get(number):
            stream.is_closing = True
            self._close_or_keep_watching(stream)
            if stream.unsent:
                self._timers.at(time.monotonic() + self._settings.stream_timeout_s, lambda _now: self._drop(stream))

    def _handle_stream_events(self, stream: _Stream, events: int) -> None:
        """Handle events of a socket: connected, readable, writable or broken."""
        try:
            if stream.is_connecting:
                if error := stream.connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    raise OSError(error, os.strerror(error))
                stream.is_connecting = False
                with self._lock:
                    self._swim.streams.opened(stream.number)
            with suppress(BlockingIOError):
                while stream.unsent:
                    stream.unsent = stream.unsent[stream.connection.send(stream.unsent) :]
            if events & ~EPOLLOUT:
                self._receive(stream)
        except OSError as error:
            self._fail(stream.number, error)
        else:
            self._close_or_keep_watching(stream)

    def _receive(self, stream: _Stream) -> None:
        """Read once. Raises `OSError` if the connection is broken."""
        with suppress(BlockingIOError):
            data = stream.connection.recv(_PIECE_BYTES)
            if not data and stream.is_closing:
                # A closing stream waits only for EPOLLOUT, so any other event means that the connection is broken.
                raise ConnectionResetError("connection lost")
            with self._lock:
                if data:
                    self._swim.streams.received(stream.number, data, time.monotonic())
                else:
                    self._swim.streams.closed(stream.number, "", time.monotonic())

    def _fail(self, number: int, error: OSError) -> None:
        """Close a stream that is broken or could not be opened, and report it to `Swim`."""
        if stream := self._streams.get(number):
            self._drop(stream)
        with self._lock:
            self._swim.streams.closed(number, error.strerror or str(error), time.monotonic())

    def _add(self, stream: _Stream) -> None:
        self._streams[stream.number] = stream
        self._watch(stream.connection.fileno(), partial(self._handle_stream_events, stream), stream.events())

    def _close_or_keep_watching(self, stream: _Stream) -> None:
        """Close the stream if it is finished. Otherwise choose the events to wait for."""
        if stream.is_closing and not stream.unsent:
            self._drop(stream)
        else:
            self._epoll.modify(stream.connection.fileno(), stream.events())

    def _drop(self, stream: _Stream) -> None:
        """Close the stream immediately. Idempotent."""
        if self._streams.pop(stream.number, None) is not None:
            self._unwatch(stream.connection.fileno())
            stream.connection.close()


def _family_of(host: str) -> int:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


def _bind_socket(address: Address, kind: int) -> socket.socket:
    bound = _Socket(_family_of(address[0]), kind)
    try:
        bound.setblocking(False)
        if kind == socket.SOCK_STREAM:
            # The port can be reused although connections of an earlier process are still in TIME_WAIT.
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if bound.family == socket.AF_INET6:
            bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        bound.bind(address)
    except OSError as error:
        bound.close()
        protocol = "TCP" if kind == socket.SOCK_STREAM else "UDP"
        raise Unreachable(
            f"gossip can't listen on {address[0]} port {address[1]} ({protocol}): {error.strerror or error}; "
            f"end what uses it (`ss -lntup 'sport = :{address[1]}'` shows it), or choose another gossip port"
        ) from error
    return bound
