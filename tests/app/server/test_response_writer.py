"""The heads of responses."""

from dataclasses import dataclass, field
from socket import MSG_MORE

import pytest

from app.server.connection import ResponseWriter


@dataclass
class Client:
    """A socket that records what is sent. It accepts `room` bytes at a time."""

    sent: list[bytes] = field(default_factory=list)
    room: int = 1 << 20
    held_back: list[bool] = field(default_factory=list)

    def send(self, data: bytes, flags: int = 0) -> int:
        self.sent.append(data[: self.room])
        self.held_back.append(flags == MSG_MORE)
        return len(self.sent[-1])

    def sendall(self, data: bytes) -> None:
        self.sent.append(data)


def start(
    headers: list[tuple[str, str]], method: str = "GET", status: str = "200 OK", *, closes: bool = False
) -> tuple[ResponseWriter, Client]:
    client = Client()
    reply = ResponseWriter(client, method, ends_connection=closes)  # type: ignore[arg-type]  # all that it needs of a socket
    reply.start_response(status, headers)
    return reply, client


def test_small_body_is_in_the_same_packet() -> None:
    """The head and a small body are sent by one call."""
    reply, client = start([("Content-Length", "2"), ("X", "y")])
    reply.write(b"ok")
    reply.finish()
    [sent] = client.sent
    head, _, body = sent.partition(b"\r\n\r\n")
    assert body == b"ok"
    assert head.split(b"\r\n")[:3] == [b"HTTP/1.1 200 OK", b"Content-Length: 2", b"X: y"]
    assert b"Connection: keep-alive" in head
    assert not reply.ends_connection


def test_the_app_ends_the_connection() -> None:
    """An app can end the connection by a header. The head says so only once."""
    reply, client = start([("Content-Length", "0"), ("Connection", "close")])
    reply.finish()
    assert reply.ends_connection
    assert [line for line in client.sent[0].splitlines() if b"Connection" in line] == [b"Connection: close"]


def test_rest_is_sent_later() -> None:
    """If the socket accepts only a part, the rest is sent too."""
    reply, client = start([("Content-Length", "5")])
    client.room = 10
    reply.write(b"hello")
    assert [len(piece) for piece in client.sent[:1]] == [10]
    assert b"".join(client.sent).startswith(b"HTTP/1.1 200 OK\r\n")
    assert b"".join(client.sent).endswith(b"\r\n\r\nhello")


def test_head_is_sent_once() -> None:
    """The head is sent only once."""
    reply, client = start([("Content-Length", "0")])
    reply.send_head()
    reply.send_head()
    reply.finish()
    assert len(client.sent) == 1


@pytest.mark.parametrize(("length", "held_back"), [("5", True), ("0", False)])
def test_head_waits_for_the_body(length: str, held_back: bool) -> None:
    """The kernel holds the head back until the body follows, unless there is no body."""
    reply, client = start([("Content-Length", length)])
    reply.send_head()
    assert client.held_back == [held_back]


def test_head_request() -> None:
    """The response to HEAD has no body, even if the app returns one."""
    reply, client = start([("Content-Length", "2")], "HEAD")
    reply.write(b"ok")
    reply.finish()
    assert client.sent[0].endswith(b"\r\n\r\n")
    assert not reply.ends_connection


@pytest.mark.parametrize(
    ("status", "headers", "method", "closes"),
    [
        ("200 OK", [], "GET", True),
        ("200 OK", [], "HEAD", False),
        ("304 NOT MODIFIED", [], "GET", False),
        ("204 NO CONTENT", [], "GET", False),
        ("200 OK", [("content-length", "0")], "GET", False),
        ("200 OK", [("Content-Length", "1")], "GET", True),
    ],
)
def test_missing_or_wrong_length(status: str, headers: list[tuple[str, str]], method: str, closes: bool) -> None:
    """The connection ends after a body of unknown or wrong length (RFC 9112 §6.3)."""
    reply, _ = start(headers, method, status)
    reply.finish()
    assert reply.ends_connection == closes


def test_connection_close() -> None:
    """The client and the server can both end the connection."""
    reply, client = start([("Content-Length", "0")], closes=True)
    reply.finish()
    assert b"Connection: close\r\n" in client.sent[0]
    reply, client = start([("Content-Length", "0")])
    reply.ends_connection = True
    reply.finish()
    assert b"Connection: close\r\n" in client.sent[0]
    assert reply.ends_connection


@pytest.mark.parametrize(
    ("status", "headers"),
    [
        ("200 OK\r\nX: y", []),
        ("OK", []),
        ("200 OK", [("X", "a\r\nY: b")]),
        ("200 OK", [("X\r\nY", "b")]),
        ("200 OK", [("X", "a\nb")]),
        ("200 OK", [("", "a")]),
        ("200 OK", [("X ", "a")]),
        ("200 OK", [("X", "\x00")]),
        ("200 OK", [("X", "\u20ac")]),
    ],
)
def test_header_with_a_line_break(status: str, headers: list[tuple[str, str]]) -> None:
    """Headers with line breaks are refused, since a media type may come from an attacker's manifest."""
    with pytest.raises(ValueError, match="not the head of a response"):
        start(headers, status=status)
