"""Opens and closes sockets, and moves bytes to them with as little CPU time as possible.

`client` is always the socket of a connection, usually one that we have accepted from containerd or a peer.
"""

import _socket  # the interpreter's own module, since `socket` is gevent's in this process
import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from posix import close as native_close  # closes at once, whereas gevent's `os.close` waits for its event loop

import gevent
from gevent import socket
from gevent.socket import wait_write

from app.net.address import Address

#: The usual size of a slice. Other requests run between two slices, and with eight streams they wait 4 ms at p99. We
#: accept that, because slices of half this size cost two thirds more CPU time (measured).
SLICE_BYTES = 1024 * 1024

#: Before we close a connection, we discard what the client still sends, but only within these limits.
_LINGER_TIMEOUT_S = 1.0
_MAX_LINGER_BYTES = 256 * 1024
_RECEIVE_BYTES = 16384

#: These errors mean that splice is missing or forbidden, or does not work with this kind of socket.
_SPLICE_REFUSED_ERRNOS = frozenset({errno.EINVAL, errno.EPERM, errno.ENOSYS})


# -- opening and closing --


def bind(address: Address) -> socket.socket:
    """Return a TCP socket that is bound to this address. An empty host means all IPv4 interfaces. Raises `OSError`."""
    host, port = address
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Accepted connections inherit these two: small writes leave at once, and we notice if a client's machine dies.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        listener.bind((host or "0.0.0.0", port))  # noqa: S104 - `:7950` means all interfaces
    except OSError:
        listener.close()
        raise
    return listener


def close_gracefully(client: socket.socket) -> None:
    """Close a connection so that the client sees a FIN, and not an RST, unless it keeps sending.

    If we closed a socket with unread input, the kernel would send an RST. The client then loses what it has not read
    yet, and containerd's pull fails. After a FIN, containerd resumes the download.
    """
    shut_down(client, socket.SHUT_WR)

    # Read until the client has closed its side too.
    bytes_left = _MAX_LINGER_BYTES
    with closing(client), suppress(OSError), gevent.Timeout(_LINGER_TIMEOUT_S, TimeoutError):
        while bytes_left > 0:
            discarded = client.recv(min(bytes_left, _RECEIVE_BYTES))
            if not discarded:
                break
            bytes_left -= len(discarded)


def shut_down(client: socket.socket, how: int = socket.SHUT_RDWR) -> None:
    """End a connection that another greenlet may be using, but leave it to that greenlet to close the socket.

    That greenlet then reads the end of the stream, or gets EPIPE. We bypass gevent, because its own `shutdown` would
    give that greenlet EBADF instead.
    """
    is_closed = client.fileno() < 0
    if not is_closed:
        with suppress(OSError), _without_gevent(client) as native_socket:
            native_socket.shutdown(how)


def has_left(client: socket.socket) -> bool:
    """Return whether the client has closed the connection, or its side of it. Does not block."""
    try:
        with _without_gevent(client) as native_socket:
            next_byte = native_socket.recv(1, _socket.MSG_PEEK | _socket.MSG_DONTWAIT)
    except BlockingIOError:  # the connection is open, and the client is silent
        return False
    except OSError:
        return True
    return next_byte == b""


@contextmanager
def _without_gevent(client: socket.socket) -> Iterator[_socket.socket]:
    """Lend the client's file descriptor to a socket of the interpreter's own class."""
    native_socket = _socket.socket(fileno=client.fileno())
    try:
        yield native_socket
    finally:
        native_socket.detach()  # or its destructor would close the descriptor


# -- sending --


def send_all(client: socket.socket, data: bytes | memoryview, flags: int = 0) -> None:
    """Like `sendall`, but takes half the CPU time if one call sends everything, which is usual. Raises `OSError`.

    `flags` apply only to that first call.
    """
    sent = client.send(data, flags)
    if sent < len(data):
        client.sendall(memoryview(data)[sent:])


def wait_writable(client: socket.socket) -> None:
    """Let other greenlets run until `client` takes bytes. Raises `TimeoutError` after the socket's timeout.

    This makes gevent poll all its sockets, even if `client` is writable already. `gevent.sleep(0)` would not: gevent
    runs such callbacks for up to 5 ms before it polls, which triples the latency of small requests at p99 (measured).
    """
    wait_write(client.fileno(), timeout=client.gettimeout())


# -- splice --


class SpliceRefused(Exception):
    """Splice does not work here. No byte was moved, so the caller can copy the bytes instead."""


def splice(source_fd: int, target_fd: int, limit: int) -> int:
    """Move up to `limit` bytes between two descriptors, one of them a pipe. Return how many, or 0 at the source's end.

    Raises `BlockingIOError` if nothing can be moved now, `SpliceRefused`, and `OSError` for network errors.
    """
    try:
        return os.splice(source_fd, target_fd, limit, flags=os.SPLICE_F_MOVE | os.SPLICE_F_NONBLOCK)
    except OSError as error:
        if error.errno in _SPLICE_REFUSED_ERRNOS:
            raise SpliceRefused(f"splice: {error.strerror}") from error
        raise


class Pipe:
    """The pipe through which splice(2) relays a body between two sockets, without copying it into this process.

    For each slice, splice from the source's socket into `entrance`, and then `drain` those bytes to the client. The
    pipe must be empty before the source changes.
    """

    def __init__(self, size: int) -> None:
        """`size` is in bytes, and a power of two. Raises `SpliceRefused` if the kernel gives us no such pipe."""
        self.size = size
        try:
            self._exit, self.entrance = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError as error:
            raise SpliceRefused(f"pipe: {error.strerror}") from error

        # This can fail, because all pipes of an unprivileged user may have only 64 MiB together (pipe(7)).
        try:
            fcntl.fcntl(self.entrance, fcntl.F_SETPIPE_SZ, size)
        except OSError as error:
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
                # The bytes have left their source already, so the caller could not copy them any more. We do it here.
                copied = os.read(self._exit, count)
                client.sendall(copied)
                count -= len(copied)

    def close(self) -> None:
        """Close both ends. Call this only once."""
        native_close(self._exit)
        native_close(self.entrance)
