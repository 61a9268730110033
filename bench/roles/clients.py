"""Thousands of nodes that send requests to one mirror, with the product's messages and timeouts.

A node that needs a new layer asks a *coordinator* for its *parent*, the node from which to download, and then reports
its progress. While it pulls, it also reports to an *aggregator*, which estimates the registry's speed. If the registry
is down, it asks a *holder* of a tag for the tag's digest, and for a *grant*, which says that its pod may have the
image. In `bench.roles`, one real mirror has all three roles.

The clients must be cheaper than the mirror, or they would measure themselves. So their requests are encoded in advance,
and they use a bare `TlsSocket` instead of the product's HTTP client, `Peers`. Only a handshake costs them as much as
the mirror. A client ends at its first failure, where a node would turn to another mirror or to the registry.

Each `prepare_…` function encodes the requests of one client for one role of the mirror, and returns the `Script` that
sends them. A *long poll* is a request that the mirror may hold back until it has news.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from socket import IPPROTO_TCP, TCP_NODELAY

from gevent.socket import socket, wait_read, wait_write
from msgspec.structs import replace

from app.access.access import server_name
from app.access.headers import FORWARDED_BY
from app.access.tls import context_for
from app.deadline.exchange import AGGREGATOR_TIMEOUT_S, RATES_PREFIX
from app.deadline.messages import RateReport, RegistryRate
from app.deadline.settings import RATE_REPORT_PAUSE_S
from app.fetch.settings import COMPARISON_RETRY_INTERVAL_S, COMPARISON_TIMEOUT_S, SHORT_WAIT_TIMEOUT_S
from app.grants.claims import CLAIMS_PREFIX, REPLY_TIMEOUT_S, ClaimQuery
from app.herd.messages import PREFIX, Advice, AskAgain, ParentRequest, Report
from app.herd.settings import (
    CHILD_REPORT_INTERVAL_S,
    COORDINATOR_TIMEOUT_S,
    MAX_IDLE_BEFORE_LONG_POLL_S,
    MAX_LONG_POLL_S,
)
from app.net.address import Address, host_port
from app.net.tls_socket import RECORD_BYTES, TlsSocket
from app.oci.key import Digest
from app.peers.client import Peers
from app.peers.http_message import read_head, write_request
from app.peers.messages import PeerMessage, parse_message
from bench.overhead.puppets import Puppet

REGISTRY = "registry.example"
_REPOSITORY = f"{REGISTRY}/team/service"
_LAYER_BYTES = 150_000_000
#: A node receives the layer in this many report intervals.
_REPORT_INTERVALS_PER_LAYER = 2
#: A node reports to the aggregator for this long.
_PULL_S = 5.0
#: A client reads once more after its deadline, so that a delay of this process does not count against the mirror.
_MIN_TIMEOUT_S = 0.001

#: Sends the prepared requests of a client. Raises `ClientLost`.
Script = Callable[[], None]


class ClientLost(Exception):
    """The client gives up the mirror. The text says why, in a few words."""


class TurnedAway(ClientLost):
    """The mirror has too many connections."""


class Client:
    """A member's connection to the mirror. `peers` has its key and its timeouts."""

    def __init__(self, puppet: Puppet, mirror: Address, peers: Peers) -> None:
        self.puppet = puppet
        self.responses = 0
        self.slowest_response_s = 0.0  # the longest wait for a response, without long polls
        self._mirror = mirror
        self._peers = peers
        self._socket: TlsSocket | None = None
        self._idle_since = 0.0

    def encode(self, method: str, path: str, body: bytes = b"") -> bytes:
        """Return a whole request."""
        host = host_port(*self._mirror)
        headers = {FORWARDED_BY: self.puppet.node_name}
        if body:
            headers["Content-Type"] = "application/octet-stream"
        return write_request(method, host, path, headers, body)

    def encode_for_coordinator(self, message: PeerMessage) -> bytes:
        return self.encode("POST", f"{PREFIX}/{type(message).__name__}", message.to_json())

    def send(
        self, request: bytes, timeout_s: float, *, long_poll_s: float = 0.0, connect_timeout_s: float | None = None
    ) -> bytes:
        """Return the body of the response. `connect_timeout_s` replaces that of `Peers`. Raises `ClientLost`."""
        began_at = time.monotonic()
        deadline = began_at + long_poll_s + timeout_s

        max_idle_s = MAX_IDLE_BEFORE_LONG_POLL_S if long_poll_s else self._peers.max_idle_s
        if began_at - self._idle_since > max_idle_s:
            self.close()

        # Like `Peers`, try the kept connection first, and replace it if the mirror has closed it.
        body = None
        if self._socket is not None:
            body = _send_and_receive(self._socket, request, deadline)
        if body is None:
            new_connection = self._connect(connect_timeout_s or self._peers.connect_timeout_s)
            if self._shake_hands(new_connection, deadline):
                body = _send_and_receive(new_connection, request, deadline)
        if body is None:
            raise TurnedAway("turned away")

        self._idle_since = time.monotonic()
        self.responses += 1
        if not long_poll_s:
            self.slowest_response_s = max(self.slowest_response_s, self._idle_since - began_at)
        return body

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None

    def _connect(self, timeout_s: float) -> TlsSocket:
        self.close()
        tcp = socket()
        self._socket = TlsSocket(tcp)
        tcp.setblocking(False)
        tcp.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)  # or the request would wait for the ACK of the handshake's end
        tcp.bind((self.puppet.host, 0))  # the mirror limits the connections of each address
        tcp.connect_ex(self._mirror)
        with suppress(TimeoutError):
            wait_write(tcp.fileno(), timeout_s)
        try:
            tcp.getpeername()  # fails unless the connection is established
        except OSError:
            raise ClientLost("no connection") from None
        return self._socket

    def _shake_hands(self, connection: TlsSocket, deadline: float) -> bool:
        """Return False if the mirror has closed the connection. Raises `HandshakeFailed` if it refuses the key."""
        key = self._peers.access.keys[0]
        connection.settimeout(_timeout_until(deadline))
        try:
            connection.shake_hands(context_for(key, is_server=False), server_name(key, host_port(*self._mirror)))
        except TimeoutError:
            pass  # if the mirror's response has arrived meanwhile, the first write completes the handshake
        except ConnectionResetError, BrokenPipeError:
            return False
        return True


def _timeout_until(deadline: float) -> float:
    return max(_MIN_TIMEOUT_S, deadline - time.monotonic())


def _send_and_receive(connection: TlsSocket, request: bytes, deadline: float) -> bytes | None:
    """Send a request, and return the response's body, or None if the connection is closed. Raises `ClientLost`."""
    received = b""
    try:
        connection.settimeout(_timeout_until(deadline))
        connection.send(request)
        while True:
            with suppress(TimeoutError):
                wait_read(connection.tcp.fileno(), _timeout_until(deadline))
            connection.settimeout(_timeout_until(deadline))
            data = connection.recv(RECORD_BYTES)
            if not data:
                return None

            received += data
            response = read_head(received)
            if response is None:
                continue  # the head is not complete yet

            head, body = response
            if head.status == 503:
                raise TurnedAway("turned away")
            if head.status != 200:
                raise ValueError(f"the mirror has responded to {request[:60]!r} with {head.status}: {body!r}")
            if request.startswith(b"HEAD") or len(body) == head.content_length:
                return body
    except TimeoutError:
        raise ClientLost("timeout") from None
    except ConnectionError:
        return None


def _layer_messages(client: Client, layer: Digest) -> tuple[ParentRequest, list[Report]]:
    """Return a node's request for a parent, and its reports from the first byte to the last."""
    parent_request = ParentRequest(
        layer,
        node=client.puppet.name,
        offset=0,
        root="",
        avoid=(),
        holder="",
        total=0,
        long_poll_ms=int(1000 * MAX_LONG_POLL_S),
        repository=_REPOSITORY,
    )

    bytes_per_interval = _LAYER_BYTES // _REPORT_INTERVALS_PER_LAYER
    offsets = [1, *range(bytes_per_interval, _LAYER_BYTES + 1, bytes_per_interval)]
    reports = [
        Report(
            layer,
            node=client.puppet.name,
            offset=offset,
            total=_LAYER_BYTES,
            upstream=False,
            received=offset,
            complete=offset == _LAYER_BYTES,
            ended=False,
            repository=_REPOSITORY,
        )
        for offset in offsets
    ]
    return parent_request, reports


def prepare_layer_download(client: Client, layer: Digest) -> Script:
    """Ask the coordinator until it names a *parent*, the node that sends the layer. Then report the download."""
    parent_request, reports = _layer_messages(client, layer)
    encoded_request = client.encode_for_coordinator(parent_request)
    *progress_reports, last_report = [client.encode_for_coordinator(report) for report in reports]

    def run() -> None:
        _ask_until_parent_is_named(client, encoded_request)
        for report in progress_reports:
            client.send(report, COORDINATOR_TIMEOUT_S)
            time.sleep(CHILD_REPORT_INTERVAL_S)
        client.send(last_report, COORDINATOR_TIMEOUT_S)

    return run


def _ask_until_parent_is_named(client: Client, encoded_request: bytes) -> None:
    give_up_at = time.monotonic() + SHORT_WAIT_TIMEOUT_S
    while True:
        asked_at = time.monotonic()
        response = client.send(encoded_request, COORDINATOR_TIMEOUT_S, long_poll_s=MAX_LONG_POLL_S)
        if not isinstance(parse_message(response, Advice), AskAgain):
            return

        if time.monotonic() > give_up_at:
            raise ClientLost("no parent")
        time.sleep(max(0, asked_at + MAX_LONG_POLL_S - time.monotonic()))


def prepare_hurried_layer_messages(client: Client, layer: Digest, *, reconnects: bool) -> Script:
    """Send the messages of a layer's download without any pause, long poll or short timeout, to measure their cost."""
    parent_request, reports = _layer_messages(client, layer)
    messages = [replace(parent_request, long_poll_ms=0), *reports]
    requests = [client.encode_for_coordinator(message) for message in messages]

    def run() -> None:
        for request in requests:
            if reconnects:
                client.close()
            client.send(request, SHORT_WAIT_TIMEOUT_S)

    return run


def prepare_rate_reports(client: Client) -> Script:
    """Report to the aggregator as often as it allows, as a node does while it pulls."""
    report = client.encode("POST", f"{RATES_PREFIX}/report", RateReport(client.puppet.name, REGISTRY).to_json())

    def run() -> None:
        end = time.monotonic() + _PULL_S
        while True:
            rate: RegistryRate = parse_message(client.send(report, AGGREGATOR_TIMEOUT_S), RegistryRate)
            pause_s = max(RATE_REPORT_PAUSE_S, rate.pause_ms / 1000)
            if time.monotonic() + pause_s > end:
                return
            time.sleep(pause_s)

    return run


def prepare_tag_request(client: Client, path: str) -> Script:
    """Ask a holder for the digest of a tag, and then for its grant, as a node does while the registry is down."""
    tag_request = client.encode("HEAD", path)
    # The holder's work is the same whether or not it has the grant.
    grant_request = client.encode("POST", f"{CLAIMS_PREFIX}/ClaimQuery", ClaimQuery(("0" * 32,)).to_json())

    def run() -> None:
        _ask_until_tag_is_resolved(client, tag_request)
        client.send(grant_request, REPLY_TIMEOUT_S, connect_timeout_s=REPLY_TIMEOUT_S)

    return run


def _ask_until_tag_is_resolved(client: Client, encoded_request: bytes) -> None:
    deadline = time.monotonic() + COMPARISON_TIMEOUT_S
    while (left_s := deadline - time.monotonic()) > 0:
        with suppress(TurnedAway):
            client.send(encoded_request, left_s, connect_timeout_s=left_s)
            return
        client.close()
        time.sleep(COMPARISON_RETRY_INTERVAL_S)
    raise TurnedAway("turned away")
