"""`ResponseWriter` (app/server/connection.py) sends the head of a response, and decides whether the connection ends."""

from dataclasses import dataclass, field
from socket import MSG_MORE

import pytest

from app.server.connection import ResponseWriter


@dataclass
class FakeSocket:
    """A socket that records what is sent. It accepts `capacity` bytes at a time."""

    sent: list[bytes] = field(default_factory=list)
    capacity: int = 1 << 20
    #: For each call of `send`: whether `MSG_MORE` has told the kernel to wait for further bytes.
    held_back: list[bool] = field(default_factory=list)

    def send(self, data: bytes, flags: int = 0) -> int:
        self.sent.append(data[: self.capacity])
        self.held_back.append(flags == MSG_MORE)
        return len(self.sent[-1])

    def sendall(self, data: bytes) -> None:
        self.sent.append(data)


def start_response(
    headers: list[tuple[str, str]], method: str = "GET", status: str = "200 OK", *, is_last: bool = False
) -> tuple[ResponseWriter, FakeSocket]:
    client = FakeSocket()
    writer = ResponseWriter(client, method, ends_connection=is_last)  # type: ignore[arg-type]
    writer.start_response(status, headers)
    return writer, client


def test_the_head_and_a_small_body_are_sent_by_one_call() -> None:
    writer, client = start_response([("Content-Length", "2"), ("X", "y")])
    writer.write(b"ok")
    writer.finish()
    [sent] = client.sent

    head, _, body = sent.partition(b"\r\n\r\n")

    assert body == b"ok"
    assert head.split(b"\r\n")[:3] == [b"HTTP/1.1 200 OK", b"Content-Length: 2", b"X: y"]
    assert b"Connection: keep-alive" in head
    assert not writer.ends_connection


def test_an_app_can_end_the_connection_by_a_header_which_is_not_repeated() -> None:
    writer, client = start_response([("Content-Length", "0"), ("Connection", "close")])

    writer.finish()

    assert writer.ends_connection
    assert [line for line in client.sent[0].splitlines() if b"Connection" in line] == [b"Connection: close"]


def test_if_the_socket_accepts_only_a_part_the_rest_follows() -> None:
    writer, client = start_response([("Content-Length", "5")])
    client.capacity = 10

    writer.write(b"hello")

    assert len(client.sent[0]) == 10
    assert b"".join(client.sent).startswith(b"HTTP/1.1 200 OK\r\n")
    assert b"".join(client.sent).endswith(b"\r\n\r\nhello")


def test_the_head_is_sent_only_once() -> None:
    writer, client = start_response([("Content-Length", "0")])
    writer.send_head()
    writer.send_head()

    writer.finish()

    assert len(client.sent) == 1


@pytest.mark.parametrize(
    ("length", "held_back"),
    [
        pytest.param("5", True, id="body"),
        pytest.param("0", False, id="no body"),
    ],
)
def test_the_kernel_holds_the_head_back_if_a_body_follows(length: str, held_back: bool) -> None:
    writer, client = start_response([("Content-Length", length)])

    writer.send_head()

    assert client.held_back == [held_back]


def test_the_response_to_head_has_no_body_even_if_the_app_returns_one() -> None:
    writer, client = start_response([("Content-Length", "2")], "HEAD")
    writer.write(b"ok")

    writer.finish()

    assert client.sent[0].endswith(b"\r\n\r\n")
    assert not writer.ends_connection


@pytest.mark.parametrize(
    ("status", "headers", "method", "ends_connection"),
    [
        pytest.param("200 OK", [], "GET", True, id="no length"),
        pytest.param("200 OK", [], "HEAD", False, id="HEAD needs none"),
        pytest.param("304 NOT MODIFIED", [], "GET", False, id="304 needs none"),
        pytest.param("204 NO CONTENT", [], "GET", False, id="204 needs none"),
        pytest.param("200 OK", [("content-length", "0")], "GET", False, id="right length"),
        pytest.param("200 OK", [("Content-Length", "1")], "GET", True, id="body too short"),
    ],
)
def test_the_connection_ends_after_a_body_of_unknown_or_wrong_length(
    status: str, headers: list[tuple[str, str]], method: str, ends_connection: bool
) -> None:
    """See RFC 9112 §6.3."""
    writer, _ = start_response(headers, method, status)

    writer.finish()

    assert writer.ends_connection == ends_connection


def test_the_head_says_close_if_the_request_was_the_last_one() -> None:
    writer, client = start_response([("Content-Length", "0")], is_last=True)

    writer.finish()

    assert b"Connection: close\r\n" in client.sent[0]


def test_the_server_can_end_the_connection_until_the_head_is_sent() -> None:
    writer, client = start_response([("Content-Length", "0")])

    writer.ends_connection = True
    writer.finish()

    assert b"Connection: close\r\n" in client.sent[0]
    assert writer.ends_connection


@pytest.mark.parametrize(
    ("status", "headers"),
    [
        pytest.param("200 OK\r\nX: y", [], id="line break in the status"),
        pytest.param("OK", [], id="no status code"),
        pytest.param("200 OK", [("X", "a\r\nY: b")], id="line break in a value"),
        pytest.param("200 OK", [("X\r\nY", "b")], id="line break in a name"),
        pytest.param("200 OK", [("X", "a\nb")], id="line feed"),
        pytest.param("200 OK", [("", "a")], id="empty name"),
        pytest.param("200 OK", [("X ", "a")], id="space in a name"),
        pytest.param("200 OK", [("X", "\x00")], id="NUL"),
        pytest.param("200 OK", [("X", "\u20ac")], id="not Latin-1"),
    ],
)
def test_a_malformed_head_is_refused(status: str, headers: list[tuple[str, str]]) -> None:
    """A header's value may be a media type from an attacker's manifest."""
    with pytest.raises(ValueError, match="not the head of a response"):
        start_response(headers, status=status)
