"""A node with HashiCorp's memberlist on a loopback address, controlled by tests. See `lab/setup/memberlist`."""

import base64
import json
import subprocess
import tempfile
from pathlib import Path
from typing import IO, Any, Self

from gossip.wire.keyring import ClusterKey
from lab.loopback.engines import PORT, wait
from lab.loopback.serf_agent import MemberlistLog
from lab.programs import program


class MemberlistNode(MemberlistLog):
    """One process, which runs during a `with` block. Each report that it prints becomes a dictionary."""

    def __init__(
        self,
        name: str,
        host: str,
        *,
        meta: bytes = b"",
        state: bytes = b"",
        key: ClusterKey | None = None,
        protocol: int = 2,
        serf: int = 5,
    ) -> None:
        """`meta` and `state` are the node's meta and user state. `serf` is the protocol version of Serf that it
        announces (0: none).

        Raises `RuntimeError` if the program has not been built.
        """
        self.name = name
        self.host = host
        self._command = [
            str(program("memberlist")),
            f"-name={name}",
            f"-bind={host}",
            f"-meta={_text(meta)}",
            f"-state={_text(state)}",
        ]
        self._command += [f"-protocol={protocol}", f"-serf={serf}"]
        self._command += [f"-key={key.text()}"] if key else []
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
        wait(lambda: bool(self.reports("ready")) or self._has_ended())
        assert not self._has_ended(), self.log()

    def kill(self) -> None:
        """Kill the node without leaving. Idempotent."""
        if self._process is not None:
            self._process.kill()
            self._input.close()
            self._process.wait()
            self._process = None

    def do(self, what: str, to: str = "", payload: bytes = b"") -> dict[str, Any]:
        """Send a command and return its report, which has an `error` if it failed."""
        before = len(self.reports("done"))
        line = json.dumps({"do": what, "to": to, "payload": _text(payload)})
        self._input.write(line.encode() + b"\n")
        self._input.flush()
        wait(lambda: len(self.reports("done")) > before or self._has_ended())
        assert not self._has_ended(), self.log()
        return self.reports("done")[-1]

    def join(self, host: str) -> bool:
        """Return whether joining the node at that address succeeded."""
        return bool(self.do("join", f"{host}:{PORT}")["count"] == 1)

    def members(self) -> set[str]:
        """Return the names of the members that this node sees as alive or suspect."""
        return set(self.do("members")["names"])

    def health(self) -> int:
        """Return the node's health score (`count` in its response to `members`), which is 0 if all probes succeeded."""
        return int(self.do("members")["count"])

    def reports(self, event: str, node: str = "") -> list[dict[str, Any]]:
        """Return all reports of this kind since the start, or those about one `node`. Payloads are decoded."""
        lines = self._path("reports").read_text().splitlines(keepends=True)
        found = [json.loads(line) for line in lines if line.endswith("\n")]
        return [
            {**report, "payload": base64.b64decode(report.get("payload", ""))}
            for report in found
            if report["event"] == event and node in ("", report.get("node"))
        ]

    def payloads(self, event: str) -> list[bytes]:
        """Return the payloads of all reports of this kind."""
        return [report["payload"] for report in self.reports(event)]

    def log(self) -> str:
        return self._path("log").read_text()

    @property
    def _input(self) -> IO[bytes]:
        assert self._process is not None
        assert self._process.stdin is not None
        return self._process.stdin

    def _has_ended(self) -> bool:
        return self._process is None or self._process.poll() is not None

    def _path(self, name: str) -> Path:
        return Path(self._folder.name) / name


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()
