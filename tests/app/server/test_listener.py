"""Accepting connections, limiting their number, and closing them."""

import resource
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import gevent
import pytest
from gevent import socket
from gevent.event import Event

from app.server.listener import Listener, _client_id_of
from app.wsgi_contract import ADMITTED, LOGIN_PATH, WsgiApp
from tests.app.server.parser_config import parser_config
from tests.http_client import Client


@contextmanager
def listening(
    app: WsgiApp,
    max_connections: int = 10,
    record_refusal: Callable[[str, str], None] = lambda _reason, _client: None,
    *,
    serves_one_request: bool = False,
) -> Iterator[Listener]:
    listener = Listener(
        ("127.0.0.1", 0),
        app,
        parser_config(),
        max_connections=max_connections,
        would_admit=lambda head, _environ: b"Authorization: valid" in head,
        record_refusal=record_refusal,
        serves_one_request=serves_one_request,
    )
    listener.open()
    try:
        yield listener
    finally:
        listener.close()


class Gate:
    """An app whose responses stop halfway until `open` is set. `entered` is set when one has begun."""

    def __init__(self) -> None:
        self.entered = Event()
        self.open = Event()

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        environ[ADMITTED] = True
        start_response("200 OK", [("Content-Length", "8")])
        yield b"half"
        self.entered.set()
        self.open.wait()
        yield b"half"


def hello(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    start_response("200 OK", [("Content-Length", "5")])
    return [b"hello"]


def admitting(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    environ[ADMITTED] = True
    return hello(environ, start_response)


def test_clients_are_served_side_by_side() -> None:
    """A slow response does not delay other clients."""
    gate = Gate()
    apps: dict[str, WsgiApp] = {"/wait": gate, "/": hello}
    with (
        listening(lambda environ, start: apps[environ["PATH_INFO"]](environ, start)) as listener,
        Client(listener.address) as waiting,
        Client(listener.address) as other,
    ):
        waiting.send("GET /wait HTTP/1.1", "Host: t")
        gate.entered.wait()
        assert other.get("/").body == b"hello"
        assert listener.running_requests == 1
        gate.open.set()
        assert waiting.answer().body == b"halfhalf"


def test_too_many_busy_connections() -> None:
    """If all connections of a port are busy, the next client gets a 503 response."""
    gate = Gate()
    with listening(gate, max_connections=1) as listener, Client(listener.address) as first:
        first.send("GET / HTTP/1.1", "Host: t")
        gate.entered.wait()
        with Client(listener.address) as second:
            refused = second.get("/")
            assert (refused.status, refused.headers["connection"]) == (503, "close")
            assert second.ended()
        gate.open.set()
        assert first.answer().body == b"halfhalf"


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_a_login_to_a_full_port_gets_no_status(method: str) -> None:
    """After a status, containerd would put the password of the login's URL into the pod's error."""
    gate = Gate()
    with listening(gate, max_connections=1) as listener, Client(listener.address) as first:
        first.send("GET / HTTP/1.1", "Host: t")
        gate.entered.wait()
        with Client(listener.address) as second:
            second.send(f"{method} {LOGIN_PATH}ticket HTTP/1.1", "Host: t")
            assert second.ended()
        gate.open.set()
        assert first.answer().body == b"halfhalf"


def test_oldest_idle_connection_is_closed() -> None:
    """If the port is full, a new connection replaces the one that has been idle longest."""
    with listening(hello, max_connections=2) as listener, ExitStack() as opened:
        held = [opened.enter_context(Client(listener.address)) for _ in range(200)]
        held[-2].get("/")
        assert opened.enter_context(Client(listener.address)).get("/").body == b"hello"
        assert all(each.ended() for each in held[:-2])
        assert held[-1].ended()
        assert held[-2].get("/").body == b"hello"


def test_few_connections_without_a_valid_request() -> None:
    """A client can have at most 64 connections without an admitted request. Other clients are not affected."""
    refused: list[tuple[str, str]] = []
    with listening(admitting, 1000, lambda *each: refused.append(each)) as listener, ExitStack() as opened:
        held = [opened.enter_context(Client(listener.address)) for _ in range(64)]
        for each in held[:10]:
            assert each.get("/").status == 200
        held += [opened.enter_context(Client(listener.address)) for _ in range(10)]
        assert opened.enter_context(Client(listener.address)).ended()
        assert refused == [("connections", "127.0.0.1")]
        held.append(opened.enter_context(Client(listener.address, source="127.0.0.2")))
        assert [each.get("/").status for each in held] == [200] * 75


@pytest.mark.parametrize("strangers", [0, 64])
def test_tls_gets_a_plain_response(strangers: int) -> None:
    """A TLS handshake gets an HTTP response without a reset, also beyond the limit, and counts as no refusal."""
    refused: list[tuple[str, str]] = []
    with listening(admitting, 1000, lambda *each: refused.append(each)) as listener, ExitStack() as opened:
        for _ in range(strangers):
            opened.enter_context(Client(listener.address))
        clients = []
        for _ in range(150):  # each sends at once, as containerd does: a silent one would be closed after 0.5 s
            clients.append(opened.enter_context(socket.create_connection(listener.address)))
            clients[-1].sendall(b"\x16\x03\x01" + bytes(10_000))  # it has no end of a line
        for client in clients:
            with client.makefile("rb") as response:
                assert response.read().startswith(b"HTTP/1.1 400 ")
        assert refused == []


def test_attacker_with_the_address_of_containerd() -> None:
    """A client with a valid credential is served even if an attacker with the same address has used up the limit."""
    with listening(admitting, 1000) as listener, ExitStack() as opened:
        for _ in range(64):
            opened.enter_context(Client(listener.address))
        containerd = opened.enter_context(Client(listener.address))
        assert containerd.get("/v2/", "Authorization: valid").status == 200
        assert containerd.get("/v2/").status == 200
        stranger = opened.enter_context(Client(listener.address))
        stranger.send("GET /v2/ HTTP/1.1", "Host: t", "Authorization: wrong")
        with pytest.raises(ConnectionResetError):
            stranger.ended()


def test_requests_that_need_no_credential() -> None:
    """Each one is served, but replaces an older connection of its client. containerd's login is such a request."""
    with listening(hello, 1000) as listener, ExitStack() as opened:
        held = []
        for _ in range(100):
            held.append(opened.enter_context(Client(listener.address)))
            assert held[-1].get("/", "Authorization: valid").status == 200
        assert all(each.ended() for each in held[:36])
        assert [each.get("/").status for each in held[36:]] == [200] * 64


def test_client_with_many_busy_connections() -> None:
    """If one client has most of the connections, one of them is closed for another client."""
    gate = Gate()
    with listening(gate, max_connections=66) as listener, ExitStack() as opened:
        greedy: list[Client] = []
        while len(greedy) < 66:
            greedy.append(opened.enter_context(Client(listener.address)))
            greedy[-1].send("GET / HTTP/1.1", "Host: t")
            gate.entered.clear()
            gate.entered.wait()
        assert opened.enter_context(Client(listener.address)).get("/").status == 503
        other = opened.enter_context(Client(listener.address, source="127.0.0.2"))
        other.send("GET / HTTP/1.1", "Host: t")
        cut = greedy[0].answer()
        assert (cut.body, cut.whole) == (b"half", False)
        gate.open.set()
        assert [each.answer().body for each in (other, *greedy[1:])] == [b"halfhalf"] * 66


def test_a_flood_does_not_replace_a_new_connection() -> None:
    """Until its request has arrived, the connection of another client is the only one that is not busy."""
    gate = Gate()
    with listening(gate, max_connections=66) as listener, ExitStack() as opened:
        for _ in range(65):
            opened.enter_context(Client(listener.address)).send("GET / HTTP/1.1", "Host: t")
            gate.entered.clear()
            gate.entered.wait()
        containerd = opened.enter_context(Client(listener.address, source="127.0.0.2"))
        assert opened.enter_context(Client(listener.address)).get("/", method="HEAD").status == 503
        gate.open.set()
        assert containerd.get("/").body == b"halfhalf"


def test_connection_that_waits_for_a_body() -> None:
    """If the port is full, a new connection replaces one that waits for the rest of a request's body."""
    with listening(hello, max_connections=1) as listener, Client(listener.address) as silent:
        silent.send("POST / HTTP/1.1", "Host: t", "Content-Length: 5")
        assert silent.answer().body == b"hello"
        with Client(listener.address) as other:
            assert other.get("/").body == b"hello"


def test_connection_without_a_credential() -> None:
    """If the port is full, a new connection replaces one without a credential, even during its response."""
    begun = Event()

    def large(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        if environ["PATH_INFO"] == "/":
            return hello(environ, start_response)
        start_response("200 OK", [("Content-Length", str(1 << 26))])
        begun.set()
        return [bytes(1 << 26)]

    with listening(large, max_connections=1) as listener, Client(listener.address) as stranger:
        stranger.send("GET /large HTTP/1.1", "Host: t")
        begun.wait()
        with Client(listener.address) as other:
            assert other.get("/").body == b"hello"


@pytest.mark.parametrize(
    ("host", "client"),
    [
        ("10.0.0.1", "10.0.0.1"),
        ("::ffff:10.0.0.1", "10.0.0.1"),
        ("fd00:0:0:1::2", "fd00:0:0:1::/64"),
        ("fd00:0:0:1:ffff::3", "fd00:0:0:1::/64"),
        ("fe80::1%eth0", "fe80::/64"),
    ],
)
def test_limits_for_ipv4_and_ipv6_clients(host: str, client: str) -> None:
    """An IPv6 client is identified by its /64 network."""
    assert _client_id_of(host) == client


def test_one_request_per_connection() -> None:
    """With `serves_one_request`, the connection ends after the first response."""
    with listening(hello, serves_one_request=True) as listener, Client(listener.address) as client:
        assert client.get("/").headers["connection"] == "close"
        assert client.ended()


def test_without_descriptors_idle_connections_make_room() -> None:
    """If no file descriptor is free, an idle connection is closed for a new one."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with listening(hello) as listener, Client(listener.address) as idle, socket.socket() as coming:
        assert idle.get("/").body == b"hello"
        coming.settimeout(10)
        with socket.socket() as next_one:
            used_up = next_one.fileno()
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (used_up, hard))
            coming.connect(listener.address)
            assert idle.ended()
            coming.sendall(b"GET / HTTP/1.1\r\nHost: t\r\n\r\n")
            assert coming.recv(15) == b"HTTP/1.1 200 OK"
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_drain() -> None:
    """`drain` closes idle connections, waits for running responses, and refuses new clients."""
    gate = Gate()
    with listening(gate) as listener, Client(listener.address) as busy, Client(listener.address) as idle:
        busy.send("GET / HTTP/1.1", "Host: t")
        gate.entered.wait()
        draining = gevent.spawn(listener.drain, 10)
        assert idle.ended()
        with pytest.raises(ConnectionRefusedError):
            Client(listener.address)
        gate.open.set()
        assert busy.answer().body == b"halfhalf"
        assert busy.ended()
        busy.socket.close()
        draining.get()


def test_requests_after_the_drain_end_early() -> None:
    """`drain` returns after its timeout. `close` then closes the remaining connections by FIN."""
    gate = Gate()
    with listening(gate) as listener, Client(listener.address) as client:
        client.send("GET / HTTP/1.1", "Host: t")
        gate.entered.wait()
        listener.drain(0.01)
        assert listener.running_requests == 1
        cutting = gevent.spawn(listener.close)
        got = client.answer()
        assert (got.body, got.whole) == (b"half", False)
        gate.open.set()
        cutting.get()


def test_close_can_be_called_twice() -> None:
    """After `close`, clients are refused. A second call, here at the end of `listening`, does nothing."""
    with listening(hello) as listener:
        listener.close()
        with pytest.raises(ConnectionRefusedError):
            Client(listener.address)


def test_clients_are_refused_until_the_port_is_open() -> None:
    """Clients are refused until `open` is called, although the port is already reserved."""
    limits: dict[str, Any] = {
        "would_admit": lambda _head, _environ: True,
        "record_refusal": lambda _reason, _client: None,
    }
    listener = Listener(("127.0.0.1", 0), hello, parser_config(), max_connections=1, **limits)
    with pytest.raises(ConnectionRefusedError):
        Client(listener.address)
    listener.open()
    with Client(listener.address) as client:
        assert client.get("/").body == b"hello"
    listener.close()


def test_port_is_in_use() -> None:
    """A port that is in use raises `OSError`."""
    with listening(hello) as listener, pytest.raises(OSError, match="in use"):
        Listener(
            listener.address[:2],
            hello,
            parser_config(),
            max_connections=1,
            would_admit=lambda _head, _environ: True,
            record_refusal=lambda _reason, _client: None,
        )
