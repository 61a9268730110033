"""The size of a response, and the reasons for no response."""

import io

import pytest
import requests
from gevent.server import StreamServer
from gevent.socket import socket

from app.net.http_client import NoResponse, describe_root_cause, iter_limited_body


def _response(body: bytes) -> requests.Response:
    response = requests.Response()
    response.raw = io.BytesIO(body)
    return response


def _reason(url: str) -> str:
    with requests.Session() as session:
        session.trust_env = False
        with pytest.raises(requests.RequestException) as raised:
            session.get(url, timeout=30)
    return describe_root_cause(raised.value)


def test_size_of_a_response() -> None:
    """A body is returned up to the limit, and refused if it is longer."""
    assert b"".join(iter_limited_body(_response(b"four"), 4)) == b"four"
    with pytest.raises(NoResponse, match="more than 3 bytes"):
        list(iter_limited_body(_response(b"four"), 3))


def test_unreachable_server() -> None:
    """If there is no connection, the reason is the system's."""
    assert _reason("http://127.0.0.1:9/") == "connection refused"


def test_other_protocol() -> None:
    """If a server speaks another protocol, the reason quotes the start of its response, without control characters."""

    def greet(client: socket, _address: object) -> None:
        client.sendall(b"SSH-2.0 \x1b[2J" + b"x" * 10_000 + b"\r\n")

    server = StreamServer(("127.0.0.1", 0), greet)
    server.start()
    try:
        reason = _reason(f"http://127.0.0.1:{server.server_port}")
    finally:
        server.stop()
    assert reason.startswith("SSH-2.0 [2Jxxx")
    assert len(reason) < 400
