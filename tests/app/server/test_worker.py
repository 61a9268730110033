"""Starting and stopping a node in the worker."""

import gc
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import gevent
import pytest
from gevent.event import Event
from gunicorn.arbiter import Arbiter
from gunicorn.config import Config as GunicornConfig

from app.server.worker import Worker, bind_metrics_port
from app.transfer.sockets import bind
from lab.fakes.service import FakeService, blob_of
from lab.loopback.engines import fresh_host
from tests.app.server.parser_config import parser_config
from tests.http_client import Answer, Client

#: Larger than the buffers of a connection, so that the body keeps running if the client does not read.
BIG = 32 * 1024 * 1024


@dataclass
class Running:
    """A worker whose `run` is executed in a greenlet."""

    worker: Worker
    service: FakeService
    greenlet: "gevent.Greenlet[[], Any]"

    def stop(self) -> None:
        """Send SIGTERM."""
        self.worker.handle_exit(signal.SIGTERM, None)

    def client(self, port: str = "registry") -> Client:
        return Client(self.service.registry_addr if port == "registry" else self.service.metrics_addr)

    def admin(self, path: str) -> Answer:
        """Return a response of the metrics port, which then closes the connection."""
        with self.client("metrics") as client:
            answer = client.get(path)
            assert client.ended()
            return answer


def free_address() -> tuple[str, int]:
    return fresh_host(), 7950


def make_service(**more: Any) -> FakeService:
    return FakeService(free_address(), free_address(), **more)


@contextmanager
def running(service: FakeService, settings: GunicornConfig | None = None) -> Iterator[Running]:
    worker = make_worker(service, settings)
    greenlet = gevent.spawn(worker.run)
    try:
        yield Running(worker, service, greenlet)
    finally:
        worker.handle_exit(signal.SIGTERM, None)
        gevent.joinall([greenlet], timeout=20)
        worker.tmp.close()
        gc.unfreeze()


def make_worker(service: FakeService, config: GunicornConfig | None = None, *, parent: int | None = None) -> Worker:
    application = SimpleNamespace(wsgi=lambda: service)
    return Worker(1, parent or os.getppid(), [], application, 15, config or parser_config(), None)


def answering(connect: Callable[[], Client]) -> Client:
    """Return a connection as soon as the port accepts one."""
    with gevent.Timeout(10):
        while True:
            try:
                return connect()
            except ConnectionRefusedError:
                gevent.sleep(0.005)


class Held(FakeService):
    """A service whose `start` waits for the test."""

    def start(self) -> None:
        self.go = Event()
        self.go.wait()
        super().start()


def test_order_of_the_ports() -> None:
    """The metrics port opens first. The registry port refuses connections until the node can serve."""
    service = Held(free_address(), free_address())
    with running(service) as node:
        answering(lambda: node.client("metrics")).socket.close()
        assert node.admin("/livez").status == 200
        assert node.admin("/readyz").status == 503
        with pytest.raises(ConnectionRefusedError):
            node.client()
        assert not node.worker.booted
        service.go.set()
        with answering(node.client) as client:
            assert client.get("/v2/").status == 200
        assert node.admin("/readyz").status == 200
        assert node.worker.booted


def test_garbage_collection() -> None:
    """The garbage collector ignores the objects that existed at the start."""
    service = make_service()
    with running(service) as node, answering(node.client):
        assert gc.get_freeze_count() > 10_000


def test_paths_of_each_port() -> None:
    """Each port serves only its own paths."""
    with running(make_service()) as node, answering(node.client) as client:
        for path in ("/metrics", "/livez", "/readyz", "/api/v1/status"):
            assert client.get(path).status == 404
            assert node.admin(path).status in (200, 503)
        for path in ("/v2/", f"/v2/a/blobs/{node.service.digest}"):
            assert client.get(path).status == 200
            assert node.admin(path).status == 404


@pytest.mark.parametrize("handler", ["handle_exit", "handle_quit"])
def test_every_signal_stops_in_the_same_order(handler: str) -> None:
    """Each signal leads to the same order: leave the gossip, close the ports, stop the node."""
    served_while_leaving: list[int] = []

    class Asking(FakeService):
        def leave(self) -> None:
            with Client(self.registry_addr) as client:
                served_while_leaving.append(client.get("/v2/").status)
            super().leave()

    service = Asking(free_address(), free_address())
    with running(service) as node:
        answering(node.client).socket.close()
        getattr(node.worker, handler)(signal.SIGINT, None)
        node.greenlet.get(timeout=10)
        assert service.diary == ["start", "leave", "stop"]
        assert served_while_leaving == [200]
        for port in ("registry", "metrics"):
            with pytest.raises(ConnectionRefusedError):
                node.client(port)


def test_running_response_is_completed() -> None:
    """A running response is finished before the worker stops."""
    with running(make_service(blob=blob_of(BIG))) as node, answering(node.client) as client:
        client.send(f"GET /v2/a/blobs/{node.service.digest} HTTP/1.1", "Host: t")
        client.head()
        node.stop()
        with gevent.Timeout(10):
            while "leave" not in node.service.diary:
                gevent.sleep(0.005)
        assert node.admin("/readyz").status == 503
        assert client.read(BIG) == node.service.blob
        assert client.ended()
        client.socket.close()
        node.greenlet.get(timeout=10)
        assert node.service.diary == ["start", "leave", "stop"]


def test_drain_timeout() -> None:
    """After the drain timeout, running responses end early by FIN."""
    with running(make_service(blob=blob_of(BIG), drain_s=0.05)) as node, answering(node.client) as client:
        client.send(f"GET /v2/a/blobs/{node.service.digest} HTTP/1.1", "Host: t")
        client.head()
        node.stop()
        node.greenlet.get(timeout=10)
        got = client.read(BIG)
        assert len(got) < BIG
        assert node.service.blob.startswith(got)


def test_idle_connections_do_not_delay_the_stop() -> None:
    """Idle connections are closed at once when the worker stops."""
    with running(make_service(drain_s=600)) as node, answering(node.client) as client:
        assert client.get("/v2/").status == 200
        node.stop()
        assert client.ended()
        node.greenlet.get(timeout=10)


@pytest.mark.parametrize("trouble", [{"fail": "no such socket"}, {"crash": "a bug"}])
def test_start_fails(trouble: dict[str, str]) -> None:
    """If the start fails, everything is stopped, and the master process does not try again."""
    service = make_service(**trouble)
    worker = make_worker(service)
    if "fail" in trouble:
        with pytest.raises(SystemExit) as caught:
            worker.run()
        assert caught.value.code == Arbiter.WORKER_BOOT_ERROR
    else:
        with pytest.raises(RuntimeError, match="a bug"):
            worker.run()
    worker.tmp.close()
    assert not worker.booted
    assert service.diary == ["start", "stop"]
    with pytest.raises(ConnectionRefusedError):
        Client(service.metrics_addr)


def start_error(service: FakeService, caplog: pytest.LogCaptureFixture) -> str:
    """Return the only error in the log of a worker that can't start."""
    worker = make_worker(service)
    with pytest.raises(SystemExit) as caught:
        worker.run()
    worker.tmp.close()
    assert caught.value.code == Arbiter.WORKER_BOOT_ERROR
    assert service.diary == ["stop"]
    (error,) = (record.getMessage() for record in caplog.records if record.levelname == "ERROR")
    return error


@pytest.mark.parametrize("port", ["registry", "metrics"])
def test_port_is_in_use(port: str, caplog: pytest.LogCaptureFixture) -> None:
    """If a port is in use, the error names its option, and the node does not join the cluster."""
    service = make_service()
    with closing(bind(getattr(service, f"{port}_addr"))) as taken:
        taken.listen()
        host, number = taken.getsockname()
        error = start_error(service, caplog)
    assert error.startswith(f"can't start: --{port}-addr {host}:{number}: can't listen on TCP port {number}: Address")
    assert f"`ss -ltnp 'sport = :{number}'`" in error


def test_address_of_another_machine(caplog: pytest.LogCaptureFixture) -> None:
    """If this machine does not have the address, the error says so."""
    assert "`ip address`" in start_error(FakeService(free_address(), ("192.0.2.1", 9090)), caplog)


def test_stop_before_the_start() -> None:
    """A signal that arrives before the start prevents it."""
    service = make_service()
    worker = make_worker(service)
    worker.handle_exit(signal.SIGTERM, None)
    worker.run()
    worker.tmp.close()
    assert service.diary == ["stop"]


def test_stop_during_the_start() -> None:
    """A signal that arrives during the start stops the worker afterwards."""
    service = Held(free_address(), free_address())
    with running(service) as node:
        answering(lambda: node.client("metrics")).socket.close()
        node.stop()
        service.go.set()
        node.greenlet.get(timeout=10)
        assert service.diary == ["start", "leave", "stop"]


def test_node_needs_a_restart() -> None:
    """If the mirror needs a restart, the worker stops without an error, and the master process starts another."""
    with running(make_service()) as node:
        node.worker.check_interval_s = 0.001
        answering(node.client).socket.close()
        node.service.sick = "the address has changed"
        node.greenlet.get(timeout=10)
        assert node.service.diary == ["start", "leave", "stop"]


def test_master_has_ended() -> None:
    """The worker stops if its master has ended."""
    service = make_service()
    worker = make_worker(service, parent=os.getppid() + 1)
    worker.run()
    worker.tmp.close()
    assert service.diary[-1] == "stop"


@pytest.mark.parametrize("fake_probe", [b"GET /livez ", b"GET /livez nonsense\r\n\r\n"])
def test_fake_probes_do_not_fill_the_metrics_port(fake_probe: bytes) -> None:
    """A client can't exceed its limit by beginning like a probe. A real probe from its address still gets in."""
    with closing(bind_metrics_port(make_service(), parser_config())) as listener, ExitStack() as clients:
        listener.open()
        limit = listener.max_anonymous_per_client
        for _ in range(4 * limit):
            clients.enter_context(Client(listener.address)).socket.sendall(fake_probe)
            gevent.sleep(0.002)

        assert len(listener._served) < 2 * limit
        assert clients.enter_context(Client(listener.address)).get("/livez").status == 200
