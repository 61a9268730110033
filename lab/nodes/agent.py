"""A node's Serf agent for `--engine serf`, started as in docs/how-to/serf.md."""

import secrets
from pathlib import Path

from app.cli import cli
from lab.nodes.network import Namespace
from lab.nodes.process import Process

RPC_PORT = 7373


class Agent:
    """A Serf agent with a unique name."""

    def __init__(self, node: str, home: Path, namespace: Namespace, hosts: Path) -> None:
        self._namespace = namespace
        self._config = home / "agent.json"
        command = ["serf", "agent", f"-node={node}-{secrets.token_hex(3)}", f"-bind={namespace.address}:7946"]
        command += [f"-config-file={self._config}"]
        self.process = Process([*command, f"-rpc-addr=127.0.0.1:{RPC_PORT}"], namespace, hosts, home / "agent.log")

    def start(self, key_file: Path) -> None:
        """Start the agent with the gossip key of this key file. Does nothing if it runs."""
        cli.main(["agent-config", "--key-file", str(key_file), str(self._config)], standalone_mode=False)
        self.process.start()

    def is_listening(self) -> bool:
        """Return whether the agent's RPC port is open."""
        return self._namespace.is_listening(RPC_PORT, timeout_s=1)
