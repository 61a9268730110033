"""A connection between two mirrors, on gevent's `SSLSocket`. That alone would not do for layers:

- All greenlets share OpenSSL's queue of errors, so one connection's failure can fail another (`_call`).
- TLS delivers whole *records* of up to 16 KiB. On a thin link, one takes seconds, and the peer would seem to be silent.
- With one write for each record, a fast link would carry many small packets.
- The `errno` of an `SSLError` is OpenSSL's own code. Its 5 would be taken for the EIO of a damaged disk.

A `TlsSocket` has no `fileno`, so that no sendfile(2) can bypass it by mistake. It sends no `close_notify`: each message
between mirrors has a length, which shows a truncation.
"""

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from socket import IPPROTO_TCP, MSG_MORE, MSG_PEEK, TCP_CORK
from typing import Any

from gevent import ssl
from gevent.socket import socket, wait_read, wait_write

#: The maximum content of a record (RFC 8446 §5.1).
RECORD_BYTES = 16 * 1024
#: All sockets share this, so nobody may wait while they use it. A read for each record costs a fifth more CPU time.
_FILE_BUFFER = memoryview(bytearray(16 * RECORD_BYTES))


class HandshakeFailed(ConnectionError):
    """The other side has refused our hello, has another certificate, or does not speak TLS."""


class TlsSocket:
    """One side of a connection, for one greenlet at a time. Call `shake_hands` first. Methods may raise `OSError`."""

    #: Exists from the beginning of the handshake. It never waits, since `_call` must not switch greenlets.
    tls: ssl.SSLSocket

    def __init__(self, connected: socket) -> None:
        #: Owns the descriptor. Use it to wait for, shut down or close the connection, but never for its content.
        self.tcp = connected
        self._timeout_s = connected.gettimeout()
        self._is_corked = False

    def shake_hands(self, context: ssl.SSLContext, server_name: str | None = None) -> None:
        """Only a client has a `server_name`. Raises `HandshakeFailed`, but not if the connection has merely ended."""
        self.tcp = self.tls = context.wrap_socket(
            self.tcp, server_side=server_name is None, server_hostname=server_name, do_handshake_on_connect=False
        )
        self.tls.settimeout(0.0)
        try:
            self._wait_and_call(self.tls.do_handshake)
        except ConnectionAbortedError as error:
            raise HandshakeFailed(*error.args) from error

    def gettimeout(self) -> float | None:
        return self._timeout_s

    def settimeout(self, timeout_s: float | None) -> None:
        """Limit each wait for the other side, as for any socket."""
        self._timeout_s = timeout_s

    def setsockopt(self, level: int, option: int, value: int | bytes) -> None:
        self.tcp.setsockopt(level, option, value)

    def close(self) -> None:
        self.tcp.close()

    # -- receiving --

    @property
    def has_decrypted_bytes(self) -> bool:
        """Whether a read has left a part of a record. The kernel does not know of it, so don't wait for `tcp`."""
        return self.tls.pending() > 0

    def recv(self, max_bytes: int) -> bytes:
        """Wait for a record, and return up to `max_bytes` of it. Empty if the connection has ended."""
        received: bytes = self._wait_and_call(self.tls.read, max_bytes)
        return received

    def read_arrived(self, buffer: memoryview) -> int:
        """Fill `buffer` without waiting, and return the count. That is 0 if only a part of a record has arrived.

        Raises `BlockingIOError` if no byte has arrived since the last call, and `EOFError` at the connection's end.
        """
        if not self.has_decrypted_bytes:
            socket.recv(self.tcp, 1, MSG_PEEK)  # OpenSSL would not tell whether it has got anything

        filled = 0
        with suppress(ssl.SSLWantReadError):
            while filled < len(buffer) and (count := _call(self.tls.read, RECORD_BYTES, buffer[filled:])):
                filled += count
            if not filled:
                raise EOFError
        return filled

    # -- sending --

    def send(self, data: bytes | memoryview, flags: int = 0) -> int:
        """Send all of `data`, and return its length. The only flag is `MSG_MORE`."""
        unsent = memoryview(data)
        is_more_to_come = bool(flags & MSG_MORE)
        if is_more_to_come or len(unsent) > RECORD_BYTES:
            self._set_cork(is_corked=True)

        while unsent:
            unsent = unsent[self._wait_and_call(self.tls.write, unsent[:RECORD_BYTES]) :]
        self._set_cork(is_corked=is_more_to_come)
        return len(data)

    sendall = send

    def send_file(self, fd: int, offset: int, max_bytes: int) -> int:
        """Send a file's bytes until the socket is full or the file ends, and return their number.

        Unlike sendfile(2), this waits for the record that fills the socket, since OpenSSL can't take it back. A slow
        peer holds only that record of our memory.
        """
        sent = 0
        self._set_cork(is_corked=True)
        try:
            while sent < max_bytes:
                try:
                    count = os.preadv(fd, [_FILE_BUFFER[: max_bytes - sent]], offset + sent)
                except OSError:
                    if sent:  # the next call raises it; a caller that went on in another way would repeat these bytes
                        break
                    raise
                if not count:
                    break

                for start in range(0, count, RECORD_BYTES):
                    record = _FILE_BUFFER[start : min(count, start + RECORD_BYTES)]
                    try:
                        sent += _call(self.tls.write, record)
                    except ssl.SSLWantWriteError:
                        return sent + self.send(bytes(record))
        finally:
            self._set_cork(is_corked=False)
        return sent

    def _set_cork(self, *, is_corked: bool) -> None:
        """While a socket is *corked*, the kernel sends only full packets, and holds the rest for up to 0.2 s."""
        if is_corked != self._is_corked:
            self.tcp.setsockopt(IPPROTO_TCP, TCP_CORK, is_corked)
            self._is_corked = is_corked

    def _wait_and_call(self, operation: Callable[..., Any], *arguments: object) -> Any:
        """Repeat an operation of `tls` until it has worked. Raises `TimeoutError`."""
        while True:
            try:
                return _call(operation, *arguments)
            except ssl.SSLWantReadError:
                wait = wait_read
            except ssl.SSLWantWriteError:
                wait = wait_write
            wait(self.tcp.fileno(), self._timeout_s)


def _call(operation: Callable[..., Any], *arguments: object, may_repeat: bool = True) -> Any:
    """Call a method of a non-blocking `SSLSocket`. The only `SSLError`s that it raises are those that ask to wait."""
    try:
        return operation(*arguments)
    except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
        raise
    except (ssl.SSLEOFError, ssl.SSLSyscallError, ssl.SSLZeroReturnError) as error:
        raise ConnectionResetError(errno.ECONNRESET, "closed the connection") from error
    except ssl.SSLError as error:
        raise ConnectionAbortedError(errno.ECONNABORTED, f"TLS: {error.reason}") from error
    except OSError:
        # CPython can leave a failed write in OpenSSL's queue of errors (its issue 148594), also one of the client of
        # Kubernetes. The next call that has to wait then raises that error. A real one comes again.
        # Case: `test_the_error_of_another_tls_socket_does_no_harm`.
        _clear_error_queue()
        if not may_repeat:
            raise
    return _call(operation, *arguments, may_repeat=False)


def _clear_error_queue() -> None:
    """Python has no call for this, but `set_ciphers` does it when it fails."""
    with suppress(ssl.SSLError):
        _spare_context().set_ciphers("")


@cache
def _spare_context() -> ssl.SSLContext:
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


#: Those of containerd and of peers have TLS, unless the cluster has no key.
type AnySocket = socket | TlsSocket
