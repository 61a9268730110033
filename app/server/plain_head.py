"""Fast path for simple request heads, as containerd and mirrors send them, hundreds of times in a pull. Pure.

gunicorn's parser, which reads all other heads, costs as much as the rest of a response to HEAD. A head is simple if it
arrived complete and alone, in plain characters, and without a field about a body or the connection. Then there is only
one way to read it (RFC 9112 §2 to §5), and a fuzz test checks that gunicorn reads it the same way.
"""

import re
import sys
from collections.abc import Mapping
from io import BytesIO
from typing import Any

_HEAD = re.compile(
    rb"(GET|HEAD) ((?:/[a-z-]{1,16})?/v2/[A-Za-z0-9/._:-]{0,1024})(?:\?([A-Za-z0-9/._:%&=-]{0,512}))? HTTP/1\.1\r\n"
    rb"((?:[A-Za-z-]{1,32}: [!-~](?:[ -~]{0,1022}[!-~])?\r\n){0,16})\r\n"
)
#: Known fields, each with its key in WSGI's environment. Each may occur once.
_FIELDS = {
    name: f"HTTP_{name.upper().replace('-', '_')}"
    for name in (
        *("accept", "accept-encoding", "authorization", "host", "if-none-match", "if-range", "range"),
        *("rykte-forwarded-by", "rykte-placed", "traceparent", "user-agent"),
    )
}


def environ_of(client: tuple[Any, ...], server: tuple[Any, ...]) -> dict[str, Any]:
    """Return the common part of the environments (PEP 3333) of a connection's requests. Takes socket addresses."""
    return {
        "REMOTE_ADDR": client[0],
        "REMOTE_PORT": str(client[1]),
        "SCRIPT_NAME": "",
        "SERVER_NAME": server[0],
        "SERVER_PORT": str(server[1]),
        "SERVER_PROTOCOL": "HTTP/1.1",
        "wsgi.errors": sys.stderr,
        "wsgi.input_terminated": True,
        "wsgi.multiprocess": False,
        "wsgi.multithread": False,
        "wsgi.run_once": False,
        "wsgi.url_scheme": "http",
        "wsgi.version": (1, 0),
    }


def read_plain(received: bytes, base: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return `base` with this head's variables, or None if the head is not simple. `received` is all that arrived."""
    match = _HEAD.fullmatch(received)
    if match is None:
        return None
    method, path, query, block = (part.decode("ascii") for part in match.groups(b""))
    environ = {**base, "REQUEST_METHOD": method, "PATH_INFO": path, "QUERY_STRING": query, "wsgi.input": BytesIO()}
    for line in block.splitlines():
        name, _, value = line.partition(": ")
        key = _FIELDS.get(name.lower())
        if key is None or key in environ:
            return None
        environ[key] = value
    return environ


def peek_known(received: bytes, base: Mapping[str, Any]) -> dict[str, Any] | None:
    """Like `read_plain`, but skip unknown fields, such as those of containerd's `registry.headers`.

    This is enough to see who connects, but not to respond.
    """
    start, *lines = received.partition(b"\r\n\r\n")[0].split(b"\r\n", 32)
    known = (line for line in lines if line.partition(b":")[0].decode("latin-1").lower() in _FIELDS)
    return read_plain(b"\r\n".join((start, *known, b"", b"")), base)
