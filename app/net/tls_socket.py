"""The encrypted connections of the registry port. gevent's `SSLSocket` alone would not do for layers:

- All greenlets share OpenSSL's queue of errors, so one connection's failure can fail another (`_call`).
- TLS delivers whole *records* of up to 16 KiB. On a thin link, one takes seconds, and the peer would seem to be silent.
- With one write for each record, a fast link would carry many small packets.
- The `errno` of an `SSLError` is OpenSSL's own code. Its 5 would be taken for the EIO of a damaged disk.

A `TlsSocket` has no `fileno`, so that no sendfile(2) can bypass it by mistake. It sends no `close_notify`: each of our
messages has a length, which shows a truncation.

Two mirrors talk by a `TlsSocket`. Anybody can get the other kind, a `ClientTlsSocket`, which is made for containerd.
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
#: A record begins with its type, a version, and two bytes for the length of its rest.
_HEADER_BYTES = 5
#: Encryption adds up to 256 bytes (RFC 8446 §5.2). OpenSSL refuses a longer record as soon as it has the header.
_MAX_WIRE_BYTES = _HEADER_BYTES + RECORD_BYTES + 256
#: A client gets this much by one system call. Single records cost a third more CPU time, and more only costs memory.
_BATCH_BYTES = 4 * RECORD_BYTES
#: All sockets share this, so nobody may wait while they use it. A read for each record costs a fifth more CPU time.
_FILE_BUFFER = memoryview(bytearray(16 * RECORD_BYTES))


class HandshakeFailed(ConnectionError):
    """The other side has refused our hello, has another certificate, or does not speak TLS."""


class TlsSocket:
    """One side of a connection, for one greenlet at a time. Call `shake_hands` first. Methods may raise `OSError`."""

    #: Exists from the beginning of the handshake. It never waits, since `_call` must not switch greenlets.
    tls: ssl.SSLSocket | ssl.SSLObject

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
        self.tcp.settimeout(0.0)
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
            while content := _read_file(fd, offset + sent, max_bytes - sent, may_raise=not sent):
                for start in range(0, len(content), RECORD_BYTES):
                    record = content[start : start + RECORD_BYTES]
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


class ClientTlsSocket(TlsSocket):
    """The mirror's side of a connection from a client, which has shown no credential in the handshake.

    If OpenSSL reads from a socket itself, it returns only when it has content or the socket is empty. A stranger could
    send *key updates* instead, records without content that take 15 us each, and stop the whole mirror with 2 MB/s. So
    here OpenSSL works in memory, and gets one record at a time. That also lets us send several records at once.

    It has no `read_arrived`.
    """

    def __init__(self, connected: socket) -> None:
        super().__init__(connected)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()

    def shake_hands(self, context: ssl.SSLContext, server_name: str | None = None) -> None:
        assert server_name is None, "this is the server's side"
        self.tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        while self._receive_record():
            try:
                _call(self.tls.do_handshake)
            except ssl.SSLWantReadError:
                self._send_outgoing()
            except ConnectionAbortedError as error:
                with suppress(OSError):
                    self._send_outgoing()  # an alert, which tells the client why
                raise HandshakeFailed(*error.args) from error
            else:
                return
        raise ConnectionResetError(errno.ECONNRESET, "closed the connection")

    def settimeout(self, timeout_s: float | None) -> None:
        super().settimeout(timeout_s)
        self.tcp.settimeout(timeout_s)

    def recv(self, max_bytes: int) -> bytes:
        if not self.has_decrypted_bytes and not self._receive_record():
            return b""
        try:
            received: bytes = _call(self.tls.read, max_bytes)
        except ssl.SSLWantReadError:
            # A real client updates its key only after it has sent millions of records.
            raise ConnectionAbortedError(errno.ECONNABORTED, "TLS: a record without content") from None
        return received

    def send(self, data: bytes | memoryview, flags: int = 0) -> int:
        view = memoryview(data)
        for start in range(0, len(view), _BATCH_BYTES):
            _call(self.tls.write, view[start : start + _BATCH_BYTES])
            self._send_outgoing(flags)
        return len(data)

    sendall = send

    def send_file(self, fd: int, offset: int, max_bytes: int) -> int:
        """Like that of a `TlsSocket`, but waits for the whole batch that fills the socket."""
        sent = 0
        while batch := _read_file(fd, offset + sent, min(max_bytes - sent, _BATCH_BYTES), may_raise=not sent):
            sent += _call(self.tls.write, batch)
            was_full = self._send_outgoing()
            if was_full:
                break
        return sent

    def _receive_record(self) -> bool:
        """Pass the next record to OpenSSL. Return False if the connection ends before that."""
        # This lets other greenlets run even if the record has arrived, or tiny records could keep them waiting.
        wait_read(self.tcp.fileno(), self._timeout_s)

        record = b""
        while missing_bytes := count_missing_bytes(record):
            piece = self.tcp.recv(missing_bytes)
            if not piece:
                return False
            record += piece
        self._incoming.write(record)
        return True

    def _send_outgoing(self, flags: int = 0) -> bool:
        """Send all that OpenSSL has written. Return whether it was more than the socket could take at once."""
        records = memoryview(self._outgoing.read())
        sent = self.tcp.send(records, flags) if records else 0
        if sent == len(records):
            return False
        self.tcp.sendall(records[sent:], flags)
        return True


def count_missing_bytes(received: bytes) -> int:
    """Return how many more bytes the first record needs. While its header is incomplete, only that counts."""
    if len(received) < _HEADER_BYTES:
        return _HEADER_BYTES - len(received)
    wire_bytes = _HEADER_BYTES + int.from_bytes(received[3:_HEADER_BYTES])
    return max(0, min(wire_bytes, _MAX_WIRE_BYTES) - len(received))


def _read_file(fd: int, offset: int, max_bytes: int, *, may_raise: bool) -> memoryview:
    """Return a file's next bytes in `_FILE_BUFFER`. Empty at its end, and after an error that we may not raise.

    After `send_file` has sent bytes, it must leave an error to its next call. Otherwise a caller that goes on in
    another way would repeat these bytes.
    """
    try:
        count = os.preadv(fd, [_FILE_BUFFER[:max_bytes]], offset) if max_bytes else 0
    except OSError:
        if may_raise:
            raise
        count = 0
    return _FILE_BUFFER[:count]


def _call(operation: Callable[..., Any], *arguments: object, may_repeat: bool = True) -> Any:
    """Call a method of `TlsSocket.tls`. The only `SSLError`s that it raises are those that ask to wait."""
    try:
        return operation(*arguments)
    except ssl.SSLWantReadError, ssl.SSLWantWriteError:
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
