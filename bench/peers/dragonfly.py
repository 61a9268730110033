"""Dragonfly as a candidate, with the settings and the replicas of its chart, but without a manager.

Dragonfly has three roles. A *client* on each node is containerd's mirror. The *seeds* are clients on hosts of their own
that download from the registry. The *schedulers* tell each client where to get the pieces of a blob.
"""

import json
import re
import time
from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

import yaml

from bench.peers.candidates import Candidate
from lab.nodes.command import run
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.process import Process
from lab.nodes.upstream import REGISTRY

#: What the user's directory must have: two programs, and the values of the chart.
FILES = ("scheduler", "dfdaemon", "values.yaml")
_SCHEDULER_PORT = 8002
_PROXY_PORT = 4001
#: A scheduler looks for seeds at this interval. Before that, the clients would go to the registry themselves.
_SEED_INTERVAL_S = 30.0


class Dragonfly(Candidate):
    """A client on each node, and a host for each scheduler and each seed."""

    name = "Dragonfly"
    shares_lab_between_cases = True
    supports_tls_and_login = False

    def __init__(self, directory: Path) -> None:
        self._directory = directory.resolve()
        self._chart_values = yaml.safe_load((directory / "values.yaml").read_text())

    def version(self) -> str:
        found = re.search(r"[0-9]+\.[0-9.]+", run(str(self._directory / "dfdaemon"), "--version"))
        return f"Dragonfly's client {found[0] if found else 'of an unknown version'}"

    def install(self, lab: Lab) -> None:
        super().install(lab)
        scheduler_count = self._chart_values["scheduler"]["replicas"]
        seed_count = self._chart_values["seedClient"]["replicas"]
        self._schedulers = [lab.add_node(f"sched{number}") for number in range(scheduler_count)]
        seeds = [lab.add_node(f"seed{number}") for number in range(seed_count)]

        self.processes |= {node: self._make_scheduler(node) for node in self._schedulers}
        self.processes |= {node: self._make_client(node, "seedClient") for node in seeds}
        self.processes |= {node: self._make_client(node, "client") for node in self.nodes}
        self._write_hosts_toml(f"127.0.0.1:{_PROXY_PORT}", f'header.X-Dragonfly-Registry = "http://{REGISTRY}"')

    def start(self) -> None:
        self._start_and_wait_until_ready(self._schedulers)
        schedulers_ready_at = time.monotonic()
        super().start()

        # Wait until a second after the schedulers have next looked for seeds.
        since_last_search_s = (time.monotonic() - schedulers_ready_at) % _SEED_INTERVAL_S
        time.sleep(_SEED_INTERVAL_S - since_last_search_s + 1)

    def _is_ready(self, node: Node) -> bool:
        try:
            node.namespace.connect(_SCHEDULER_PORT if node in self._schedulers else _PROXY_PORT).close()
        except OSError:
            return False
        return True

    def _make_scheduler(self, node: Node) -> Process:
        config = deepcopy(self._chart_values["scheduler"]["config"])
        config.pop("seedPeer", None)
        config["server"] |= {"advertiseIP": node.namespace.address, "host": node.name}
        for name in "workHome", "logDir", "cacheDir", "pluginDir", "dataDir":
            config["server"][name] = str(self.storage(node))
        return self._write_config_and_make_process(node, "scheduler", config)

    def _make_client(self, node: Node, role: str) -> Process:
        """`role` is a section of the chart's values: `client` or `seedClient`."""
        home = self.lab.directory / node.name
        config = deepcopy(self._chart_values[role]["config"])
        config.pop("manager", None)
        config["host"] |= {"ip": node.namespace.address, "hostname": node.name}
        config["server"] |= {"pluginDir": str(home / "plugins"), "cacheDir": str(home / "cache")}
        config["storage"]["dir"] = str(self.storage(node))
        config["download"]["server"]["socketPath"] = str(home / "dfdaemon.sock")
        config["backend"]["enableHickoryDNS"] = False  # the lab has no name server

        # Without a manager, a client reads the addresses of the schedulers from this file.
        addresses = [f"{each.namespace.address}:{_SCHEDULER_PORT}" for each in self._schedulers]
        (home / "dynconfig.yaml").write_text(json.dumps({"scheduler": {"addrs": addresses}}))
        return self._write_config_and_make_process(
            node, "dfdaemon", config, "--console", "--log-level=info", f"--log-dir={home}/logs"
        )

    def _write_config_and_make_process(
        self, node: Node, name: str, config: Mapping[str, Any], *options: str
    ) -> Process:
        home = self.lab.directory / node.name
        (home / "dragonfly.yaml").write_text(json.dumps(config))
        files = f"--config={home}/dragonfly.yaml", f"--dynconfig={home}/dynconfig.yaml"
        return self._make_process(node, self._directory / name, *files, *options)
