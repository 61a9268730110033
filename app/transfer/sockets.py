"""Opens and closes sockets, and moves bytes to them with as little CPU time as possible.

`client` is always the socket of a connection, usually one that we have accepted from containerd or a peer.
"""

import _socket  # the interpreter's own module, since `socket` is gevent's in this process
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress

import gevent
from gevent import socket
from gevent.socket import wait_write

from app.net.address import Address
from app.net.tls_socket import AnySocket, ClientTlsSocket, TlsSocket

#: The usual size of a slice. Other requests run between two slices, and with eight streams they wait 4 ms at p99. We
#: accept that, because slices of half this size cost two thirds more CPU time (measured).
SLICE_BYTES = 1024 * 1024

#: Before we close a connection, we discard what the client still sends, but only within these limits.
_LINGER_TIMEOUT_S = 1.0
_MAX_LINGER_BYTES = 256 * 1024
_RECEIVE_BYTES = 16384
#: The first byte of TCP_INFO while both sides are open.
_TCP_ESTABLISHED = b"\x01"


def tcp_of(client: AnySocket) -> socket.socket:
    """Return the socket that has the connection's descriptor."""
    return client.tcp if isinstance(client, TlsSocket) else client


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


def close_gracefully(client: AnySocket) -> None:
    """Close a connection so that the client sees a FIN, and not an RST, unless it keeps sending.

    If we closed a socket with unread input, the kernel would send an RST. The client then loses what it has not read
    yet, and containerd's pull fails. After a FIN, containerd resumes the download.
    """
    shut_down(client, socket.SHUT_WR)

    # Read until the client has closed its side too.
    bytes_left = _MAX_LINGER_BYTES
    tcp = tcp_of(client)
    with closing(tcp), suppress(OSError), gevent.Timeout(_LINGER_TIMEOUT_S, TimeoutError):
        tcp.settimeout(None)
        while bytes_left > 0:
            discarded = socket.socket.recv(tcp, min(bytes_left, _RECEIVE_BYTES))  # without decrypting it
            if not discarded:
                break
            bytes_left -= len(discarded)


def shut_down(client: AnySocket, how: int = socket.SHUT_RDWR) -> None:
    """End a connection that another greenlet may be using, but leave it to that greenlet to close the socket.

    That greenlet then reads the end of the stream, or gets EPIPE. We bypass gevent, because its own `shutdown` would
    give that greenlet EBADF instead.
    """
    is_closed = tcp_of(client).fileno() < 0
    if not is_closed:
        with suppress(OSError), _without_gevent(client) as native_socket:
            native_socket.shutdown(how)


def has_left(client: AnySocket) -> bool:
    """Return whether the client has closed the connection, or its side of it. Does not block."""
    # containerd ends TLS with an alert, and the end of the stream would stay hidden behind these unread bytes.
    if isinstance(client, ClientTlsSocket):
        with suppress(OSError):
            return client.tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1) != _TCP_ESTABLISHED
    return _peek(client) == b""


def is_quiet(client: AnySocket) -> bool:
    """Return whether the connection is open, as far as this side can know, and has nothing to read. Does not block."""
    return not has_unread_bytes(client) and _peek(client) is None


def has_unread_bytes(client: AnySocket) -> bool:
    """Return whether bytes have left the kernel and wait to be read. They don't make the descriptor readable."""
    return isinstance(client, TlsSocket) and client.has_decrypted_bytes


def _peek(client: AnySocket) -> bytes | None:
    """Return the next byte in the kernel, None if the client is silent, or nothing if the connection has ended."""
    try:
        with _without_gevent(client) as native_socket:
            return native_socket.recv(1, _socket.MSG_PEEK | _socket.MSG_DONTWAIT)
    except BlockingIOError:
        return None
    except OSError:
        return b""


@contextmanager
def _without_gevent(client: AnySocket) -> Iterator[_socket.socket]:
    """Lend the client's file descriptor to a socket of the interpreter's own class."""
    native_socket = _socket.socket(fileno=tcp_of(client).fileno())
    try:
        yield native_socket
    finally:
        native_socket.detach()  # or its destructor would close the descriptor


# -- moving bytes --


def read_arrived(client: AnySocket, buffer: memoryview) -> int:
    """Read without waiting; see `TlsSocket.read_arrived`."""
    if isinstance(client, TlsSocket):
        return client.read_arrived(buffer)
    if count := os.readv(client.fileno(), [buffer]):
        return count
    raise EOFError


def send_file(client: AnySocket, fd: int, offset: int, max_bytes: int) -> int:
    """Send as many of a file's bytes as the socket takes, and return their number. That is 0 at the file's end.

    May raise `BlockingIOError` if the socket takes none. After an error of the file, none was sent.
    """
    if isinstance(client, TlsSocket):
        return client.send_file(fd, offset, max_bytes)
    return os.sendfile(client.fileno(), fd, offset, max_bytes)


def send_all(client: AnySocket, data: bytes | memoryview, flags: int = 0) -> None:
    """Like `sendall`, but takes half the CPU time if one call sends everything, which is usual. Raises `OSError`.

    `flags` apply only to that first call.
    """
    sent = client.send(data, flags)
    if sent < len(data):
        client.sendall(memoryview(data)[sent:])


def wait_writable(client: AnySocket) -> None:
    """Let other greenlets run until `client` takes bytes. Raises `TimeoutError` after the socket's timeout.

    This makes gevent poll all its sockets, even if `client` is writable already. `gevent.sleep(0)` would not: gevent
    runs such callbacks for up to 5 ms before it polls, which triples the latency of small requests at p99 (measured).
    """
    wait_write(tcp_of(client).fileno(), timeout=client.gettimeout())
