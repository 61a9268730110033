"""The I/O with a peer: `PeerConnection` sends a request and reads the response's head, and `PeerStream` the body.

A caller that relays a layer must know how long it has waited for the peer, and may want to turn to another one. So a
stream's `read_into` never blocks. It returns None if no byte has arrived, and the caller decides whether to call
`wait_readable`.

This is the place where the errors of sockets become `PeerError`.
"""

import errno
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

import gevent
from gevent import socket

from app.access.access import server_name
from app.access.tls import context_for
from app.net.address import Address, host_port
from app.net.tls_socket import RECORD_BYTES, AnySocket, HandshakeFailed, TlsSocket
from app.peers.errors import NoConnection, PeerError, Reason
from app.peers.http_message import MessageError, ParsedHead, ResponseHead, read_head
from app.transfer.sockets import is_quiet, read_arrived, send_all, tcp_of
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

    def __init__(self, peer: str, address: Address, key: bytes | None, timeout_s: float) -> None:
        """Connect to the member named `peer`, or raise `NoConnection`. The host is an IP address, not a name.

        With a `key`, the first request begins with a TLS handshake. That has the request's time, and not `timeout_s`:
        the kernel accepts a connection at once, but a busy mirror answers a hello late, and would look dead.
        """
        self.peer = peer
        self.key = key
        self._address = address
        #: When the connection was last put into the pool (monotonic).
        self.idle_since = 0.0
        self._low_watermark = 1

        host, _port = address
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        with _translating_errors(peer, error_class=NoConnection):
            tcp = socket.socket(family, socket.SOCK_STREAM)
            try:
                tcp.settimeout(timeout_s)
                tcp.connect(address)
                tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            except BaseException:
                tcp.close()
                raise
        self.socket: AnySocket = tcp

    def request(self, wire_bytes: bytes, deadline: float) -> ParsedHead:
        """Send a request, and wait for the response's head until `deadline` (monotonic). Raises `PeerError`."""
        try:
            with _translating_errors(self.peer), gevent.Timeout(max(0.0, deadline - time.monotonic()), TimeoutError):
                self.socket.settimeout(None)
                self.set_low_watermark(1)  # the previous body may have raised it
                self._shake_hands_if_new()
                send_all(self.socket, wire_bytes)
                return self._receive_head()
        except BaseException:
            # We close the connection even if this greenlet is killed, or the next request would get this response.
            self.close()
            raise

    def _shake_hands_if_new(self) -> None:
        if self.key is not None and not isinstance(self.socket, TlsSocket):
            self.socket = TlsSocket(self.socket)
            name = server_name(self.key, host_port(*self._address))
            self.socket.shake_hands(context_for(self.key, is_server=False), name)

    def _receive_head(self) -> ParsedHead:
        received = b""
        while True:
            piece = self.socket.recv(_RECEIVE_BYTES)
            if not piece:
                raise PeerError("closed", self.peer, "closed the connection without a response")

            received += piece
            parsed = read_head(received)
            if parsed is not None:
                return parsed

    def set_low_watermark(self, min_bytes: int) -> None:
        """Let the socket count as readable only when `min_bytes` have arrived, or the connection has ended."""
        if min_bytes != self._low_watermark:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, min_bytes)
            self._low_watermark = min_bytes

    def is_usable(self) -> bool:
        """Return whether an idle connection is still open, as far as this side can know. Does not block."""
        return is_quiet(self.socket)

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

        The number is 0 if only a part of a TLS record has arrived, which shows that the peer is sending. The buffer
        must have room, and the body must have bytes left. Otherwise, we raise a false "closed".
        """
        if self.buffered:
            count = min(len(buffer), len(self.buffered))
            buffer[:count] = self.buffered[:count]
            self.buffered = self.buffered[count:]
            return count

        try:
            with _translating_errors(self.member.name):
                count = read_arrived(self.connection.socket, buffer[: self.remaining])
        except BlockingIOError:
            return None
        except EOFError:
            raise PeerError("closed", self.member.name, "closed the connection before the body's end") from None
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
            # OpenSSL may hold most of a record already, and we would wait for bytes that have arrived.
            self.connection.set_low_watermark(max(1, min(max_bytes, self.remaining, rest_of_batch) - RECORD_BYTES))
            timeout_s = min(timeout_s, _BATCH_TIMEOUT_S)

        with suppress(TimeoutError):
            socket.wait_read(tcp_of(self.connection.socket).fileno(), timeout_s)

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
    except HandshakeFailed as error:
        problem = f"has refused this node's key, or is another program ({error.strerror}): compare --key-file"
        raise PeerError("denied", peer, problem) from error
    except BlockingIOError:  # this `OSError` only means that no byte has arrived yet
        raise
    except TimeoutError as error:
        raise error_class("timeout", peer, "did not answer in time") from error
    except OSError as error:
        reason: Reason = "refused" if error.errno in _UNREACHABLE_ERRNOS else "closed"
        raise error_class(reason, peer, error.strerror or "broke the connection") from error
