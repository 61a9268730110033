"""The WSGI layer that keeps requests without a valid credential away from the registry port's app.

The layer also tells the app who is asking, since a peer gets only what this node has itself, whereas a client's request
may be forwarded to peers. Behind the layer, the header `Rykte-Forwarded-By` marks a peer:

| The request has | The app gets it | The response |
| --- | --- | --- |
| a client's token or login token | without that header | is unchanged |
| a mirror's signature | with that header | gets a proof |
| neither | not at all | is a 401 without a body |
| neither, but the mirror runs with `--open` | as it was sent, so the header can be forged | is unchanged |
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import structlog

from app.access.access import Access, Denied, response_proof
from app.access.headers import FORWARDED_BY, PROOF, wsgi_key
from app.telemetry.metrics import Metrics
from app.wsgi_contract import ADMITTED, ResponseBody, WsgiApp

log = structlog.get_logger()

_FORWARDED_BY_KEY = wsgi_key(FORWARDED_BY)
#: Minimum time between two log lines, so that a flood of refused requests does not fill the log.
_LOG_INTERVAL_S = 1.0


@dataclass(eq=False)
class AccessLayer:
    """Passes a request on to `app` if it has a valid credential, or needs none."""

    access: Access
    app: WsgiApp
    metrics: Metrics
    #: A monotonic clock, which paces the log.
    clock: Callable[[], float]
    #: Returns the `host:port` under which peers know this mirror, and which they sign.
    own_address: Callable[[], str]
    #: Login tokens are bound to this. Unlike the address, it stays the same when the mirror's pod is replaced.
    node_name: str
    #: `--open`: no credential is needed.
    is_open: bool

    _next_log_at: float = field(default=0.0, init=False)
    _unlogged_refusals: int = field(default=0, init=False)

    def __call__(self, environ: dict[str, Any], start_response: Any) -> ResponseBody:
        if self._has_client_credential(environ):
            environ.pop(_FORWARDED_BY_KEY, None)  # a client must not pose as a peer
            return self._pass_to_app(environ, start_response)

        try:
            key = self.access.verify_signature(environ, self.own_address)
        except Denied as denied:
            if self.is_open:
                return self._pass_to_app(environ, start_response)
            self.record_refusal(denied.reason, environ["REMOTE_ADDR"])
            start_response("401 Unauthorized", [("Content-Length", "0"), *_challenge_headers(environ)])
            return ()

        # A signed request counts as a peer's even if it does not name its node, since forwarding it could cause a loop.
        environ.setdefault(_FORWARDED_BY_KEY, "")
        return self._pass_to_app(environ, _adding_proof(start_response, key, environ["HTTP_AUTHORIZATION"]))

    def admits(self, environ: Mapping[str, Any]) -> bool:
        """Tell the server whether this request would be passed on. Nothing is counted or logged."""
        if self.is_open or self._has_client_credential(environ):
            return True
        try:
            self.access.verify_signature(environ, self.own_address)
        except Denied:
            return False
        return True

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

    def _pass_to_app(self, environ: dict[str, Any], start_response: Any) -> ResponseBody:
        environ[ADMITTED] = True  # so the server knows that this connection is no stranger's
        return self.app(environ, start_response)


def _challenge_headers(environ: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return the header of a 401 that asks a client for its password, or none if the client may be containerd."""
    # containerd would respond with the pod's pull secret, which is no password of ours, and so would give it away for
    # nothing. Its `User-Agent` can be configured, but it also sends the parameter `ns` in each request to a mirror.
    parameters = environ.get("QUERY_STRING", "").split("&")
    has_ns = any(parameter.startswith("ns=") for parameter in parameters)
    if has_ns or environ.get("HTTP_USER_AGENT", "").startswith("containerd/"):
        return []
    return [("WWW-Authenticate", 'Basic realm="rykte"')]


def _adding_proof(start_response: Any, key: bytes, authorization: str) -> Callable[..., None]:
    """Wrap WSGI's `start_response`, so that it adds the proof for a request that was signed with `key`."""

    def start_response_with_proof(status: str, headers: list[tuple[str, str]]) -> None:
        status_code = status[:3]
        headers_by_name = {name.lower(): value for name, value in headers}
        proof = response_proof(key, authorization, status_code, headers_by_name)
        start_response(status, [*headers, (PROOF, proof)])

    return start_response_with_proof
