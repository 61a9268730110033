"""What a real mirror shows and does if its worker crashes, hangs or is killed."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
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


class Mirror:
    """A mirror whose worker shows the faults of `lab/loopback/sick.py`."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self.node = LoopbackNode.make(1, directory, fresh_host())
        self._cleanup = cleanup
        write_layout(self.node.layout, {})

    def start(self, output: int | None = None) -> None:
        """Run `rykte serve`. The log goes to the descriptor `output`, or to the node's file."""
        self._run(["app", *self._serve_arguments()], {}, output)

    def start_by_gunicorn(self) -> None:
        _serve, *words = self._serve_arguments()
        words.insert(words.index("--open") + 1, "true")
        names = [f"RYKTE_{flag.removeprefix('--').replace('-', '_').upper()}" for flag in words[::2]]
        command = ["gunicorn", "-k", "gevent", "--bind", f"{self.node.host}:8000", "--no-control-socket", "wsgi:app"]
        self._run(command, dict(zip(names, words[1::2], strict=True)), None)

    def start_with_full_log(self) -> None:
        reader, writer = os.pipe()
        self._cleanup.callback(os.close, reader)
        self._cleanup.callback(os.close, writer)
        self.node.options = ("--log-level", "warning")
        self.start(writer)

        # The doctor soon reports the open mirror. If that line met a full log, it would block the hub.
        received = bytearray()

        def has_read_the_finding() -> bool:
            received.extend(os.read(reader, 65536))
            return b"doctor: found" in received

        os.set_blocking(reader, False)
        wait_until("the doctor has logged its finding", has_read_the_finding, timeout_s=TIMEOUT_S)

        # A descriptor of our own, because the mirror's must go on blocking.
        filler = os.open(f"/proc/self/fd/{writer}", os.O_WRONLY | os.O_NONBLOCK)
        self._cleanup.callback(os.close, filler)
        with suppress(BlockingIOError):
            while True:
                os.write(filler, b"\n")

    def _serve_arguments(self) -> list[str]:
        _python, _flag, _module, *arguments = self.node.command(None)
        return arguments

    def _run(self, arguments: list[str], variables: dict[str, str], output: int | None) -> None:
        command = [sys.executable, "-m", sick.__name__, *arguments]
        with self.node.log.open("wb") as log:
            self.node.process = self.master = subprocess.Popen(
                command, stdout=output or log, stderr=subprocess.STDOUT, env=os.environ | variables, process_group=0
            )
        self._cleanup.callback(self._kill_all)
        self.wait_until_serving()

    def _kill_all(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.master.pid, signal.SIGKILL)
        self.master.wait()

    def wait_until_serving(self) -> None:
        def responds() -> bool:
            return requests.get(f"{self.node.registry}/v2/", timeout=2).ok

        wait_until("the mirror serves", responds, timeout_s=TIMEOUT_S)

    @property
    def log(self) -> str:
        return self.node.log.read_text()

    def events(self, text: str) -> list[str]:
        """Return the messages of the JSON lines that contain the text."""
        lines = [line for line in self.log.splitlines(keepends=True) if line.startswith("{") and line.endswith("\n")]
        return [json.loads(line)["event"] for line in lines if text in line]

    def signal_worker(self, number: int) -> int:
        """Send the signal, and return the worker's pid."""
        _master, worker = self.node.processes()
        os.kill(worker, number)
        return worker

    def plant(self, fault: Fault) -> int:
        return self.signal_worker(sick.signal_for(fault))

    def replace_worker(self) -> None:
        wait_until_dead(self.signal_worker(signal.SIGKILL))
        self.wait_until_serving()

    def doctor(self) -> "subprocess.CompletedProcess[str]":
        command = [sys.executable, "-m", "app", "doctor", "--api", self.node.metrics]
        return subprocess.run(command, capture_output=True, text=True, check=False)


def is_dead(pid: int) -> bool:
    """A master whose log is blocked may not collect its worker, so a zombie counts too."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def wait_until_dead(pid: int) -> None:
    wait_until("the worker has ended", lambda: is_dead(pid), timeout_s=TIMEOUT_S)


@pytest.fixture
def mirror(tmp_path: Path) -> Iterator[Mirror]:
    with ExitStack() as cleanup:
        yield Mirror(tmp_path, cleanup)


@pytest.mark.parametrize("fault", [sick.crash, sick.abort, sick.freeze_in_sleep, sick.freeze_with_gil])
def test_last_stack_names_the_place(mirror: Mirror, fault: Fault) -> None:
    """After a crash or the watchdog's kill, the log has faulthandler's stack, and a new worker serves."""
    mirror.start()

    wait_until_dead(mirror.plant(fault))

    mirror.wait_until_serving()
    assert f" in {fault.__name__}\n" in mirror.log


@pytest.mark.parametrize("fault", [sick.stall_in_sleep, sick.stall_in_loop])
def test_stall_is_logged_once(mirror: Mirror, fault: Fault) -> None:
    """A blocked hub gives one line with its stack, and the worker lives on."""
    mirror.start()

    worker = mirror.plant(fault)

    wait_until("the stall is logged", lambda: mirror.events(fault.__name__), timeout_s=TIMEOUT_S)
    mirror.wait_until_serving()
    assert len(mirror.events(fault.__name__)) == 1
    assert not is_dead(worker)


def test_stall_with_the_gil_blames_no_code(mirror: Mirror) -> None:
    """After a call has held the GIL, the line says that its stack may not show the cause."""
    mirror.start()

    mirror.plant(sick.stall_with_gil)

    (event,) = wait_until("the stall is logged", lambda: mirror.events("the event loop"), timeout_s=TIMEOUT_S)
    assert "may not show the cause" in event


def test_sigusr1_logs_all_stacks_but_no_value(mirror: Mirror) -> None:
    """SIGUSR1 to the master logs threads, and greenlets from before and after `gc.freeze`. Equal stacks are counted."""
    mirror.start()
    worker = mirror.plant(sick.spawn_greenlets)
    wait_until("the greenlets have started", lambda: "greenlets are waiting" in mirror.log, timeout_s=TIMEOUT_S)

    mirror.master.send_signal(signal.SIGUSR1)

    for place in ("gossip.loop", "_send_heartbeats", "_wait_for_stop_or_restart"):
        wait_until(f"a stack has {place}", partial(mirror.events, place), timeout_s=TIMEOUT_S)
    (waiting,) = mirror.events("wait_with_secret")
    assert f"({sick.WAITING_GREENLETS} times)" in waiting
    assert sick.SECRET not in mirror.log
    assert not is_dead(worker)


@pytest.mark.parametrize("fault", [sick.crash, sick.freeze_in_sleep, sick.freeze_with_gil, sick.freeze_in_loop])
def test_full_log_saves_no_worker(mirror: Mirror, fault: Fault) -> None:
    """A crashed or frozen worker ends although its stack can't be written."""
    mirror.start_with_full_log()

    wait_until_dead(mirror.plant(fault))


@pytest.mark.parametrize("number", [sick.signal_for(sick.stall_in_sleep), signal.SIGUSR1], ids=["stall", "SIGUSR1"])
def test_full_log_kills_no_worker(mirror: Mirror, number: int) -> None:
    """A worker whose stacks can't be written goes on serving."""
    mirror.start_with_full_log()

    worker = mirror.signal_worker(number)
    time.sleep(WATCHDOG_TIMEOUT_S + 3)  # the stall, and the time in which the watchdog would strike

    assert not is_dead(worker)
    mirror.wait_until_serving()


def test_third_loss_is_a_finding(mirror: Mirror) -> None:
    """The doctor reports three lost workers but not two, and the metrics show the new worker's start."""
    mirror.start()
    started_at = mirror.node.sample("process_start_time_seconds")
    mirror.replace_worker()
    mirror.replace_worker()
    assert "mirror-restarts" not in mirror.doctor().stdout

    mirror.replace_worker()

    doctor = mirror.doctor()
    assert "mirror-restarts" in doctor.stdout
    assert "SIGKILL" in doctor.stdout
    assert doctor.returncode == 1
    assert mirror.node.sample("process_start_time_seconds") > started_at > 0


def test_gunicorn_has_process_metrics_and_stacks(mirror: Mirror) -> None:
    """Under `gunicorn wsgi:app`, the metrics describe the worker, and a stall and a crash leave their stacks."""
    mirror.start_by_gunicorn()
    for name in ("start_time_seconds", "resident_memory_bytes", "cpu_seconds_total", "open_fds"):
        assert mirror.node.sample(f"process_{name}") > 0

    mirror.plant(sick.stall_in_sleep)
    wait_until("the stall is logged", lambda: mirror.events("stall_in_sleep"), timeout_s=TIMEOUT_S)
    wait_until_dead(mirror.plant(sick.crash))

    assert " in crash\n" in mirror.log
