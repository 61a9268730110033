"""`Listener` accepts the connections of a port, limits their number, and closes them.

Nobody must be able to lock containerd out by filling the port, so a new connection may *evict* (close) an older one.
A connection is *busy* during a response, and otherwise *idle*. It is *anonymous* unless the app has admitted its latest
request. Clients are told apart by their address, and each may have only 64 anonymous connections.
"""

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

#: The listener's default limit on the anonymous connections of one client.
MAX_ANONYMOUS = 64
#: A limit on all connections that no test reaches.
PLENTY = 1000
#: The address of a second client. All other connections come from 127.0.0.1.
OTHER_ADDRESS = "127.0.0.2"


def connect(stack: ExitStack, listener: Listener, **options: str) -> Client:
    """Open a connection that stays open until `stack` is closed."""
    return stack.enter_context(Client(listener.address, **options))


@contextmanager
def listening(
    app: WsgiApp,
    *,
    max_connections: int = 10,
    record_refusal: Callable[[str, str], None] = lambda _reason, _client: None,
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


class PausingApp:
    """An app whose responses stop halfway until `may_finish` is set. It admits each request."""

    def __init__(self) -> None:
        self.has_paused = Event()
        self.may_finish = Event()

    def start_response_to(self, client: Client) -> None:
        """Send a request, and wait until its response has paused, so that the client's connection is busy."""
        self.has_paused.clear()
        client.send("GET / HTTP/1.1", "Host: t")
        assert self.has_paused.wait(30), "waited in vain for the app to get the request"

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        environ[ADMITTED] = True
        start_response("200 OK", [("Content-Length", "8")])
        yield b"half"
        self.has_paused.set()
        self.may_finish.wait()
        yield b"half"


def anonymous_app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    start_response("200 OK", [("Content-Length", "5")])
    return [b"hello"]


def admitting_app(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
    environ[ADMITTED] = True
    return anonymous_app(environ, start_response)


def test_a_slow_response_does_not_delay_other_clients() -> None:
    app = PausingApp()
    apps: dict[str, WsgiApp] = {"/wait": app, "/": anonymous_app}
    with (
        listening(lambda environ, start: apps[environ["PATH_INFO"]](environ, start)) as listener,
        Client(listener.address) as waiting,
        Client(listener.address) as other,
    ):
        waiting.send("GET /wait HTTP/1.1", "Host: t")
        assert app.has_paused.wait(30), "waited in vain for the app to get the request"

        assert other.get("/").body == b"hello"
        assert listener.running_requests == 1
        app.may_finish.set()
        assert waiting.answer().body == b"halfhalf"


def test_if_all_connections_are_busy_the_next_one_gets_a_503() -> None:
    app = PausingApp()
    with listening(app, max_connections=1) as listener, Client(listener.address) as first:
        app.start_response_to(first)
        with Client(listener.address) as second:
            response = second.get("/")
            assert response.status == 503
            assert response.headers["connection"] == "close"
            assert second.ended()
        app.may_finish.set()

        assert first.answer().body == b"halfhalf"


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_a_login_to_a_full_port_gets_no_status(method: str) -> None:
    """After a status, containerd would put the password of the login's URL into the pod's error."""
    app = PausingApp()
    with listening(app, max_connections=1) as listener, Client(listener.address) as first:
        app.start_response_to(first)
        with Client(listener.address) as second:
            second.send(f"{method} {LOGIN_PATH}ticket HTTP/1.1", "Host: t")
            assert second.ended()
        app.may_finish.set()

        assert first.answer().body == b"halfhalf"


def test_a_full_port_evicts_the_connection_that_has_been_idle_longest() -> None:
    with listening(anonymous_app, max_connections=2) as listener, ExitStack() as stack:
        *earlier, recently_used, unused = [connect(stack, listener) for _ in range(200)]
        recently_used.get("/")

        newcomer = connect(stack, listener)

        assert newcomer.get("/").body == b"hello"
        assert all(client.ended() for client in earlier)
        assert unused.ended()
        assert recently_used.get("/").body == b"hello"


def test_only_anonymous_connections_count_towards_the_limit_of_their_client() -> None:
    refusals: list[tuple[str, str]] = []
    with (
        listening(
            admitting_app, max_connections=PLENTY, record_refusal=lambda *refusal: refusals.append(refusal)
        ) as listener,
        ExitStack() as stack,
    ):
        # Ten connections are admitted, which makes room for ten more.
        clients = [connect(stack, listener) for _ in range(MAX_ANONYMOUS)]
        for client in clients[:10]:
            assert client.get("/").status == 200
        clients += [connect(stack, listener) for _ in range(10)]

        one_too_many = connect(stack, listener)
        assert one_too_many.ended()
        assert refusals == [("connections", "127.0.0.1")]

        clients.append(connect(stack, listener, source=OTHER_ADDRESS))
        assert {client.get("/").status for client in clients} == {200}


@pytest.mark.parametrize("anonymous_connections", [0, MAX_ANONYMOUS])
def test_a_tls_handshake_gets_a_plain_400_even_beyond_the_limit_and_is_no_refusal(anonymous_connections: int) -> None:
    refusals: list[tuple[str, str]] = []
    with (
        listening(
            admitting_app, max_connections=PLENTY, record_refusal=lambda *refusal: refusals.append(refusal)
        ) as listener,
        ExitStack() as stack,
    ):
        for _ in range(anonymous_connections):
            connect(stack, listener)

        clients = []
        for _ in range(150):  # each sends at once, as containerd does: a silent one would be closed after 0.5 s
            clients.append(stack.enter_context(socket.create_connection(listener.address)))
            clients[-1].sendall(b"\x16\x03\x01" + bytes(10_000))  # a TLS record, without the end of a line

        for client in clients:
            with client.makefile("rb") as response:
                assert response.read().startswith(b"HTTP/1.1 400 ")
        assert refusals == []


def test_a_valid_credential_is_served_although_an_attacker_at_its_address_has_used_up_the_limit() -> None:
    with listening(admitting_app, max_connections=PLENTY) as listener, ExitStack() as stack:
        for _ in range(MAX_ANONYMOUS):
            connect(stack, listener)

        containerd = connect(stack, listener)
        assert containerd.get("/v2/", "Authorization: valid").status == 200
        assert containerd.get("/v2/").status == 200  # the connection is no longer anonymous
        stranger = connect(stack, listener)
        stranger.send("GET /v2/ HTTP/1.1", "Host: t", "Authorization: wrong")
        with pytest.raises(ConnectionResetError):
            stranger.ended()


def test_a_valid_request_that_stays_anonymous_evicts_an_older_connection_of_its_client() -> None:
    """The kubelet's probe is such a request."""
    with listening(anonymous_app, max_connections=PLENTY) as listener, ExitStack() as stack:
        clients = []
        for _ in range(100):
            clients.append(connect(stack, listener))
            assert clients[-1].get("/", "Authorization: valid").status == 200

        assert all(client.ended() for client in clients[:-MAX_ANONYMOUS])
        assert {client.get("/").status for client in clients[-MAX_ANONYMOUS:]} == {200}


#: A client counts as greedy only if it has about `MAX_ANONYMOUS` connections, so the port must be larger.
ROOM_FOR_GREEDY_CLIENT = MAX_ANONYMOUS + 2


def test_a_client_that_keeps_the_whole_port_busy_loses_a_response_to_another_client() -> None:
    app = PausingApp()
    with listening(app, max_connections=ROOM_FOR_GREEDY_CLIENT) as listener, ExitStack() as stack:
        greedy = []
        for _ in range(ROOM_FOR_GREEDY_CLIENT):
            greedy.append(connect(stack, listener))
            app.start_response_to(greedy[-1])
        assert connect(stack, listener).get("/").status == 503

        other = connect(stack, listener, source=OTHER_ADDRESS)
        other.send("GET / HTTP/1.1", "Host: t")

        oldest_response = greedy[0].answer()
        assert oldest_response.body == b"half"
        assert not oldest_response.whole
        app.may_finish.set()
        assert {client.answer().body for client in (other, *greedy[1:])} == {b"halfhalf"}


def test_a_greedy_client_does_not_evict_the_new_connection_of_another_client() -> None:
    """Until its request has arrived, that connection is the only one that is not busy."""
    app = PausingApp()
    with listening(app, max_connections=ROOM_FOR_GREEDY_CLIENT) as listener, ExitStack() as stack:
        for _ in range(ROOM_FOR_GREEDY_CLIENT - 1):
            app.start_response_to(connect(stack, listener))
        containerd = connect(stack, listener, source=OTHER_ADDRESS)

        assert connect(stack, listener).get("/", method="HEAD").status == 503

        app.may_finish.set()
        assert containerd.get("/").body == b"halfhalf"


def test_a_full_port_evicts_a_connection_that_waits_for_the_body_of_a_request() -> None:
    with listening(anonymous_app, max_connections=1) as listener, Client(listener.address) as silent:
        silent.send("POST / HTTP/1.1", "Host: t", "Content-Length: 5")
        assert silent.answer().body == b"hello"
        with Client(listener.address) as other:
            assert other.get("/").body == b"hello"


def test_a_full_port_evicts_an_anonymous_connection_even_during_its_response() -> None:
    has_begun = Event()
    size = 64 << 20  # more than the sockets' buffers hold, so the response stalls

    def app_with_large_response(environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        if environ["PATH_INFO"] == "/":
            return anonymous_app(environ, start_response)
        start_response("200 OK", [("Content-Length", str(size))])
        has_begun.set()
        return [bytes(size)]

    with listening(app_with_large_response, max_connections=1) as listener, Client(listener.address) as stranger:
        stranger.send("GET /large HTTP/1.1", "Host: t")
        assert has_begun.wait(30), "waited in vain for the app to get the request"

        with Client(listener.address) as other:
            assert other.get("/").body == b"hello"


@pytest.mark.parametrize(
    ("host", "client_id"),
    [
        ("10.0.0.1", "10.0.0.1"),
        ("::ffff:10.0.0.1", "10.0.0.1"),
        ("fd00:0:0:1::2", "fd00:0:0:1::/64"),
        ("fd00:0:0:1:ffff::3", "fd00:0:0:1::/64"),
        ("fe80::1%eth0", "fe80::/64"),
    ],
)
def test_a_client_is_identified_by_its_ipv4_address_or_its_ipv6_network(host: str, client_id: str) -> None:
    assert _client_id_of(host) == client_id


def test_with_serves_one_request_the_connection_ends_after_the_first_response() -> None:
    with listening(anonymous_app, serves_one_request=True) as listener, Client(listener.address) as client:
        assert client.get("/").headers["connection"] == "close"
        assert client.ended()


def test_without_a_free_file_descriptor_an_idle_connection_is_evicted() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with listening(anonymous_app) as listener, Client(listener.address) as idle, socket.socket() as newcomer:
        assert idle.get("/").body == b"hello"
        newcomer.settimeout(10)

        # With the lowest free descriptor as the limit, the process can't open another one.
        with socket.socket() as probe:
            lowest_free_fd = probe.fileno()
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free_fd, hard))
            newcomer.connect(listener.address)
            assert idle.ended()
            newcomer.sendall(b"GET / HTTP/1.1\r\nHost: t\r\n\r\n")
            assert newcomer.recv(15) == b"HTTP/1.1 200 OK"
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


# -- opening and closing the port --


def test_drain_closes_idle_connections_refuses_new_ones_and_waits_for_responses() -> None:
    app = PausingApp()
    with listening(app) as listener, Client(listener.address) as busy, Client(listener.address) as idle:
        app.start_response_to(busy)

        draining = gevent.spawn(listener.drain, 10)
        assert idle.ended()
        with pytest.raises(ConnectionRefusedError):
            Client(listener.address)
        app.may_finish.set()
        assert busy.answer().body == b"halfhalf"
        assert busy.ended()
        busy.socket.close()
        draining.get()


def test_after_the_timeout_of_drain_close_ends_the_responses_without_a_reset() -> None:
    app = PausingApp()
    with listening(app) as listener, Client(listener.address) as client:
        app.start_response_to(client)

        listener.drain(0.01)
        assert listener.running_requests == 1
        closing = gevent.spawn(listener.close)
        response = client.answer()
        assert response.body == b"half"
        assert response.whole is False
        app.may_finish.set()
        closing.get()


def test_close_refuses_clients_and_can_be_called_twice() -> None:
    """`listening` makes the second call."""
    with listening(anonymous_app) as listener:
        listener.close()
        with pytest.raises(ConnectionRefusedError):
            Client(listener.address)


def test_clients_are_refused_until_the_port_is_open() -> None:
    callbacks: dict[str, Any] = {
        "would_admit": lambda _head, _environ: True,
        "record_refusal": lambda _reason, _client: None,
    }
    listener = Listener(("127.0.0.1", 0), anonymous_app, parser_config(), max_connections=1, **callbacks)

    with pytest.raises(ConnectionRefusedError):
        Client(listener.address)
    listener.open()
    with Client(listener.address) as client:
        assert client.get("/").body == b"hello"
    listener.close()


def test_a_port_that_is_in_use_raises_an_os_error() -> None:
    with listening(anonymous_app) as listener, pytest.raises(OSError, match="in use"):
        Listener(
            listener.address[:2],
            anonymous_app,
            parser_config(),
            max_connections=1,
            would_admit=lambda _head, _environ: True,
            record_refusal=lambda _reason, _client: None,
        )
