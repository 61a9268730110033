"""The doctor's requests, with a fake server."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import gevent
import pytest
from gevent import socket
from gevent.server import StreamServer

from app.access.access import Access
from app.doctor.network import Identity, Network, try_request
from app.net.address import Address, host_port

_UNSIGNED = Access((), lambda: 0.0)


@contextmanager
def answering(answer: bytes, *, then_close: bool = True, asked: list[bytes] | None = None) -> Iterator[Address]:
    """Run a server that gives this response to every request. Requests are added to `asked`."""

    def serve(client: socket.socket, _address: object) -> None:
        request = client.recv(4096)
        if asked is not None:
            asked.append(request)
        client.sendall(answer)
        if not then_close:
            client.recv(1)

    server = StreamServer(("127.0.0.1", 0), serve)
    server.start()
    try:
        yield ("127.0.0.1", server.server_port)
    finally:
        server.stop(timeout=1)


def test_response_headers_of_a_mirror() -> None:
    """Name, version and clock of a mirror come from the response's headers."""
    date = b"Date: Thu, 01 Jan 1970 00:00:00 GMT\r\n"
    with answering(b"HTTP/1.1 200 OK\r\nRykte-Node: n2\r\nRykte-Version: 0.1.0\r\n" + date + b"\r\n{}") as address:
        found = Network(_UNSIGNED).identify(address)
    assert (found.node, found.version) == ("n2", "0.1.0")
    assert found.our_clock_ahead_s is not None
    assert found.our_clock_ahead_s > 1e9


@pytest.mark.parametrize("date", [b"", b"Date: yesterday\r\n"])
def test_another_registry(date: bytes) -> None:
    """The response of another program names no node, and may have no valid date."""
    with answering(b"HTTP/1.1 401 Unauthorized\r\n" + date + b"\r\n") as address:
        assert Network(_UNSIGNED).identify(address) == Identity()


def test_mirror_refuses_the_credential() -> None:
    """A mirror that refuses the credential is recognized as a mirror."""
    with answering(b"HTTP/1.1 401 Unauthorized\r\nServer: rykte\r\n\r\n") as address:
        assert Network(_UNSIGNED).identify(address) == Identity(has_refused=True)


def test_requests_are_signed_unless_a_header_is_given() -> None:
    """Requests are signed, unless the caller passes its own value for the `Authorization` header."""
    access = Access((b"key",), lambda: 7.0)
    asked: list[bytes] = []
    with answering(b"HTTP/1.1 200 OK\r\n\r\n", asked=asked) as address:
        network = Network(access)
        network.identify(address)
        network.download(address)
        network.identify(address, "Bearer b")
        network.identify(address, "")
        assert try_request(network.identify, address, "a\r\nHost: b").reason.startswith("Invalid header value")
    signed = [access.sign("GET", host_port(*address), path, {}).encode() for path in ("/v2/", "/v2/?large")]
    sent = [[line[15:] for line in each.split(b"\r\n") if line.startswith(b"Authorization: ")] for each in asked]
    assert sent == [[signed[0]], [signed[1]], [b"Bearer b"], []]


@pytest.mark.parametrize(
    "answer", [b"SSH-2.0-OpenSSH\r\n\r\n", b"x" * 80_000, b"HTTP/1.1 200 OK\r\nTransfer-Encoding: a\r\n\r\n"]
)
def test_other_servers(answer: bytes) -> None:
    """A server that sends an invalid response counts as another program, not as a mirror."""
    with answering(answer) as address:
        assert Network(_UNSIGNED).identify(address) == Identity()


def test_no_response() -> None:
    """A connection that is closed without a response is an error."""
    with answering(b"") as address, pytest.raises(OSError, match="without response"):
        Network(_UNSIGNED).identify(address)


def test_endless_head() -> None:
    """An incomplete head is an error after the timeout."""
    network = Network(_UNSIGNED, timeout_s=0.02)
    with answering(b"HTTP/1.1 200 OK\r\n", then_close=False) as address, pytest.raises(TimeoutError):
        network.identify(address)


def test_slow_head_without_patches() -> None:
    """The deadline also ends a head that arrives byte by byte, in a command that gevent has not patched."""

    def trickle(client: socket.socket, _address: object) -> None:
        client.sendall(b"HTTP/1.1 200 OK\r\nX: ")
        with suppress(OSError):
            while True:
                client.sendall(b"x")
                gevent.sleep(0.05)

    server = StreamServer(("127.0.0.1", 0), trickle)
    server.start()
    ask = "network.try_request(network.Network(Access((), float), 0.2).identify, ('127.0.0.1', int(sys.argv[1])))"
    program = f"import sys; from app.access.access import Access; from app.doctor import network; print({ask}.reason)"
    try:
        done = subprocess.run(
            [sys.executable, "-c", program, str(server.server_port)], capture_output=True, text=True, timeout=30
        )
    finally:
        server.stop(timeout=1)
    assert (done.stdout, done.stderr) == ("the response did not arrive in time\n", "")


def test_a_large_response_arrives() -> None:
    """A download of any size succeeds."""
    for size in (2, 65_536, 1_000_000):
        with answering(b"HTTP/1.1 200 OK\r\n\r\n" + b" " * size) as address:
            Network(_UNSIGNED).download(address)


_HEAD = b"HTTP/1.1 200 OK\r\nContent-Length: 65536\r\n\r\n"


@pytest.mark.parametrize("answer", [b"", _HEAD, _HEAD + b"x" * 1300])
def test_incomplete_large_response(answer: bytes) -> None:
    """The download fails if nothing, only the head, or only the first packet arrives."""
    with answering(answer, then_close=False) as address, pytest.raises(TimeoutError):
        Network(_UNSIGNED, timeout_s=1.0).download(address)


def test_open_and_closed_ports() -> None:
    """`connect` succeeds if the port is open, without sending anything."""
    with answering(b"") as address:
        Network(_UNSIGNED).connect(address)
    with pytest.raises(ConnectionRefusedError):
        Network(_UNSIGNED).connect(address)
