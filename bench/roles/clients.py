"""Thousands of nodes that send requests to one mirror, with the product's messages and timeouts.

They must be much cheaper than the mirror, or they would measure themselves. So their requests are signed in advance,
and they use plain non-blocking sockets instead of `Peers`. A client ends at its first failure, where a node would turn
to another mirror or to the registry.
"""

import time
from _socket import socket
from collections.abc import Callable
from contextlib import suppress

from gevent.socket import wait_read, wait_write
from msgspec.structs import replace

from app.access.headers import CONTENT_DIGEST, FORWARDED_BY, content_digest
from app.deadline.exchange import AGGREGATOR_TIMEOUT_S, RATES_PREFIX
from app.deadline.messages import RateReport, RegistryRate
from app.deadline.settings import RATE_REPORT_PAUSE_S
from app.fetch.settings import COMPARISON_RETRY_INTERVAL_S, COMPARISON_TIMEOUT_S, SHORT_WAIT_TIMEOUT_S
from app.herd.messages import PREFIX, Advice, AskAgain, ParentRequest, Report
from app.herd.settings import (
    CHILD_REPORT_INTERVAL_S,
    COORDINATOR_TIMEOUT_S,
    MAX_IDLE_BEFORE_LONG_POLL_S,
    MAX_LONG_POLL_S,
)
from app.net.address import Address, host_port
from app.oci.key import Digest
from app.peers.client import Peers
from app.peers.http_message import read_head, write_request
from app.peers.messages import PeerMessage, parse_message
from bench.overhead.crowd import Puppet

REGISTRY = "registry.example"
_LAYER_BYTES = 150_000_000
#: A node receives the layer in this many report intervals.
_LAYER_INTERVALS = 2
#: A node reports to the aggregator for this long.
_PULL_S = 5.0


class ClientLost(Exception):
    """The client gives up the mirror. The text says why, in a few words."""


class TurnedAway(ClientLost):
    """The mirror has too many connections."""


class Client:
    """A member's connection to the mirror. `peers` has its key and its timeouts."""

    def __init__(self, puppet: Puppet, mirror: Address, peers: Peers) -> None:
        self.puppet = puppet
        self.responses = 0
        self.longest_s = 0.0  # the longest wait for a response, without long polls
        self._mirror = mirror
        self._peers = peers
        self._socket: socket | None = None
        self._idle_since = 0.0

    def sign(self, method: str, path: str, body: bytes = b"") -> bytes:
        """Return a whole request."""
        host = host_port(*self._mirror)
        headers = {FORWARDED_BY: self.puppet.node}
        if body:
            headers |= {"Content-Type": "application/octet-stream", CONTENT_DIGEST: content_digest(body)}
        headers["Authorization"] = self._peers.access.sign(method, host, path, headers)
        return write_request(method, host, path, headers, body)

    def sign_for_coordinator(self, message: PeerMessage) -> bytes:
        return self.sign("POST", f"{PREFIX}/{type(message).__name__}", message.to_json())

    def send(self, request: bytes, timeout_s: float, long_poll_s: float = 0.0, connect_s: float | None = None) -> bytes:
        """Return the body of the response. `connect_s` replaces that of `Peers`. Raises `ClientLost`."""
        began_at = time.monotonic()
        if began_at - self._idle_since > (MAX_IDLE_BEFORE_LONG_POLL_S if long_poll_s else self._peers.max_idle_s):
            self.close()
        body = None
        deadline = began_at + long_poll_s + timeout_s
        if self._socket is not None:
            body = _exchange(self._socket, request, deadline)
        if body is None:  # like `Peers`, replace a kept connection that the mirror has closed
            body = _exchange(self._connect(connect_s or self._peers.connect_timeout_s), request, deadline)
        if body is None:
            raise TurnedAway("turned away")
        self._idle_since = time.monotonic()
        self.responses += 1
        if not long_poll_s:
            self.longest_s = max(self.longest_s, self._idle_since - began_at)
        return body

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None

    def _connect(self, timeout_s: float) -> socket:
        self.close()
        self._socket = opened = socket()
        opened.setblocking(False)
        opened.bind((self.puppet.host, 0))  # the mirror limits the connections of each address
        opened.connect_ex(self._mirror)
        with suppress(TimeoutError):
            wait_write(opened.fileno(), timeout_s)
        try:
            opened.getpeername()
        except OSError:
            raise ClientLost("no connection") from None
        return opened


def _exchange(connection: socket, request: bytes, deadline: float) -> bytes | None:
    """Send a request, and return the response's body, or None if the connection is closed. Raises `ClientLost`."""
    received = b""
    try:
        connection.send(request)
        while True:
            # Read also after the deadline, so that a delay of this process does not count against the mirror.
            with suppress(TimeoutError):
                wait_read(connection.fileno(), max(0.001, deadline - time.monotonic()))
            if not (data := connection.recv(65536)):
                return None
            received += data
            if (response := read_head(received)) is None:
                continue
            head, body = response
            if head.status == 503:
                raise TurnedAway("turned away")
            if head.status != 200:
                raise ValueError(f"the mirror has responded to {request[:60]!r} with {head.status}: {body!r}")
            if request.startswith(b"HEAD") or len(body) == head.content_length:
                return body
    except BlockingIOError:
        raise ClientLost("timeout") from None
    except ConnectionError:
        return None


# Each of the following functions signs the requests of a client, and returns the function that sends them.


def _layer_messages(client: Client, layer: Digest) -> tuple[ParentRequest, list[Report]]:
    """Return a node's request for a parent, and its reports from the first byte to the last."""
    name = client.puppet.name
    ask = ParentRequest(layer, name, 0, "", (), "", 0, int(1000 * MAX_LONG_POLL_S), registry=REGISTRY)
    offsets = range(0, _LAYER_BYTES + 1, _LAYER_BYTES // _LAYER_INTERVALS)
    return ask, [
        Report(layer, name, at, _LAYER_BYTES, False, at, at == _LAYER_BYTES, False, registry=REGISTRY)
        for at in (max(1, each) for each in offsets)
    ]


def share_layer(client: Client, layer: Digest) -> Callable[[], None]:
    """Ask the coordinator until it names a source, and then report the download."""
    message, progress = _layer_messages(client, layer)
    ask = client.sign_for_coordinator(message)
    reports = [client.sign_for_coordinator(each) for each in progress]

    def run() -> None:
        began_at = asked_at = time.monotonic()
        while isinstance(parse_message(client.send(ask, COORDINATOR_TIMEOUT_S, MAX_LONG_POLL_S), Advice), AskAgain):
            if time.monotonic() > began_at + SHORT_WAIT_TIMEOUT_S:
                raise ClientLost("no parent")
            time.sleep(max(0, asked_at + MAX_LONG_POLL_S - time.monotonic()))
            asked_at = time.monotonic()
        for report in reports[:-1]:
            client.send(report, COORDINATOR_TIMEOUT_S)
            time.sleep(CHILD_REPORT_INTERVAL_S)
        client.send(reports[-1], COORDINATOR_TIMEOUT_S)

    return run


def hurry_layer(client: Client, layer: Digest, *, reconnects: bool) -> Callable[[], None]:
    """Send the messages of `share_layer` without any pause, long poll or short timeout, to measure their cost."""
    ask, reports = _layer_messages(client, layer)
    requests = [client.sign_for_coordinator(each) for each in (replace(ask, long_poll_ms=0), *reports)]

    def run() -> None:
        for request in requests:
            if reconnects:
                client.close()
            client.send(request, SHORT_WAIT_TIMEOUT_S)

    return run


def report_rate(client: Client) -> Callable[[], None]:
    """Report to the aggregator as often as it allows, as a node does while it pulls."""
    report = client.sign("POST", f"{RATES_PREFIX}/report", RateReport(client.puppet.name, REGISTRY).to_json())

    def run() -> None:
        end = time.monotonic() + _PULL_S
        while True:
            rate: RegistryRate = parse_message(client.send(report, AGGREGATOR_TIMEOUT_S), RegistryRate)
            pause_s = max(RATE_REPORT_PAUSE_S, rate.pause_ms / 1000)
            if time.monotonic() + pause_s > end:
                return
            time.sleep(pause_s)

    return run


def resolve_tag(client: Client, path: str) -> Callable[[], None]:
    """Ask a holder for the digest of a tag, as a node does while the registry is down."""
    request = client.sign("HEAD", path)

    def run() -> None:
        deadline = time.monotonic() + COMPARISON_TIMEOUT_S
        while (left_s := deadline - time.monotonic()) > 0:
            with suppress(TurnedAway):
                client.send(request, left_s, connect_s=left_s)
                return
            client.close()
            time.sleep(COMPARISON_RETRY_INTERVAL_S)
        raise TurnedAway("turned away")

    return run
