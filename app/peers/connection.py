"""A connection to a peer, and the response bodies that arrive on it. Network errors become `PeerError` here.

Reading never blocks; `wait_readable` does. So a caller can measure how long it waits for the peer.
"""

import errno
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from gevent import socket

from app.peers.errors import NoConnection, PeerError, Reason
from app.peers.http_message import MessageError, ResponseHead, read_head
from app.transfer.sockets import send_all, splice
from gossip.membership import Member

_RECEIVE_BYTES = 16 * 1024
#: A reader of a body wakes up when this many bytes have arrived, or after this time. At 1 Gbit/s, that takes 40 % less
#: CPU time than to wake up for each packet (measured). containerd writes 1 MiB at once, so a batch delays no write.
_BATCH_BYTES = 1024 * 1024
#: This is long, because a parent often pauses between two writes, and each useless wake-up costs CPU time.
_BATCH_TIMEOUT_S = 0.25
#: Errors that mean that the peer's port can't be reached. Others mean that the peer has closed the connection.
_REFUSALS = frozenset({errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EHOSTDOWN, errno.ENETDOWN})


class PeerConnection:
    """Carries one request at a time."""

    def __init__(self, peer: str, host: str, port: int, timeout_s: float) -> None:
        """Connect to `host`. It is an IP address, so no name is looked up. Raises `NoConnection`."""
        self.peer = peer
        self.idle_since = 0.0  # monotonic
        self._wakes_at = 1
        with _mapped(peer, NoConnection):
            self.socket = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
            try:
                self.socket.settimeout(timeout_s)
                self.socket.connect((host, port))
                self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            except BaseException:
                self.socket.close()
                raise

    def request(self, message: bytes, deadline: float) -> tuple[ResponseHead, bytes]:
        """Send a request. Return the response's head and the bytes that arrived after it. `deadline` is monotonic.

        Raises `PeerError`. Then the connection is closed.
        """
        received = b""
        try:
            with _mapped(self.peer):
                self.wake_at(1)
                self.socket.settimeout(_left_until(deadline))
                send_all(self.socket, message)
                while (response := read_head(received)) is None:
                    self.socket.settimeout(_left_until(deadline))
                    piece = self.socket.recv(_RECEIVE_BYTES)
                    if not piece:
                        raise PeerError("closed", self.peer, "closed the connection without a response")
                    received += piece
                return response
        except BaseException:  # also if this greenlet is killed: the next request would get this response
            self.close()
            raise

    def wake_at(self, count: int) -> None:
        """Let the socket count as readable only when `count` bytes have arrived, or the connection has ended."""
        if count != self._wakes_at:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, count)
            self._wakes_at = count

    @property
    def usable(self) -> bool:
        """Whether an idle connection is still open, as far as this side can know."""
        try:
            self.socket.settimeout(0.0)
            self.socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return True
        except OSError:
            return False
        return False  # the peer has closed it, or has sent unexpected bytes

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self.socket.close()


@dataclass(eq=False, slots=True)
class PeerStream:
    """The response to a GET whose head has arrived. Its methods raise `PeerError`."""

    member: Member
    head: ResponseHead
    connection: PeerConnection
    early: bytes  # bytes of the body that arrived with the head, and were not read yet
    length: int  # the size of the whole body
    #: Called at the end, with the connection and whether another request may follow on it.
    settle: Callable[[PeerConnection, bool], None]
    remaining: int = field(init=False)  # the number of bytes that have not arrived yet
    _closed: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        self.remaining = self.length - len(self.early)

    @property
    def received(self) -> int:
        """The number of bytes that have arrived."""
        return self.length - self.remaining

    def read_into(self, buffer: memoryview) -> int | None:
        """Return the number of bytes read, at least 1, or None if there are none yet. Never reads beyond the body."""
        if self.early:
            size = min(len(buffer), len(self.early))
            buffer[:size], self.early = self.early[:size], self.early[size:]
            return size
        return self._take(lambda number: os.readv(number, [buffer[: self.remaining]]))

    def put_back(self, data: bytes) -> None:
        """Let the next read begin with these bytes, which the last one has taken."""
        self.early = data + self.early

    def splice_to(self, pipe: int, limit: int) -> int | None:
        """Move up to `limit` bytes into an empty pipe. Return their number, or None if there are none yet.

        Raises `SpliceRefused` where splice does not work.
        """
        if self.early:
            count = os.write(pipe, self.early[:limit])
            self.early = self.early[count:]
            return count
        return self._take(lambda number: splice(number, pipe, min(limit, self.remaining)))

    def _take(self, read: Callable[[int], int]) -> int | None:
        """Call `read` with the socket's descriptor, and count the bytes that it takes."""
        try:
            with _mapped(self.member.name):
                count = read(self.connection.socket.fileno())
        except BlockingIOError:
            return None
        if count == 0:
            raise PeerError("closed", self.member.name, "closed the connection before the body's end")
        self.remaining -= count
        return count

    def wait_readable(self, timeout_s: float, maximum: int = _BATCH_BYTES) -> None:
        """Wait for the body's first bytes, or for a batch of up to `maximum`. May return earlier: call it in a loop."""
        if self.received:
            self.connection.wake_at(min(maximum, self.remaining, _BATCH_BYTES - self.received % _BATCH_BYTES))
            timeout_s = min(timeout_s, _BATCH_TIMEOUT_S)
        with suppress(TimeoutError):
            socket.wait_read(self.connection.socket.fileno(), timeout_s)

    def read(self, maximum: int, deadline: float) -> bytes:
        """Return the next `maximum` bytes, or fewer at the end of the body. `deadline` is monotonic."""
        body = bytearray()
        buffer = memoryview(bytearray(_RECEIVE_BYTES))
        while len(body) < maximum and (self.early or self.remaining):
            while (count := self.read_into(buffer[: maximum - len(body)])) is None:
                if time.monotonic() >= deadline:
                    raise PeerError(
                        "timeout", self.member.name, f"did not send the last {self.remaining} bytes in time"
                    )
                self.wait_readable(deadline - time.monotonic(), maximum - len(body))
            body += buffer[:count]
        return bytes(body)

    def close(self) -> None:
        """Return the connection to the pool if the whole body was read, else close it. Idempotent."""
        if not self._closed:
            self._closed = True
            self.settle(self.connection, self.remaining == 0 and self.head.keeps_alive)


def _left_until(deadline: float) -> float:
    remaining_s = deadline - time.monotonic()
    if remaining_s <= 0:
        raise TimeoutError
    return remaining_s


@contextmanager
def _mapped(peer: str, kind: type[PeerError] = PeerError) -> Iterator[None]:
    """Turn network errors, and invalid response heads, into `PeerError`."""
    try:
        yield
    except MessageError as error:
        raise PeerError("protocol", peer, f"sent {error}") from error
    except BlockingIOError:
        raise
    except TimeoutError as error:
        raise kind("timeout", peer, "did not answer in time") from error
    except OSError as error:
        reason: Reason = "refused" if error.errno in _REFUSALS else "closed"
        raise kind(reason, peer, error.strerror or "broke the connection") from error
