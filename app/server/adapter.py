"""Lets gunicorn's own command run a node: `gunicorn -k gevent wsgi:app`. `rykte serve` does not use this file.

gunicorn expects a WSGI application, which is a function that it calls for each request. A node needs more than that: it
must join the cluster before the first request, and leave it when the worker stops. WSGI has no events for either. So
`Adapter` hooks into the worker that imports it:

1. gunicorn's worker imports `wsgi.py`, which creates the `Adapter`. The adapter finds that worker on the call stack,
   and wraps its method `run`, the loop that serves requests.
2. The worker calls `run`. Our wrapper starts the node, and then calls the original loop.
3. For each request on a `--bind` address, gunicorn calls the adapter, which passes the request on to the node.
   gunicorn can't mix TLS and plain HTTP on a port, so the adapter takes the TLS connections away from it.
4. When the worker is told to stop, the node leaves the cluster. When the loop has ended, the node stops.

Other nodes connect to the address in `RYKTE_REGISTRY_ADDR`, whatever `--bind` says. If gunicorn does not listen there,
we open that port ourselves, as we always do with the metrics port.

gunicorn's own ports lack the protection of a `Listener`. They have no limit for each client, and they accept
connections while the node starts, so a pull can hang there. That is why `rykte serve` is the usual way.
"""

import errno
import inspect
import logging
import socket
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, NoReturn

import gevent
from gunicorn.arbiter import Arbiter
from gunicorn.config import Config as GunicornConfig
from gunicorn.workers.base import Worker as BaseWorker
from gunicorn.workers.ggevent import GeventWorker

from app.net.address import Address, host_port
from app.server.connection import PARSER_SETTINGS, STALL_TIMEOUT_S, TLS_HANDSHAKE, Connection
from app.server.handover import wait_for_old_workers
from app.server.listener import Listener
from app.server.master import raise_file_limit
from app.server.stacks import StackLog, print_stacks_at_crash
from app.server.watchdog import Watchdog
from app.server.worker import STOP_RESERVE_S, Service, StartError, bind_metrics_port, bind_registry_port
from app.source import Body, Interrupted
from app.transfer.sockets import has_left
from app.wsgi_contract import CLIENT_LEFT, WsgiApp

#: gunicorn's own loop looks just as often whether the worker has been told to stop.
_POLL_INTERVAL_S = 1.0
#: A hello comes at once. A connection that is silent for this long goes to gunicorn, and has its limits.
_HELLO_TIMEOUT_S = 2.0

log = logging.getLogger(__name__)


class Adapter:
    """The WSGI application that serves a node's registry port. `load` builds the node, or raises `StartError`.

    Create it while gunicorn imports the application. In any other process, it starts nothing.
    """

    def __init__(self, load: Callable[[], Service]) -> None:
        self._load = load
        #: None until the node has started.
        self._registry_app: WsgiApp | None = None

        callers = _gunicorn_callers()
        if not callers:
            return

        # The innermost caller is importing us. That is the worker, or with `--preload` the master, which we refuse.
        importer = callers[0]
        problem = _find_unsupported_option(importer)
        if problem is not None:
            _abort_start(problem)

        # The worker was forked from the master, so the master's frames are still on its stack.
        master = next(caller for caller in callers if isinstance(caller, Arbiter))
        importer.run = partial(self._run_with_node, worker=importer, master=master, original_run=importer.run)

    def __call__(self, environ: dict[str, Any], start_response: Any) -> Any:
        """Pass a request on to the node, with the same additions that `Connection` makes under `rykte serve`."""
        if self._registry_app is None:
            raise RuntimeError("no node runs in this process: start it by `gunicorn -k gevent wsgi:app`")

        client_socket = environ["gunicorn.socket"]
        client_socket.settimeout(STALL_TIMEOUT_S)
        environ[CLIENT_LEFT] = partial(has_left, client_socket)

        body: Any = self._registry_app(environ, start_response)
        if hasattr(body, "send_to"):
            return _IterableBody(body, client_socket)
        return body

    def _run_with_node(self, worker: GeventWorker, master: Arbiter, original_run: Callable[[], None]) -> None:
        """Start the node, serve requests until the worker is told to stop, and stop the node."""
        raise_file_limit()
        print_stacks_at_crash()
        stack_log = StackLog()  # not for SIGUSR1, with which gunicorn's users have it reopen their log files
        with ExitStack() as cleanup:
            try:
                wait_for_old_workers(worker, master)
                service = self._load()
                cleanup.callback(service.stop)
                stack_log.start()
                registry_listener = _start_node(service, worker, cleanup)
            except StartError as error:
                _abort_start(str(error))
            self._registry_app = service.registry_app
            worker.handle = partial(_handle_connection, service, worker, worker.handle)

            # `original_run` returns only after gunicorn has finished its running requests. The node must leave the
            # cluster before that, so another greenlet waits for the stop to begin.
            supervisor = gevent.spawn(_supervise_node, service, worker, registry_listener)
            try:
                with Watchdog().watching(stack_log):
                    original_run()
            finally:
                worker.alive = False  # if `original_run` has failed, nothing else tells the supervisor to end
                supervisor.join()


def _handle_connection(
    service: Service,
    worker: GeventWorker,
    original_handle: Callable[[Any, Any, Any], None],
    listener: Any,
    client_socket: Any,
    address: Any,
) -> None:
    """Serve a TLS connection to one of gunicorn's ports as `rykte serve` does, and leave all others to gunicorn."""
    first_bytes = b""
    with suppress(OSError), gevent.Timeout(_HELLO_TIMEOUT_S, TimeoutError):
        first_bytes = client_socket.recv(len(TLS_HANDSHAKE), socket.MSG_PEEK)
    if first_bytes != TLS_HANDSHAKE or client_socket.family == socket.AF_UNIX:
        original_handle(listener, client_socket, address)
        return

    Connection(
        client_socket,
        address,
        service.registry_app,
        _parser_settings(),
        must_end=lambda: not worker.alive,
        record_refusal=service.record_refusal,
        admit_hello=service.admit_hello,
    ).serve()


@cache
def _parser_settings() -> GunicornConfig:
    """The flags on gunicorn's command line apply only to its own loop, so ours gets a fresh configuration."""
    settings = GunicornConfig()
    for name, value in PARSER_SETTINGS.items():
        settings.set(name, value)
    return settings


@dataclass(frozen=True, slots=True)
class _IterableBody:
    """Makes a `Body` look like the iterable of bytes that gunicorn expects.

    The bytes never pass through gunicorn. The body writes them to the socket itself, so that sendfile(2) and the
    turns of large bodies work as they do under `rykte serve`.
    """

    body: Body
    client_socket: Any

    def __iter__(self) -> Iterator[bytes]:
        # gunicorn sends the response's head with the first chunk, even if that is empty.
        yield b""

        try:
            self.body.send_to(self.client_socket)
        except (Interrupted, OSError) as error:
            # The body logs the reason itself. After EPIPE, gunicorn closes the connection without a traceback.
            raise BrokenPipeError(errno.EPIPE, str(error)) from error

    def close(self) -> None:
        self.body.close()


# -- finding and checking gunicorn --


def _gunicorn_callers() -> list[BaseWorker | Arbiter]:
    """Return gunicorn's worker and master, once for each of their methods on the call stack, the innermost first."""
    callers = []
    for frame, _line_number in traceback.walk_stack(inspect.currentframe()):
        caller = frame.f_locals.get("self")
        if isinstance(caller, (BaseWorker, Arbiter)):
            callers.append(caller)
    return callers


def _find_unsupported_option(importer: BaseWorker | Arbiter) -> str | None:
    """Return what the operator must change on gunicorn's command line, or None if a node can run here."""
    if isinstance(importer, Arbiter):
        return "--preload would import the node before gevent has patched the process: leave it out"

    # A worker with a `server_class` (`-k gevent_pywsgi`) leaves HTTP to gevent's server instead of gunicorn's.
    options = importer.cfg
    if not isinstance(importer, GeventWorker) or importer.server_class is not None:
        return f"the worker class is {options.worker_class_str}, but the node needs gevent: give `-k gevent`"

    if options.workers > 1:
        return (
            f"gunicorn has {options.workers} workers, but a node is one member of the cluster, with one gossip port"
            " and one directory: give `--workers 1`, which serves many clients at once"
        )

    if options.is_ssl or "h2" in options.http_protocols:
        return "the node has its own TLS, and can't use gunicorn's or HTTP/2: leave these options out"
    return None


def _abort_start(problem: str) -> NoReturn:
    """Log the problem, and exit with the code that makes gunicorn give up instead of starting another worker."""
    log.error("can't start: %s", problem)
    sys.exit(Arbiter.WORKER_BOOT_ERROR)


# -- starting and stopping the node --


def _start_node(service: Service, worker: GeventWorker, cleanup: ExitStack) -> Listener | None:
    """Start the node, and open the ports on which gunicorn does not listen. `cleanup` closes them again.

    Return the listener of the registry port, or None if gunicorn serves that port. Raises `StartError`.
    """
    settings = _parser_settings()
    metrics_listener = bind_metrics_port(service, settings)
    cleanup.callback(metrics_listener.close)

    registry_listener = None
    gunicorn_addresses = _tcp_addresses_of(worker)
    if service.registry_addr not in gunicorn_addresses:
        _raise_if_port_is_taken(service.registry_addr, gunicorn_addresses)
        registry_listener = bind_registry_port(service, settings)
        cleanup.callback(registry_listener.close)

    # The metrics port answers the kubelet's probes during the start. The registry port waits until the node can serve.
    metrics_listener.open()
    service.start()
    if registry_listener is not None:
        registry_listener.open()
    log.info("serving on %s, metrics on %s", host_port(*service.registry_addr), host_port(*service.metrics_addr))
    return registry_listener


def _tcp_addresses_of(worker: GeventWorker) -> list[Address]:
    return [listening.getsockname()[:2] for listening in worker.sockets if listening.family != socket.AF_UNIX]


def _raise_if_port_is_taken(registry_addr: Address, gunicorn_addresses: list[Address]) -> None:
    """Raise `StartError` if gunicorn has the registry's port number on another host, such as 127.0.0.1 for 0.0.0.0."""
    _registry_host, registry_port = registry_addr
    for host, port in gunicorn_addresses:
        if port == registry_port:
            raise StartError(
                f"gunicorn listens on {host_port(host, port)}, but other nodes are told to use"
                f" {host_port(*registry_addr)} (RYKTE_REGISTRY_ADDR): give `--bind` this address, or another port"
            )


def _supervise_node(service: Service, worker: GeventWorker, registry_listener: Listener | None) -> None:
    """Stop the worker if the node needs a restart. Once the worker stops for any reason, leave the cluster."""
    # gunicorn clears `alive` on a signal, and its loop then ends. If we clear it, the master starts a new worker.
    while worker.alive:
        restart_reason = service.why_not_alive()
        if restart_reason is None:
            gevent.sleep(_POLL_INTERVAL_S)
        else:
            log.error("starting the node again: %s", restart_reason)
            worker.alive = False

    service.leave()

    # gunicorn drains its own ports, and we drain ours. The master kills the worker `graceful_timeout` after the signal,
    # and a part of that time is not ours. With the default of 30 s, 26 s remain.
    if registry_listener is not None:
        noticing_and_leaving_s = _POLL_INTERVAL_S + STOP_RESERVE_S
        available_s = worker.cfg.graceful_timeout - noticing_and_leaving_s - STOP_RESERVE_S
        registry_listener.drain(timeout_s=max(0.0, min(service.drain_s, available_s)))
