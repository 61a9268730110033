"""Parses the request heads that containerd and other mirrors usually send, by httptools. Pure.

One pull takes hundreds of requests, and gunicorn's parser costs as much as the whole rest of a response to HEAD. Nearly
all of these requests look like this one:

    HEAD /v2/shop/web/blobs/sha256:4f2a…?ns=registry.example HTTP/1.1
    Host: 127.0.0.1:7950
    User-Agent: containerd/v2.1.0

A second parser is a risk, because the two might read the same bytes differently. So we accept only *plain* heads, which
have just one reading (RFC 9112 §2 to §5). A plain head has arrived completely and with nothing behind it, needs no
decoding, and has no field about a body or about the connection. All other heads are left to gunicorn, and a
fuzz test checks that it reads the plain ones as we do.
"""

import sys
from collections.abc import Mapping
from io import BytesIO
from types import SimpleNamespace
from typing import Any

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser

#: An address as a socket returns it: the host and the port, and with IPv6 two further numbers.
type SocketAddress = tuple[Any, ...]

_END_OF_HEAD = b"\r\n\r\n"
#: gunicorn refuses a longer request line, so a longer head is left to it.
_MAX_PLAIN_HEAD_BYTES = 4094

#: The fields that a plain head may have, each at most once.
_KNOWN_FIELDS = (
    "accept",
    "accept-encoding",
    "authorization",
    "host",
    "if-none-match",
    "if-range",
    "range",
    "rykte-forwarded-by",  # only mirrors send these two; see app/access/headers.py
    "rykte-placed",
    "traceparent",
    "user-agent",
)
_ENVIRON_KEY_OF_FIELD = {name.encode(): f"HTTP_{name.upper().replace('-', '_')}" for name in _KNOWN_FIELDS}

#: `parse_known_fields` splits off at most this many lines, so that a hostile head costs little time.
_MAX_PEEKED_LINES = 32


def base_environ(client_address: SocketAddress, server_address: SocketAddress) -> dict[str, Any]:
    """Return the part of the WSGI environ (PEP 3333) that is the same for all requests of a connection."""
    return {
        "REMOTE_ADDR": client_address[0],
        "REMOTE_PORT": str(client_address[1]),
        "SCRIPT_NAME": "",
        "SERVER_NAME": server_address[0],
        "SERVER_PORT": str(server_address[1]),
        "SERVER_PROTOCOL": "HTTP/1.1",
        "wsgi.errors": sys.stderr,
        "wsgi.input_terminated": True,
        "wsgi.multiprocess": False,
        "wsgi.multithread": False,
        "wsgi.run_once": False,
        "wsgi.url_scheme": "http",
        "wsgi.version": (1, 0),
    }


def parse_plain_head(received: bytes, base: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return a request's environ, or None if `received` is not exactly one plain head. `base` is the `base_environ`."""
    head, end_of_head, rest = received.partition(_END_OF_HEAD)
    if not end_of_head or rest or len(head) > _MAX_PLAIN_HEAD_BYTES or not head.isascii():
        return None

    targets: list[bytes] = []
    fields: list[tuple[bytes, bytes]] = []
    parser = HttpRequestParser(SimpleNamespace(on_url=targets.append, on_header=lambda *field: fields.append(field)))
    try:
        parser.feed_data(received)
    except HttpParserError, HttpParserUpgrade:
        return None

    # httptools also takes other protocols, and further spaces. gunicorn decodes a path, and cuts off a fragment.
    method = parser.get_method()
    target = b"".join(targets)
    path, _, query = target.decode().partition("?")
    is_plain_line = method in (b"GET", b"HEAD") and received.startswith(b"%b %b HTTP/1.1\r\n" % (method, target))
    if not is_plain_line or not path.startswith("/") or "%" in path or b"#" in target:
        return None

    environ = {**base, "REQUEST_METHOD": method.decode(), "PATH_INFO": path, "QUERY_STRING": query}
    environ["wsgi.input"] = BytesIO()
    for name, value in fields:
        key = _ENVIRON_KEY_OF_FIELD.get(name.lower())
        if key is None or key in environ:  # the field is unknown or repeated
            return None
        environ[key] = value.decode().strip(" \t")
    return environ


def parse_known_fields(received: bytes, base: Mapping[str, Any]) -> dict[str, Any] | None:
    """Like `parse_plain_head`, but ignore unknown fields and whatever follows the head.

    An operator can make containerd send further fields (`registry.headers`). The result is good enough to check such a
    request's credential, but not to respond to it.
    """
    head, _, _ = received.partition(_END_OF_HEAD)
    request_line, *field_lines = head.split(b"\r\n", _MAX_PEEKED_LINES)

    kept_lines = [request_line]
    for line in field_lines:
        name, _, _ = line.partition(b":")
        if name.lower() in _ENVIRON_KEY_OF_FIELD:
            kept_lines.append(line)
    return parse_plain_head(b"\r\n".join(kept_lines) + _END_OF_HEAD, base)
