"""Functions for sockets, tested with real ones."""

from collections.abc import Iterator
from contextlib import closing

import gevent
import pytest
from gevent import socket

from app.transfer.sockets import bind, close_gracefully, send_all, shut_down, wait_writable

Pair = tuple[socket.socket, socket.socket]


@pytest.fixture
def pair() -> Iterator[Pair]:
    """The server's and the client's end of a TCP connection."""
    with closing(bind(("127.0.0.1", 0))) as listener:
        listener.listen()
        client = socket.create_connection(listener.getsockname())
        server, _ = listener.accept()
    with closing(server), closing(client):
        yield server, client


def test_options_of_accepted_connections(pair: Pair) -> None:
    """Accepted connections inherit TCP_NODELAY and SO_KEEPALIVE."""
    server, _client = pair
    assert server.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    assert server.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


@pytest.mark.parametrize(
    ("host", "shown"), [("", "0.0.0.0"), ("127.0.0.1", "127.0.0.1"), pytest.param("::1", "::1", marks=pytest.mark.ipv6)]
)
def test_listening_without_a_host(host: str, shown: str) -> None:
    """An empty host means all IPv4 interfaces."""
    with closing(bind((host, 0))) as listener:
        assert listener.getsockname()[0] == shown


def test_port_is_in_use() -> None:
    """If the port is in use, `bind` raises `OSError` and closes its socket."""
    with closing(bind(("127.0.0.1", 0))) as listener:
        listener.listen()
        with pytest.raises(OSError, match="in use"):
            bind(listener.getsockname())


@pytest.mark.parametrize("kind", [bytes, memoryview])
def test_more_data_than_the_buffer_holds(pair: Pair, kind: type[bytes] | type[memoryview]) -> None:
    """All bytes arrive in order, even if the kernel accepts only some at a time."""
    server, client = pair
    content = bytes(range(251)) * 40_000
    sending = gevent.spawn(send_all, server, kind(content))
    received = bytearray()
    while len(received) < len(content):
        received += client.recv(1 << 20)
    sending.get()
    assert received == content


def test_others_run_during_a_wait(pair: Pair) -> None:
    """Other greenlets run even if the socket is writable."""
    ran: list[str] = []
    greenlet = gevent.spawn(ran.append, "other")
    wait_writable(pair[0])
    assert ran == ["other"]
    greenlet.join()


def test_shutdown_wakes_a_reader(pair: Pair) -> None:
    """A greenlet that reads from the socket gets the end of the stream, not an exception."""
    server, _client = pair
    reader = gevent.spawn(server.recv, 10)
    gevent.sleep(0)
    shut_down(server)
    assert reader.get() == b""


def test_shutdown_of_a_closed_socket(pair: Pair) -> None:
    """Shutting down a closed socket does nothing."""
    server, _client = pair
    server.close()
    shut_down(server)


def test_data_arrives_before_the_end(pair: Pair) -> None:
    """The client gets the whole response and no reset, even if the server has not read the request."""
    server, client = pair
    client.sendall(b"a request that nobody reads" * 100)
    server.sendall(b"the answer")
    ending = gevent.spawn(close_gracefully, server)
    got = b""
    while chunk := client.recv(100):
        got += chunk
    client.close()
    ending.get()
    assert got == b"the answer"


def test_client_keeps_sending(pair: Pair) -> None:
    """`close_gracefully` closes the connection soon, even if the client keeps sending."""
    server, client = pair

    def flood() -> None:
        while True:
            client.sendall(bytes(65536))

    flooding = gevent.spawn(flood)
    close_gracefully(server)
    with pytest.raises(OSError, match=r"reset|pipe"):
        flooding.get()
