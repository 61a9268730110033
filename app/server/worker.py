"""The worker process: starts and stops a node, in `Worker._live`.

gunicorn's master restarts the worker if it ends or hangs. The worker binds both ports first, so that a node without
its ports never joins a cluster. It opens the registry port only when the node can serve. Until then clients are refused
at once, and containerd goes to the next host. If gunicorn listened in the master, clients would have to wait.

SIGTERM, SIGINT, SIGQUIT and the end of the master all lead to the same orderly stop.
"""

import errno
import gc
import logging
import os
import sys
import time
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, Protocol

import gevent
from gevent.event import Event
from gunicorn.arbiter import Arbiter
from gunicorn.config import Config as GunicornConfig
from gunicorn.workers.ggevent import GeventWorker

from app.net.address import Address, host_port
from app.server import memory
from app.server.listener import Listener
from app.server.plain_head import peek_known
from app.server.watchdog import Watchdog
from app.source import WsgiApp

#: How long running requests may continue after SIGTERM. Those that take longer are cut off, and their clients continue
#: elsewhere. A pod's grace period and systemd's timeout must be 5 s longer.
DRAIN_TIMEOUT_S = 30.0
#: This part of the graceful timeout is reserved for stopping the node. After the timeout, the master kills the worker.
STOP_RESERVE_S = 1.5
_HEARTBEAT_INTERVAL_S = 1.0
#: The metrics port has no access control, and its requests cost more than others. So each connection serves only one
#: request, and a client can have only 16 connections at a time. The kubelet's probes are served beyond this limit too.
_ADMIN_LIMITS = {
    "max_connections": 256,
    "max_anonymous": 16,
    "admits": lambda head, _environ: head.startswith((b"GET /livez ", b"GET /readyz ")),
    "one_request": True,
}

log = logging.getLogger(__name__)  # not structlog, see `master.py`


class StartError(Exception):
    """The node can't be built or started. The operator sees only this text, so it names the setting and the fix."""


class Service(Protocol):
    """The node, as the worker sees it. One greenlet calls `start`, `leave` and `stop` once, in this order."""

    registry_addr: Address
    metrics_addr: Address
    drain_s: float  # seconds that running requests get to finish after `leave`

    @property
    def registry_app(self) -> WsgiApp: ...
    @property
    def admin_app(self) -> WsgiApp: ...

    def admits(self, environ: Mapping[str, Any], /) -> bool:
        """Return whether `registry_app` would serve a request with this WSGI environment."""

    def record_refusal(self, reason: str, client: str, /) -> None:
        """Called for each request that is refused before it reaches an app. `client` is an address."""

    def start(self) -> None:
        """Called when the metrics port is open. Returns when the node can serve. Raises `StartError`."""

    def not_alive(self) -> str | None:
        """Return why the worker has to be restarted, or None. Called every few seconds after `start`."""

    def leave(self) -> None:
        """Leave the gossip, and continue to serve."""

    def stop(self) -> None:
        """Free everything. Also called if `start` failed or was not called."""


def bind_admin(service: Service, settings: GunicornConfig) -> Listener:
    """Bind the metrics port. Raises `StartError`."""
    limits = {**_ADMIN_LIMITS, "record_refusal": service.record_refusal}
    return _bind("--metrics-addr", service.metrics_addr, service.admin_app, settings, **limits)


def bind_registry(service: Service, settings: GunicornConfig) -> Listener:
    """Bind the registry port. Raises `StartError`."""

    def admits(head: bytes, environ: Mapping[str, Any]) -> bool:
        request = peek_known(head, environ)
        return request is not None and service.admits(request)

    limits = {
        "max_connections": settings.worker_connections,
        "admits": admits,
        "record_refusal": service.record_refusal,
    }
    return _bind("--registry-addr", service.registry_addr, service.registry_app, settings, **limits)


def _bind(flag: str, address: Address, app: WsgiApp, settings: GunicornConfig, **limits: Any) -> Listener:
    """Raises `StartError` if the port of this option can't be used."""
    try:
        return Listener(address, app, settings, **limits)
    except OSError as error:
        if isinstance(error, PermissionError):
            fix = "choose a port from 1024 up, or give the process CAP_NET_BIND_SERVICE"
        elif error.errno == errno.EADDRNOTAVAIL:
            fix = "choose an address that this machine has, see `ip address`"
        else:
            fix = f"end what uses it (`ss -ltnp 'sport = :{address[1]}'` shows it) or choose another"
            fix += f" (chart: ports.{flag.removeprefix('--').removesuffix('-addr')})"
        reason = f"can't listen on TCP port {address[1]}: {error.strerror or error}"
        raise StartError(f"{flag} {host_port(*address)}: {reason}; {fix}") from error


class Worker(GeventWorker):  # type: ignore[misc]  # gunicorn is untyped
    """Runs the `Service` that gunicorn's application loads."""

    #: Seconds between two calls of `not_alive`.
    look_s = 5.0
    #: Set by the master. A worker that has no process of its own must not be killed.
    watchdog: Watchdog | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._stopping = Event()

    def handle_exit(self, _sig: int, _frame: object) -> None:
        """Stop in an orderly way."""
        self._stopping.set()

    handle_quit = handle_exit  # gunicorn's own would exit in the handler, and cut all running responses

    def load_wsgi(self) -> None:
        """Do nothing, since `run` builds the node."""

    def run(self) -> None:
        """Build the node, and run it until its end. See `gunicorn.workers.base.Worker`."""
        # If the worker fails before the registry port opens, the master gives up instead of restarting it forever.
        self.booted = False
        memory.share_one_arena()
        try:
            # Imports create many objects and hardly any garbage. Garbage collection took a tenth of the start.
            gc.disable()
            service = self.app.wsgi()
            gc.enable()
            self._live(service)
        except StartError as error:
            log.error("can't start: %s", error)
            sys.exit(Arbiter.WORKER_BOOT_ERROR)
        finally:
            gc.unfreeze()  # otherwise the frozen objects outlive the modules that their destructors need

    def _live(self, service: Service) -> None:
        with ExitStack() as cleanup:
            cleanup.callback(gevent.spawn(self._beat).kill)
            cleanup.callback(service.stop)
            admin = bind_admin(service, self.cfg)
            cleanup.callback(admin.cut)
            registry = bind_registry(service, self.cfg)
            cleanup.callback(registry.cut)
            admin.open()
            if self._stopping.is_set():
                return
            service.start()
            # Objects from the start are never garbage. With 5,000 nodes, a full collection blocked both hubs for 25 ms.
            gc.freeze()
            if self.watchdog is not None:  # only while clients can wait for this worker: start and stop may be slow
                cleanup.enter_context(self.watchdog.watching())
            registry.open()
            self.booted = True
            addresses = host_port(*service.registry_addr), host_port(*service.metrics_addr)
            log.info("serving on %s, metrics on %s", *addresses)
            while not self._stopping.wait(self.look_s):
                memory.trim()
                if (reason := service.not_alive()) is not None:
                    log.error("starting the node again: %s", reason)
                    break
            # leave the cluster, then finish running requests, within gunicorn's graceful timeout
            deadline = time.monotonic() + self.cfg.graceful_timeout - STOP_RESERVE_S
            service.leave()
            log.info("draining: %d requests are still running", registry.busy)
            registry.drain(max(0.0, min(service.drain_s, deadline - time.monotonic())))

    def _beat(self) -> None:
        """Send heartbeats to the master. It kills a worker that has sent none for `timeout` seconds."""
        while True:
            self.tmp.notify()
            if os.getppid() != self.ppid and not self._stopping.is_set():
                log.warning("the master process is gone: stopping")
                self.handle_exit(0, None)
            gevent.sleep(_HEARTBEAT_INTERVAL_S)
