"""Sends one HTTP request from inside a namespace."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPMessage

from lab.nodes.network import Namespace


@dataclass(frozen=True, slots=True)
class Answer:
    """A complete response."""

    status: int
    headers: HTTPMessage
    body: bytes


def ask(
    namespace: Namespace,
    port: int,
    method: str,
    path: str,
    *,
    headers: Mapping[str, str] | None = None,
    body: bytes | Iterable[bytes] | None = None,
    timeout_s: float = 30.0,
    host: str = "127.0.0.1",
) -> Answer:
    """Send a request from inside the namespace, by default to its own loopback. Raises `OSError` if nobody listens."""
    connection = HTTPConnection(host, port, timeout=timeout_s)
    connection.sock = namespace.connect(port, host, timeout_s)
    try:
        connection.request(method, path, body=body, headers=dict(headers or {}))
        response = connection.getresponse()
        return Answer(response.status, response.headers, response.read())
    finally:
        connection.close()
