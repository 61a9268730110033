"""Runs the Go program of `lab/setup/memberlist`, a member that uses HashiCorp's memberlist, on a loopback address.

The program reads *commands* from its input, and prints *reports*. Each is one line of JSON, with bytes in base64.

    Commands   join       join the member at the address `to`
               broadcast  gossip the payload
               send       send the payload on a stream to the member with the name `to`
               meta       make the payload its own meta
               members    list the members
               leave      leave the cluster
    Reports    ready      the program listens
               done       a command has ended
               join, update, gone   about another member; the first two have its meta as payload
               message, state       a user message or a state has arrived, and is the payload
"""

import base64
import json
import subprocess
import tempfile
from pathlib import Path
from typing import IO, Any, Self

from gossip.wire.keyring import ClusterKey
from lab.loopback.engines import PORT
from lab.loopback.serf_agent import MemberlistLog
from lab.programs import program
from lab.waiting import strict_wait_until

#: Only ends a test that hangs.
_REPORT_TIMEOUT_S = 30.0


class MemberlistNode(MemberlistLog):
    """One process, which runs during a `with` block. The base class finds the complaints in its log."""

    def __init__(
        self,
        name: str,
        host: str,
        *,
        meta: bytes = b"",
        state: bytes = b"",
        key: ClusterKey | None = None,
        protocol: int = 2,
        serf_protocol: int = 5,
    ) -> None:
        """Prepare a node that is not started yet.

        `meta` is sent along with its name, and `state` to each member with which it exchanges its list of members.
        `protocol` is the version of memberlist's protocol that it speaks. It also announces `serf_protocol` as its
        version of Serf's, where 0 means none.

        Raises `RuntimeError` if the program has not been built.
        """
        self.name = name
        self.host = host
        self._command = [
            str(program("memberlist")),
            f"-name={name}",
            f"-bind={host}",
            f"-meta={_to_base64(meta)}",
            f"-state={_to_base64(state)}",
            f"-protocol={protocol}",
            f"-serf={serf_protocol}",
        ]
        if key:
            self._command.append(f"-key={key.text()}")
        self._folder = tempfile.TemporaryDirectory(prefix="memberlist-")
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._folder.cleanup()

    @property
    def address(self) -> tuple[str, int]:
        return self.host, PORT

    def start(self) -> None:
        """Start or restart the node, and wait until it is ready."""
        with self._path("reports").open("wb") as reports, self._path("log").open("ab") as log:
            self._process = subprocess.Popen(self._command, stdin=subprocess.PIPE, stdout=reports, stderr=log)
        self._wait_for_report("ready", earlier_count=0)

    def kill(self) -> None:
        """Kill the node without leaving. Idempotent."""
        if self._process is not None:
            self._process.kill()
            self._input.close()
            self._process.wait()
            self._process = None

    def send_command(self, command: str, *, to: str = "", payload: bytes = b"") -> dict[str, Any]:
        """Run a command and return its report, which has an `error` if it failed."""
        earlier_count = len(self.reports("done"))
        line = json.dumps({"do": command, "to": to, "payload": _to_base64(payload)})
        self._input.write(line.encode() + b"\n")
        self._input.flush()
        return self._wait_for_report("done", earlier_count)

    def join(self, host: str) -> bool:
        """Join the member at that address, and return whether this has succeeded."""
        reached_count = self.send_command("join", to=f"{host}:{PORT}")["count"]
        return bool(reached_count == 1)

    def members(self) -> set[str]:
        """Return the names of the members that this node sees as alive or suspect."""
        return set(self.send_command("members")["names"])

    def is_healthy(self) -> bool:
        """Return whether all recent probes succeeded."""
        health_score = self.send_command("members")["count"]
        return bool(health_score == 0)

    def reports(self, kind: str, *, about: str = "") -> list[dict[str, Any]]:
        """Return the reports of this kind since the latest start, optionally only those `about` one member."""
        lines = self._path("reports").read_text().splitlines(keepends=True)
        # The program may be in the middle of its last line.
        all_reports = [json.loads(line) for line in lines if line.endswith("\n")]
        reports = [report for report in all_reports if report["event"] == kind]
        if about:
            return [report for report in reports if report.get("node") == about]
        return reports

    def payloads(self, kind: str, *, about: str = "") -> list[bytes]:
        """Return the decoded payloads of these `reports`."""
        return [base64.b64decode(report.get("payload", "")) for report in self.reports(kind, about=about)]

    def log(self) -> str:
        return self._path("log").read_text()

    @property
    def _input(self) -> IO[bytes]:
        assert self._process is not None
        assert self._process.stdin is not None
        return self._process.stdin

    def _wait_for_report(self, kind: str, earlier_count: int) -> dict[str, Any]:
        """Return the next report of this kind. Fails with the log if the program ends."""
        new_reports = strict_wait_until(
            f"{self.name} reports {kind!r}",
            lambda: self.reports(kind)[earlier_count:],
            satisfies=lambda reports: reports or self._has_ended(),
            timeout_s=_REPORT_TIMEOUT_S,
        )
        assert not self._has_ended(), self.log()
        return new_reports[-1]

    def _has_ended(self) -> bool:
        return self._process is None or self._process.poll() is not None

    def _path(self, name: str) -> Path:
        return Path(self._folder.name) / name


def _to_base64(data: bytes) -> str:
    return base64.b64encode(data).decode()
