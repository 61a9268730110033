"""Messages of other mirrors: which requests count as messages, and which messages are refused."""

import io
from typing import Any

import pytest
from gevent.event import Event
from structlog.testing import capture_logs
from werkzeug.test import create_environ

from app.access.headers import CONTENT_DIGEST, FORWARDED_BY, content_digest
from app.directory import DirectoryError
from app.peers.messages import BadMessage
from app.registry.views import MessageLayer

PREFIX = "/_rykte/v1/test"
MAX_BYTES = 4096


def repeat(what: str, body: bytes, address: str) -> bytes:
    """Respond with the message, or refuse it."""
    if what == "bad":
        raise BadMessage("the digest is wrong")
    if what == "new":
        raise DirectoryError("not in this version")
    return f"{what} {address} ".encode() + body


def request(
    path: str, body: bytes, method: str = "POST", *, by_mirror: bool = True, stalled: Any = None, **headers: str
) -> tuple[str, dict[str, str], bytes]:
    """Return status, headers and body of the response."""
    sent = ({FORWARDED_BY: "n2"} if by_mirror else {}) | {CONTENT_DIGEST: content_digest(body)} | headers
    environ = create_environ(path, method=method, headers=sent, data=body) | {"REMOTE_ADDR": "::ffff:10.0.0.2"}
    environ["CONTENT_LENGTH"] = headers.get("Content-Length", str(len(body)))
    environ["wsgi.input"] = stalled or environ["wsgi.input"]
    heard: list[Any] = []

    def rest(_environ: dict[str, Any], start_response: Any) -> tuple[bytes]:
        start_response("404 NOT FOUND", [])
        return (b"rest",)

    layer = MessageLayer({PREFIX: (repeat, MAX_BYTES)}, rest, body_timeout_s=0.01)
    received = layer(environ, lambda status, fields: heard.extend((status, dict(fields))))
    return heard[0], heard[1], b"".join(received)


def test_a_message() -> None:
    """The response has a hash. The service gets the sender's address in the form that the gossip uses."""
    status, headers, body = request(f"{PREFIX}/ask", b"{}")
    assert (status, body) == ("200 OK", b"ask 10.0.0.2 {}")
    assert headers[CONTENT_DIGEST] == content_digest(body)


@pytest.mark.parametrize(
    ("path", "body", "headers", "problem"),
    [
        ("bad", b"{}", {}, b"the digest is wrong"),
        ("new", b"{}", {}, b"not in this version"),
        ("ask", b"x" * (MAX_BYTES + 1), {}, b"at most 4096 bytes"),
        ("ask", b"{}", {"Content-Length": "0000000019999999"}, b"at most 4096 bytes"),
        ("ask", b"{}", {CONTENT_DIGEST: "sha-256=:AAAA:"}, b"Content-Digest"),
    ],
)
def test_invalid_message(path: str, body: bytes, headers: dict[str, str], problem: bytes) -> None:
    """An invalid message gets a 400 response that names the problem. The log shows it, too."""
    with capture_logs() as logs:
        status, _, answer = request(f"{PREFIX}/{path}", body, **headers)
    assert [problem.decode() in line["problem"] for line in logs] == [True]
    assert status == "400 Bad Request"
    assert problem in answer


class Stalled(io.RawIOBase):
    """A body that never arrives."""

    def readable(self) -> bool:
        return True

    def readinto(self, _buffer: Any) -> int:
        Event().wait()
        return 0


def test_message_stalls() -> None:
    """A message that does not arrive in time gets a 400 response."""
    status, _, answer = request(f"{PREFIX}/ask", b"{}", stalled=io.BufferedReader(Stalled()))
    assert (status, answer) == ("400 Bad Request", b"the message did not arrive in time")


def test_requests_of_containerd_are_no_messages() -> None:
    """Requests that do not come from a mirror are passed on to the app."""
    assert request(f"{PREFIX}/ask", b"{}", by_mirror=False)[2] == b"rest"


@pytest.mark.parametrize(
    ("path", "method"), [(f"{PREFIX}/ask", "GET"), ("/v2/", "POST"), (f"{PREFIX}/ask/ask", "POST")]
)
def test_the_rest(path: str, method: str) -> None:
    """Requests whose method or path is not that of a message are passed on to the app."""
    assert request(path, b"", method)[2] == b"rest"
