"""What our commands add to `requests`: a limit on the size of a body, and a short reason why a request has failed."""

import io

import pytest
import requests
from gevent.server import StreamServer
from gevent.socket import socket

from app.net.http_client import NoResponse, describe_root_cause, iter_limited_body


def _response_with(body: bytes) -> requests.Response:
    response = requests.Response()
    response.raw = io.BytesIO(body)
    return response


def _reason_why_get_fails(url: str) -> str:
    with requests.Session() as session:
        session.trust_env = False
        with pytest.raises(requests.RequestException) as raised:
            session.get(url, timeout=30)
    return describe_root_cause(raised.value)


def test_a_body_within_the_limit_is_returned() -> None:
    assert b"".join(iter_limited_body(_response_with(b"four"), 4)) == b"four"


def test_a_body_above_the_limit_is_refused() -> None:
    with pytest.raises(NoResponse, match="more than 3 bytes"):
        list(iter_limited_body(_response_with(b"four"), 3))


def test_the_reason_for_a_failed_connection_is_the_operating_systems_error() -> None:
    assert _reason_why_get_fails("http://127.0.0.1:9/") == "connection refused"  # nothing listens on port 9


def test_the_reason_quotes_the_start_of_another_protocol_without_control_characters() -> None:
    def greet_like_ssh(client: socket, _address: object) -> None:
        client.sendall(b"SSH-2.0 \x1b[2J" + b"x" * 10_000 + b"\r\n")

    server = StreamServer(("127.0.0.1", 0), greet_like_ssh)
    server.start()
    try:
        reason = _reason_why_get_fails(f"http://127.0.0.1:{server.server_port}")
    finally:
        server.stop()
    assert reason.startswith("SSH-2.0 [2Jxxx")
    assert len(reason) < 400  # the server has sent 10,000 bytes
