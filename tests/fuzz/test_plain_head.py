"""Invariant: if the fast parser reads a request, gunicorn's parser reads the same request."""

from typing import Any

from gunicorn.config import Config as GunicornConfig
from gunicorn.http import wsgi
from gunicorn.http.parser import RequestParser
from hypothesis import example, given
from hypothesis import strategies as st

from app.server.connection import PARSER_SETTINGS
from app.server.plain_head import base_environ, parse_plain_head

CLIENT, SERVER = ("127.0.0.2", 40000), ("127.0.0.1", 5000)
BASE = base_environ(CLIENT, SERVER)
SETTINGS = GunicornConfig()
for name, value in PARSER_SETTINGS.items():
    SETTINGS.set(name, value)
METHODS = ["GET", "HEAD", "POST", "get", "GET ", ""]
TARGETS = [
    "/v2/library/nginx/blobs/sha256:00",
    "/v2/",
    "/v2//a",
    "/v2/a?ns=docker.io",
    "/v2/a?ns=r%3A5000&x=%",
    "/v2/a?",
    "/v2/a??b",
    "/v2/%61",
    "/v2/a#b",
    "/v2/../x",
    "//v2/a",
    "http://h/v2/a",
    "*",
]
VERSIONS = [" HTTP/1.1", " HTTP/1.0", " HTTP/1.1 ", "HTTP/1.1", ""]
NAMES = [
    "Host",
    "Accept",
    "accept",
    "RANGE",
    "If-Range",
    "User-Agent",
    "Rykte-Forwarded-By",
    "Authorization",
    "Connection",
    "Expect",
]
ODD_NAMES = ["Content-Length", "Transfer-Encoding", "If_Range", "Cookie", "Host ", " Host", "", "X" * 40]
VALUES = [
    "t",
    "bytes=0-1",
    "close",
    "100-continue",
    "0",
    "chunked",
    "a, b",
    " a ",
    "",
    "ü",
    "\t",
    "a\tb",
    "a\x00",
    "é" * 9,
]
FIELDS = st.builds(
    lambda field, colon, value: f"{field}{colon}{value}",
    st.sampled_from([*NAMES, *ODD_NAMES]),
    st.sampled_from([": ", ":", " : ", ":  "]),
    st.sampled_from(VALUES),
)
LINES = st.builds(
    lambda method, target, version: f"{method} {target}{version}",
    st.sampled_from(METHODS),
    st.sampled_from(TARGETS),
    st.sampled_from(VERSIONS),
)
ENDS = st.sampled_from(["\r\n", "\r\n", "\r\n", "\n", "\r", "\r\n\r\n"])
HEADS = st.builds(
    lambda lines, end, rest: "".join(f"{line}{end}" for line in [*lines, ""]) + rest,
    st.builds(lambda line, fields: [line, *fields], LINES, st.lists(FIELDS, max_size=5)),
    ENDS,
    st.sampled_from(["", "", "", "x", "GET /v2/ HTTP/1.1\r\n\r\n"]),
).map(lambda text: text.encode("latin-1"))

#: Ordinary requests. The fast parser can read most of them.
ORDINARY = st.builds(
    lambda method, target, fields: "\r\n".join([f"{method} {target} HTTP/1.1", *fields, "", ""]).encode("latin-1"),
    st.sampled_from(METHODS[:2]),
    st.sampled_from(TARGETS),
    st.lists(st.builds("{}: {}".format, st.sampled_from(NAMES), st.sampled_from(VALUES[:9])), unique=True, max_size=4),
)


def by_gunicorn(received: bytes) -> dict[str, Any]:
    """Return the environment that gunicorn's parser creates. Fails if a body or other bytes remain."""
    parser = RequestParser(SETTINGS, iter([received]), CLIENT)
    request = next(parser)
    _, environ = wsgi.create(request, None, CLIENT, SERVER, SETTINGS)
    assert not request.should_close()
    assert environ["wsgi.input"].read() == b""
    assert parser.unreader.take_buffered() == b""
    return dict(environ)


@given(received=st.one_of(ORDINARY, HEADS, st.binary(max_size=60)))
@example(
    received=b"GET /v2/a/blobs/sha256:0?ns=docker.io HTTP/1.1\r\nHost: t\r\nAccept: */*\r\nRange: bytes=1-\r\n\r\n"
)
@example(received=b"GET /v2/ HTTP/1.1\r\n\r\n")
@example(received=b"HEAD /v2/a? HTTP/1.1\r\nHost: t\r\n\r\n")
def test_gunicorn_reads_the_same_request(received: bytes) -> None:
    """gunicorn's parser finds the same request as ours: without a body, on a connection that stays open, with the same
    environment.
    """
    plain = parse_plain_head(received, BASE)
    if plain is None:
        return
    theirs = by_gunicorn(received)
    ours = {key: value for key, value in plain.items() if key not in ("wsgi.input", "wsgi.errors")}
    assert ours == {key: theirs[key] for key in ours}
    assert {key for key in theirs if key.startswith(("HTTP_", "CONTENT_"))} <= set(ours)
    assert plain["wsgi.input"].read() == b""
