"""Tests for the doctor's requests to mirrors, against a local server with a fixed response.

`Network.identify` sends `GET /v2/`, and learns from the response's headers which mirror is there. An `Identity()`
without fields stands for a program that is no mirror.
"""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import gevent
import pytest
from gevent import socket
from gevent.server import StreamServer

from app.access.access import Access
from app.access.client_tls import trusted_certificates
from app.doctor.network import Identity, Network, try_request
from app.net.address import Address
from app.net.tls_socket import TlsSocket
from lab.fakes.peers import KEY, FakePeer, status

NO_KEYS = Access(keys=(), clock=lambda: 0.0)
ONE_KEY = Access(keys=(KEY,), clock=lambda: 7.0)
STATUS_OK = b"HTTP/1.1 200 OK\r\n"
STATUS_UNAUTHORIZED = b"HTTP/1.1 401 Unauthorized\r\n"


@dataclass
class Server:
    address: Address
    requests: list[bytes]

    def received_authorizations(self) -> list[str]:
        lines = b"".join(self.requests).decode("latin-1").split("\r\n")
        return [line.removeprefix("Authorization: ") for line in lines if line.startswith("Authorization: ")]


@contextmanager
def serve_response(response: bytes, *, then_hang: bool = False) -> Iterator[Server]:
    """Run a server that sends these bytes after each request, and then closes the connection or hangs."""
    requests = []

    def respond(client: socket.socket, _address: object) -> None:
        requests.append(client.recv(4096))
        client.sendall(response)
        if then_hang:
            client.recv(1)

    stream_server = StreamServer(("127.0.0.1", 0), respond)
    stream_server.start()
    try:
        yield Server(("127.0.0.1", stream_server.server_port), requests)
    finally:
        stream_server.stop(timeout=1)


# -- who responds --


def test_the_headers_of_a_mirror_tell_its_name_version_and_clock() -> None:
    headers = b"Rykte-Node: n2\r\nRykte-Version: 0.1.0\r\nDate: Thu, 01 Jan 1970 00:00:00 GMT\r\n"

    with serve_response(STATUS_OK + headers + b"\r\n{}") as server:
        identity = Network(NO_KEYS).identify(server.address)

    assert identity.node == "n2"
    assert identity.version == "0.1.0"
    assert identity.our_clock_ahead_s is not None
    assert identity.our_clock_ahead_s > 1e9  # the seconds since 1970


def test_a_mirror_that_refuses_the_credential_is_recognized() -> None:
    with serve_response(STATUS_UNAUTHORIZED + b"Server: rykte\r\n\r\n") as server:
        assert Network(NO_KEYS).identify(server.address) == Identity(has_refused=True)


@pytest.mark.parametrize(
    "response",
    [
        pytest.param(STATUS_UNAUTHORIZED + b"\r\n", id="another registry"),
        pytest.param(STATUS_UNAUTHORIZED + b"Date: yesterday\r\n\r\n", id="another registry with an invalid date"),
        pytest.param(b"SSH-2.0-OpenSSH\r\n\r\n", id="not HTTP"),
        pytest.param(b"x" * 80_000, id="too long a line"),
        pytest.param(STATUS_OK + b"Transfer-Encoding: a\r\n\r\n", id="unknown encoding"),
    ],
)
def test_another_program_is_no_mirror(response: bytes) -> None:
    with serve_response(response) as server:
        assert Network(NO_KEYS).identify(server.address) == Identity()


# -- credentials --


def test_requests_use_tls_and_no_token() -> None:
    with FakePeer(status(200)) as peer:
        address = (peer.member.host, int(peer.member.tags["http"]))
        Network(ONE_KEY).identify(address)
        Network(ONE_KEY).download(address)
        with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
            Network(Access([b"other"], clock=lambda: 0.0)).download(address)

    assert [request.target for request in peer.requests] == ["/v2/", "/v2/?large"]
    assert not any("authorization" in request.headers for request in peer.requests)


@pytest.mark.parametrize(
    ("response", "identity"),
    [
        pytest.param(STATUS_UNAUTHORIZED + b"Server: rykte\r\n\r\n", Identity(has_refused=True), id="other key"),
        pytest.param(STATUS_OK + b"Rykte-Node: n2\r\n\r\n", Identity("n2", has_refused=True), id="no key"),
        pytest.param(STATUS_OK + b"\r\n", Identity(), id="other program"),
    ],
)
def test_after_a_failed_handshake_a_plain_request_tells_who_is_there(response: bytes, identity: Identity) -> None:
    with serve_response(response) as server:
        assert Network(ONE_KEY).identify(server.address) == identity

    assert server.received_authorizations() == []


@pytest.mark.parametrize(
    ("response", "identity"),
    [
        pytest.param(STATUS_UNAUTHORIZED + b"Server: rykte\r\n\r\n", Identity(is_unverified=True), id="a mirror"),
        pytest.param(STATUS_OK + b"\r\n", Identity(), id="other program"),
    ],
)
def test_a_host_that_the_certificates_do_not_vouch_for_gets_no_token(response: bytes, identity: Identity) -> None:
    with serve_response(response) as server:
        assert Network(NO_KEYS).identify(server.address, "Bearer t", trusted_certificates([KEY])) == identity

    assert server.received_authorizations() == []


def test_a_damaged_response_is_an_error_and_says_nothing_about_the_keys() -> None:
    def send_damaged_record(_peer: FakePeer, connection: TlsSocket, _request: object) -> bool:
        socket.socket.send(connection.tcp, b"\x17\x03\x03\x00\x40" + bytes(64))
        return True

    openssls_wordings = "bad record mac|record layer failure"  # they differ by its version
    with FakePeer(send_damaged_record) as peer, pytest.raises(OSError, match=openssls_wordings):
        Network(ONE_KEY).identify((peer.member.host, int(peer.member.tags["http"])))


@pytest.mark.parametrize(
    ("credential", "sent"), [pytest.param("Bearer b", ["Bearer b"], id="a token"), pytest.param("", [], id="empty")]
)
def test_a_given_credential_replaces_tls(credential: str, sent: list[str]) -> None:
    with serve_response(STATUS_OK + b"\r\n") as server:
        Network(ONE_KEY).identify(server.address, credential)

    assert len(server.requests) == 1
    assert server.received_authorizations() == sent


def test_a_credential_cannot_inject_a_header() -> None:
    with serve_response(STATUS_OK + b"\r\n") as server:
        failure = try_request(Network(ONE_KEY).identify, server.address, "a\r\nHost: b")

    assert failure.reason.startswith("Invalid header value")
    assert server.requests == []


# -- responses that don't arrive --


def test_a_connection_that_closes_without_a_response_is_an_error() -> None:
    with serve_response(b"") as server, pytest.raises(OSError, match="without response"):
        Network(NO_KEYS).identify(server.address)


def test_incomplete_headers_time_out() -> None:
    with serve_response(STATUS_OK, then_hang=True) as server, pytest.raises(TimeoutError):
        Network(NO_KEYS, timeout_s=0.02).identify(server.address)


PRINT_WHY_IDENTIFY_FAILS = """
import sys
from app.access.access import Access
from app.doctor.network import Network, try_request

network = Network(Access(keys=(), clock=lambda: 0.0), timeout_s=0.2)
print(try_request(network.identify, ("127.0.0.1", int(sys.argv[1]))).reason)
"""


def test_headers_that_arrive_byte_by_byte_time_out_without_the_monkey_patches_of_gevent() -> None:
    """gevent has patched this process, but not `rykte doctor`. So the request runs in a process of its own."""

    def send_endless_header(client: socket.socket, _address: object) -> None:
        client.sendall(STATUS_OK + b"X: ")
        with suppress(OSError):
            while True:
                client.sendall(b"x")
                gevent.sleep(0.05)

    server = StreamServer(("127.0.0.1", 0), send_endless_header)
    server.start()

    try:
        command = [sys.executable, "-c", PRINT_WHY_IDENTIFY_FAILS, str(server.server_port)]
        process = subprocess.run(command, capture_output=True, text=True, timeout=30)
    finally:
        server.stop(timeout=1)

    assert process.stderr == ""
    assert process.stdout == "the response did not arrive in time\n"


# -- the download of a large response, which reveals a wrong MTU --


@pytest.mark.parametrize("size", [2, 65_536, 1_000_000])
def test_a_complete_download_of_any_size_succeeds(size: int) -> None:
    with serve_response(STATUS_OK + b"\r\n" + b" " * size) as server:
        Network(NO_KEYS).download(server.address)


LARGE_RESPONSE_HEAD = STATUS_OK + b"Content-Length: 65536\r\n\r\n"


@pytest.mark.parametrize(
    "arrived",
    [
        pytest.param(b"", id="nothing"),
        pytest.param(LARGE_RESPONSE_HEAD, id="only the headers"),
        pytest.param(LARGE_RESPONSE_HEAD + b"x" * 1300, id="only the first packet"),
    ],
)
def test_an_incomplete_download_times_out(arrived: bytes) -> None:
    with serve_response(arrived, then_hang=True) as server, pytest.raises(TimeoutError):
        Network(NO_KEYS, timeout_s=1.0).download(server.address)


def test_connect_succeeds_only_while_the_port_is_open() -> None:
    with serve_response(b"") as server:
        Network(NO_KEYS).connect(server.address)

    with pytest.raises(ConnectionRefusedError):
        Network(NO_KEYS).connect(server.address)
