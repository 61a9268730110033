"""Replaces OpenSSL, so that mirrors can use TLS on the simulated network.

That network is cheap because it passes layers on as views of the same zeros, which ciphertext would rule out. So the
model encrypts nothing, and has records only in the handshake:

1. The client sends a hello with the real server name, from which the real mirror chooses the key or refuses.
2. The server shows its certificate, for which a hash of the key stands.
3. The client shows its own, and may send its request at once. So TLS adds one round trip, as the real one does.

The product's code runs above that, except for `TlsSocket.send_file`. A body arrives byte by byte, so the simulation
can't show what a part of a record or a damaged one does.

The simulated containerd speaks plain HTTP with its token, as a hosts.toml that is written by hand makes it. Its real
handshake stays on the node and takes about a millisecond, so a model would change no decision.

Import this only after `kernel.install` and `network.install`.
"""

import hashlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from socket import MSG_PEEK

from gevent import ssl
from gevent.socket import socket

import app.access.tls
from app.net.tls_socket import TlsSocket

#: A record of the handshake begins with these bytes, and then has two for its length (RFC 8446 §5.1).
_RECORD_START = b"\x16\x03\x01"
_HEADER_BYTES = len(_RECORD_START) + 2
_MAX_RECORD_BYTES = 1024


@dataclass(frozen=True)
class _Context:
    """Replaces `SSLContext`. Its sockets show this certificate, and trust no other."""

    certificate: bytes

    def wrap_socket(
        self,
        plain: socket,
        *,
        server_side: bool = False,
        server_hostname: str | None = None,
        do_handshake_on_connect: bool = True,
    ) -> _SslSocket:
        assert server_side == (server_hostname is None)
        wrapped = _SslSocket(plain, self.certificate, server_hostname)
        if do_handshake_on_connect:
            try:
                wrapped.do_handshake()
            except BaseException:
                wrapped.close()
                raise
        return wrapped


class _SslSocket(socket):
    """Replaces gevent's `SSLSocket`, and takes the descriptor from `plain`. Only a client has a `server_name`."""

    def __init__(self, plain: socket, certificate: bytes, server_name: str | None) -> None:
        timeout_s = plain.gettimeout()
        super().__init__(fileno=plain.detach())
        self.settimeout(timeout_s)

        self._certificate = certificate
        self._handshake = self._shake_as_server() if server_name is None else self._shake_as_client(server_name)

    def do_handshake(self) -> None:
        """Go on with the handshake. On a non-blocking socket, this raises `SSLWantReadError` until it is complete."""
        for _ in self._handshake:
            if self.gettimeout() == 0:
                raise ssl.SSLWantReadError
            self._wait(self._read_event)

    def pending(self) -> int:
        return 0

    def read(self, max_bytes: int, buffer: memoryview | None = None) -> bytes | int:
        """Unlike OpenSSL, this fills a whole `buffer` at once, since a call for each record would be slow."""
        try:
            return self._sock.recv(max_bytes) if buffer is None else self._sock.recv_into(buffer)
        except BlockingIOError:
            raise ssl.SSLWantReadError from None

    def write(self, data: bytes | memoryview) -> int:
        try:
            return self._sock.send(data)
        except BlockingIOError:
            raise ssl.SSLWantWriteError from None

    # -- the handshake, which yields whenever it has to wait for the other side --

    def _shake_as_client(self, server_name: str) -> Iterator[None]:
        self._send_record(server_name.encode())
        yield from self._wait_for_record()
        self._verify(self._take_record())
        self._send_record(self._certificate)

    def _shake_as_server(self) -> Iterator[None]:
        yield from self._wait_for_record()
        self._take_record()  # the hello
        self._send_record(self._certificate)
        yield from self._wait_for_record()
        self._verify(self._take_record())

    def _send_record(self, content: bytes) -> None:
        self._sock.send(_RECORD_START + len(content).to_bytes(2) + content)

    def _wait_for_record(self) -> Iterator[None]:
        while True:
            try:
                arrived = self._sock.recv(_MAX_RECORD_BYTES, MSG_PEEK)
            except BlockingIOError:
                yield
                continue
            except ConnectionError as error:
                raise ssl.SSLSyscallError from error

            if not arrived:
                raise ssl.SSLEOFError
            if not arrived.startswith(_RECORD_START[: len(arrived)]):  # a mirror declines a hello in plain HTTP
                raise _ssl_error("WRONG_VERSION_NUMBER")
            if len(arrived) >= _HEADER_BYTES + _length_in(arrived):
                return
            yield

    def _take_record(self) -> bytes:
        return self._sock.recv(_length_in(self._sock.recv(_HEADER_BYTES)))

    def _verify(self, certificate: bytes) -> None:
        if certificate != self._certificate:
            raise _ssl_error("CERTIFICATE_VERIFY_FAILED")


def _length_in(record: bytes) -> int:
    return int.from_bytes(record[len(_RECORD_START) : _HEADER_BYTES])


def _ssl_error(reason: str) -> ssl.SSLError:
    error = ssl.SSLError(ssl.SSL_ERROR_SSL, reason)
    error.reason = reason
    return error


def _context_for(key: bytes, *, is_server: bool) -> _Context:
    return _Context(certificate=hashlib.sha256(key).digest())


def _send_file(connection: TlsSocket, fd: int, offset: int, max_bytes: int) -> int:
    """Replaces `TlsSocket.send_file`, which would read all zeros of a layer from its file."""
    return os.sendfile(connection.tcp.fileno(), fd, offset, max_bytes)


def install() -> None:
    """Give the product the model. Call this before any module has imported `context_for`."""
    app.access.tls.context_for = _context_for
    TlsSocket.send_file = _send_file
