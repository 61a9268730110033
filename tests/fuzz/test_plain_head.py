"""If our fast parser reads an HTTP request, gunicorn's parser reads the same request.

`parse_plain_head` is a shortcut for simple requests without a body, such as containerd's. For any other, it returns
None, and gunicorn's parser takes over. If the two ever disagreed, a client could smuggle a request past gunicorn's
checks. Both parsers return a WSGI environment, so the test compares those.

The requests are put together from ordinary parts and from odd ones, on which HTTP parsers tend to disagree.
"""

from typing import Any

from gunicorn.config import Config as GunicornConfig
from gunicorn.http import wsgi
from gunicorn.http.parser import RequestParser
from hypothesis import example, given
from hypothesis import strategies as st

from app.server.connection import PARSER_SETTINGS
from app.server.plain_head import base_environ, parse_plain_head

CLIENT = ("127.0.0.2", 40000)
SERVER = ("127.0.0.1", 5000)
BASE_ENVIRON = base_environ(CLIENT, SERVER)
GUNICORN_SETTINGS = GunicornConfig()
for name, value in PARSER_SETTINGS.items():
    GUNICORN_SETTINGS.set(name, value)

ORDINARY_METHODS = ["GET", "HEAD"]
ODD_METHODS = ["POST", "get", "GET ", ""]
URLS = [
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
HEADER_NAMES = [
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
ODD_HEADER_NAMES = ["Content-Length", "Transfer-Encoding", "If_Range", "Cookie", "Host ", " Host", "", "X" * 40]
ORDINARY_VALUES = ["t", "bytes=0-1", "close", "100-continue", "0", "chunked", "a, b", " a ", ""]
ODD_VALUES = ["ü", "\t", "a\tb", "a\x00", "é" * 9]

HEADER_LINES = st.builds(
    lambda field, colon, value: f"{field}{colon}{value}",
    st.sampled_from([*HEADER_NAMES, *ODD_HEADER_NAMES]),
    st.sampled_from([": ", ":", " : ", ":  "]),
    st.sampled_from(ORDINARY_VALUES + ODD_VALUES),
)
REQUEST_LINES = st.builds(
    lambda method, target, version: f"{method} {target}{version}",
    st.sampled_from(ORDINARY_METHODS + ODD_METHODS),
    st.sampled_from(URLS),
    st.sampled_from(VERSIONS),
)
# The usual value is repeated in these two lists, so that it is drawn more often.
LINE_ENDS = st.sampled_from(["\r\n", "\r\n", "\r\n", "\n", "\r", "\r\n\r\n"])
BYTES_AFTER_THE_HEAD = st.sampled_from(["", "", "", "x", "GET /v2/ HTTP/1.1\r\n\r\n"])


def encode_request(request_line: str, header_lines: list[str], line_end: str = "\r\n", rest: str = "") -> bytes:
    head = line_end.join([request_line, *header_lines]) + line_end + line_end
    return (head + rest).encode("latin-1")


ODD_REQUESTS = st.builds(
    encode_request, REQUEST_LINES, st.lists(HEADER_LINES, max_size=5), LINE_ENDS, BYTES_AFTER_THE_HEAD
)

#: The fast parser can read most of these, but few of the odd ones.
ORDINARY_REQUESTS = st.builds(
    encode_request,
    st.builds("{} {} HTTP/1.1".format, st.sampled_from(ORDINARY_METHODS), st.sampled_from(URLS)),
    st.lists(
        st.builds("{}: {}".format, st.sampled_from(HEADER_NAMES), st.sampled_from(ORDINARY_VALUES)),
        unique=True,
        max_size=4,
    ),
)


def parse_with_gunicorn(received: bytes) -> dict[str, Any]:
    """Return the environment that gunicorn's parser creates. Fails if a body or other bytes remain."""
    parser = RequestParser(GUNICORN_SETTINGS, iter([received]), CLIENT)
    request = next(parser)
    _, environ = wsgi.create(request, None, CLIENT, SERVER, GUNICORN_SETTINGS)
    assert not request.should_close()
    assert environ["wsgi.input"].read() == b""
    assert parser.unreader.take_buffered() == b""
    return dict(environ)


@given(received=st.one_of(ORDINARY_REQUESTS, ODD_REQUESTS, st.binary(max_size=60)))
@example(
    received=b"GET /v2/a/blobs/sha256:0?ns=docker.io HTTP/1.1\r\nHost: t\r\nAccept: */*\r\nRange: bytes=1-\r\n\r\n"
)
@example(received=b"GET /v2/ HTTP/1.1\r\n\r\n")
@example(received=b"HEAD /v2/a? HTTP/1.1\r\nHost: t\r\n\r\n")
def test_gunicorn_reads_the_same_request(received: bytes) -> None:
    fast_environ = parse_plain_head(received, BASE_ENVIRON)
    if fast_environ is None:
        return

    gunicorns_environ = parse_with_gunicorn(received)

    # The fast parser has invented nothing. The two streams are objects, which can't be compared.
    without_streams = {key: value for key, value in fast_environ.items() if key not in ("wsgi.input", "wsgi.errors")}
    assert without_streams == {key: gunicorns_environ[key] for key in without_streams}

    # The fast parser has dropped no header, and gives the request no body.
    gunicorns_headers = {key for key in gunicorns_environ if key.startswith(("HTTP_", "CONTENT_"))}
    assert gunicorns_headers <= fast_environ.keys()
    assert fast_environ["wsgi.input"].read() == b""
