"""The WSGI layer that keeps requests without a valid credential away from the registry port's app.

The layer also tells the app who is asking, since a peer gets only what this node has itself, whereas a client's request
may be forwarded to peers. Behind the layer, the header `Rykte-Forwarded-By` marks a peer:

| The request has | The app gets it |
| --- | --- |
| a peer's TLS connection, whose key is still valid | with that header |
| a client's token or login token, by TLS or not | without that header |
| neither | not at all: the response is a 401 without a body |
| neither, but the mirror runs with `--open` | as it was sent, so the header can be forged |
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

import structlog

from app.access.access import SERVER_NAME_SUFFIX, Access, ClientHandshake, Handshake, PeerHandshake
from app.access.headers import FORWARDED_BY, wsgi_key
from app.net.address import host_port
from app.telemetry.metrics import Metrics
from app.wsgi_contract import ADMITTED, PEER_KEY, ResponseBody, WsgiApp

log = structlog.get_logger()

_FORWARDED_BY_KEY = wsgi_key(FORWARDED_BY)
#: How the `Authorization` of a mirror begins before protocol version 4.
_SCHEME_WITHOUT_TLS = "Rykte "
#: Minimum time between two log lines, so that a flood of refused requests does not fill the log.
_LOG_INTERVAL_S = 1.0
#: The certificate names at most this many addresses at which hellos have arrived. Each new one costs a new certificate,
#: and a program on the node can connect to millions in 127.0.0.0/8.
MAX_ARRIVAL_HOSTS = 16


@dataclass(eq=False)
class AccessLayer:
    """Passes a request on to `app` if it has a valid credential, or needs none."""

    access: Access
    app: WsgiApp
    metrics: Metrics
    #: A monotonic clock, which paces the log.
    clock: Callable[[], float]
    #: Returns the `host:port` under which peers know this mirror.
    own_address: Callable[[], str]
    #: Login tokens are bound to this. Unlike the address, it stays the same when the mirror's pod is replaced.
    node_name: str
    #: `--open`: no credential is needed.
    is_open: bool
    #: `--reached-at`: the addresses and names that lead here by NAT.
    reached_at: Collection[str] = ()

    _arrival_hosts: set[str] = field(default_factory=set, init=False)
    _next_log_at: float = field(default=0.0, init=False)
    _unlogged_refusals: int = field(default=0, init=False)

    def __call__(self, environ: dict[str, Any], start_response: Any) -> ResponseBody:
        if environ.get(PEER_KEY) in self.access.keys:  # we check each request, since a connection can outlast its key
            # It counts as a peer's even if it does not name its node, since forwarding it could cause a loop.
            environ.setdefault(_FORWARDED_BY_KEY, "")
        elif self._has_client_credential(environ):
            environ.pop(_FORWARDED_BY_KEY, None)  # a client must not pose as a peer
        elif not self.is_open:
            start_response(*self._refuse(environ))
            return ()

        environ[ADMITTED] = True  # so the server knows that this connection is no stranger's
        return self.app(environ, start_response)

    def admits(self, environ: Mapping[str, Any]) -> bool:
        """Tell the server whether this plain request would be passed on. Nothing is counted or logged."""
        return self.is_open or self._has_client_credential(environ)

    def admit_hello(self, hello: bytes, base_environ: Mapping[str, Any]) -> Handshake | None:
        """Return the handshake that begins with these bytes, or None. A mirror that gets none counts as refused."""
        # The peer may know us by another address than that of our socket, for example behind NAT. We accept both.
        key = self.access.find_key(hello, [_arrival_address(base_environ), self.own_address()])
        if key is not None:
            return PeerHandshake(key)
        if SERVER_NAME_SUFFIX.encode() in hello:
            self.record_refusal("wrong_credential", base_environ["REMOTE_ADDR"])
            return None
        if not self.access.keys:
            return None

        # A client's hello does not say which IP address it wants, so the certificate names all that we know of. It
        # never names the client's own, or a program that passes connections on to us would count as a mirror.
        if len(self._arrival_hosts) < MAX_ARRIVAL_HOSTS:
            self._arrival_hosts.add(_arrival_host(base_environ))
        advertised_host = str(urlsplit(f"//{self.own_address()}").hostname)
        hosts = frozenset((advertised_host, *self.reached_at, *self._arrival_hosts))
        return ClientHandshake(self.access.keys, self.node_name, hosts)

    def login_token(self, client_ip: str, ticket_id: str) -> str:
        """Return the token for a client that has logged in at this node from this address."""
        return self.access.login_token(self.node_name, client_ip, ticket_id)

    def record_refusal(self, reason: str, client_ip: str) -> None:
        """Count a refusal by this layer or by the server, and log it unless another one was logged just now.

        The server refuses, for example, malformed requests. `reason` is a value of the metric's label.
        """
        self.metrics.access_refused.labels(reason).inc()
        self._unlogged_refusals += 1
        if self.clock() >= self._next_log_at:
            log.warning("refused clients", reason=reason, client=client_ip, refused=self._unlogged_refusals)
            self._next_log_at = self.clock() + _LOG_INTERVAL_S
            self._unlogged_refusals = 0

    def _has_client_credential(self, environ: Mapping[str, Any]) -> bool:
        authorization = environ.get("HTTP_AUTHORIZATION", "")
        if self.access.has_token(authorization):
            return True
        return self.access.has_login_token(authorization, self.node_name, environ.get("REMOTE_ADDR", ""))

    def _refuse(self, environ: Mapping[str, Any]) -> tuple[str, list[tuple[str, str]]]:
        """Count the refusal, and return its status and headers."""
        authorization = environ.get("HTTP_AUTHORIZATION", "")

        # During an upgrade, the doctors of mirrors without TLS inspect us. After a 401, they would raise an alert that
        # the keys differ. If the response names a node, they say that the versions do. Our address is no secret.
        if authorization.startswith(_SCHEME_WITHOUT_TLS):
            return "426 Upgrade Required", [("Content-Length", "0"), ("Rykte-Node", _arrival_address(environ))]

        has_credential = bool(authorization) or PEER_KEY in environ
        self.record_refusal("wrong_credential" if has_credential else "no_credential", environ["REMOTE_ADDR"])
        return "401 Unauthorized", [("Content-Length", "0"), *_challenge_headers(environ)]


def _arrival_host(environ: Mapping[str, Any]) -> str:
    """Return the IP address of this end of the connection."""
    host: str = environ["SERVER_NAME"]
    return host.removeprefix("::ffff:")  # an IPv6 socket shows IPv4 addresses in this form


def _arrival_address(environ: Mapping[str, Any]) -> str:
    """Return the `host:port` of this end of the connection."""
    return host_port(_arrival_host(environ), int(environ["SERVER_PORT"]))


def _challenge_headers(environ: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the header of a 401 that asks a client for its password, or none if the client may be containerd."""
    # containerd would respond with the pod's pull secret, which is no password of ours, and so would give it away for
    # nothing. Its `User-Agent` can be configured, but it also sends the parameter `ns` in each request to a mirror.
    parameters = environ.get("QUERY_STRING", "").split("&")
    has_ns = any(parameter.startswith("ns=") for parameter in parameters)
    if has_ns or environ.get("HTTP_USER_AGENT", "").startswith("containerd/"):
        return []
    return [("WWW-Authenticate", 'Basic realm="rykte"')]
