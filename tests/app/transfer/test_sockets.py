"""Listening, sending and closing, tested with real TCP sockets on loopback."""

from collections.abc import Iterator
from contextlib import closing

import gevent
import pytest
from gevent import socket

from app.transfer.sockets import bind, close_gracefully, send_all, shut_down, wait_writable

SocketPair = tuple[socket.socket, socket.socket]


@pytest.fixture
def connection() -> Iterator[SocketPair]:
    """The server's and the client's end of a TCP connection."""
    with closing(bind(("127.0.0.1", 0))) as listener:
        listener.listen()
        client = socket.create_connection(listener.getsockname())
        server, _ = listener.accept()
    with closing(server), closing(client):
        yield server, client


def test_accepted_connections_inherit_nodelay_and_keepalive(connection: SocketPair) -> None:
    server, _client = connection

    assert server.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    assert server.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


@pytest.mark.parametrize(
    ("host", "bound_host"),
    [("", "0.0.0.0"), ("127.0.0.1", "127.0.0.1"), pytest.param("::1", "::1", marks=pytest.mark.ipv6)],
)
def test_bind_uses_the_given_host_or_else_all_ipv4_interfaces(host: str, bound_host: str) -> None:
    with closing(bind((host, 0))) as listener:
        assert listener.getsockname()[0] == bound_host


def test_bind_raises_if_the_port_is_in_use() -> None:
    """It must also close its socket, which the suite's check for leaks verifies."""
    with closing(bind(("127.0.0.1", 0))) as listener:
        listener.listen()
        with pytest.raises(OSError, match="in use"):
            bind(listener.getsockname())


@pytest.mark.parametrize("buffer_type", [bytes, memoryview])
def test_send_all_sends_more_than_the_kernel_accepts_at_once(
    connection: SocketPair, buffer_type: type[bytes] | type[memoryview]
) -> None:
    server, client = connection
    content = bytes(range(251)) * 40_000  # 10 MB, with a prime period, so that a repeated or lost piece shows
    sending = gevent.spawn(send_all, server, buffer_type(content))
    received = bytearray()
    while len(received) < len(content):
        received += client.recv(1 << 20)

    sending.get()

    assert received == content


def test_wait_writable_lets_other_greenlets_run_even_if_the_socket_is_writable(connection: SocketPair) -> None:
    server, _client = connection
    ran: list[str] = []
    greenlet = gevent.spawn(ran.append, "other")
    wait_writable(server)
    assert ran == ["other"]

    greenlet.join()


def test_shut_down_gives_a_waiting_reader_the_end_of_the_stream(connection: SocketPair) -> None:
    server, _client = connection
    reader = gevent.spawn(server.recv, 10)
    gevent.sleep(0)

    shut_down(server)

    assert reader.get() == b""


def test_shut_down_ignores_a_closed_socket(connection: SocketPair) -> None:
    server, _client = connection
    server.close()
    shut_down(server)


def test_close_gracefully_delivers_the_response_although_the_request_was_not_read(connection: SocketPair) -> None:
    """A plain `close` with unread bytes would send a reset, and the client could lose the response."""
    server, client = connection
    client.sendall(b"a request that nobody reads" * 100)
    server.sendall(b"the answer")
    ending = gevent.spawn(close_gracefully, server)
    received = b""
    while chunk := client.recv(100):
        received += chunk
    client.close()

    ending.get()

    assert received == b"the answer"


def test_close_gracefully_ends_although_the_client_keeps_sending(connection: SocketPair) -> None:
    server, client = connection

    def flood() -> None:
        while True:
            client.sendall(bytes(65536))

    flooding = gevent.spawn(flood)
    close_gracefully(server)
    with pytest.raises(OSError, match=r"reset|pipe"):
        flooding.get()
