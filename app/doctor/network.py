"""Requests to other mirrors and to the hosts of hosts.toml files. One timeout covers a request and its response."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from email.message import Message
from email.utils import parsedate_to_datetime
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import TypeVar

import gevent
from gevent import socket  # obeys gevent's timeouts, even in commands where the standard library is not patched

from app.access.access import Access
from app.net.address import Address, host_port
from app.registry.doctor import LARGE_RESPONSE_PARAMETER

_RETRY_DELAY_S = 3.0
_CHUNK_BYTES = 8192
_MAX_CHARACTERS = 128  # of the node name and of the version in a response
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Identity:
    """Who responds at a registry port.

    `node` is the mirror's node name. It is None for another program, and for a mirror that `refused` the credential.
    `ahead_s`: how many seconds this node's clock is ahead of the other one. None if the response has no date.
    """

    node: str | None = None
    version: str | None = None
    ahead_s: float | None = None
    refused: bool = False


class Network:
    """Sends the doctor's requests. All methods but `pause` raise an error if there is no response in time.

    `access` signs the requests.
    """

    def __init__(self, access: Access, timeout_s: float = 1.0) -> None:
        self._access = access
        self._timeout_s = timeout_s

    def identity(self, address: Address, authorization: str | None = None) -> Identity:
        """Request `/v2/`, and return who responds. `authorization` replaces this node's signature; "" sends none."""
        try:
            with self._response(address, "/v2/", authorization) as response:
                return read_identity(response.status, response.headers, time.time())
        except HTTPException as error:
            if isinstance(error, OSError):  # the connection was closed without a response
                raise
            return Identity()  # this is another program

    def download(self, address: Address) -> None:
        """Return when a response of many packets has arrived."""
        with self._response(address, f"/v2/?{LARGE_RESPONSE_PARAMETER}") as response:
            while response.read(_CHUNK_BYTES):
                pass

    def connect(self, address: Address) -> None:
        """Return when a program accepts a TCP connection at this address."""
        socket.create_connection(address, self._timeout_s).close()

    def pause(self) -> None:
        """Wait for some seconds, in which a mirror that has just started opens its ports."""
        time.sleep(_RETRY_DELAY_S)

    @contextmanager
    def _response(self, address: Address, target: str, authorization: str | None = None) -> Iterator[HTTPResponse]:
        host = host_port(*address)
        if authorization is None:
            authorization = self._access.sign("GET", host, target, {})
        headers = {"Host": host, "Connection": "close", **({"Authorization": authorization} if authorization else {})}
        late = TimeoutError("the response did not arrive in time")
        with gevent.Timeout(self._timeout_s, late), closing(HTTPConnection(*address, self._timeout_s)) as http:
            http.sock = socket.create_connection(address, self._timeout_s)
            http.request("GET", target, headers=headers)
            yield http.getresponse()


def read_identity(status: int, headers: Message, now: float) -> Identity:
    """Return what a response says about its sender. `now` is in seconds since the epoch."""
    node, version = (str(headers[name] or "")[:_MAX_CHARACTERS] or None for name in ("Rykte-Node", "Rykte-Version"))
    try:
        ahead_s = now - parsedate_to_datetime(headers["Date"]).timestamp()
    except (ValueError, OverflowError):  # there is no valid date
        ahead_s = None
    return Identity(node, version, ahead_s, refused=status == 401 and headers["Server"] == "rykte")


def attempt(request: Callable[..., T], *args: object) -> T | str:
    """Call a method of `Network`. Return its result, or the text of the error."""
    try:
        return request(*args)
    except OSError as error:
        return error.strerror or str(error)
    except (HTTPException, ValueError) as error:  # ValueError: a credential in hosts.toml is not valid in a header
        return str(error)
