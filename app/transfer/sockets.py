"""Functions for sockets that all senders need, and splice(2), which moves bytes between sockets inside the kernel.

Two rules hold everywhere. The hub polls its sockets between two slices of a body; `FairScheduler` and `wait_writable`
ensure that. And a connection that carried a body is closed by `end`, which avoids an RST unless the client keeps
sending.
"""

import _socket  # the interpreter's own module: `socket` is gevent's in this process
import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from posix import close  # closes at once, while gevent's own waits for the hub

import gevent
from gevent import socket
from gevent.socket import wait_write

from app.net.address import Address

#: Size of a slice, the part of a body that is sent between two polls. Measured with eight streams: 512 KiB cost two
#: thirds more CPU. With 1 MiB, small requests wait 4 ms at p99.
SLICE_BYTES = 1024 * 1024
_LINGER_TIMEOUT_S = 1.0
_LINGER_BYTES = 256 * 1024
#: Errors that mean that splice is missing or does not work with this kind of socket, or that the pipe gets no memory.
_NO_SPLICE = frozenset({errno.EINVAL, errno.EPERM, errno.ENOSYS})


def bind(address: Address) -> socket.socket:
    """Return a TCP socket that is bound to this address. An empty host means all IPv4 interfaces. Raises `OSError`."""
    host, port = address
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Accepted connections inherit these: heads are sent at once, and the loss of a client's machine is noticed.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        listener.bind((host or "0.0.0.0", port))  # noqa: S104 - `:7950` means all interfaces
    except OSError:
        listener.close()
        raise
    return listener


def send_all(client: socket.socket, data: bytes | memoryview, flags: int = 0) -> None:
    """Like `sendall`, but takes half the CPU time if one call sends everything, which is usual. Raises `OSError`."""
    sent = client.send(data, flags)
    if sent < len(data):
        client.sendall(memoryview(data)[sent:])


def wait_writable(client: socket.socket) -> None:
    """Let other greenlets run until `client` takes bytes. Raises `TimeoutError` after the socket's timeout.

    `gevent.sleep(0)` is not enough: the hub runs callbacks for up to 5 ms before it polls its sockets. In this time,
    several streams would take turns, and small requests would wait. Their latency triples at p99 (measured).
    """
    wait_write(client.fileno(), timeout=client.gettimeout())


@contextmanager
def _twin(client: socket.socket) -> Iterator[_socket.socket]:
    """Yield a socket of the interpreter's own class with the client's descriptor, which is not duplicated."""
    twin = _socket.socket(fileno=client.fileno())
    try:
        yield twin
    finally:
        twin.detach()


def shut_down(client: socket.socket, how: int = socket.SHUT_RDWR) -> None:
    """End a connection that another greenlet may be using. That greenlet then reads the end of the stream, or gets
    EPIPE. gevent's own `shutdown` would raise EBADF there.
    """
    if client.fileno() >= 0:  # a closed socket has the descriptor -1
        with suppress(OSError), _twin(client) as twin:
            twin.shutdown(how)


def has_left(client: socket.socket) -> bool:
    """Return whether the client has closed the connection, or its side of it. Does not block."""
    try:
        with _twin(client) as twin:
            return not twin.recv(1, _socket.MSG_PEEK | _socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False
    except OSError:
        return True


def end(client: socket.socket) -> None:
    """Close a connection by FIN, then read what the client still sends, for a second at most.

    If input is unread, the kernel sends RST instead. Then the client loses what it has not read yet, and containerd's
    pull fails. After a FIN, containerd resumes the download.
    """
    shut_down(client, socket.SHUT_WR)
    remaining = _LINGER_BYTES
    with closing(client), suppress(OSError), gevent.Timeout(_LINGER_TIMEOUT_S, TimeoutError):
        while remaining > 0 and (received := client.recv(min(remaining, 16384))):
            remaining -= len(received)


class SpliceRefused(Exception):
    """Splice does not work here. Nothing was moved: copy instead."""


def splice(source: int, target: int, limit: int) -> int:
    """Move up to `limit` bytes between two descriptors, one of them a pipe. Return the number; 0 at the source's end.

    Raises `BlockingIOError` if nothing can be moved now, `SpliceRefused`, and `OSError` for network errors.
    """
    try:
        return os.splice(source, target, limit, flags=os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK)
    except OSError as error:
        if error.errno in _NO_SPLICE:
            raise SpliceRefused(f"splice: {error.strerror}") from error
        raise


class Pipe:
    """A pipe between two sockets. Splice into `entrance`. The pipe must be empty before the source changes."""

    def __init__(self, size: int) -> None:
        """`size` is in bytes, a power of two. Raises `SpliceRefused`."""
        try:
            self._exit, self.entrance = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError as error:
            raise SpliceRefused(f"pipe: {error.strerror}") from error
        self.size = size
        try:
            fcntl.fcntl(self.entrance, fcntl.F_SETPIPE_SZ, size)
        except OSError as error:
            # All pipes of one unprivileged user may have 64 MiB together (pipe(7), pipe-user-pages-soft).
            self.close()
            raise SpliceRefused(f"a pipe of {size} bytes: {error.strerror}") from error

    def drain(self, client: socket.socket, count: int) -> None:
        """Send the `count` bytes that are in the pipe. Raises `OSError` if the client fails or stops reading."""
        while count:
            try:
                count -= splice(self._exit, client.fileno(), count)
            except BlockingIOError:
                wait_writable(client)
            except SpliceRefused:
                piece = os.read(self._exit, count)
                client.sendall(piece)
                count -= len(piece)

    def close(self) -> None:
        """Close both ends. Call this only once."""
        close(self._exit)
        close(self.entrance)
