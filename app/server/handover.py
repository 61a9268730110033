"""Makes a new worker wait for the old one, when a node runs under gunicorn's own command (`adapter.py`).

To reload (SIGHUP), gunicorn starts the new worker first, and only then tells the old one to stop. But the old worker
still has the node's ports, so the new one could not start its node. It has to wait until the old process is gone.

A lock would be the obvious way, but any local user could take it, and so block a reload for ever. Instead, we watch the
pids that the master had in its table of workers when it forked us.
"""

import logging
import os
import signal
import sys
import time
from collections.abc import Iterable
from contextlib import suppress

import gevent
from gunicorn.arbiter import Arbiter
from gunicorn.workers.ggevent import GeventWorker

from app.server.worker import StartError

#: An old worker is killed this long after `--graceful-timeout`.
_KILL_DELAY_S = 10.0
#: If it still exists this long after the first SIGKILL was due, we give up.
_KILL_TIMEOUT_S = 10.0
#: How often we look whether the old worker has ended. Clients wait meanwhile, so it is short.
_POLL_INTERVAL_S = 0.1
#: How often we repeat SIGKILL and its warning.
_KILL_INTERVAL_S = 1.0

log = logging.getLogger(__name__)


def wait_for_old_workers(worker: GeventWorker, master: Arbiter) -> None:
    """Return when all workers that are older than this one have ended. Raises `StartError` if one can't be killed.

    `master` is this process's copy from the time of the fork. Exits if this worker turns out not to be needed.
    """
    kill_at = time.monotonic() + worker.cfg.graceful_timeout + _KILL_DELAY_S
    give_up_at = kill_at + _KILL_TIMEOUT_S

    old_pids = _still_running(master.WORKERS)
    if old_pids:
        worker.log.info("Waiting until the other worker has ended: only one can run the node")

    while old_pids:
        if not worker.alive:  # the master has told this worker to stop too
            sys.exit(0)

        now = time.monotonic()
        is_overdue = now > kill_at

        # SIGTTIN adds a second worker, and the first is meant to stay, so we must not kill it. We exit instead. The
        # master then starts another spare worker, which waits here again.
        if is_overdue and master.num_workers > 1:
            sys.exit(0)

        if now > give_up_at:
            raise StartError(f"the old worker (pid {old_pids[0]}) does not end, even when it is killed: check the disk")
        if is_overdue:
            _kill_old_worker(old_pids[0])

        worker.notify()  # without this heartbeat, the master would take us for stuck
        gevent.sleep(_KILL_INTERVAL_S if is_overdue else _POLL_INTERVAL_S)
        old_pids = _still_running(old_pids)


def _still_running(worker_pids: Iterable[int]) -> list[int]:
    return [pid for pid in worker_pids if _is_in_our_process_group(pid)]


def _is_in_our_process_group(pid: int) -> bool:
    """Return whether this worker still exists. A stranger may get its pid later, but is in another process group."""
    try:
        return os.getpgid(pid) == os.getpgrp()
    except ProcessLookupError:
        return False


def _kill_old_worker(pid: int) -> None:
    log.warning("killing the old worker (pid %d), since it has outlived --graceful-timeout", pid)
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
