"""The master process, and gunicorn's settings.

There is one worker; docs/decisions/0003-one-worker.md says why. The master starts no thread and binds no port. The node
is imported and started after the fork.
"""

import gc
import logging
import math
import resource
import signal
import sys
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, NoReturn

from gunicorn.app.base import BaseApplication
from gunicorn.arbiter import Arbiter
from gunicorn.glogging import Logger

from app.server.connection import PARSING
from app.server.watchdog import WATCHDOG_TIMEOUT_S, Watchdog
from app.server.worker import Service, Worker

#: Added to the drain timeout, for the rest of the shutdown.
_SHUTDOWN_TIMEOUT_S = 4
#: Maximum number of open files. Relaying a layer takes four: two sockets and both ends of a pipe.
_DESCRIPTORS = 16384

# The master and the modules that it imports use `logging`, since structlog would cost this process 7 MB.
log = logging.getLogger(__name__)


def serve(drain_timeout_s: float, load: Callable[[], Service]) -> NoReturn:
    """Run a node until it is told to stop, then exit. The exit code is 1 if the node could not start or run.

    At the end, running responses get `drain_timeout_s` seconds. `load` imports and builds the node in the worker.
    """
    raise_file_limit()
    Master(_GunicornApplication(drain_timeout_s, load)).run()
    raise AssertionError("gunicorn ends the process")


def raise_file_limit() -> None:
    """Raise this process's limit for open files, which is usually 1024."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _DESCRIPTORS if hard == resource.RLIM_INFINITY else min(_DESCRIPTORS, hard)
    if soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


class Master(Arbiter):  # type: ignore[misc]  # gunicorn is untyped
    """gunicorn's master, without the signals that would start another worker."""

    def handle_hup(self) -> None:
        """Refuse to reload, since flags and environment do not change."""
        log.warning("signal refused: restart the process to change its configuration")

    handle_usr2 = handle_ttin = handle_ttou = handle_hup

    def reap_workers(self) -> None:
        self.log.stood_still = [pid for pid, worker in self.WORKERS.items() if worker.watchdog.has_expired]
        super().reap_workers()

    def halt(self, reason: str | None = None, exit_status: int = 0) -> None:
        log.debug("stopping: %s", reason or "by request")
        self.stop()
        sys.exit(1 if exit_status else 0)


class GunicornLogger(Logger):  # type: ignore[misc]  # gunicorn is untyped
    """Writes gunicorn's messages to our log (see `app/telemetry/log.py`), most of them at level debug."""

    #: The workers whose watchdog has expired. gunicorn would blame the memory for their end.
    stood_still: Collection[int] = ()

    def setup(self, cfg: Any) -> None:
        """Add none of gunicorn's own handlers. So there is no access log: `app/registry/record.py` logs requests."""
        self.cfg = cfg
        self.error_log.propagate = True

    def info(self, msg: str, *args: Any, **kwargs: Any) -> None:
        super().debug(msg, *args, **kwargs)

    def debug(self, msg: str, *args: Any, **kwargs: Any) -> None:
        """Ignore the message: gunicorn logs all its settings at each start, and every invalid request."""

    def error(self, msg: str, *args: Any, **kwargs: Any) -> None:
        if args and args[-1] == Arbiter.WORKER_BOOT_ERROR:
            super().debug(msg, *args, **kwargs)  # the worker has logged the reason
        elif args[1:] == ("SIGKILL",) and args[0] in self.stood_still:
            super().error(
                "the worker (pid %s) was killed because it stood still for %d s, so that pulls don't wait for it;"
                " check whether the process or the machine was paused, or the log's reader was blocked",
                args[0],
                WATCHDOG_TIMEOUT_S,
            )
        else:
            super().error(msg, *args, **kwargs)


class _GunicornApplication(BaseApplication):  # type: ignore[misc]  # gunicorn is untyped
    def __init__(self, drain_timeout_s: float, load: Callable[[], Service]) -> None:
        self._drain_timeout_s = drain_timeout_s
        self.load = load  # called in the worker
        super().__init__()

    def load_config(self) -> None:
        """Replace some of gunicorn's defaults. Its own files, flags and environment are not read.

        Other defaults are right: up to 1,000 connections, and a worker without a heartbeat for 30 s is replaced.
        """
        settings: dict[str, Any] = {
            "workers": 1,
            "worker_class": Worker,
            "bind": [],
            "graceful_timeout": math.ceil(self._drain_timeout_s) + _SHUTDOWN_TIMEOUT_S,
            "worker_tmp_dir": "/dev/shm" if Path("/dev/shm").is_dir() else None,  # noqa: S108  - the heartbeat file
            **PARSING,
            "control_socket_disable": True,
            "logger_class": GunicornLogger,
            "proc_name": "rykte",
            "pre_fork": _before_fork,
            "post_fork": _after_fork,
        }
        for name, value in settings.items():
            self.cfg.set(name, value)


def _before_fork(_arbiter: Arbiter, worker: Worker) -> None:
    worker.watchdog = Watchdog()
    gc.freeze()  # or the worker's first garbage collection would copy all pages with objects


def _after_fork(_arbiter: Arbiter, _worker: Worker) -> None:
    """Let signals end the child until the worker has set its own handlers. The inherited ones would ignore them."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)
