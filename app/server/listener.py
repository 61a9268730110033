"""Accepts the connections of one port of the image mirror, and decides which of them may stay.

An ordinary server stops accepting when it is full, and new clients then wait in the kernel's backlog. We can't do that:
containerd may wait for a response for minutes, so anybody who fills the port could stall this machine's pulls. We
therefore accept every connection at once, and then serve it or refuse it. To make room, we *evict* (close) another.

- A connection is *busy* while we respond to a request, and *idle* at all other times.
- It is *new* until its first request has been parsed or refused. So a new connection is idle too.
- It is *anonymous* unless the app has admitted its latest request, which normally takes a credential.

The connection that we have just accepted is the *arrival*. These rules apply to it, in this order:

1. If its client has `max_anonymous_per_client` anonymous connections, the arrival's first bytes must satisfy
   `would_admit` or `admit_hello`, or we close it. We can't simply refuse the address, because an attacker may share it
   with containerd: behind a Kubernetes hostPort, the CNI plugin portmap gives containerd and all local pods one
   address.
2. A request that passes this check evicts one of its client's anonymous connections, unless all of them are new. A TLS
   hello shows no credential. It evicts the oldest of them, even a new one, if there are `MAX_ANONYMOUS_WITH_TLS`.
3. If the port is full, we evict a connection that is idle or anonymous. But if the arrival's client is *heavy*, which
   means that it has many connections of any kind, we spare the new connections of other clients.
4. If there is no such connection, we break off a response to the client that has the most connections. That client must
   be heavy, and have at least two more than the arrival's client.
5. If that is not possible either, the arrival is *turned away*, normally with a 503, so containerd asks elsewhere.

If a rule allows several connections, we evict the *stalest*: it has gone longest without finishing a response.

For example, a port has room for 1,000 connections, and client A keeps them all busy with admitted requests. A's next
connection is turned away (rule 5). Each further connection of client B evicts one of A's, until both have 500 (rule 4).

**A flood of hellos.** A handshake takes less than 1 ms. We accept only one connection each time that the hub polls its
sockets, so running responses go on between two handshakes. We don't limit their rate, because an attacker's hello looks
like containerd's: a limit would only make it cheaper to lock containerd out.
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
from app.server.connection import TLS_HANDSHAKE, AdmitHello, Connection, decline_tls
from app.server.plain_head import SocketAddress, base_environ
from app.transfer.sockets import bind, close_gracefully, shut_down
from app.wsgi_contract import LOGIN_PATH, ResponseBody, WsgiApp

#: What the limits count as one client: an IPv4 address, or an IPv6 network. See `_client_id_of`.
type _ClientId = str

#: A client at its limit of anonymous connections has this long to send the request that lets a further one stay.
_ADMISSION_TIMEOUT_S = 0.5
#: We look at this much of that request.
_MAX_PEEKED_BYTES = 8192
#: containerd can show its token only after the handshake, and must do so before this many further hellos have come from
#: its address, which takes some tenths of a second. Each costs 80 KB. The other half of the port is left to the peers.
MAX_ANONYMOUS_WITH_TLS = 500

#: Sending a 503 takes a connection too, so only this many may wait for theirs. Further ones are closed without it.
_MAX_TURNED_AWAY = 64
#: Replaces each timeout of a connection that is turned away, so that a slow client soon frees its place.
_TURNED_AWAY_TIMEOUT_S = 1.0
_TURNED_AWAY_BODY = json.dumps(
    {"errors": [{"code": "TOOMANYREQUESTS", "message": "too many connections", "detail": "ask the next host"}]}
).encode()

#: The kernel keeps this many connections until we accept them.
_BACKLOG = 1024
#: The pause after `accept` has failed. If no file descriptor is free, an immediate retry would only waste CPU time.
_ACCEPT_RETRY_INTERVAL_S = 0.1

log = logging.getLogger(__name__)


@dataclass(eq=False)
class Listener:
    """One port, with its connections and their greenlets.

    The constructor binds the port, or raises `OSError`. The kernel refuses clients until `open` is called.
    """

    address: SocketAddress
    app: WsgiApp
    parser_settings: GunicornConfig
    _: KW_ONLY
    max_connections: int
    max_anonymous_per_client: int = 64
    #: Returns whether a connection's first bytes show a request that `app` would admit. It also gets the
    #: `base_environ`. It sees only what has arrived so far, and may reject an unusual request that `app` would take.
    would_admit: Callable[[bytes, Mapping[str, Any]], bool]
    #: Gets a metric's label and the client's address for each invalid request, and for each refused connection.
    record_refusal: Callable[[str, str], None]
    #: By default, the port has no TLS.
    admit_hello: AdmitHello = lambda _hello, _base_environ: None
    #: Whether each connection ends after its first response.
    serves_one_request: bool = False

    def __post_init__(self) -> None:
        self._listening_sockets = _bind_with_loopback(self.address)
        self.address = self._listening_sockets[0].getsockname()

        #: The connections that `app` serves, the oldest first. Only these count towards the limits.
        self._served: dict[Connection, _ClientId] = {}
        self._turned_away: dict[Connection, _ClientId] = {}
        self._is_closing = False

        self._accept_loops = Group()
        self._connection_greenlets = Group()

    @property
    def running_requests(self) -> int:
        return sum(connection.is_busy for connection in self._served)

    # -- opening and closing the port --

    def open(self) -> None:
        """Begin to accept connections. Raises `OSError`."""
        for listening_socket in self._listening_sockets:
            listening_socket.listen(_BACKLOG)
            self._accept_loops.spawn(self._accept_forever, listening_socket)

    def drain(self, timeout_s: float) -> None:
        """Refuse new connections, close the idle ones, and wait up to `timeout_s` for the running responses."""
        self._stop_accepting()
        for connection in [*self._served, *self._turned_away]:
            if not connection.is_busy:
                shut_down(connection.client_socket)
        self._connection_greenlets.join(timeout=timeout_s)

    def close(self, timeout_s: float = 0.5) -> None:
        """Close all connections, even during a response. Their greenlets get `timeout_s` to clean up. Idempotent."""
        if self._served:
            log.info("closing %d connections, %d of them busy", len(self._served), self.running_requests)

        self._stop_accepting()
        for connection in [*self._served, *self._turned_away]:
            shut_down(connection.client_socket)
        self._connection_greenlets.join(timeout=timeout_s)
        self._connection_greenlets.kill(block=False)

    def _stop_accepting(self) -> None:
        self._is_closing = True
        self._accept_loops.kill()
        for listening_socket in self._listening_sockets:
            listening_socket.close()

    # -- accepting connections --

    def _accept_forever(self, listening_socket: socket) -> None:
        """Give each connection a greenlet. gevent's own server would log a traceback for each failed `accept`."""
        has_warned = False
        while True:
            # We wait for a client first. Without a free file descriptor, `accept` fails even if nobody is waiting, and
            # we would evict connections for nothing.
            wait_read(listening_socket.fileno())
            try:
                client_socket, address = listening_socket.accept()
            except OSError as error:
                if not has_warned:
                    log.warning("connections not accepted: %s; ending idle ones", error)
                has_warned = True
                self._evict_stalest(self._idle_or_anonymous_connections())  # that frees a file descriptor
                gevent.sleep(_ACCEPT_RETRY_INTERVAL_S)
                continue

            has_warned = False
            self._connection_greenlets.spawn(self._handle_connection, client_socket, address)
            gevent.sleep(0)  # lets other greenlets run, even during a flood of connections

    def _handle_connection(self, client_socket: socket, address: SocketAddress) -> None:
        """Apply the rules at the top of this file to an arrival."""
        client_id = _client_id_of(address[0])
        if self._is_at_anonymous_limit(client_id):
            self._screen_first_request(client_socket, address, client_id)
        else:
            self._serve_or_turn_away(client_socket, address, client_id)

    def _screen_first_request(self, client_socket: socket, address: SocketAddress, client_id: _ClientId) -> None:
        """Apply rules 1 and 2 to an arrival whose client is at its limit of anonymous connections."""
        first_bytes = _peek_first_bytes(client_socket)
        base = base_environ(address, client_socket.getsockname())

        # containerd may try TLS at a port that has none. It needs our response to go on.
        is_hello = first_bytes.startswith(TLS_HANDSHAKE)
        if is_hello and self.admit_hello(first_bytes, base) is None:
            decline_tls(client_socket)
            close_gracefully(client_socket)
            return

        if not is_hello and not (first_bytes and self.would_admit(first_bytes, base)):
            self.record_refusal("connections", address[0])
            client_socket.close()
            return

        anonymous = self._anonymous_connections_of(client_id)
        if not is_hello:
            # The arrival may stay anonymous, since the kubelet's probes pass without a credential. So that such
            # connections don't pile up, each arrival replaces one. A client that has only new ones exceeds its limit.
            self._evict_stalest([connection for connection in anonymous if not connection.is_new])
        elif len(anonymous) >= MAX_ANONYMOUS_WITH_TLS:
            # We don't take the stalest, since an attacker could make that containerd's by sending requests on the rest.
            self._evict(anonymous[0])
        self._serve_or_turn_away(client_socket, address, client_id)

    def _serve_or_turn_away(self, client_socket: socket, address: SocketAddress, client_id: _ClientId) -> None:
        """Apply rules 3 to 5: serve the arrival if the port has room for it, or if we can make some."""
        if len(self._served) >= self.max_connections:
            evictable = self._connections_evictable_for(client_id)
            if not evictable:
                self.record_refusal("connections", address[0])
                self._turn_away(client_socket, address, client_id)
                return
            self._evict_stalest(evictable)

        connection = Connection(
            client_socket,
            address,
            self.app,
            self.parser_settings,
            self._must_end_connections,
            self.record_refusal,
            self.admit_hello,
        )
        self._serve_connection(connection, client_id, listed_in=self._served)

    def _turn_away(self, client_socket: socket, address: SocketAddress, client_id: _ClientId) -> None:
        """Respond to the connection's first request with a 503, unless too many others are waiting for theirs."""
        if len(self._turned_away) >= _MAX_TURNED_AWAY:
            client_socket.close()
            return

        connection = Connection(
            client_socket,
            address,
            _respond_with_503,
            self.parser_settings,
            must_end=lambda: True,
            record_refusal=self.record_refusal,
            admit_hello=self.admit_hello,
            idle_timeout_s=_TURNED_AWAY_TIMEOUT_S,
            head_timeout_s=_TURNED_AWAY_TIMEOUT_S,
            stall_timeout_s=_TURNED_AWAY_TIMEOUT_S,
        )
        self._serve_connection(connection, client_id, listed_in=self._turned_away)

    def _serve_connection(
        self, connection: Connection, client_id: _ClientId, listed_in: dict[Connection, _ClientId]
    ) -> None:
        listed_in[connection] = client_id
        try:
            # If `drain` or `close` has run since we accepted this connection, it has not found it in the tables.
            if self._is_closing:
                shut_down(connection.client_socket)
            connection.serve()
        finally:
            listed_in.pop(connection, None)  # an evicted connection is gone already

    def _must_end_connections(self) -> bool:
        """Return whether a connection has to end after its current response."""
        return self._is_closing or self.serves_one_request

    # -- limits and eviction --

    def _is_at_anonymous_limit(self, client_id: _ClientId) -> bool:
        # Counting takes 70 us with 1,000 connections, so we skip it if no client can have reached the limit.
        if len(self._served) < self.max_anonymous_per_client:
            return False
        return len(self._anonymous_connections_of(client_id)) >= self.max_anonymous_per_client

    def _connections_evictable_for(self, client_id: _ClientId) -> list[Connection]:
        """Return the connections that a full port may evict to make room for an arrival from this client."""
        connection_counts = Counter(self._served.values())
        own_count = connection_counts[client_id]

        # Rule 3. A new connection is idle, but its request is on the way. If a heavy client could evict those of other
        # clients, its flood would close each one before it is served.
        evictable = self._idle_or_anonymous_connections()
        if self._is_heavy(own_count):
            evictable = [each for each in evictable if not each.is_new or self._served[each] == client_id]
        if evictable:
            return evictable

        # Rule 4. It breaks off a running response, so it must make the shares more even. If A has 500 connections and
        # B has 499, an eviction would only swap their places.
        [(heaviest_client, heaviest_count)] = connection_counts.most_common(1)
        if self._is_heavy(heaviest_count) and heaviest_count >= own_count + 2:
            return [connection for connection, owner in self._served.items() if owner == heaviest_client]
        return []

    def _is_heavy(self, connection_count: int) -> bool:
        """Return whether a client has more connections in all than rule 1 allows it anonymous ones."""
        return connection_count > self.max_anonymous_per_client

    def _anonymous_connections_of(self, client_id: _ClientId) -> list[Connection]:
        return [each for each, owner in self._served.items() if owner == client_id and each.is_anonymous]

    def _idle_or_anonymous_connections(self) -> list[Connection]:
        # Being busy does not protect an anonymous connection, since its client could keep it busy for minutes by not
        # reading the response.
        return [connection for connection in self._served if not connection.is_busy or connection.is_anonymous]

    def _evict_stalest(self, connections: Sequence[Connection]) -> None:
        """Close the one of these connections that has gone longest without finishing a response, if there is any."""
        if connections:
            self._evict(min(connections, key=lambda connection: connection.last_response_at))

    def _evict(self, connection: Connection) -> None:
        del self._served[connection]
        shut_down(connection.client_socket)  # its own greenlet notices that, and closes the socket


def _bind_with_loopback(address: SocketAddress) -> list[socket]:
    """Bind the address. If it names one interface of the machine, also bind the same port at 127.0.0.1.

    That is where containerd, the `rykte` command line and `kubectl port-forward` connect.
    """
    main_socket = bind(address)
    host, port = main_socket.getsockname()[:2]
    bound_ip = ip_address(host)
    if bound_ip.is_loopback or bound_ip.is_unspecified:
        return [main_socket]

    try:
        return [main_socket, bind(("127.0.0.1", port))]
    except OSError:
        main_socket.close()
        raise


def _peek_first_bytes(client_socket: socket) -> bytes:
    """Return the first bytes of a connection, and leave them in the socket. Empty if none arrive in time."""
    try:
        wait_read(client_socket.fileno(), timeout=_ADMISSION_TIMEOUT_S)
        return bytes(client_socket.recv(_MAX_PEEKED_BYTES, MSG_PEEK))
    except OSError:
        return b""


def _client_id_of(host: str) -> _ClientId:
    address = client_address(host)
    if address.version == 4:
        return str(address)

    # An IPv6 client can usually choose any address of its /64 network, so we count the whole network as one client.
    network = IPv6Address(int(address) >> 64 << 64)
    return f"{network}/64"


def _respond_with_503(environ: dict[str, Any], start_response: Any) -> ResponseBody:
    """The WSGI app for connections that are turned away. containerd goes to its next host, and a peer retries later."""
    # To *log in*, containerd asks for a token at a URL that contains a password (`app/registry/tickets.py`). After an
    # error status, it would put that URL into the pod's error. So a login gets no status at all.
    if environ["PATH_INFO"].startswith(LOGIN_PATH):
        raise ConnectionAbortedError("no room for a login")

    headers = [("Content-Type", "application/json"), ("Content-Length", str(len(_TURNED_AWAY_BODY)))]
    start_response("503 Service Unavailable", headers)
    return [_TURNED_AWAY_BODY]
