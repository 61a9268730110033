"""Serves the requests of one client's connection, one after another, and writes the heads of the responses.

`plain_head` parses simple request heads, and gunicorn's parser all others. gunicorn's own loop is not used: it has no
deadline for a slow head, can't use `Body.send_to`, may end a connection by RST, and lets a busy client block others.
"""

import logging
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from email.utils import formatdate
from functools import lru_cache, partial
from socket import MSG_MORE
from typing import Any

import gevent
from gevent.socket import socket, wait
from gunicorn.config import Config as GunicornConfig
from gunicorn.http import errors, wsgi
from gunicorn.http.parser import RequestParser

from app.server.plain_head import environ_of, read_plain
from app.source import ADMITTED, CLIENT_LEFT, Interrupted, WsgiApp
from app.transfer.sockets import end, has_left, send_all

#: The responses to heads that can't be parsed. The first row that matches the error applies.
_REFUSALS: tuple[tuple[type[Exception], str], ...] = (
    (errors.LimitRequestLine, "414 URI Too Long"),
    (errors.LimitRequestHeaders, "431 Request Header Fields Too Large"),
    (errors.UnsupportedTransferCoding, "501 Not Implemented"),
    (errors.ExpectationFailed, "417 Expectation Failed"),
    (errors.ParseException, "400 Bad Request"),
)
#: gunicorn's settings for its parser.
PARSING: dict[str, Any] = {
    "http_parser": "python",
    # containerd sends about ten header fields. Each has at most 8 KiB, so this limits the memory for each connection.
    "limit_request_fields": 32,
    # No client is a proxy in front of us, and no header of a proxy is used. If gunicorn compared each client with a
    # list of proxies, that would take a third of the time for parsing.
    "forwarded_allow_ips": "*",
    "forwarder_headers": "",
    "secure_scheme_headers": {},
}
_RECEIVE_BYTES = 8192
_READABLE = 1  # libev's EV_READ
#: Wait this long for the rest of a request body that the app did not read. Then close the connection.
_UNREAD_BODY_TIMEOUT_S = 0.1
_STATUS = re.compile(r"[0-9]{3} [\t\x20-\x7e]*", re.ASCII)
#: RFC 9112 §5: nothing in a field can end its line or begin another.
_FIELDS = re.compile(r"(?:[!#$%&'*+.^_`|~0-9A-Za-z-]+: [\t\x20-\x7e\x80-\xff]*\r\n)*")
#: Responses without a body (RFC 9112 §6.3).
_BODILESS = ("1", "204", "304")
#: With this header, the app ends the connection after its response.
_CLOSE = ("Connection", "close")
#: The first bytes of a TLS handshake (RFC 8446 §5.1).
TLS_HANDSHAKE = b"\x16\x03"

log = logging.getLogger(__name__)  # not structlog, see `master.py`


def decline_tls(client: socket) -> None:
    """Respond to a TLS handshake in plain HTTP. Raises no errors that a client causes.

    If hosts.toml has a TLS option for a mirror, as it may for checks, containerd tries TLS first. So this is no invalid
    request. containerd continues in plain HTTP if the response begins with `HTTP/`, but not after a reset or a close
    (its `httpFallback`).
    """
    with suppress(OSError):
        client.sendall(_refusal("400 Bad Request"))


def _refusal(status: str) -> bytes:
    text = f"{status[4:]}\n"
    fields = f"Connection: close\r\nContent-Type: text/plain\r\nContent-Length: {len(text)}"
    return f"HTTP/1.1 {status}\r\n{fields}\r\n\r\n{text}".encode()


@dataclass(eq=False)
class Reply:
    """One response: call `start_response`, then `send_head` or `write`. A body without length ends the connection."""

    client: socket
    method: str  # that of the request
    closes: bool = False  # whether the connection ends after this response; the head tells the client so
    head_sent: bool = field(default=False, init=False)
    _head: str = field(default="", init=False)
    #: Bytes of the body that are announced and not written; None if none were announced.
    _left: int | None = field(default=None, init=False)

    def start_response(self, status: str, headers: list[tuple[str, str]]) -> None:
        """Raises `ValueError` if the status or a header is not valid HTTP."""
        if _CLOSE in headers:
            self.closes, headers = True, [each for each in headers if each != _CLOSE]
        fields = "".join(f"{name}: {value}\r\n" for name, value in headers)
        one_line_each = fields.count("\r\n") == len(headers)
        if not (one_line_each and _FIELDS.fullmatch(fields) and _STATUS.fullmatch(status)):
            raise ValueError(f"{status!r} {fields[:300]!r} is not the head of a response")
        self._left = next((int(value) for name, value in headers if name.lower() == "content-length"), None)
        if self._left is None and not (self.method == "HEAD" or status.startswith(_BODILESS)):
            self.closes = True
        self._head = f"HTTP/1.1 {status}\r\n{fields}"

    def send_head(self) -> None:
        """Send the head, unless it was sent. The kernel sends it together with the first bytes of the body, so that the
        client wakes up only once. If there are none within 0.2 s, it sends the head alone (MSG_MORE, send(2)).
        """
        if not self.head_sent:
            send_all(self.client, self._take_head(), MSG_MORE if self._left and self.method != "HEAD" else 0)

    def write(self, chunk: bytes) -> None:
        """Send a piece of the body, and the head before the first."""
        head = b"" if self.head_sent else self._take_head()
        send_all(self.client, head if self.method == "HEAD" else head + chunk)
        if self._left is not None:
            self._left -= len(chunk)

    def finish(self) -> None:
        """End the response. Closes the connection afterwards if the body did not have the announced length."""
        self.send_head()
        if self._left and self.method != "HEAD":
            self.closes = True

    def _take_head(self) -> bytes:
        self.head_sent = True
        connection = "close" if self.closes else "keep-alive"
        ours = f"Server: rykte\r\nDate: {_date(int(time.time()))}\r\nConnection: {connection}\r\n\r\n"
        return (self._head + ours).encode("latin-1")


@lru_cache(maxsize=1)
def _date(second: int) -> str:
    return formatdate(second, usegmt=True)


@dataclass(eq=False)
class Connection:
    """Serves one client, and owns its socket from `serve` on."""

    client: socket
    address: tuple[Any, ...]
    app: WsgiApp
    settings: GunicornConfig
    last: Callable[[], bool]  # returns whether the connection has to end after this request
    record_refusal: Callable[[str, str], None]  # gets the reason and the client's address of each invalid request
    idle_s: float = 60.0  # wait this long for the next request; other mirrors close their idle connections earlier
    head_s: float = 10.0  # time limit for a request's head, from its first byte to its last
    stall_s: float = 300.0  # limit while the client accepts no byte, like containerd's `image_pull_progress_timeout`
    busy: bool = field(default=False, init=False)  # whether a request is being answered

    def __post_init__(self) -> None:
        #: When the last response ended, or the connection was accepted (monotonic).
        self.idle_since = time.monotonic()
        self._own_address = self.client.getsockname()
        self._environ = environ_of(self.address, self._own_address)
        self._request: Mapping[str, Any] = {}  # the environment of the latest request

    @property
    def is_admitted(self) -> bool:
        """Whether the app has admitted the latest request."""
        return ADMITTED in self._request

    @property
    def is_new(self) -> bool:
        """Whether no request has arrived yet."""
        return not self._request

    def serve(self) -> None:
        """Serve requests until the connection ends, then close the socket. Raises no errors that a client causes."""
        self.client.settimeout(self.stall_s)
        parser = RequestParser(self.settings, self.client, self.address)
        # All requests share this watcher, because each new one costs a system call.
        readable = gevent.get_hub().loop.io(self.client.fileno(), _READABLE)
        try:
            while self._serve_one(parser, readable):
                pass
        except OSError as error:
            log.debug("client %s went away: %s", self.address[0], error)
        finally:
            readable.close()
            end(self.client)

    def _serve_one(self, parser: RequestParser, readable: Any) -> bool:
        """Read one request and respond to it. Return whether another one may follow."""
        if received := parser.unreader.take_buffered():
            gevent.sleep(0)  # let others run: this client has sent several requests at once
        else:
            wait(readable, timeout=self.idle_s)
            received = self.client.recv(_RECEIVE_BYTES)
        if received.startswith(TLS_HANDSHAKE):
            decline_tls(self.client)
            return False
        request = self._read_head(parser, received) if received else None
        if request is None:
            return False
        self.busy = True
        try:
            if not self._answer(*request):
                return False
        finally:
            self.busy = False
            self.idle_since = time.monotonic()
        try:
            # read the rest of this request's body, because the next request begins after it
            return not self.last() and bool(parser.finish_body(deadline=self.idle_since + _UNREAD_BODY_TIMEOUT_S))
        except errors.ParseException:
            return False

    def _read_head(self, parser: RequestParser, received: bytes) -> tuple[dict[str, Any], Reply] | None:
        """Return the environment of the request that begins with these bytes, and the response to it.

        Return None if the request does not arrive, or if it was refused because it can't be parsed.
        """
        try:
            environ = read_plain(received, self._environ)
            if environ is not None:
                return environ, Reply(self.client, environ["REQUEST_METHOD"])
            parser.unreader.unread(received)
            with gevent.Timeout(self.head_s):
                request = next(parser)
            _, environ = wsgi.create(request, self.client, self.address, self._own_address, self.settings)
            return environ, Reply(self.client, request.method, closes=request.should_close())
        except (StopIteration, errors.NoMoreData):
            return None
        except gevent.Timeout:
            self._refuse("408 Request Timeout")
        except errors.ParseException as error:
            log.debug("client %s sent an invalid request: %s", self.address[0], error)
            self.record_refusal("malformed", self.address[0])
            self._refuse(next(status for kind, status in _REFUSALS if isinstance(error, kind)))
        return None

    def _answer(self, environ: dict[str, Any], reply: Reply) -> bool:
        """Send the response. Return whether another request may follow."""
        if self.last():
            reply.closes = True
        try:
            self._run(environ, reply)
        except Interrupted:
            return False  # the body has logged the reason; since it is incomplete, the connection must end
        except OSError:
            raise
        except Exception:  # nothing may escape from the app
            log.exception("%s %.300s failed", environ["REQUEST_METHOD"], environ["PATH_INFO"])
            if not reply.head_sent:
                self._refuse("500 Internal Server Error")
            return False
        return not reply.closes

    def _run(self, environ: dict[str, Any], reply: Reply) -> None:
        self._request = environ
        environ[CLIENT_LEFT] = partial(has_left, self.client)
        body: Any = self.app(environ, reply.start_response)
        try:
            if hasattr(body, "send_to"):
                reply.send_head()
                body.send_to(self.client)
            else:
                for chunk in body:
                    reply.write(chunk)
                reply.finish()
        finally:
            if hasattr(body, "close"):
                body.close()

    def _refuse(self, status: str) -> None:
        self.client.sendall(_refusal(status))
