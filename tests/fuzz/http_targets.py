"""Fuzz targets for the HTTP that a mirror receives from containerd, other mirrors (its *peers*), and strangers.

A *target* passes any bytes to a decoder, and raises an exception only if it finds a bug. Its *seeds* are valid inputs.
"""

from base64 import b64decode, b64encode
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from app.access.access import (
    SERVER_NAME_SUFFIX,
    Access,
    ClientHandshake,
    PeerHandshake,
    bearer_header,
    client_token,
    http_key,
    server_name,
)
from app.access.layer import AccessLayer
from app.net.tls_socket import RECORD_BYTES, count_missing_bytes
from app.oci.key import Digest
from app.peers.http_message import MessageError, read_head
from app.registry.oci import OciError, parse_path, requested_span
from app.server.plain_head import base_environ, parse_plain_head
from app.telemetry.metrics import Metrics

# -- Parsers ------------------------------------------------------------------


def fuzz_http_parsers(data: bytes) -> None:
    """Parse the input as the head of a response, that of a request, a TLS record, a registry's path, and a `Range`."""
    with suppress(MessageError):
        read_head(data)

    # The mirror waits for the missing bytes of a TLS record, and keeps them in memory.
    assert 0 <= count_missing_bytes(data) <= RECORD_BYTES + 256

    # This parser has no error of its own. It returns None for a request that it leaves to gunicorn.
    client_address = ("127.0.0.2", 40000)
    server_address = ("127.0.0.1", 5000)
    parse_plain_head(data, base_environ(client_address, server_address))

    text = data.decode("latin-1")
    with suppress(OciError):
        parse_path(text, ns=[], default_registry="docker.io")
    with suppress(OciError):
        requested_span(text, if_range=None, digest=Digest.of(b""), size=1000)


HTTP_SEEDS = [
    # Two responses
    b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\nContent-Range: bytes 0-2/9\r\n\r\nabc",
    b"HTTP/1.1 200 OK\r\nRykte-Node: a\r\nDate: Thu, 01 Jan 1970 00:00:00 GMT\r\n\r\n",
    # A tag's path, a request for that tag, and a blob's path
    b"library/nginx/manifests/1.27",
    b"HEAD /v2/library/nginx/manifests/1.27?ns=docker.io HTTP/1.1\r\nHost: a\r\nAccept: */*\r\n\r\n",
    f"a/blobs/{Digest.of(b'')}".encode(),
    # A `Range` header
    b"bytes=5-9",
]


# -- Access -------------------------------------------------------------------
#
# `AccessLayer` is the WSGI middleware that keeps strangers from a mirror's images. It accepts three credentials, which
# are all derived from the cluster's key:
#
# - the server name in a peer's hello, after which TLS demands the certificate,
# - the clients' token as a bearer token,
# - the same token as the password of a login, with any user name.

_HTTP_KEY = http_key(b"MTExMTExMTExMTExMTExMQ==")
_ACCESS = Access([_HTTP_KEY], lambda: 1000.0)
_SERVER_NAME = server_name(_HTTP_KEY, "10.0.0.1:7950").encode()


class _Request(NamedTuple):
    """The parts of a request that decide about access. In a fuzzer's input, each is one line."""

    method: str = ""
    host: str = ""
    path: str = ""
    query: str = ""
    authorization: str = ""

    def environ(self) -> dict[str, Any]:
        return {
            "REQUEST_METHOD": self.method,
            "HTTP_HOST": self.host,
            "PATH_INFO": self.path,
            "QUERY_STRING": self.query,
            "HTTP_AUTHORIZATION": self.authorization,
            "SERVER_NAME": "10.0.0.1",
            "SERVER_PORT": "7950",
            "REMOTE_ADDR": "10.0.0.2",
        }


_PLAIN_REQUEST = _Request(method="GET", host="10.0.0.1:7950", path="/v2/a/manifests/1", query="ns=docker.io")


def _is_login_with_the_token(authorization: str) -> bool:
    scheme, _, encoded_login = authorization.partition(" ")
    try:
        login = b64decode(encoded_login, validate=True)
    except ValueError:
        return False
    _user, _, password = login.partition(b":")
    return scheme.lower() == "basic" and password == client_token(_HTTP_KEY).encode()


def _has_valid_credential(request: _Request) -> bool:
    return request.authorization == bearer_header(_HTTP_KEY) or _is_login_with_the_token(request.authorization)


def _protected_app(_environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
    start_response("200 OK", [])
    return [b"secret"]


# With `is_open=True`, it would need no credential.
_ACCESS_LAYER = AccessLayer(
    _ACCESS,
    _protected_app,
    Metrics(),
    clock=lambda: 0.0,
    own_address=lambda: "10.0.0.1:7950",
    node_name="node",
    is_open=False,
)


def fuzz_access_layer(data: bytes) -> None:
    """Send a hello and a request to a mirror, which must accept each only if its credential is valid."""
    handshake = _ACCESS_LAYER.admit_hello(data, _PLAIN_REQUEST.environ())
    if handshake is None:
        assert SERVER_NAME_SUFFIX.encode() in data
    elif isinstance(handshake, PeerHandshake):
        assert _SERVER_NAME in data
    else:  # nothing in a hello may change the certificate
        assert handshake == ClientHandshake((_HTTP_KEY,), "node", frozenset({"10.0.0.1"}))

    lines = data.decode("latin-1").split("\n")
    request = _Request(*lines[: len(_Request._fields)])
    response_heads = []

    def start_response(status: str, headers: list[tuple[str, str]], _exc_info: object = None) -> None:
        response_heads.append((status, headers))

    body = list(_ACCESS_LAYER(request.environ(), start_response))

    if _has_valid_credential(request):
        assert body == [b"secret"]
        return

    assert body == []
    if request.authorization.startswith("Rykte "):  # a mirror of a version without TLS
        assert [status for status, _ in response_heads] == ["426 Upgrade Required"]
        return

    # Other clients are asked to log in, but not containerd, which is recognized by its parameter `ns`.
    expected_headers = [("Content-Length", "0")]
    if not any(parameter.startswith("ns=") for parameter in request.query.split("&")):
        expected_headers.append(("WWW-Authenticate", 'Basic realm="rykte"'))
    assert response_heads == [("401 Unauthorized", expected_headers)]


_LOGIN = "Basic " + b64encode(f"me:{client_token(_HTTP_KEY)}".encode()).decode()
_SEED_REQUESTS = [
    _PLAIN_REQUEST._replace(authorization="Rykte 1 0"),
    _PLAIN_REQUEST,
    _PLAIN_REQUEST._replace(authorization=bearer_header(_HTTP_KEY)),
    _PLAIN_REQUEST._replace(authorization=_LOGIN),
]
ACCESS_SEEDS = ["\n".join(request).rstrip("\n").encode() for request in _SEED_REQUESTS]
ACCESS_SEEDS.append(b"\x16\x03\x01\x00\x40" + _SERVER_NAME)
ACCESS_SEEDS.append(b"\x16\x03\x01\x00\x40" + b"wrong" + SERVER_NAME_SUFFIX.encode())
