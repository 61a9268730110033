"""Serving the requests of one client, as the client sees it."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import gevent
import pytest
from gevent import socket

from app.server.connection import Connection
from app.source import Interrupted
from app.wsgi_contract import CLIENT_LEFT, WsgiApp
from tests.app.server.parser_config import parser_config
from tests.http_client import Client

StartResponse = Callable[..., Any]
Environ = dict[str, Any]


class Bytes:
    """A body that sends itself, and then raises `error`."""

    def __init__(self, content: bytes, error: BaseException | None = None) -> None:
        self.content = content
        self.error = error
        self.closed = 0

    def send_to(self, client: socket.socket) -> None:
        client.sendall(self.content)
        if self.error is not None:
            raise self.error

    def __iter__(self) -> Iterator[bytes]:
        raise AssertionError("a body that can send itself is not iterated over")

    def close(self) -> None:
        self.closed += 1


def answer(start_response: StartResponse, body: Any, length: int, status: str = "200 OK") -> Any:
    start_response(status, [("Content-Length", str(length))])
    return body


def echo(environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
    """Respond with the method, the path and the body of the request."""
    text = f"{environ['REQUEST_METHOD']} {environ['PATH_INFO']} ".encode() + environ["wsgi.input"].read()
    return answer(start_response, [text], len(text))  # type: ignore[no-any-return]


def path_only(environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
    """Respond with the path, and leave the request's body unread."""
    text = environ["PATH_INFO"].encode()
    return answer(start_response, [text], len(text))  # type: ignore[no-any-return]


@contextmanager
def serving(app: WsgiApp, *, last: bool = False, **timeouts: float) -> Iterator[Client]:
    """Yield a client whose connection `app` serves. At the end, wait until the connection is closed."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = Client(listener.getsockname())
        ours, address = listener.accept()
    connection = Connection(
        ours,
        address,
        app,
        settings=parser_config(),
        must_end=lambda: last,
        record_refusal=lambda _reason, _client: None,
        **timeouts,
    )
    greenlet = gevent.spawn(connection.serve)
    try:
        with client:
            yield client
    finally:
        greenlet.get(timeout=10)
    assert not connection.is_busy


def test_a_connection_is_kept_for_the_next_request() -> None:
    """A client can send several requests on one connection."""
    with serving(echo) as client:
        assert client.get("/a").body == b"GET /a "
        assert client.get("/b").body == b"GET /b "


@pytest.mark.parametrize(("line", "header"), [("GET / HTTP/1.0", "X: y"), ("GET / HTTP/1.1", "Connection: close")])
def test_client_wants_one_response(line: str, header: str) -> None:
    """The connection ends after an HTTP/1.0 request, or one with `Connection: close`."""
    with serving(echo) as client:
        client.send(line, "Host: test", header)
        assert client.answer().headers["connection"] == "close"
        assert client.ended()


def test_connection_is_closed_during_a_stop() -> None:
    """When the server stops, the response has `Connection: close`."""
    with serving(echo, last=True) as client:
        assert client.get("/").headers["connection"] == "close"
        assert client.ended()


def test_pipelined_requests() -> None:
    """Requests that arrive together are answered in their order."""
    with serving(echo) as client:
        client.send("GET /1 HTTP/1.1", "Host: t", "", "GET /2 HTTP/1.1", "Host: t", "", "GET /3 HTTP/1.1", "Host: t")
        assert [client.answer().body for _ in range(3)] == [b"GET /1 ", b"GET /2 ", b"GET /3 "]


def test_others_run_between_two_requests() -> None:
    """Other greenlets run between two requests of a client, even if both have arrived."""
    turns: list[str] = []

    def noting(environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        if environ["PATH_INFO"] == "/first":
            gevent.spawn(turns.append, "other")
        turns.append(environ["PATH_INFO"])
        return echo(environ, start_response)

    with serving(noting) as client:
        client.send("GET /first HTTP/1.1", "Host: t", "", "GET /second HTTP/1.1", "Host: t")
        client.answer()
        client.answer()
    assert turns == ["/first", "other", "/second"]


def test_request_arrives_byte_by_byte() -> None:
    """A request may arrive byte by byte."""
    with serving(echo) as client:
        for byte in b"GET /slow HTTP/1.1\r\nHost: t\r\n\r\n":
            client.socket.sendall(bytes([byte]))
            gevent.sleep(0)
        assert client.answer().body == b"GET /slow "


def test_incomplete_head() -> None:
    """An incomplete head gets a 408 response after `head_timeout_s`."""
    with serving(echo, head_timeout_s=0.02) as client:
        client.socket.sendall(b"GET / HTTP/1.1\r\nHost: t\r\n")
        assert client.answer().status == 408
        assert client.ended()


def test_idle_connection() -> None:
    """An idle connection is closed without a response."""
    with serving(echo, idle_timeout_s=0.02) as client:
        assert client.ended()


@pytest.mark.parametrize(
    ("lines", "status"),
    [
        (["no request at all"], 400),
        (["GET / HTTP/9.9"], 400),
        (["G{} / HTTP/1.1"], 400),
        (["GET / HTTP/1.1", "Host: t", "no colon"], 400),
        (["GET / HTTP/1.1", "Host: t", "Content-Length: -1"], 400),
        (["GET / HTTP/1.1", "Host: t", "Content-Length: 1", "Transfer-Encoding: chunked"], 400),
        (["GET / HTTP/1.1", "Host: t", "Transfer-Encoding: rot13"], 501),
        (["GET /" + "a" * 9000 + " HTTP/1.1"], 414),
        (["GET / HTTP/1.1", "Host: t", "X: " + "a" * 9000], 431),
        (["GET / HTTP/1.1", "Host: t", *["X: y"] * 200], 431),
    ],
)
def test_invalid_request(lines: list[str], status: int) -> None:
    """An invalid request gets the right status, and the connection ends. The app is not called."""

    def never(environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        raise AssertionError("was asked")

    with serving(never) as client:
        client.send(*lines)
        refused = client.answer()
        assert (refused.status, refused.headers["connection"]) == (status, "close")
        assert client.ended()


def test_unread_body_is_skipped() -> None:
    """If the app does not read a request's body, the server skips it."""
    with serving(path_only) as client:
        client.send("POST /a HTTP/1.1", "Host: t", "Content-Length: 5", body=b"hello")
        assert client.answer().body == b"/a"
        assert client.get("/b").body == b"/b"


def test_announced_body_is_never_sent() -> None:
    """If the announced body does not arrive, the connection ends after the response."""
    with serving(path_only) as client:
        client.send("POST /a HTTP/1.1", "Host: t", "Content-Length: 5")
        assert client.answer().body == b"/a"
        assert client.ended()


def test_long_unread_body() -> None:
    """If a long body was not read, the client still gets the response, and the connection ends."""
    with serving(path_only) as client:
        client.send("POST /a HTTP/1.1", "Host: t", f"Content-Length: {1 << 30}", body=bytes(100_000))
        assert client.answer().body == b"/a"
        assert client.ended()


def test_expect_continue() -> None:
    """The server sends `100 Continue` if the client expects it (RFC 9110 §10.1.1)."""
    with serving(echo) as client:
        client.send("POST / HTTP/1.1", "Host: t", "Content-Length: 2", "Expect: 100-continue")
        assert client.head()[0] == 100
        client.socket.sendall(b"ok")
        assert client.answer().body == b"POST / ok"


def test_body_with_send_to() -> None:
    """A body with `send_to` gets the socket after the head was sent, and is closed once for each response."""
    body = Bytes(b"content")
    with serving(lambda _environ, start: answer(start, body, 7)) as client:
        assert client.get("/").body == b"content"
        assert client.get("/").body == b"content"
    assert body.closed == 2


def test_an_interrupted_body_ends_short_by_fin() -> None:
    """If a body is interrupted, the connection ends by FIN, even if the client has sent more requests."""
    body = Bytes(b"half", Interrupted("no holder is left"))
    with serving(lambda _environ, start: answer(start, body, 8)) as client:
        client.send("GET / HTTP/1.1", "Host: t", "", "GET /pipelined HTTP/1.1", "Host: t")
        got = client.answer()
        assert (got.body, got.whole) == (b"half", False)
    assert body.closed == 1


def test_an_interrupted_iterable_ends_short_too() -> None:
    """If the app returns an iterable that raises `Interrupted`, the connection ends before the body is complete."""

    def chunks() -> Iterator[bytes]:
        yield b"half"
        raise Interrupted("no holder is left")

    with serving(lambda _environ, start: answer(start, chunks(), 8)) as client:
        got = client.get("/")
        assert (got.body, got.whole) == (b"half", False)


def test_app_fails_before_the_response() -> None:
    """If the app fails before it responds, the client gets a 500 response without details."""

    def failing(environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        raise RuntimeError("a bug with a secret in it")

    with serving(failing) as client:
        got = client.get("/")
        assert (got.status, got.body) == (500, b"Internal Server Error\n")
        assert client.ended()


def test_app_fails_within_a_body() -> None:
    """If the app fails during the body, the connection ends without further bytes."""
    body = Bytes(b"half", RuntimeError("a bug"))
    with serving(lambda _environ, start: answer(start, body, 100)) as client:
        got = client.get("/")
        assert (got.body, got.whole) == (b"half", False)
    assert body.closed == 1


@pytest.mark.parametrize("error", [BrokenPipeError("gone"), ConnectionResetError("gone"), TimeoutError("stalled")])
def test_client_disconnects(error: OSError) -> None:
    """If the client leaves, the body is closed, and no error is logged."""
    body = Bytes(b"half", error)
    with serving(lambda _environ, start: answer(start, body, 8)) as client:
        assert not client.get("/").whole
    assert body.closed == 1


def test_client_has_disconnected() -> None:
    """The app can find out whether the client has closed the connection."""
    left: list[bool] = []

    def waiting(environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        has_left = environ[CLIENT_LEFT]
        left.append(has_left())
        client.socket.close()
        while not has_left():
            gevent.sleep(0)
        left.append(True)
        return echo(environ, start_response)

    with serving(waiting) as client:
        client.send("GET / HTTP/1.1", "Host: test")
        while len(left) < 2:
            gevent.sleep(0)
    assert left == [False, True]


def test_head_request() -> None:
    """The response to HEAD has the length of the body, but no body."""
    with serving(lambda _environ, start: answer(start, (), 1000)) as client:
        assert client.get("/", method="HEAD").headers["content-length"] == "1000"
        assert client.get("/", method="HEAD").status == 200


def test_script_name_header_is_ignored() -> None:
    """Headers that a proxy would set have no effect."""
    with serving(echo) as client:
        assert client.get("/a", "SCRIPT_NAME: /x", "X-Forwarded-For: 1.2.3.4").body == b"GET /a "
