"""Runs a node in gunicorn's own gevent worker, as a WSGI application.

WSGI has no events for start and stop, but a node has to join the cluster before the first request, and leave it after
the last. So the adapter finds the worker that imports it, and runs the node around the worker's main loop.

The node opens its ports as under `rykte serve`, except for the registry port if gunicorn listens there. So the port
that the node advertises is always served, whatever `--bind` says.
"""

import errno
import inspect
import logging
import os
import signal
import socket
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn

import gevent
from gunicorn.arbiter import Arbiter
from gunicorn.config import Config as GunicornConfig
from gunicorn.workers.base import Worker as AnyWorker
from gunicorn.workers.ggevent import GeventWorker

from app.net.address import Address, host_port
from app.server.connection import PARSING, Connection
from app.server.listener import Listener
from app.server.master import raise_file_limit
from app.server.watchdog import Watchdog
from app.server.worker import STOP_RESERVE_S, Service, StartError, bind_admin, bind_registry
from app.source import CLIENT_LEFT, Body, Interrupted, WsgiApp
from app.transfer.sockets import has_left

#: gunicorn's worker notices a signal within a second, and so does the adapter.
_POLL_INTERVAL_S = 1.0
#: An old worker is killed this long after `--graceful-timeout`, and has as long again to end.
_KILL_DELAY_S = 10.0

log = logging.getLogger(__name__)  # not structlog, see `master.py`


class Adapter:
    """The registry port of a node as a WSGI application. `load` builds the node, and raises `StartError`.

    Create it while gunicorn imports the application. Anywhere else it starts nothing.
    """

    def __init__(self, load: Callable[[], Service]) -> None:
        self._load = load
        self._app: WsgiApp | None = None
        callers = [frame.f_locals.get("self") for frame, _ in traceback.walk_stack(inspect.currentframe())]
        # A worker's stack also has the master's frames from before the fork, so the innermost one counts.
        process = next((each for each in callers if isinstance(each, (AnyWorker, Arbiter))), None)
        if process is not None:
            if (problem := _unsuitable(process)) is not None:
                _refuse(problem)
            master = next(each for each in callers if isinstance(each, Arbiter))
            process.run = partial(self._run, process, master, process.run)

    def __call__(self, environ: dict[str, Any], start_response: Any) -> Any:
        if self._app is None:
            raise RuntimeError("no node runs in this process: start it by `gunicorn -k gevent wsgi:app`")
        client = environ["gunicorn.socket"]
        client.settimeout(Connection.stall_s)
        environ[CLIENT_LEFT] = partial(has_left, client)
        body: Any = self._app(environ, start_response)
        return _SentBody(body, client) if hasattr(body, "send_to") else body

    def _run(self, worker: GeventWorker, master: Arbiter, serve: Callable[[], None]) -> None:
        """Start the node, let the worker `serve` until it is told to stop, and stop the node."""
        raise_file_limit()
        _wait_for_older(worker, master)
        with ExitStack() as cleanup:
            try:
                service = self._load()
                cleanup.callback(service.stop)
                registry = _start(service, worker, cleanup)
            except StartError as error:
                _refuse(str(error))
            self._app = service.registry_app
            cleanup.callback(gevent.spawn(_leave_at_end, service, worker, registry).join)
            cleanup.callback(setattr, worker, "alive", False)  # also if `serve` fails
            with Watchdog().watching():
                serve()


@dataclass(frozen=True, slots=True)
class _SentBody:
    """A `Body` as an iterable. It sends itself to the client's socket, as it does under `rykte serve`."""

    body: Body
    client: Any

    def __iter__(self) -> Iterator[bytes]:
        yield b""  # makes gunicorn send the head
        try:
            self.body.send_to(self.client)
        except (Interrupted, OSError) as error:
            # The body logs the reason. After this error, gunicorn closes the connection without a traceback.
            raise BrokenPipeError(errno.EPIPE, str(error)) from error

    def close(self) -> None:
        self.body.close()


def _unsuitable(process: AnyWorker | Arbiter) -> str | None:
    """Return why a node can't run in this process of gunicorn, or None."""
    settings = process.cfg
    if isinstance(process, Arbiter):
        return "--preload would import the node before gevent has patched the process: leave it out"
    if not isinstance(process, GeventWorker) or process.server_class is not None:
        return f"the worker class is {settings.worker_class_str}, but the node needs gevent: give `-k gevent`"
    if settings.workers > 1:
        return (
            f"gunicorn has {settings.workers} workers, but a node is one member of the cluster, with one gossip port"
            " and one directory: give `--workers 1`, which serves many clients at once"
        )
    if settings.is_ssl or "h2" in settings.http_protocols:
        return "the node writes layers directly to the socket, so it can't use TLS or HTTP/2: leave these options out"
    return None


def _refuse(problem: str) -> NoReturn:
    """End this process with the exit code after which gunicorn starts no other worker."""
    log.error("can't start: %s", problem)
    sys.exit(Arbiter.WORKER_BOOT_ERROR)


def _wait_for_older(worker: GeventWorker, master: Arbiter) -> None:
    """Wait until the master's older workers have ended. After SIGHUP, the old one still has the ports.

    `master` is this process's copy from the time of the fork. There is no lock, so no other user can take one.
    """
    deadline = time.monotonic() + worker.cfg.graceful_timeout + _KILL_DELAY_S
    if older := [pid for pid in master.WORKERS if _is_sibling(pid)]:
        worker.log.info("Waiting until the other worker has ended: only one can run the node")
    while older := [pid for pid in older if _is_sibling(pid)]:
        late_s = time.monotonic() - deadline
        # After SIGTTIN the other worker is meant to stay. The master replaces this spare one, which then waits again.
        if not worker.alive or (late_s > 0 and master.num_workers > 1):
            sys.exit(0)
        if late_s > _KILL_DELAY_S:
            _refuse(f"the old worker (pid {older[0]}) does not end, even when it is killed: check the disk")
        if late_s > 0:
            log.warning("killing the old worker (pid %d), since it has outlived --graceful-timeout", older[0])
            with suppress(ProcessLookupError):
                os.kill(older[0], signal.SIGKILL)
        worker.notify()
        gevent.sleep(_POLL_INTERVAL_S if late_s > 0 else _POLL_INTERVAL_S / 10)


def _is_sibling(pid: int) -> bool:
    """Return whether this worker still exists. Another process may get its pid later, but not its process group."""
    try:
        return os.getpgid(pid) == os.getpgrp()
    except ProcessLookupError:
        return False


def _start(service: Service, worker: GeventWorker, cleanup: ExitStack) -> Listener | None:
    """Start the node and open its ports. Return the registry port, unless gunicorn has it. Raises `StartError`."""
    parsing = GunicornConfig()  # gunicorn's flags apply only to its own ports
    for name, value in PARSING.items():
        parsing.set(name, value)
    bound = [each.getsockname()[:2] for each in worker.sockets if each.family != socket.AF_UNIX]
    admin, registry = bind_admin(service, parsing), None
    cleanup.callback(admin.cut)
    if not _is_among(service.registry_addr, bound):
        registry = bind_registry(service, parsing)
        cleanup.callback(registry.cut)
    admin.open()
    service.start()
    if registry is not None:
        registry.open()
    log.info("serving on %s, metrics on %s", host_port(*service.registry_addr), host_port(*service.metrics_addr))
    return registry


def _is_among(registry_addr: Address, bound: list[Address]) -> bool:
    """Return whether gunicorn listens on the registry's address. Raises `StartError` if only the port is the same."""
    same_port = [each for each in bound if each[1] == registry_addr[1]]
    if same_port and registry_addr not in same_port:
        raise StartError(
            f"gunicorn listens on {host_port(*same_port[0])}, but other nodes are told to use"
            f" {host_port(*registry_addr)} (RYKTE_REGISTRY_ADDR): give `--bind` this address, or another port"
        )
    return bool(same_port)


def _leave_at_end(service: Service, worker: GeventWorker, registry: Listener | None) -> None:
    """Leave the cluster when the worker begins to stop, and finish the requests on the node's own registry port."""
    while worker.alive:
        if (reason := service.not_alive()) is not None:
            log.error("starting the node again: %s", reason)
            worker.alive = False
        else:
            gevent.sleep(_POLL_INTERVAL_S)
    service.leave()
    if registry is not None:
        left_s = worker.cfg.graceful_timeout - _POLL_INTERVAL_S - 2 * STOP_RESERVE_S
        registry.drain(max(0.0, min(service.drain_s, left_s)))
