"""Runs HashiCorp's `serf agent` on a loopback address, to test that our nodes work together with it.

A test controls the agent with `serf` commands, which reach it through its RPC port. The program is from Debian's
package `serf`, or the binary that `RYKTE_TEST_SERF` names.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Self

import gevent

_RPC_PORT = 7373
_START_TIMEOUT_S = 60.0
_COMMAND_TIMEOUT_S = 60.0
#: What memberlist and Serf log if a node had no CPU time for a moment: late responses, suspicions and refutations.
_AFTER_A_PAUSE = re.compile(r"Suspect|Refuting a (suspect|dead) |probes failed|i/o timeout|reply for non-running query")


class AgentFailed(AssertionError):
    """The agent has ended or does not respond. The text has its log."""


class MemberlistLog:
    """Finds complaints in the log of a program that uses memberlist, such as a Serf agent."""

    def log(self) -> str:
        """Return the log."""
        raise NotImplementedError

    def complaints(self) -> list[str]:
        """Return the warnings, errors and suspicions.

        Ignores those of `agent.ipc`: they are about `serf` commands that ended before the agent had sent its last line.
        """
        serious = [line for line in self.log().splitlines() if re.search(r"\[WARN\]|\[ERR|Suspect", line)]
        return [line for line in serious if "agent.ipc: " not in line]

    def serious_complaints(self) -> list[str]:
        """Return the complaints that a busy machine does not cause, such as a message that can't be decoded."""
        return [line for line in self.complaints() if not _AFTER_A_PAUSE.search(line)]


class SerfAgent(MemberlistLog):
    """One agent process, which runs during a `with` block. Its log is kept for failed tests."""

    def __init__(
        self,
        name: str,
        host: str,
        port: int,
        tags: Mapping[str, str] | None = None,
        *,
        rpc_port: int = _RPC_PORT,
        token: str = "",
        key: str = "",
        program: str = "",
        watched: bool = True,
    ) -> None:
        """`token` is the agent's RPC token, and `key` its encryption key in base64.

        `program` is the path of another agent binary. Raises `AssertionError` if the binary is missing. An agent that
        is not `watched` logs little and records no payloads, because the records would take more CPU time than the
        agent itself.
        """
        program = program or os.environ.get("RYKTE_TEST_SERF") or "serf"
        binary = shutil.which(program)
        assert binary is not None, f"no {program}: run `make setup`, or `lab/setup/programs.sh serf`"
        self._binary = binary
        self.name = name
        self.host = host
        self.port = port
        self.rpc_port = rpc_port
        self._tags = dict(tags or {})
        self._encryption_options = [f"-encrypt={key}"] if key else []
        self._folder = tempfile.TemporaryDirectory(prefix="serf-agent-")
        self._process: subprocess.Popen[bytes] | None = None

        # The agent reads its token from a file, and the commands get it as an option.
        self._path("agent.json").write_text(json.dumps({"rpc_auth": token} if token else {}))
        self._rpc_options = [f"-rpc-addr={host}:{rpc_port}"]
        if token:
            self._rpc_options.append(f"-rpc-auth={token}")

        # For each user event, the agent runs a shell command that appends the payload to the file `event-NAME`.
        record_payloads = f"-event-handler=user=cat >> {self._path('event-')}$SERF_USER_EVENT"
        self._watch_options = ["-log-level=debug", record_payloads] if watched else []

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill the agent and delete its files. Idempotent."""
        self.kill()
        self._folder.cleanup()

    @property
    def pid(self) -> int:
        """The process id of the running agent."""
        assert self._process is not None
        return self._process.pid

    @property
    def address(self) -> tuple[str, int]:
        return self.host, self.port

    def start(self) -> None:
        """Start the agent and wait until it responds."""
        tags = [f"-tag={key}={value}" for key, value in self._tags.items()]
        command = [
            self._binary,
            "agent",
            f"-node={self.name}",
            f"-bind={self.host}:{self.port}",
            f"-rpc-addr={self.host}:{self.rpc_port}",
            f"-config-file={self._path('agent.json')}",
            *self._watch_options,
            *tags,
            *self._encryption_options,
        ]
        with self._path("log").open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT)

        give_up_at = time.monotonic() + _START_TIMEOUT_S
        while self._run_command("members").returncode != 0:
            if self._process.poll() is not None:
                raise AgentFailed(f"the agent has ended:\n{self.log()}")
            if time.monotonic() > give_up_at:
                raise AgentFailed(f"the agent does not respond:\n{self.log()}")
            gevent.sleep(0.05)

    def kill(self) -> None:
        """Kill the agent without leaving. Idempotent."""
        if self._process is not None:
            self._process.send_signal(signal.SIGKILL)
            self._process.wait()
            self._process = None

    def refuses(self, command: str, *arguments: str) -> bool:
        """Return whether a `serf` command fails."""
        return self._run_command(command, *arguments).returncode != 0

    def ask(self, command: str, *arguments: str) -> str:
        """Run a `serf` command and return its output. Fails the test if the command fails."""
        result = self._run_command(command, *arguments)
        assert result.returncode == 0, f"serf {command}: {result.stdout}{result.stderr}\n{self.log()}"
        return result.stdout

    def members(self) -> dict[str, tuple[str, dict[str, str]]]:
        """Return the status and tags of each member by name, as the agent sees them."""
        listing = json.loads(self.ask("members", "-format=json"))
        return {member["name"]: (member["status"], member["tags"] or {}) for member in listing["members"]}

    def statuses(self) -> dict[str, str]:
        """Return the status of each member by name, as the agent sees it."""
        return {name: status for name, (status, _) in self.members().items()}

    def keys(self, argument: str) -> str:
        """Return the output of `serf keys`. The command fails if a member does not respond."""
        result = self._run_command("keys", argument)
        return result.stdout + result.stderr

    def payloads(self, event: str) -> str:
        """Return the payloads of all user events with this name. The agent adds a newline to each."""
        path = self._path(f"event-{event}")
        return path.read_text() if path.exists() else ""

    def log(self) -> str:
        return self._path("log").read_text()

    def _path(self, name: str) -> Path:
        return Path(self._folder.name) / name

    def _run_command(self, command: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self._binary, command, *self._rpc_options, *arguments],
            capture_output=True,
            text=True,
            timeout=_COMMAND_TIMEOUT_S,
            check=False,
        )
