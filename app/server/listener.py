"""One listening port: accepts connections, limits their number, and closes them at the end.

No client has to wait for a free connection: containerd has no timeout for the head of a response, so a connection that
nobody accepts could delay a pull for minutes. If the port has its maximum of connections, a new connection replaces
one that is serving no admitted request. If there is none, the client gets a 503.

No client can keep the others out by many connections. Without a credential it gets only a few. At the maximum, a client
with very many busy connections loses some of them to others.
"""

import json
import logging
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from ipaddress import IPv6Address, ip_address
from socket import MSG_PEEK
from typing import Any

import gevent
from gevent.pool import Group
from gevent.socket import socket, wait_read
from gunicorn.config import Config as GunicornConfig

from app.net.address import client_address
from app.server.connection import TLS_HANDSHAKE, Connection, decline_tls
from app.server.plain_head import environ_of
from app.source import LOGIN_PATH, ResponseBody, WsgiApp
from app.transfer.sockets import bind, end, shut_down

#: If a client has too many connections, each new one has to send a request that is admitted within this time. So an
#: attacker can't keep containerd out, even if both have the same address. That happens if they use the
#: mirror's hostPort: the portmap plugin gives one address to containerd and to all pods of the node.
_ADMISSION_TIMEOUT_S = 0.5
_ADMISSION_BYTES = 8192
#: At most this many connections beyond the limit get a 503 at the same time. Further ones are closed at once.
_TURNED_AWAY_AT_ONCE = 64
_TURNED_AWAY_TIMEOUTS = {"idle_s": 1.0, "head_s": 1.0, "stall_s": 1.0}
_BACKLOG = 1024
#: Pause after a connection could not be accepted. If no descriptor is free, an immediate retry only wastes CPU time.
_ACCEPT_RETRY_INTERVAL_S = 0.1
_TURNED_AWAY_BODY = json.dumps(
    {"errors": [{"code": "TOOMANYREQUESTS", "message": "too many connections", "detail": "ask the next host"}]}
).encode()

log = logging.getLogger(__name__)  # not structlog, see `master.py`


@dataclass(eq=False)
class Listener:
    """Binds a port, accepts connections, and owns these connections and their greenlets.

    Clients are refused until `open` is called. Raises `OSError` if the port can't be used.

    A port at one address of the machine is also bound at 127.0.0.1, where containerd, the commands and
    `kubectl port-forward` connect. Both addresses share the limits.
    """

    address: tuple[Any, ...]
    app: WsgiApp
    settings: GunicornConfig
    _: KW_ONLY
    max_connections: int
    #: Maximum number of connections of one client on which the app has admitted no request.
    max_anonymous: int = 64
    #: Returns whether a connection above `max_anonymous` may stay. Gets its first bytes and the result of `environ_of`.
    admits: Callable[[bytes, Mapping[str, Any]], bool]
    #: Called with the reason and the client for each invalid request, and for each connection beyond the limits.
    record_refusal: Callable[[str, str], None]
    #: Whether to close each connection after the first response.
    one_request: bool = False

    def __post_init__(self) -> None:
        self._connections: dict[Connection, str] = {}  # each with its client, see `_client_of`
        self._turned_away: dict[Connection, str] = {}
        self._draining = False
        self._greenlets = Group()
        self._sockets = _bind_with_loopback(self.address)
        self.address = self._sockets[0].getsockname()
        self._acceptors = Group()

    def open(self) -> None:
        """Accept connections. Raises `OSError`."""
        for each in self._sockets:
            each.listen(_BACKLOG)
            self._acceptors.spawn(self._accept, each)

    @property
    def busy(self) -> int:
        """The number of connections with a running request."""
        return sum(connection.busy for connection in self._connections)

    def drain(self, timeout_s: float) -> None:
        """Refuse new connections, close idle ones, and wait for the busy ones, up to this time."""
        self._close(busy_too=False)
        self._greenlets.join(timeout=timeout_s)

    def cut(self, timeout_s: float = 0.5) -> None:
        """Close all connections now, including those with a running response. Idempotent."""
        if self._connections:
            log.info("closing %d connections, %d of them busy", len(self._connections), self.busy)
        self._close(busy_too=True)
        self._greenlets.join(timeout=timeout_s)
        self._greenlets.kill(block=False)

    def _close(self, *, busy_too: bool) -> None:
        self._draining = True
        self._acceptors.kill()
        for each in self._sockets:
            each.close()
        for connection in [*self._connections, *self._turned_away]:
            if busy_too or not connection.busy:
                shut_down(connection.client)

    def _accept(self, listening: socket) -> None:
        """Accept connections. gevent's own server would log a traceback for each failed attempt."""
        failing = False
        while True:
            # wait first: if no descriptor is free, `accept` fails even if no client is waiting
            wait_read(listening.fileno())
            try:
                client, address = listening.accept()
            except OSError as error:
                if not failing:
                    log.warning("connections not accepted: %s; ending idle ones", error)
                failing = True
                self._close_one(self._replaceable())
                gevent.sleep(_ACCEPT_RETRY_INTERVAL_S)
                continue
            failing = False
            self._greenlets.spawn(self._handle, client, address)
            gevent.sleep(0)  # let other greenlets run

    def _replace_anonymous(self, head: bytes, client: socket, address: tuple[Any, ...]) -> bool:
        """Close an anonymous connection of the client if the app admits its new request. Return whether it does."""
        if not head or not self.admits(head, environ_of(address, client.getsockname())):
            return False
        # The request may need no credential, so it takes the place of another such connection of its client.
        # Otherwise the client could open any number of them.
        self._close_one([each for each in self._anonymous(_client_of(address[0])) if not each.is_new])
        return True

    def _has_many_anonymous(self, origin: str) -> bool:
        """Return whether this client has as many connections without a credential as it may have."""
        if len(self._connections) < self.max_anonymous:  # count only if necessary: 1,000 connections take 70 us
            return False
        return len(self._anonymous(origin)) >= self.max_anonymous

    def _anonymous(self, origin: str) -> list[Connection]:
        return [each for each, of in self._connections.items() if of == origin and not each.is_admitted]

    def _handle(self, client: socket, address: tuple[Any, ...]) -> None:
        origin = _client_of(address[0])
        may_stay = not self._has_many_anonymous(origin)
        if not may_stay:
            head = _first_bytes(client)
            if head.startswith(TLS_HANDSHAKE):  # a check begins like this, and can't prove anything yet
                decline_tls(client)
                end(client)
                return
            may_stay = self._replace_anonymous(head, client, address)
        has_room = may_stay and (len(self._connections) < self.max_connections or self._make_room(origin))
        if not has_room:
            self.record_refusal("connections", address[0])
            if not may_stay or len(self._turned_away) >= _TURNED_AWAY_AT_ONCE:
                client.close()
                return
        connection = Connection(
            client,
            address,
            self.app if has_room else _turn_away,
            settings=self.settings,
            last=lambda: not has_room or self._draining or self.one_request,
            record_refusal=self.record_refusal,
            **({} if has_room else _TURNED_AWAY_TIMEOUTS),
        )
        connections = self._connections if has_room else self._turned_away
        connections[connection] = origin
        try:
            if self._draining:
                shut_down(client)
            connection.serve()
        finally:
            connections.pop(connection, None)

    def _make_room(self, origin: str) -> bool:
        """Close a connection of any client, to make room for one of `origin`. Return False if none may be closed.

        A client with very many connections replaces no new one of others, or a flood could close each before its
        request has arrived.
        """
        numbers, replaceable = Counter(self._connections.values()), self._replaceable()
        if numbers[origin] > self.max_anonymous:
            replaceable = [each for each in replaceable if not each.is_new or self._connections[each] == origin]
        if self._close_one(replaceable):
            return True
        largest = max(numbers, key=numbers.__getitem__)
        if numbers[largest] <= max(self.max_anonymous, numbers[origin] + 1):
            return False
        return self._close_one([each for each, client in self._connections.items() if client == largest])

    def _replaceable(self) -> list[Connection]:
        """Return the connections that may be closed for a new one: all except those with a running, admitted request.

        A client whose request was not admitted could keep its connection busy for minutes by not reading the response.
        """
        return [each for each in self._connections if not (each.busy and each.is_admitted)]

    def _close_one(self, connections: Sequence[Connection]) -> bool:
        """Close the connection with the earliest `idle_since`. Return False if there is none."""
        if not connections:
            return False
        closed = min(connections, key=lambda each: each.idle_since)
        del self._connections[closed]
        shut_down(closed.client)
        return True


def _bind_with_loopback(address: tuple[Any, ...]) -> list[socket]:
    """Bind the address, and the same port at 127.0.0.1 unless the address is local or means all interfaces."""
    first = bind(address)
    host, port = first.getsockname()[:2]
    if ip_address(host).is_loopback or ip_address(host).is_unspecified:
        return [first]
    try:
        return [first, bind(("127.0.0.1", port))]
    except OSError:
        first.close()
        raise


def _first_bytes(client: socket) -> bytes:
    """Wait for the first bytes of a connection, and return them; none if they come too late. Leaves them unread."""
    try:
        wait_read(client.fileno(), timeout=_ADMISSION_TIMEOUT_S)
        return bytes(client.recv(_ADMISSION_BYTES, MSG_PEEK))
    except OSError:
        return b""


def _client_of(host: str) -> str:
    """Return the key that identifies a client: its IPv4 address, or the /64 network of its IPv6 address.

    An IPv6 client can usually choose any address of its network.
    """
    address = client_address(host)
    return str(address) if address.version == 4 else f"{IPv6Address(int(address) >> 64 << 64)}/64"


def _turn_away(environ: dict[str, Any], start_response: Any) -> ResponseBody:
    """Respond with 503, which sends containerd to the next host at once, and tells a mirror to try again later."""
    # A login gets no status at all. After one, containerd would put the login's URL into the pod's error, with a
    # password that is still valid.
    if environ["PATH_INFO"].startswith(LOGIN_PATH):
        raise ConnectionAbortedError("no room for a login")

    headers = [("Content-Type", "application/json"), ("Content-Length", str(len(_TURNED_AWAY_BODY)))]
    start_response("503 Service Unavailable", headers)
    return [_TURNED_AWAY_BODY]
