"""What a real mirror logs and does if its worker crashes, hangs or is killed (`app/server/stacks.py`).

An operator must be able to tell from the log where the worker was stuck, so the mirror logs its stack.

The tests send the worker a signal, upon which it runs a fault of `lab/loopback/sick.py` in its hub. A *stall* blocks
the hub briefly, and must only be logged. A *freeze* blocks it for longer than `WATCHDOG_TIMEOUT_S`, so that the
watchdog kills the worker. A fault is a function, and its name in the log shows that the right stack was logged.

Both must also work with a *full log*: a pipe that nobody reads, so that each write blocks.
"""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import requests

from app.server.watchdog import WATCHDOG_TIMEOUT_S
from lab.images import write_layout
from lab.loopback import sick
from lab.loopback.engines import fresh_host
from lab.loopback.mirrors import LoopbackNode
from lab.waiting import wait_until

Fault = Callable[[], None]
TIMEOUT_S = 20


def is_dead(pid: int) -> bool:
    """A master whose log is blocked may not collect its worker, so a zombie counts too."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return True
    return state == "Z"


def wait_until_dead(pid: int) -> None:
    wait_until(f"the worker {pid} has ended", lambda: is_dead(pid), timeout_s=TIMEOUT_S)


class SickMirror:
    """A mirror whose worker shows the faults of `lab/loopback/sick.py`."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self.node = LoopbackNode.make(1, directory, fresh_host())
        self._cleanup = cleanup
        write_layout(self.node.layout, {})

    def start(self, log_descriptor: int | None = None) -> None:
        """Run `rykte serve`. By default, its log goes to the node's file."""
        self._run(["app", *self._serve_arguments()], variables={}, log_descriptor=log_descriptor)

    def start_by_gunicorn(self) -> None:
        """Run `gunicorn wsgi:app`, which takes the mirror's options from the environment."""
        _serve, *options = self._serve_arguments()
        options.insert(options.index("--open") + 1, "true")  # now each flag has a value
        variables = {
            "RYKTE_" + flag.removeprefix("--").replace("-", "_").upper(): value
            for flag, value in zip(options[::2], options[1::2], strict=True)
        }
        command = ["gunicorn", "-k", "gevent", "--bind", f"{self.node.host}:8000", "--no-control-socket", "wsgi:app"]
        self._run(command, variables=variables, log_descriptor=None)

    def start_with_full_log(self) -> None:
        """Run `rykte serve` with a pipe as its log, and fill that pipe."""
        reader, writer = os.pipe()
        self._cleanup.callback(os.close, reader)
        self._cleanup.callback(os.close, writer)
        self.node.options = ("--log-level", "warning")
        self.start(log_descriptor=writer)

        # This mirror has no key, and its own health check, the doctor, soon logs a warning about that. If that line
        # met a full log, it would block the hub. So wait for it first.
        received = bytearray()

        def read_log_so_far() -> bytearray:
            received.extend(os.read(reader, 65536))
            return received

        os.set_blocking(reader, False)
        wait_until(
            "the doctor has logged its finding",
            read_log_so_far,
            satisfies=lambda log: b"doctor: found" in log,
            timeout_s=TIMEOUT_S,
        )

        # Fill the pipe through a descriptor of our own, because the mirror's must go on blocking.
        filler = os.open(f"/proc/self/fd/{writer}", os.O_WRONLY | os.O_NONBLOCK)
        self._cleanup.callback(os.close, filler)
        with suppress(BlockingIOError):
            while True:
                os.write(filler, b"\n")

    def _serve_arguments(self) -> list[str]:
        _python, _flag, _module, *arguments = self.node.command(None)
        return arguments

    def _run(self, arguments: list[str], *, variables: dict[str, str], log_descriptor: int | None) -> None:
        command = [sys.executable, "-m", sick.__name__, *arguments]
        with self.node.log.open("wb") as log:
            self.master = subprocess.Popen(
                command,
                stdout=log_descriptor or log,
                stderr=subprocess.STDOUT,
                env=os.environ | variables,
                process_group=0,
            )
        self.node.process = self.master
        self._cleanup.callback(self._kill_all)
        self.wait_until_serving()

    def _kill_all(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.master.pid, signal.SIGKILL)
        self.master.wait()

    def wait_until_serving(self) -> None:
        wait_until(
            "the mirror serves",
            lambda: requests.get(f"{self.node.registry}/v2/", timeout=2),
            satisfies=lambda response: response.ok,
            timeout_s=TIMEOUT_S,
        )

    @property
    def log(self) -> str:
        return self.node.log.read_text()

    def events_with(self, text: str) -> list[str]:
        """Return the messages of the complete JSON lines that contain the text, for example in their stack."""
        lines = [line for line in self.log.splitlines(keepends=True) if line.startswith("{") and line.endswith("\n")]
        return [json.loads(line)["event"] for line in lines if text in line]

    def wait_for_events_with(self, text: str) -> list[str]:
        wait_until(
            f"a JSON line of the log has {text!r}",
            lambda: self.log,  # so that a failure shows the whole log
            satisfies=lambda _log: self.events_with(text),
            timeout_s=TIMEOUT_S,
        )
        return self.events_with(text)

    def signal_worker(self, signum: int) -> int:
        """Send the signal, and return the worker's pid."""
        _master, worker = self.node.processes()
        os.kill(worker, signum)
        return worker

    def cause_fault(self, fault: Fault) -> int:
        """Make the worker run the fault, and return its pid."""
        return self.signal_worker(sick.signal_for(fault))

    def kill_worker_and_await_next(self) -> None:
        wait_until_dead(self.signal_worker(signal.SIGKILL))
        self.wait_until_serving()

    def run_doctor(self) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "app", "doctor", "--api", self.node.metrics]
        return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.fixture
def mirror(tmp_path: Path) -> Iterator[SickMirror]:
    with ExitStack() as cleanup:
        yield SickMirror(tmp_path, cleanup)


@pytest.mark.parametrize("fault", [sick.crash, sick.abort, sick.freeze_in_sleep, sick.freeze_with_gil])
def test_a_crash_or_a_freeze_logs_its_stack_and_a_new_worker_serves(mirror: SickMirror, fault: Fault) -> None:
    mirror.start()

    worker = mirror.cause_fault(fault)

    wait_until_dead(worker)
    mirror.wait_until_serving()
    assert f" in {fault.__name__}\n" in mirror.log


@pytest.mark.parametrize("fault", [sick.stall_in_sleep, sick.stall_in_loop])
def test_a_stall_is_logged_once_and_does_not_end_the_worker(mirror: SickMirror, fault: Fault) -> None:
    mirror.start()

    worker = mirror.cause_fault(fault)

    mirror.wait_for_events_with(fault.__name__)
    mirror.wait_until_serving()
    assert len(mirror.events_with(fault.__name__)) == 1
    assert not is_dead(worker)


def test_a_stall_with_the_gil_blames_no_code(mirror: SickMirror) -> None:
    """No other thread can take the stack while a call holds the GIL, so the logged stack may be a later one."""
    mirror.start()

    mirror.cause_fault(sick.stall_with_gil)

    (event,) = mirror.wait_for_events_with("the event loop")
    assert "may not show the cause" in event


def test_sigusr1_logs_all_stacks_without_the_values_of_variables(mirror: SickMirror) -> None:
    """The log has threads, and greenlets from before and after `gc.freeze`. Equal stacks are counted."""
    mirror.start()
    worker = mirror.cause_fault(sick.spawn_greenlets)
    wait_until(
        "the greenlets have started",
        lambda: mirror.log,
        satisfies=lambda log: "greenlets are waiting" in log,
        timeout_s=TIMEOUT_S,
    )

    mirror.master.send_signal(signal.SIGUSR1)

    # These functions run in the mirror's own threads and greenlets.
    for place in ("gossip.loop", "_send_heartbeats", "_wait_for_stop_or_restart"):
        mirror.wait_for_events_with(place)
    # The fault's greenlets all wait in one function, with a secret in a variable.
    (waiting,) = mirror.events_with("wait_with_secret")
    assert f"({sick.WAITING_GREENLETS} times)" in waiting
    assert sick.SECRET not in mirror.log
    assert not is_dead(worker)


@pytest.mark.parametrize("fault", [sick.crash, sick.freeze_in_sleep, sick.freeze_with_gil, sick.freeze_in_loop])
def test_a_crashed_or_frozen_worker_ends_although_the_log_is_full(mirror: SickMirror, fault: Fault) -> None:
    mirror.start_with_full_log()

    worker = mirror.cause_fault(fault)

    wait_until_dead(worker)


@pytest.mark.parametrize(
    "signum",
    [pytest.param(sick.signal_for(sick.stall_in_sleep), id="stall"), pytest.param(signal.SIGUSR1, id="SIGUSR1")],
)
def test_a_worker_that_cannot_log_its_stacks_goes_on_serving(mirror: SickMirror, signum: int) -> None:
    mirror.start_with_full_log()

    worker = mirror.signal_worker(signum)
    time.sleep(WATCHDOG_TIMEOUT_S + 3)  # the stall, and the time in which the watchdog would strike

    assert not is_dead(worker)
    mirror.wait_until_serving()


def test_the_doctor_reports_three_lost_workers_but_not_two(mirror: SickMirror) -> None:
    """`rykte doctor` names a node's faults, and exits with 1 if it finds any. Three restarts count as a fault."""
    mirror.start()
    started_at = mirror.node.read_metric("process_start_time_seconds")
    mirror.kill_worker_and_await_next()
    mirror.kill_worker_and_await_next()
    assert "mirror-restarts" not in mirror.run_doctor().stdout

    mirror.kill_worker_and_await_next()

    # The new worker says so before its first inspection, which it might not live to see.
    assert mirror.node.read_metric('rykte_doctor_findings{name="mirror-restarts"') == 1
    doctor = mirror.run_doctor()
    assert "mirror-restarts" in doctor.stdout
    assert "SIGKILL" in doctor.stdout
    assert doctor.returncode == 1
    # The metrics show the start of the new worker.
    assert mirror.node.read_metric("process_start_time_seconds") > started_at > 0


def test_plain_gunicorn_also_gives_process_metrics_and_stacks(mirror: SickMirror) -> None:
    mirror.start_by_gunicorn()
    for name in ("start_time_seconds", "resident_memory_bytes", "cpu_seconds_total", "open_fds"):
        assert mirror.node.read_metric(f"process_{name}") > 0

    mirror.cause_fault(sick.stall_in_sleep)
    mirror.wait_for_events_with("stall_in_sleep")
    wait_until_dead(mirror.cause_fault(sick.crash))

    assert " in crash\n" in mirror.log
