"""Parses the request heads that containerd and other mirrors usually send, faster than gunicorn does. Pure.

One pull takes hundreds of requests, and gunicorn's parser costs as much as the whole rest of a response to HEAD. Nearly
all of these requests look like this one:

    HEAD /v2/shop/web/blobs/sha256:4f2a…?ns=registry.example HTTP/1.1
    Host: 127.0.0.1:7950
    User-Agent: containerd/v2.1.0

A second parser is a risk, because the two might read the same bytes differently. So we accept only *plain* heads, which
have just one reading (RFC 9112 §2 to §5). A plain head has arrived completely and with nothing behind it, uses only
ordinary characters, and has no field about a body or about the connection. All other heads are left to gunicorn, and a
fuzz test checks that it reads the plain ones as we do.
"""

import re
import sys
from collections.abc import Mapping
from io import BytesIO
from typing import Any, TypeAlias

#: An address as a socket returns it: the host and the port, and with IPv6 two further numbers.
SocketAddress: TypeAlias = tuple[Any, ...]

_PLAIN_HEAD = re.compile(
    rb"(GET|HEAD) "
    rb"((?:/[a-z-]{1,16})?/v2/[A-Za-z0-9/._:-]{0,1024})"  # the path, which hosts.toml may give a prefix
    rb"(?:\?([A-Za-z0-9/._:%&=-]{0,512}))?"  # the query
    rb" HTTP/1\.1\r\n"
    rb"((?:[A-Za-z-]{1,32}: [!-~](?:[ -~]{0,1022}[!-~])?\r\n){0,16})"  # the fields; no value begins or ends in a space
    rb"\r\n"
)

#: The fields that a plain head may have, each at most once.
_KNOWN_FIELDS = (
    "accept",
    "accept-encoding",
    "authorization",
    "host",
    "if-none-match",
    "if-range",
    "range",
    "rykte-forwarded-by",  # only mirrors send these two; see app/access/access.py
    "rykte-placed",
    "traceparent",
    "user-agent",
)
_ENVIRON_KEY_OF_FIELD = {name: f"HTTP_{name.upper().replace('-', '_')}" for name in _KNOWN_FIELDS}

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
    match = _PLAIN_HEAD.fullmatch(received)
    if match is None:
        return None
    method, path, query, fields = (part.decode("ascii") for part in match.groups(default=b""))

    environ = {**base, "REQUEST_METHOD": method, "PATH_INFO": path, "QUERY_STRING": query, "wsgi.input": BytesIO()}
    for line in fields.splitlines():
        name, _, value = line.partition(": ")
        key = _ENVIRON_KEY_OF_FIELD.get(name.lower())
        if key is None or key in environ:  # the field is unknown or repeated
            return None
        environ[key] = value
    return environ


def parse_known_fields(received: bytes, base: Mapping[str, Any]) -> dict[str, Any] | None:
    """Like `parse_plain_head`, but ignore unknown fields and whatever follows the head.

    An operator can make containerd send further fields (`registry.headers`). The result is good enough to check such a
    request's credential, but not to respond to it.
    """
    head, _, _ = received.partition(b"\r\n\r\n")
    request_line, *field_lines = head.split(b"\r\n", _MAX_PEEKED_LINES)

    kept_lines = [request_line]
    for line in field_lines:
        name, _, _ = line.partition(b":")
        if name.decode("latin-1").lower() in _ENVIRON_KEY_OF_FIELD:
            kept_lines.append(line)
    return parse_plain_head(b"\r\n".join(kept_lines) + b"\r\n\r\n", base)
