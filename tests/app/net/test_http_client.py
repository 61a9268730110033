"""Requests to servers that are not mirrors, and all reasons for no response."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import gevent
import pytest
import requests
from gevent.pywsgi import WSGIServer
from gevent.server import StreamServer
from gevent.socket import socket

from app.net.http_client import NoResponse, fetch


def _trickle() -> Iterator[bytes]:
    while True:
        gevent.sleep(0.01)
        yield b"x"


_BODIES: dict[str, Callable[[], Iterable[bytes]]] = {
    "/short": lambda: [b"four"],
    "/long": lambda: [b"x" * 100_000],
    "/trickle": _trickle,
}


@pytest.fixture
def url() -> Iterator[str]:
    """A server with a path for each kind of response."""

    def app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        start_response("200 OK", [])
        return _BODIES[environ["PATH_INFO"]]()

    server = WSGIServer(("127.0.0.1", 0), app, log=None, error_log=None)
    server.start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.stop()


def _ask(url: str, **how: Any) -> tuple[int, bytes]:
    with requests.Session() as session:
        session.trust_env = False
        return fetch(session, "GET", url, limit=1000, **how)


def test_response(url: str) -> None:
    """A response is returned with its status and body."""
    assert _ask(f"{url}/short") == (200, b"four")


def test_response_is_too_long(url: str) -> None:
    """A response that is too long is refused."""
    with pytest.raises(NoResponse, match="more than 1000 bytes"):
        _ask(f"{url}/long")


def test_deadline(url: str) -> None:
    """A response that arrives too slowly ends at the deadline. Other greenlets run meanwhile."""
    turns = 0

    def count() -> None:
        nonlocal turns
        while True:
            turns += 1
            gevent.sleep(0.01)

    other = gevent.spawn(count)
    try:
        with pytest.raises(NoResponse, match=r"did not respond within 0\.2 s"):
            _ask(f"{url}/trickle", deadline_s=0.2)
    finally:
        other.kill()
    assert turns > 1


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("http://127.0.0.1:9/", r"can't be reached \(connection refused\)"),
        ("nonsense", r"can't be reached \(Invalid URL 'nonsense'"),
        ("http://127.0.0.1:99999999/", "can't be reached"),
    ],
)
def test_unreachable_server(url: str, words: str) -> None:
    """If there is no connection, the error has the reason."""
    with pytest.raises(NoResponse, match=words):
        _ask(url)


def test_other_protocol() -> None:
    """If a server speaks another protocol, the error quotes the start of its response, without control characters."""

    def greet(client: socket, _address: object) -> None:
        client.sendall(b"SSH-2.0 \x1b[2J" + b"x" * 10_000 + b"\r\n")

    server = StreamServer(("127.0.0.1", 0), greet)
    server.start()
    try:
        with pytest.raises(NoResponse, match=r"SSH-2\.0 \[2Jx+\)$") as raised:
            _ask(f"http://127.0.0.1:{server.server_port}")
    finally:
        server.stop()
    assert len(str(raised.value)) < 400
