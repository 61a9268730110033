"""Runs a program on one of the lab's hosts, with its output in a file. Stops it together with all that it started.

A *host* is a network namespace. The lab has no DNS server, so each program sees the file `etc_hosts` as /etc/hosts.
"""

import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from lab.nodes.network import Namespace

# A shell script whose arguments are the file for /etc/hosts, and then the command to run.
_MOUNT_HOSTS_AND_RUN = 'mount --bind "$1" /etc/hosts && shift && exec "$@"'


def namespace_prefix(namespace: Namespace, etc_hosts: Path) -> list[str]:
    """Return a command prefix that runs a program in this namespace, without an additional process."""
    enter_network = ["nsenter", f"--net={namespace.path}"]
    hide_mounts_from_machine = ["unshare", "--mount", "--propagation", "private"]
    replace_etc_hosts = ["sh", "-c", _MOUNT_HOSTS_AND_RUN, "sh", str(etc_hosts)]  # the second "sh" is the script's $0
    return [*enter_network, *hide_mounts_from_machine, *replace_etc_hosts]


class Process:
    """One program, which can be stopped and started again. Each start appends to the same log."""

    def __init__(self, command: Sequence[str | Path], namespace: Namespace, etc_hosts: Path, log: Path) -> None:
        #: A test can change this between two starts.
        self.command = [str(word) for word in command]
        self._namespace = namespace
        self._etc_hosts = etc_hosts
        self.log = log
        self._popen: subprocess.Popen[bytes] | None = None

    @property
    def popen(self) -> subprocess.Popen[bytes]:
        """The latest start. Raises `RuntimeError` before `start`, and after `stop` or `kill`."""
        if self._popen is None:
            raise RuntimeError(f"{self.command[0]} is not started")
        return self._popen

    @property
    def pid(self) -> int:
        return self.popen.pid

    def is_running(self) -> bool:
        return self._popen is not None and self._popen.poll() is None

    def pids(self) -> set[int]:
        """Return the ids of the program and of all that it has started, or none if it does not run."""
        if not self.is_running():
            return set()

        session_pids = set()
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(ProcessLookupError):
                if os.getsid(int(entry.name)) == self.pid:
                    session_pids.add(int(entry.name))
        return session_pids

    def start(self, *launcher: str) -> None:
        """Start the program. Does nothing if it runs. It is killed when the process that started it ends.

        `launcher` is a command that gets the program as its arguments, such as `nice`.
        """
        if self.is_running():
            return
        die_with_parent = ["setpriv", "--pdeathsig", "KILL"]
        self._append_to_log(f"start: {' '.join(self.command)}")
        with self.log.open("ab") as log_file:
            self._popen = subprocess.Popen(
                [*die_with_parent, *namespace_prefix(self._namespace, self._etc_hosts), *launcher, *self.command],
                stdin=subprocess.DEVNULL,
                stdout=log_file,
                stderr=log_file,
                start_new_session=True,  # so that one signal reaches it and its children
            )

    def terminate(self) -> None:
        """Send SIGTERM without waiting."""
        if self._popen is not None:
            self._popen.terminate()

    def stop(self, timeout_s: float = 10.0) -> None:
        """Send SIGTERM, wait for up to `timeout_s`, and kill what is left, children included. Safe to call twice."""
        if self._popen is None:
            return
        if self._popen.poll() is None:
            self._popen.terminate()
        try:
            self._popen.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self._append_to_log(f"still there {timeout_s:g} s after SIGTERM")
        self.kill()

    def kill(self) -> None:
        """Kill the program and its children at once."""
        if self._popen is None:
            return
        try:
            os.killpg(self._popen.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass  # all of them have ended
        self._popen.wait()
        self._popen = None

    def tail(self, lines: int = 60) -> str:
        """Return the end of its log."""
        if not self.log.exists():
            return "(never started)"
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-lines:])

    def _append_to_log(self, text: str) -> None:
        with self.log.open("a") as log:
            log.write(f"--- {time.strftime('%H:%M:%S')} {text}\n")
