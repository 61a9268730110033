"""Sends the doctor's requests to other mirrors, and to the hosts in hosts.toml files.

We don't know what listens at such an address: a mirror, another registry, or a program that speaks no HTTP. So each
request has its own connection, and one timeout covers both the request and its response.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from email.message import Message
from email.utils import parsedate_to_datetime
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import TypeVar

import gevent
from gevent import socket, ssl  # obeys gevent's timeouts, even in commands where the standard library is not patched

from app.access.access import Access, server_name
from app.access.client_tls import client_context
from app.access.tls import context_for
from app.net.address import Address, host_port
from app.net.tls_socket import HandshakeFailed
from app.registry.doctor import LARGE_RESPONSE_PARAMETER

_RETRY_DELAY_S = 3.0
_CHUNK_BYTES = 8192
#: The node name and the version in a response are cut to this length, since any program may have sent them.
_MAX_HEADER_CHARACTERS = 128

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Identity:
    """What a response says about the program that has sent it."""

    #: The mirror's node name. None for another program, and for a mirror that has refused the credential.
    node: str | None = None
    #: The mirror's version of Rykte.
    version: str | None = None
    #: How far this node's clock is ahead of the sender's. None if the response has no valid date.
    our_clock_ahead_s: float | None = None
    #: Whether the sender is a mirror that does not accept the request's credential.
    has_refused: bool = False
    #: Whether the sender is a mirror that the request's certificates don't vouch for. It has got no credential.
    is_unverified: bool = False

    @property
    def is_mirror(self) -> bool:
        return self.node is not None or self.has_refused or self.is_unverified


@dataclass(frozen=True, slots=True)
class FailedRequest:
    """A request that got no complete response, with the reason as a text for a finding."""

    reason: str


class Network:
    """Sends the doctor's requests. A failure raises an error, which `try_request` turns into a `FailedRequest`."""

    def __init__(self, access: Access, timeout_s: float = 1.0) -> None:
        self._access = access
        self._timeout_s = timeout_s

    def identify(self, address: Address, authorization: str | None = None, trusted: str = "") -> Identity:
        """Request `/v2/`, and return who responds.

        We ask as a peer, by TLS, unless `authorization` gives a value for that header. With an empty value, the request
        has no credential at all. With `trusted` certificates, we ask by TLS as containerd does.
        """
        try:
            with self._get_response(address, "/v2/", authorization, trusted) as response:
                return read_identity(response.status, response.headers, now=time.time())
        except HandshakeFailed:
            # That is a mirror without our key, or another program. A plain request tells which.
            identity = self.identify(address, authorization="")
            if trusted:
                return replace(identity, has_refused=False, is_unverified=identity.is_mirror)
            return replace(identity, has_refused=identity.is_mirror)
        except HTTPException as error:
            # If the connection was closed without a response, the error is an `OSError` too, and we have learned
            # nothing. Otherwise, something has responded with invalid HTTP, so it is no mirror.
            if isinstance(error, OSError):
                raise
            return Identity()

    def download(self, address: Address) -> None:
        """Download a response that fills many packets. With a wrong MTU, this fails although `identify` works."""
        with self._get_response(address, f"/v2/?{LARGE_RESPONSE_PARAMETER}") as response:
            while response.read(_CHUNK_BYTES):
                pass

    def connect(self, address: Address) -> None:
        """Open a TCP connection, and close it without sending anything."""
        socket.create_connection(address, self._timeout_s).close()

    def wait_before_retry(self) -> None:
        """Give a mirror that has just started some time to become reachable."""
        time.sleep(_RETRY_DELAY_S)

    @contextmanager
    def _get_response(
        self, address: Address, target: str, authorization: str | None = None, trusted: str = ""
    ) -> Iterator[HTTPResponse]:
        """Send a GET and yield its response. The timeout keeps running while the caller reads the body."""
        host = host_port(*address)
        headers = {"Host": host, "Connection": "close"}
        if authorization:
            headers["Authorization"] = authorization

        # A socket's timeout applies to each read, so it would not end a response that arrives byte by byte.
        timeout = gevent.Timeout(self._timeout_s, TimeoutError("the response did not arrive in time"))
        with timeout, closing(HTTPConnection(*address, self._timeout_s)) as connection:
            connection.sock = socket.create_connection(address, self._timeout_s)
            if authorization is None and (key := self._access.first_key):
                peer_context = context_for(key, is_server=False)
                connection.sock = _shake_hands(connection.sock, peer_context, server_name(key, host))
            elif trusted:
                connection.sock = _shake_hands(connection.sock, client_context(trusted), None)
            connection.request("GET", target, headers=headers)
            yield connection.getresponse()


def _shake_hands(connected: socket.socket, context: ssl.SSLContext, name: str | None) -> ssl.SSLSocket:
    """Raises `HandshakeFailed`, but not if the connection has merely ended, as when a mirror stops."""
    try:
        return context.wrap_socket(connected, server_hostname=name)
    except ssl.SSLEOFError:
        raise
    except ssl.SSLError as error:
        raise HandshakeFailed(f"the TLS handshake has failed ({error.reason})") from error


def try_request[T](request: Callable[..., T], *args: object) -> T | FailedRequest:
    """Call a method of `Network`, and return its result or why it has failed."""
    try:
        return request(*args)
    except OSError as error:
        return FailedRequest(error.strerror or str(error))
    except (HTTPException, ValueError) as error:  # ValueError: a credential in hosts.toml is not valid in a header
        return FailedRequest(str(error))


def read_identity(status: int, headers: Message, now: float) -> Identity:
    """Return what a response says about its sender. `now` is in seconds since the epoch."""
    try:
        our_clock_ahead_s = now - parsedate_to_datetime(headers["Date"]).timestamp()
    except ValueError, OverflowError:  # the date is missing or invalid
        our_clock_ahead_s = None

    return Identity(
        node=_shortened_header(headers, "Rykte-Node"),
        version=_shortened_header(headers, "Rykte-Version"),
        our_clock_ahead_s=our_clock_ahead_s,
        # Other registries respond with 401 too, to ask for a login.
        has_refused=status == 401 and headers["Server"] == "rykte",
    )


def _shortened_header(headers: Message, name: str) -> str | None:
    """Return the start of a header's value, or None if the header is missing or empty."""
    value = str(headers.get(name, ""))
    return value[:_MAX_HEADER_CHARACTERS] or None
