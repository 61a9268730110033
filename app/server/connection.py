"""Serves the HTTP/1.1 requests of one connection, one after another.

gunicorn has such a loop too, but it does not fit a mirror:

- It sends a body chunk by chunk through Python. Our layers are `Body` objects, which write to the socket themselves.
- It has no deadline for a head, so a client could hold a connection by sending one byte now and then.
- It may end a connection by RST. During a body, that fails containerd's pull, whereas after a FIN it resumes.
- It lets a client that always has its next request ready block all other clients.

So `Connection` has its own loop. It parses a request's head, calls the WSGI app, and passes the app's result to a
`ResponseWriter`. `plain_head.py` parses the usual heads of containerd and of peers, and gunicorn's parser all others.

The connections of containerd and of peers begin with a TLS handshake, and then work like plain ones.
"""

import logging
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from email.utils import formatdate
from functools import lru_cache, partial
from socket import MSG_MORE, MSG_PEEK, SO_RCVLOWAT, SOL_SOCKET
from typing import Any, NamedTuple

import gevent
from gevent.socket import socket, wait, wait_read
from gunicorn.config import Config as GunicornConfig
from gunicorn.http import errors, wsgi
from gunicorn.http.parser import RequestParser

from app.access.access import Handshake, PeerHandshake
from app.access.client_tls import server_context
from app.access.tls import context_for
from app.net.tls_socket import AnySocket, ClientTlsSocket, HandshakeFailed, TlsSocket, count_missing_bytes
from app.server.plain_head import SocketAddress, base_environ, parse_plain_head
from app.source import Interrupted
from app.transfer.sockets import close_gracefully, has_left, has_unread_bytes, send_all, tcp_of
from app.wsgi_contract import ADMITTED, CLIENT_LEFT, PEER_KEY, WsgiApp

#: Gets the first record of a TLS handshake, and the `base_environ`. Returns how to respond, or None to decline it.
type AdmitHello = Callable[[bytes, Mapping[str, Any]], Handshake | None]

#: The settings that gunicorn's parser needs in its `Config`.
PARSER_SETTINGS: dict[str, Any] = {
    "http_parser": "python",
    # containerd sends about ten header fields. Each has at most 8 KiB, so this limits the memory for each connection.
    "limit_request_fields": 32,
    # We trust every client as a proxy, but use none of a proxy's headers, so that trust has no effect. It only saves
    # gunicorn from comparing each client with a list of proxies, which would take a third of the time for parsing.
    "forwarded_allow_ips": "*",
    "forwarder_headers": "",
    "secure_scheme_headers": {},
}

#: We give up on a client that accepts no byte for this long. It equals containerd's `image_pull_progress_timeout`.
STALL_TIMEOUT_S = 300.0
#: If the app has not read a request's body, we wait this long for its rest. If that is late, the connection ends.
_UNREAD_BODY_TIMEOUT_S = 0.1

#: The first byte of a TLS handshake (RFC 8446 §5.1).
TLS_HANDSHAKE = b"\x16"
_RECEIVE_BYTES = 8192
_EV_READ = 1  # from libev

#: The status for a head that can't be parsed. The first row that matches the error applies.
_STATUS_FOR_PARSE_ERROR: tuple[tuple[type[Exception], str], ...] = (
    (errors.LimitRequestLine, "414 URI Too Long"),
    (errors.LimitRequestHeaders, "431 Request Header Fields Too Large"),
    (errors.UnsupportedTransferCoding, "501 Not Implemented"),
    (errors.ExpectationFailed, "417 Expectation Failed"),
    (errors.ParseException, "400 Bad Request"),
)

_VALID_STATUS = re.compile(r"[0-9]{3} [\t\x20-\x7e]*", re.ASCII)
#: Any number of lines of the form `Name: value` (RFC 9112 §5).
_VALID_FIELDS = re.compile(r"(?:[!#$%&'*+.^_`|~0-9A-Za-z-]+: [\t\x20-\x7e\x80-\xff]*\r\n)*")
#: A response has no body if its status begins with one of these (RFC 9112 §6.3).
_BODILESS_STATUSES = ("1", "204", "304")
_CLOSE_HEADER = ("Connection", "close")

log = logging.getLogger(__name__)


class _ParsedRequest(NamedTuple):
    environ: dict[str, Any]
    #: Whether the client wants no further request on this connection, as with HTTP/1.0 or `Connection: close`.
    wants_close: bool


@dataclass(eq=False)
class Connection:
    """One accepted connection. `serve` owns its socket, and `Listener` reads its state to decide whom to evict."""

    client_socket: AnySocket
    client_address: SocketAddress
    app: WsgiApp
    #: Contains the `PARSER_SETTINGS`.
    settings: GunicornConfig
    #: Returns whether the server wants the connection to end after the current response.
    must_end: Callable[[], bool]
    #: Gets a reason and the client's address for each invalid request.
    record_refusal: Callable[[str, str], None]
    admit_hello: AdmitHello

    #: How long we wait for the next request. Peers drop an idle connection much earlier, so our close meets no request.
    idle_timeout_s: float = 60.0
    #: How long a handshake or a request's head may take, from its first byte to its last.
    head_timeout_s: float = 10.0
    stall_timeout_s: float = STALL_TIMEOUT_S

    #: Whether we have neither parsed nor refused a request's head yet.
    is_new: bool = field(default=True, init=False)
    #: Whether we are responding to a request.
    is_busy: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        #: When the last response ended, or else when the connection was accepted (monotonic).
        self.last_response_at = time.monotonic()
        self._server_address = tcp_of(self.client_socket).getsockname()
        self._base_environ = base_environ(self.client_address, self._server_address)
        self._latest_environ: Mapping[str, Any] = {}
        self._peer_key: bytes | None = None  # after a handshake

    @property
    def is_anonymous(self) -> bool:
        """Whether the connection is new, or the app has not admitted its latest request."""
        return ADMITTED not in self._latest_environ

    def serve(self) -> None:
        """Serve requests until the connection ends, then close the socket. Raises no errors that a client causes."""
        self.client_socket.settimeout(self.stall_timeout_s)
        tcp = tcp_of(self.client_socket)
        # All requests share one watcher for the socket, because each new watcher costs a system call.
        read_watcher = gevent.get_hub().loop.io(tcp.fileno(), _EV_READ)
        try:
            wait(read_watcher, timeout=self.idle_timeout_s)
            first_bytes = tcp.recv(_RECEIVE_BYTES, MSG_PEEK)
            keeps_alive = not first_bytes.startswith(TLS_HANDSHAKE) or self._shake_hands(tcp, first_bytes)

            parser = RequestParser(self.settings, self.client_socket, self.client_address)
            while keeps_alive:
                keeps_alive = self._serve_next_request(parser, read_watcher)
        except OSError as error:  # also our own timeouts, and an `OSError` of the app
            log.debug("client %s went away: %s", self.client_address[0], error)
        finally:
            read_watcher.close()
            close_gracefully(self.client_socket)

    def _shake_hands(self, tcp: socket, first_bytes: bytes) -> bool:
        """Accept or decline TLS, and return whether a request may follow. `first_bytes` are still in the socket."""
        with gevent.Timeout(self.head_timeout_s, TimeoutError):
            handshake = self.admit_hello(_peek_hello(tcp, first_bytes), self._base_environ)
            if handshake is None:
                decline_tls(tcp)
                return False

            if isinstance(handshake, PeerHandshake):
                context = context_for(handshake.key, is_server=True)
                self.client_socket = TlsSocket(tcp)
            else:
                context = server_context(handshake.keys, handshake.node_name, handshake.hosts)
                self.client_socket = ClientTlsSocket(tcp)

            try:
                self.client_socket.shake_hands(context)
            except HandshakeFailed:  # a client trusts another key, or a stranger has copied a peer's server name
                self.record_refusal("wrong_credential", self.client_address[0])
                return False

        if isinstance(handshake, PeerHandshake):
            self._peer_key = handshake.key
        return True

    def _serve_next_request(self, parser: RequestParser, read_watcher: Any) -> bool:
        """Wait for a request, and respond to it. Return whether another one may follow."""
        first_bytes = self._receive_first_bytes(parser, read_watcher)
        if not first_bytes:  # the client has closed the connection
            return False

        request = self._parse_or_refuse(parser, first_bytes)
        self.is_new = False
        if request is None:
            return False

        self.is_busy = True
        try:
            keeps_alive = self._respond(request)
        finally:
            self.is_busy = False
            self.last_response_at = time.monotonic()

        # The server may have begun to drain during the response, so we ask `must_end` again.
        if not keeps_alive or self.must_end():
            return False

        # The next request begins behind this one's body, so we skip whatever the app has not read of that.
        try:
            return bool(parser.finish_body(deadline=self.last_response_at + _UNREAD_BODY_TIMEOUT_S))
        except errors.ParseException:
            return False

    def _receive_first_bytes(self, parser: RequestParser, read_watcher: Any) -> bytes:
        """Return the beginning of the next request. Raises `TimeoutError` if the connection stays idle."""
        # If the client has sent several requests at once, the parser has the next one already. We need not wait for it,
        # but must let other greenlets run, or this client could block all others.
        buffered: bytes = parser.unreader.take_buffered()
        if buffered or has_unread_bytes(self.client_socket):
            gevent.sleep(0)
            return buffered or self.client_socket.recv(_RECEIVE_BYTES)

        wait(read_watcher, timeout=self.idle_timeout_s)
        return self.client_socket.recv(_RECEIVE_BYTES)

    def _parse_or_refuse(self, parser: RequestParser, first_bytes: bytes) -> _ParsedRequest | None:
        """Return the request that begins with these bytes, or None if the client has left or has got an error."""
        try:
            return self._parse_request(parser, first_bytes)
        except StopIteration, errors.NoMoreData:  # the connection has ended in the middle of the head
            return None
        except gevent.Timeout:
            self._send_error("408 Request Timeout")
            return None
        except errors.ParseException as error:
            log.debug("client %s sent an invalid request: %s", self.client_address[0], error)
            self.record_refusal("malformed", self.client_address[0])
            status = next(status for error_class, status in _STATUS_FOR_PARSE_ERROR if isinstance(error, error_class))
            self._send_error(status)
            return None

    def _parse_request(self, parser: RequestParser, first_bytes: bytes) -> _ParsedRequest:
        environ = parse_plain_head(first_bytes, self._base_environ)
        if environ is not None:
            return _ParsedRequest(environ, wants_close=False)

        # gunicorn's parser starts again with the same bytes, and reads the rest of the head from the socket.
        parser.unreader.unread(first_bytes)
        with gevent.Timeout(self.head_timeout_s):
            request = next(parser)
        _, environ = wsgi.create(request, self.client_socket, self.client_address, self._server_address, self.settings)
        return _ParsedRequest(environ, wants_close=request.should_close())

    def _respond(self, request: _ParsedRequest) -> bool:
        """Send the app's response, or a 500 if the app fails. Return whether another request may follow."""
        environ = request.environ
        ends_connection = self.must_end() or request.wants_close
        writer = ResponseWriter(self.client_socket, environ["REQUEST_METHOD"], ends_connection=ends_connection)
        try:
            self._run_app(environ, writer)
        except Interrupted:
            # The body can't get the rest of its bytes, and has logged why. Only the connection's end tells the client.
            return False
        except OSError:  # normally the client has left; we can't tell that from an `OSError` of the app itself
            raise
        except Exception:
            log.exception("%s %.300s failed", environ["REQUEST_METHOD"], environ["PATH_INFO"])
            if not writer.is_head_sent:
                self._send_error("500 Internal Server Error")
            return False
        return not writer.ends_connection

    def _run_app(self, environ: dict[str, Any], writer: ResponseWriter) -> None:
        self._latest_environ = environ
        environ["wsgi.url_scheme"] = "https" if isinstance(self.client_socket, TlsSocket) else "http"
        if self._peer_key is not None:
            environ[PEER_KEY] = self._peer_key
        environ[CLIENT_LEFT] = partial(has_left, self.client_socket)  # the app calls this while it makes a client wait

        # The app returns either a `Body`, which sends itself, or WSGI's usual iterable of chunks.
        body: Any = self.app(environ, writer.start_response)
        try:
            if hasattr(body, "send_to"):
                writer.send_head()
                body.send_to(self.client_socket)
            else:
                for chunk in body:
                    writer.write(chunk)
                writer.finish()
        finally:
            if hasattr(body, "close"):
                body.close()

    def _send_error(self, status: str) -> None:
        self.client_socket.sendall(_error_response(status))


@dataclass(eq=False)
class ResponseWriter:
    """Writes one response. After `start_response`, call either `write` and `finish`, or only `send_head`."""

    client_socket: AnySocket
    request_method: str
    #: Whether the connection must end after this response. If we know that in time, the head tells the client.
    ends_connection: bool = False
    is_head_sent: bool = field(default=False, init=False)
    #: The status line and the app's header fields.
    _app_head: str = field(default="", init=False)
    #: How much of the `Content-Length` has not been written yet. None if the response has no such field.
    _unwritten_bytes: int | None = field(default=None, init=False)

    def start_response(self, status: str, headers: list[tuple[str, str]]) -> None:
        """Take the status and the headers from the app. Raises `ValueError` if they are not valid HTTP.

        This is the part of WSGI's `start_response` that our apps use: it takes no `exc_info`, and returns no `write`.
        """
        # We write the field `Connection` ourselves, so the app's would appear twice.
        if _CLOSE_HEADER in headers:
            self.ends_connection = True
            headers = [header for header in headers if header != _CLOSE_HEADER]

        # A value may come from an attacker, such as the media type in a manifest. With a line break, it could add
        # fields of its own.
        fields = "".join(f"{name}: {value}\r\n" for name, value in headers)
        has_one_line_per_header = fields.count("\r\n") == len(headers)
        if not (has_one_line_per_header and _VALID_FIELDS.fullmatch(fields) and _VALID_STATUS.fullmatch(status)):
            raise ValueError(f"{status!r} {fields[:300]!r} is not the head of a response")

        # We don't use chunked encoding. So without a length, only the connection's end can mark the body's end.
        self._unwritten_bytes = _content_length_in(headers)
        has_body = self.request_method != "HEAD" and not status.startswith(_BODILESS_STATUSES)
        if has_body and self._unwritten_bytes is None:
            self.ends_connection = True

        self._app_head = f"HTTP/1.1 {status}\r\n{fields}"

    def send_head(self) -> None:
        """Send the head, unless it has been sent."""
        if self.is_head_sent:
            return

        # With MSG_MORE, the kernel holds the head back for up to 0.2 s, and sends it together with the body's first
        # bytes (send(2)). The client then wakes up once instead of twice.
        flags = MSG_MORE if self._differs_from_content_length else 0
        send_all(self.client_socket, self._take_head(), flags)

    def write(self, chunk: bytes) -> None:
        """Send a chunk of the body. The first chunk shares its system call with the head."""
        head = b"" if self.is_head_sent else self._take_head()
        if self.request_method == "HEAD":
            send_all(self.client_socket, head)
        else:
            send_all(self.client_socket, head + chunk)

        if self._unwritten_bytes is not None:
            self._unwritten_bytes -= len(chunk)

    def finish(self) -> None:
        """End the response after the last `write`."""
        self.send_head()

        # If the body had another length than announced, the client can't tell where the next response begins.
        if self._differs_from_content_length:
            self.ends_connection = True

    @property
    def _differs_from_content_length(self) -> bool:
        """Whether fewer or more bytes have been written than `Content-Length` says. False for HEAD."""
        return self.request_method != "HEAD" and bool(self._unwritten_bytes)

    def _take_head(self) -> bytes:
        """Return the complete head, which counts as sent from now on."""
        self.is_head_sent = True
        connection = "close" if self.ends_connection else "keep-alive"
        server_fields = f"Server: rykte\r\nDate: {_http_date(int(time.time()))}\r\nConnection: {connection}\r\n\r\n"
        return (self._app_head + server_fields).encode("latin-1")


def _peek_hello(tcp: socket, first_bytes: bytes) -> bytes:
    """Wait for the rest of the first record, and leave it in the socket. Raises `OSError`.

    A post-quantum hello takes two packets. If we decided by the first one, we could take a peer for a client.
    """
    hello = first_bytes
    while missing_bytes := count_missing_bytes(hello):
        # The bytes that we leave in the socket would keep it readable. So we tell the kernel how many we wait for.
        wanted_bytes = len(hello) + missing_bytes
        tcp.setsockopt(SOL_SOCKET, SO_RCVLOWAT, wanted_bytes)
        wait_read(tcp.fileno())
        tcp.setsockopt(SOL_SOCKET, SO_RCVLOWAT, 1)

        hello = tcp.recv(wanted_bytes, MSG_PEEK)
        if len(hello) < wanted_bytes:
            raise ConnectionAbortedError("the connection has ended within its hello")
    return hello


def decline_tls(client_socket: socket) -> None:
    """Respond to a hello in plain HTTP. Raises no errors that a client causes.

    If hosts.toml has a TLS option for an `http://` mirror, containerd tries TLS first, also at a mirror without a key.
    It goes on in plain HTTP if our response begins with `HTTP/`, but not if we just close the connection (see its
    `httpFallback`).
    """
    with suppress(OSError):
        client_socket.sendall(_error_response("400 Bad Request"))


def _error_response(status: str) -> bytes:
    """Return a complete response that ends the connection. For `400 Bad Request`, its body is `Bad Request`."""
    _code, _, reason_phrase = status.partition(" ")
    body = f"{reason_phrase}\n"
    fields = f"Connection: close\r\nContent-Type: text/plain\r\nContent-Length: {len(body)}"
    return f"HTTP/1.1 {status}\r\n{fields}\r\n\r\n{body}".encode()


def _content_length_in(headers: list[tuple[str, str]]) -> int | None:
    for name, value in headers:
        if name.lower() == "content-length":
            return int(value)
    return None


@lru_cache(maxsize=1)
def _http_date(unix_second: int) -> str:
    return formatdate(unix_second, usegmt=True)
