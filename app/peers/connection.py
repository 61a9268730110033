"""The I/O with a peer: `PeerConnection` sends a request and reads the response's head, and `PeerStream` the body.

A caller that relays a layer must know how long it has waited for the peer, and may want to turn to another one. So a
stream's `read_into` and `splice_to` never block. They return None if no byte has arrived, and the caller decides
whether to call `wait_readable`.

This is the place where the errors of sockets become `PeerError`.
"""

import errno
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from gevent import socket

from app.net.address import Address
from app.peers.errors import NoConnection, PeerError, Reason
from app.peers.http_message import MessageError, ParsedHead, ResponseHead, read_head
from app.transfer.sockets import send_all, splice
from gossip.membership import Member

_RECEIVE_BYTES = 16 * 1024
#: The reader of a body is woken only when a batch of this size has arrived. At 1 Gbit/s, that takes 40 % less CPU time
#: than waking it for each packet (measured). containerd writes 1 MiB at once, so a batch delays none of its writes.
_BATCH_BYTES = 1024 * 1024
#: After this time, the reader takes an incomplete batch. It is long, because a peer that is still downloading the
#: layer itself often pauses, and each useless wake-up costs CPU time.
_BATCH_TIMEOUT_S = 0.25
#: These errors mean that the peer's port can't be reached. We report any other one as a closed connection.
_UNREACHABLE_ERRNOS = frozenset(
    {errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN}
)


class PeerConnection:
    """A TCP connection to a peer, which carries one request at a time."""

    def __init__(self, peer: str, address: Address, timeout_s: float) -> None:
        """Connect to the member named `peer`, or raise `NoConnection`. The host is an IP address, not a name."""
        self.peer = peer
        #: When the connection was last put into the pool (monotonic).
        self.idle_since = 0.0
        self._low_watermark = 1

        host, _port = address
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with _translating_errors(peer, error_class=NoConnection):
            self.socket = socket.socket(family, socket.SOCK_STREAM)
            try:
                self.socket.settimeout(timeout_s)
                self.socket.connect(address)
                self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            except BaseException:
                self.socket.close()
                raise

    def request(self, wire_bytes: bytes, deadline: float) -> ParsedHead:
        """Send a request, and wait for the response's head until `deadline` (monotonic). Raises `PeerError`."""
        try:
            with _translating_errors(self.peer):
                self.set_low_watermark(1)  # the previous body may have raised it
                self._set_deadline(deadline)
                send_all(self.socket, wire_bytes)
                return self._receive_head(deadline)
        except BaseException:
            # We close the connection even if this greenlet is killed, or the next request would get this response.
            self.close()
            raise

    def _receive_head(self, deadline: float) -> ParsedHead:
        received = b""
        while True:
            self._set_deadline(deadline)
            piece = self.socket.recv(_RECEIVE_BYTES)
            if not piece:
                raise PeerError("closed", self.peer, "closed the connection without a response")

            received += piece
            parsed = read_head(received)
            if parsed is not None:
                return parsed

    def _set_deadline(self, deadline: float) -> None:
        """Let the next call on the socket time out at `deadline`. Raises `TimeoutError` if that has passed."""
        time_left_s = deadline - time.monotonic()
        if time_left_s <= 0:
            raise TimeoutError
        self.socket.settimeout(time_left_s)

    def set_low_watermark(self, min_bytes: int) -> None:
        """Let the socket count as readable only when `min_bytes` have arrived, or the connection has ended."""
        if min_bytes != self._low_watermark:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, min_bytes)
            self._low_watermark = min_bytes

    def is_usable(self) -> bool:
        """Return whether an idle connection is still open, as far as this side can know. Does not block."""
        try:
            self.socket.settimeout(0.0)
            self.socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return True  # there is nothing to read, as it should be
        except OSError:
            return False
        return False  # the peer has closed the connection, or has sent bytes that nobody asked for

    def close(self) -> None:
        self.socket.close()


@dataclass(eq=False, slots=True)
class PeerStream:
    """A response whose head has arrived, and whose body can be read. Its methods raise `PeerError`."""

    member: Member
    head: ResponseHead
    connection: PeerConnection
    #: Bytes of the body that have left the socket, but that the caller has not read. At first, those that came with
    #: the head. Each read takes them first.
    buffered: bytes
    #: The size of the whole body.
    length: int
    #: `close` calls this with the connection, and with whether another request may follow on it.
    release_connection: Callable[[PeerConnection, bool], None]
    #: How many bytes of the body we have yet to take from the socket.
    remaining: int = field(init=False)
    _is_closed: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        self.remaining = self.length - len(self.buffered)

    @property
    def received(self) -> int:
        """How many bytes of the body we have taken from the socket."""
        return self.length - self.remaining

    def read_into(self, buffer: memoryview) -> int | None:
        """Copy the next bytes of the body into `buffer`. Return their number, or None if none have arrived yet.

        The buffer must have room, and the body must have bytes left. Otherwise, we raise a false "closed".
        """
        if self.buffered:
            count = min(len(buffer), len(self.buffered))
            buffer[:count] = self.buffered[:count]
            self.buffered = self.buffered[count:]
            return count
        return self._take_from_socket(lambda socket_fd: os.readv(socket_fd, [buffer[: self.remaining]]))

    def splice_to(self, pipe: int, limit: int) -> int | None:
        """Like `read_into`, but move up to `limit` bytes into an empty pipe, given by its file descriptor.

        Raises `SpliceRefused` where splice does not work.
        """
        if self.buffered:
            count = os.write(pipe, self.buffered[:limit])
            self.buffered = self.buffered[count:]
            return count
        return self._take_from_socket(lambda socket_fd: splice(socket_fd, pipe, min(limit, self.remaining)))

    def _take_from_socket(self, read_from_fd: Callable[[int], int]) -> int | None:
        """Call `read_from_fd` with the socket's file descriptor, and count the bytes that it has taken."""
        try:
            with _translating_errors(self.member.name):
                count = read_from_fd(self.connection.socket.fileno())
        except BlockingIOError:
            return None

        if count == 0:
            raise PeerError("closed", self.member.name, "closed the connection before the body's end")
        self.remaining -= count
        return count

    def put_back(self, data: bytes) -> None:
        """Undo the last read, which has returned `data`."""
        self.buffered = data + self.buffered

    def wait_readable(self, timeout_s: float, max_bytes: int = _BATCH_BYTES) -> None:
        """Wait until it is worth reading up to `max_bytes`. This may return before any has arrived, so use a loop."""
        # The body's first byte wakes us at once. After that, we wait for the next multiple of `_BATCH_BYTES`, where
        # containerd has enough for its next write. If 300 KiB of a long body have arrived, that takes another 724 KiB.
        if self.received:
            rest_of_batch = _BATCH_BYTES - self.received % _BATCH_BYTES
            self.connection.set_low_watermark(min(max_bytes, self.remaining, rest_of_batch))
            timeout_s = min(timeout_s, _BATCH_TIMEOUT_S)

        with suppress(TimeoutError):
            socket.wait_read(self.connection.socket.fileno(), timeout_s)

    def read(self, max_bytes: int, deadline: float) -> bytes:
        """Return the next `max_bytes`, or fewer at the body's end. Blocks, at most until `deadline` (monotonic)."""
        collected = bytearray()
        buffer = memoryview(bytearray(_RECEIVE_BYTES))
        while len(collected) < max_bytes and (self.buffered or self.remaining):
            wanted_bytes = max_bytes - len(collected)
            count = self.read_into(buffer[:wanted_bytes])
            if count is not None:
                collected += buffer[:count]
            elif time.monotonic() < deadline:
                self.wait_readable(deadline - time.monotonic(), wanted_bytes)
            else:
                raise PeerError("timeout", self.member.name, f"did not send the last {self.remaining} bytes in time")
        return bytes(collected)

    def close(self) -> None:
        """Give up the connection. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True

        # If a part of the body is still on its way, the next request would take it for its response.
        is_reusable = self.remaining == 0 and self.head.keeps_alive
        self.release_connection(self.connection, is_reusable)


@contextmanager
def _translating_errors(peer: str, error_class: type[PeerError] = PeerError) -> Iterator[None]:
    """Raise an error of the socket as `error_class`, and an invalid response head as `PeerError`."""
    try:
        yield
    except MessageError as error:
        raise PeerError("protocol", peer, f"sent {error}") from error
    except BlockingIOError:  # this `OSError` only means that no byte has arrived yet
        raise
    except TimeoutError as error:
        raise error_class("timeout", peer, "did not answer in time") from error
    except OSError as error:
        reason: Reason = "refused" if error.errno in _UNREACHABLE_ERRNOS else "closed"
        raise error_class(reason, peer, error.strerror or "broke the connection") from error
