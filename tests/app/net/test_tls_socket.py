"""`TlsSocket` and `ClientTlsSocket` on real sockets. The presubmit also runs this file with the image's Python."""

import errno
import ssl
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random

import gevent
import pytest
from gevent import socket
from gevent.pool import Group

from app.access.tls import context_for
from app.net.tls_socket import RECORD_BYTES, ClientTlsSocket, TlsSocket
from app.transfer.sockets import close_gracefully, has_left, is_quiet, shut_down, wait_writable

KEY = bytes(32)
TIMEOUT_S = 10
Pair = tuple[TlsSocket, TlsSocket]


def connect_tcp() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        near = socket.create_connection(listener.getsockname(), TIMEOUT_S)
        far, _ = listener.accept()
    far.settimeout(TIMEOUT_S)
    return near, far


@contextmanager
def connected_pair(server_class: type[TlsSocket]) -> Iterator[Pair]:
    """Yield the client's and the server's end of a connection."""
    near, far = connect_tcp()
    client = TlsSocket(near)
    server = server_class(far)
    with closing(client), closing(server):
        accepting = gevent.spawn(server.shake_hands, context_for(KEY, is_server=True))
        client.shake_hands(context_for(KEY, is_server=False), "name")
        accepting.get()
        yield client, server


@pytest.fixture(params=[TlsSocket, ClientTlsSocket])
def server_class(request: pytest.FixtureRequest) -> type[TlsSocket]:
    return request.param


@pytest.fixture
def pair(server_class: type[TlsSocket]) -> Iterator[Pair]:
    with connected_pair(server_class) as ends:
        yield ends


def take_record(pair: Pair, content: bytes) -> bytes:
    """Let the server send this, and take its record out of the client's socket, so that a test can play the network."""
    client, server = pair
    server.send(content)
    record = b""
    while len(record) < 5 or len(record) < 5 + int.from_bytes(record[3:5]):
        socket.wait_read(client.tcp.fileno(), TIMEOUT_S)
        record += socket.socket.recv(client.tcp, 2 * RECORD_BYTES)
    return record


def deliver(pair: Pair, wire_bytes: bytes) -> None:
    client, server = pair
    assert socket.socket.send(server.tcp, wire_bytes) == len(wire_bytes)
    socket.wait_read(client.tcp.fileno(), TIMEOUT_S)


@pytest.mark.parametrize("seed", range(3))
def test_bytes_arrive_unchanged_whatever_the_sizes(pair: Pair, seed: int, tmp_path: Path) -> None:
    client, server = pair
    server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 50_000)  # so that it often fills up within a record
    rng = Random(seed)
    content = rng.randbytes(3_000_000)
    path = tmp_path / "blob"
    path.write_bytes(content)

    def choose_size() -> int:
        return rng.choice([1, 1200, RECORD_BYTES - 1, RECORD_BYTES, RECORD_BYTES + 1, 300_000])

    def send() -> None:
        offset = 0
        with path.open("rb") as file:
            while offset < len(content):
                if rng.random() < 0.5:
                    offset += server.send(content[offset : offset + choose_size()], rng.choice([0, socket.MSG_MORE]))
                else:
                    offset += server.send_file(file.fileno(), offset, choose_size())
        shut_down(server, socket.SHUT_WR)

    sending = gevent.spawn(send)
    received = bytearray()
    while len(received) < len(content):
        buffer = memoryview(bytearray(choose_size()))
        try:
            received += client.recv(len(buffer)) if rng.random() < 0.5 else buffer[: client.read_arrived(buffer)]
        except BlockingIOError:
            socket.wait_read(client.tcp.fileno(), TIMEOUT_S)
    sending.get()

    assert received == content
    assert client.recv(1) == b""


@pytest.mark.parametrize("max_bytes", [1000, RECORD_BYTES, 100_000])
def test_a_request_arrives_unchanged_and_then_the_end(pair: Pair, max_bytes: int) -> None:
    client, server = pair
    request = Random(1).randbytes(3 * RECORD_BYTES + 1)

    client.send(request)
    shut_down(client, socket.SHUT_WR)

    assert b"".join(iter(partial(server.recv, max_bytes), b"")) == request


def test_two_slow_peers_each_get_their_own_file(server_class: type[TlsSocket], tmp_path: Path) -> None:
    """The sockets share a buffer, and each has to wait within a record."""

    def transfer(seed: int) -> bool:
        content = Random(seed).randbytes(1_000_000)
        path = tmp_path / str(seed)
        path.write_bytes(content)
        with connected_pair(server_class) as (client, server), path.open("rb") as file:
            server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 10_000)
            receiving = gevent.spawn(b"".join, iter(partial(client.recv, RECORD_BYTES), b""))
            offset = 0
            while count := server.send_file(file.fileno(), offset, len(content)):
                offset += count
            shut_down(server, socket.SHUT_WR)
            return receiving.get() == content

    assert Group().map(transfer, [1, 2]) == [True, True]


def test_a_read_error_loses_no_count(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller may go on by copying, and must know from which byte."""
    _client, server = pair

    def read_until_damage(_fd: int, _buffers: object, offset: int) -> int:
        if offset >= 2 * RECORD_BYTES:
            raise OSError(errno.EIO, "Input/output error")
        return RECORD_BYTES

    monkeypatch.setattr("os.preadv", read_until_damage)

    assert server.send_file(0, 0, 100_000) == 2 * RECORD_BYTES
    with pytest.raises(OSError, match="Input/output"):
        server.send_file(0, 2 * RECORD_BYTES, 100_000)


def test_a_part_of_a_record_is_progress(pair: Pair) -> None:
    """On a thin link, a record takes seconds, and its sender must not seem to be silent."""
    client, _server = pair
    record = take_record(pair, bytes(RECORD_BYTES))
    buffer = memoryview(bytearray(2 * RECORD_BYTES))

    for piece, count in (record[:3], 0), (record[3:9000], 0), (record[9000:], RECORD_BYTES):
        deliver(pair, piece)

        assert client.read_arrived(buffer) == count
        with pytest.raises(BlockingIOError):
            client.read_arrived(buffer)


def test_a_damaged_record_ends_the_connection(pair: Pair) -> None:
    """The error must not look like the EIO of a damaged disk."""
    client, _server = pair
    record = bytearray(take_record(pair, bytes(100)))
    record[50] ^= 1
    deliver(pair, record)

    with pytest.raises(ConnectionError, match="TLS") as caught:
        client.read_arrived(memoryview(bytearray(100)))
    assert caught.value.errno == errno.ECONNABORTED


def test_the_end_of_the_connection_within_a_record_gives_no_bytes(pair: Pair) -> None:
    client, server = pair
    deliver(pair, take_record(pair, bytes(100))[:50])
    shut_down(server)

    with pytest.raises(EOFError):
        client.read_arrived(memoryview(bytearray(100)))


def test_the_unread_rest_of_a_record_makes_a_connection_unusable(pair: Pair) -> None:
    client, server = pair
    assert is_quiet(client)

    server.send(b"ab")

    assert client.recv(1) == b"a"
    assert not is_quiet(client)
    assert not has_left(client)


def test_sending_to_a_peer_that_does_not_read_times_out(pair: Pair) -> None:
    _client, server = pair
    server.settimeout(0.05)

    with pytest.raises(TimeoutError):
        server.send(bytes(64 << 20))
    with pytest.raises(TimeoutError):
        wait_writable(server)


def test_a_graceful_close_delivers_what_a_cork_has_held_back(pair: Pair) -> None:
    client, server = pair
    client.send(b"a request that nobody reads")
    server.send(b"the head", socket.MSG_MORE)
    ending = gevent.spawn(close_gracefully, server)

    assert client.recv(100) == b"the head"
    assert client.recv(100) == b""
    client.close()
    ending.get()


def leave_an_error_in_openssls_queue() -> None:
    """Write to a closed connection, as the client of Kubernetes may. That is CPython's issue 148594."""
    near, far = connect_tcp()
    accepting = gevent.spawn(context_for(KEY, is_server=True).wrap_socket, far, server_side=True)
    with context_for(KEY, is_server=False).wrap_socket(near) as other:
        accepting.get().close()
        with suppress(OSError, ssl.SSLError):
            while True:
                other.send(b"x")
                gevent.sleep(0.01)


def test_the_error_of_another_tls_socket_does_no_harm(pair: Pair) -> None:
    client, _server = pair
    record = take_record(pair, b"healthy")
    deliver(pair, record[:9])
    leave_an_error_in_openssls_queue()

    assert client.read_arrived(memoryview(bytearray(100))) == 0
    deliver(pair, record[9:])
    assert client.recv(100) == b"healthy"
