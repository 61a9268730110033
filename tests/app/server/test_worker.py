"""The *worker* is the process that runs a node: it opens the two ports, starts the node, and stops it in order.

Here it runs in a greenlet, and a `FakeService` stands for the node. The service's `diary` lists the calls of `start`,
`leave` and `stop`. The *registry port* serves images, and the *metrics port* has the metrics, the probes and the API.
"""

import gc
import os
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Literal

import gevent
import pytest
from gevent.event import Event
from gunicorn.arbiter import Arbiter

from app.server.worker import Worker, bind_metrics_port
from app.transfer.sockets import bind
from lab.fakes.service import FakeService, blob_of
from lab.loopback.engines import fresh_host
from lab.waiting import strict_wait_until
from tests.app.server.parser_config import parser_config
from tests.http_client import Answer, Client

#: Larger than the buffers of a connection, so that the body keeps running if the client does not read.
LARGE_BYTES = 32 * 1024 * 1024


Port = Literal["registry", "metrics"]


@dataclass
class RunningWorker:
    worker: Worker
    service: FakeService
    #: Executes `worker.run`.
    greenlet: gevent.Greenlet[[], Any]

    def send_sigterm(self) -> None:
        self.worker.handle_exit(signal.SIGTERM, None)

    def wait_for_exit(self) -> None:
        self.greenlet.join(timeout=10)
        assert self.greenlet.ready(), f"waited in vain for the worker to exit; last seen: {self.service.diary}"
        self.greenlet.get()

    def connect(self, port: Port) -> Client:
        return Client(self.service.registry_addr if port == "registry" else self.service.metrics_addr)

    def connect_when_open(self, port: Port) -> Client:
        def connect_unless_refused() -> Client | None:
            try:
                return self.connect(port)
            except ConnectionRefusedError:
                return None

        client = strict_wait_until(f"the {port} port accepts a connection", connect_unless_refused)
        assert client is not None
        return client

    def wait_until_open(self, port: Port) -> None:
        self.connect_when_open(port).socket.close()

    def get_from_metrics_port(self, path: str) -> Answer:
        """Return the response, and check that the port closes the connection after it."""
        with self.connect("metrics") as client:
            response = client.get(path)
            assert client.ended()
            return response


class ServiceWithSlowStart(FakeService):
    """Its `start` waits until the test sets `may_start`."""

    def start(self) -> None:
        self.may_start = Event()
        self.may_start.wait()
        super().start()


def free_address() -> tuple[str, int]:
    return fresh_host(), 7950


def make_service(**options: Any) -> FakeService:
    return FakeService(free_address(), free_address(), **options)


@contextmanager
def new_worker(service: FakeService, *, master_pid: int | None = None) -> Iterator[Worker]:
    """Yield a worker that does not run yet, as gunicorn's master would create it."""
    application = SimpleNamespace(wsgi=lambda: service)
    worker = Worker(
        age=1, ppid=master_pid or os.getppid(), sockets=[], app=application, timeout=15, cfg=parser_config(), log=None
    )
    with closing(worker.tmp):  # the file by which a worker shows the master that it is alive
        yield worker


@contextmanager
def run_worker(service: FakeService) -> Iterator[RunningWorker]:
    with new_worker(service) as worker:
        greenlet = gevent.spawn(worker.run)
        try:
            yield RunningWorker(worker, service, greenlet)
        finally:
            worker.handle_exit(signal.SIGTERM, None)
            gevent.joinall([greenlet], timeout=20)
            gc.unfreeze()  # the worker has frozen all objects of the test process


def test_the_metrics_port_opens_first_and_the_registry_port_when_the_service_has_started() -> None:
    service = ServiceWithSlowStart(free_address(), free_address())
    with run_worker(service) as running:
        running.wait_until_open("metrics")
        assert running.get_from_metrics_port("/livez").status == 200
        assert running.get_from_metrics_port("/readyz").status == 503
        with pytest.raises(ConnectionRefusedError):
            running.connect("registry")
        assert not running.worker.booted

        service.may_start.set()
        with running.connect_when_open("registry") as client:
            assert client.get("/v2/").status == 200
        assert running.get_from_metrics_port("/readyz").status == 200
        assert running.worker.booted


def test_the_garbage_collector_ignores_the_objects_that_exist_at_the_start() -> None:
    service = make_service()
    with run_worker(service) as running, running.connect_when_open("registry"):
        assert gc.get_freeze_count() > 10_000  # the imported modules alone have more objects


def test_each_port_serves_only_its_own_paths() -> None:
    with run_worker(make_service()) as running, running.connect_when_open("registry") as client:
        for path in ("/metrics", "/livez", "/readyz", "/api/v1/status"):
            assert client.get(path).status == 404
            assert running.get_from_metrics_port(path).status in (200, 503)
        for path in ("/v2/", f"/v2/library/nginx/blobs/{running.service.digest}"):
            assert client.get(path).status == 200
            assert running.get_from_metrics_port(path).status == 404


@pytest.mark.parametrize("handler", [Worker.handle_exit, Worker.handle_quit], ids=["exit", "quit"])
def test_each_signal_leaves_the_gossip_then_closes_the_ports_and_then_stops(handler: Callable[..., None]) -> None:
    served_while_leaving: list[int] = []

    class ServiceThatRequestsWhileLeaving(FakeService):
        def leave(self) -> None:
            with Client(self.registry_addr) as client:
                served_while_leaving.append(client.get("/v2/").status)
            super().leave()

    service = ServiceThatRequestsWhileLeaving(free_address(), free_address())
    with run_worker(service) as running:
        running.wait_until_open("registry")

        handler(running.worker, signal.SIGINT, None)
        running.wait_for_exit()
        assert service.diary == ["start", "leave", "stop"]
        assert served_while_leaving == [200]
        for port in ("registry", "metrics"):
            with pytest.raises(ConnectionRefusedError):
                running.connect(port)


def test_a_running_response_is_completed_before_the_worker_stops() -> None:
    with (
        run_worker(make_service(blob=blob_of(LARGE_BYTES))) as running,
        running.connect_when_open("registry") as client,
    ):
        client.send(f"GET /v2/library/nginx/blobs/{running.service.digest} HTTP/1.1", "Host: t")
        client.head()

        running.send_sigterm()
        strict_wait_until(
            "the service has left", lambda: running.service.diary, satisfies=lambda diary: "leave" in diary
        )
        assert running.get_from_metrics_port("/readyz").status == 503
        assert client.read(LARGE_BYTES) == running.service.blob
        assert client.ended()
        client.socket.close()
        running.wait_for_exit()
        assert running.service.diary == ["start", "leave", "stop"]


def test_after_the_drain_timeout_a_running_response_ends_early() -> None:
    with (
        run_worker(make_service(blob=blob_of(LARGE_BYTES), drain_s=0.05)) as running,
        running.connect_when_open("registry") as client,
    ):
        client.send(f"GET /v2/library/nginx/blobs/{running.service.digest} HTTP/1.1", "Host: t")
        client.head()

        running.send_sigterm()
        running.wait_for_exit()
        received = client.read(LARGE_BYTES)
        assert len(received) < LARGE_BYTES
        assert running.service.blob.startswith(received)


def test_idle_connections_do_not_delay_the_stop() -> None:
    with run_worker(make_service(drain_s=600)) as running, running.connect_when_open("registry") as client:
        assert client.get("/v2/").status == 200

        running.send_sigterm()
        assert client.ended()
        running.wait_for_exit()


def test_after_a_start_error_everything_stops_and_the_master_is_told_not_to_retry() -> None:
    service = make_service(fail="no such socket")

    with new_worker(service) as worker, pytest.raises(SystemExit) as caught:
        worker.run()

    assert caught.value.code == Arbiter.WORKER_BOOT_ERROR
    assert not worker.booted
    assert service.diary == ["start", "stop"]
    with pytest.raises(ConnectionRefusedError):
        Client(service.metrics_addr)


def test_after_an_unexpected_exception_in_the_start_everything_stops() -> None:
    service = make_service(crash="a bug")

    with new_worker(service) as worker, pytest.raises(RuntimeError, match="a bug"):
        worker.run()

    assert not worker.booted
    assert service.diary == ["start", "stop"]
    with pytest.raises(ConnectionRefusedError):
        Client(service.metrics_addr)


def logged_bind_error(service: FakeService, caplog: pytest.LogCaptureFixture) -> str:
    """Run a worker that can't bind a port, check that it never starts the service, and return its only error."""
    with new_worker(service) as worker, pytest.raises(SystemExit) as caught:
        worker.run()

    assert caught.value.code == Arbiter.WORKER_BOOT_ERROR
    assert service.diary == ["stop"]
    (error,) = (record.getMessage() for record in caplog.records if record.levelname == "ERROR")
    return error


@pytest.mark.parametrize("port", ["registry", "metrics"])
def test_the_error_for_a_port_in_use_names_its_option_and_a_command_that_finds_its_user(
    port: str, caplog: pytest.LogCaptureFixture
) -> None:
    service = make_service()

    with closing(bind(getattr(service, f"{port}_addr"))) as taken:
        taken.listen()
        host, number = taken.getsockname()
        error = logged_bind_error(service, caplog)

    assert error.startswith(f"can't start: --{port}-addr {host}:{number}: can't listen on TCP port {number}: Address")
    assert f"`ss -ltnp 'sport = :{number}'`" in error


def test_the_error_for_an_address_of_another_machine_names_a_command_that_lists_ours(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert "`ip address`" in logged_bind_error(FakeService(free_address(), ("192.0.2.1", 9090)), caplog)


def test_a_signal_before_the_start_prevents_it() -> None:
    service = make_service()

    with new_worker(service) as worker:
        worker.handle_exit(signal.SIGTERM, None)
        worker.run()

    assert service.diary == ["stop"]


def test_a_signal_during_the_start_stops_the_worker_afterwards() -> None:
    service = ServiceWithSlowStart(free_address(), free_address())
    with run_worker(service) as running:
        running.wait_until_open("metrics")

        running.send_sigterm()
        service.may_start.set()
        running.wait_for_exit()
        assert service.diary == ["start", "leave", "stop"]


def test_the_worker_exits_without_an_error_if_the_service_needs_a_restart() -> None:
    """The master then starts another worker."""
    with run_worker(make_service()) as running:
        running.worker.check_interval_s = 0.001
        running.wait_until_open("registry")

        running.service.sick = "the address has changed"
        running.wait_for_exit()
        assert running.service.diary == ["start", "leave", "stop"]


def test_the_worker_stops_if_its_master_has_ended() -> None:
    service = make_service()
    not_our_parent = os.getppid() + 1

    with new_worker(service, master_pid=not_our_parent) as worker:
        worker.run()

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

        # Evicted connections need a moment to end, so a few more than the limit may still be there.
        assert len(listener._served) < 2 * limit
        assert clients.enter_context(Client(listener.address)).get("/livez").status == 200
