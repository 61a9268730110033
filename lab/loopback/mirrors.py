"""Runs real `rykte serve` processes on loopback addresses, for tests, the demonstration and the benchmarks.

Such a node needs no containerd, because it serves the images in a directory, an OCI *layout*. It has two processes:
gunicorn's *master*, and the *worker* that does the work. A node joins the cluster through a running one, its *seed*.
"""

import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

import requests

from app.access.access import bearer_header
from app.access.key_file import read_http_keys
from app.net.address import host_port

T = TypeVar("T")

_OWN_PYTHON = Path(sys.executable)
_DEFAULT_GOSSIP_PORT = 7946
_DEFAULT_REGISTRY_PORT = 7950
#: Nodes that share a host look for free ports this far apart, so that they don't choose the same ones.
_PORTS_PER_NODE = 10
_MAX_PORTS_TRIED = 200
_STOP_TIMEOUT_S = 15
_POLL_INTERVAL_S = 0.02


class NodeFailed(Exception):
    """A node has ended or did not become ready. The text contains the end of its log."""


@dataclass
class LoopbackNode:
    """One `rykte serve` process on an address of 127.0.0.0/8 or on ::1."""

    name: str
    host: str
    registry_port: int
    metrics_port: int
    gossip_port: int
    layout: Path
    log: Path
    #: Further options of the command. If they have `--store`, the node does not use `layout`.
    options: tuple[str, ...] = ()
    #: The key file of a node that needs credentials. None starts an open node.
    key_file: Path | None = None
    #: The interpreter of the mirror. Benchmarks take the image's, since speed and memory depend on it.
    python: Path = _OWN_PYTHON
    process: subprocess.Popen[bytes] | None = field(default=None, repr=False)

    @classmethod
    def make(cls, number: int, root: Path, host: str = "", *, python: Path = _OWN_PYTHON) -> LoopbackNode:
        """Create a node at `host` (default: 127.0.0.<number>) with its files below `root`.

        It uses the default ports, or the next free ones. If several nodes share a `host`, each number has ten ports of
        its own.
        """
        port_offset = _PORTS_PER_NODE * number if host else 0
        host = host or f"127.0.0.{number}"
        gossip_port = free_port(host, _DEFAULT_GOSSIP_PORT + port_offset)
        registry_port = free_port(host, max(gossip_port + 1, _DEFAULT_REGISTRY_PORT + port_offset))
        metrics_port = free_port(host, registry_port + 1)

        name = f"node-{number}"
        log = root / f"{number}.log"
        return cls(name, host, registry_port, metrics_port, gossip_port, layout=root / name, log=log, python=python)

    @property
    def registry(self) -> str:
        """The URL from which clients pull."""
        return f"http://{host_port(self.host, self.registry_port)}"

    @property
    def metrics(self) -> str:
        """The URL of the metrics, the health checks and the admin API."""
        return f"http://{host_port(self.host, self.metrics_port)}"

    @property
    def token(self) -> str:
        """The `Authorization` header that the node's containerd would send. Empty for an open node."""
        return "" if self.key_file is None else bearer_header(read_http_keys(self.key_file)[0])

    def command(self, seed: LoopbackNode | None) -> list[str]:
        """Return the command line. `seed` is the node to join, or None for a single node."""
        command = [str(self.python), "-m", "app", "serve", "--node-name", self.name, "--advertise-addr", self.host]
        command += ["--registry-addr", host_port(self.host, self.registry_port)]
        command += ["--metrics-addr", host_port(self.host, self.metrics_port)]
        command += ["--gossip-addr", host_port(self.host, self.gossip_port)]
        if "--store" not in self.options:
            command += ["--store", "layout", "--layout-path", str(self.layout)]
        command += ["--immutable-tags", "."]  # resolve all tags without their registries, which don't exist

        if self.key_file is None:
            command += ["--open"]
        else:
            command += ["--key-file", str(self.key_file)]

        if seed is None:
            command += ["--bootstrap", "none"]
        else:
            command += ["--bootstrap", "static", "--bootstrap-peers", host_port(seed.host, seed.gossip_port)]
        return [*command, *self.options]

    def start(self, seed: LoopbackNode | None = None) -> None:
        """Start the process, without waiting for it."""
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(self.command(seed), stdout=log, stderr=subprocess.STDOUT)

    def processes(self) -> tuple[int, int]:
        """Return the process ids of the node's master and worker."""
        assert self.process is not None
        master = self.process.pid
        worker = Path(f"/proc/{master}/task/{master}/children").read_text().split()[0]
        return master, int(worker)

    def is_ready(self) -> bool:
        """Return whether the node is ready. Raises `NodeFailed` if its process has ended."""
        if self.process is None or self.process.poll() is not None:
            raise NodeFailed(f"{self.name} has ended; the end of its log:\n{self.log.read_text()[-2000:]}")
        try:
            return requests.get(f"{self.metrics}/readyz", timeout=2).status_code == 200
        except requests.RequestException:
            return False

    def nodes_alive(self) -> set[str]:
        """Return the names of the members that this node sees alive, including itself."""
        response = requests.get(f"{self.metrics}/api/v1/members", timeout=10).json()
        return {member["node"] for member in response["members"] if member["state"] == "alive"}

    def knows_holders(self, name: str) -> bool:
        """Return whether this node's directory names a holder of the image."""
        response = requests.get(f"{self.metrics}/api/v1/explain", params={"image": name}, timeout=10)
        return response.status_code == 200 and bool(response.json()["holders"])

    def read_metric(self, metric: str) -> float:
        """Return the sum of the samples whose line starts with `metric` (a name, or a name and its first labels)."""
        lines = requests.get(f"{self.metrics}/metrics", timeout=10).text.splitlines()
        return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(metric))

    def kill(self) -> None:
        """Kill the master and the worker at once, so that the node can't tell its peers."""
        assert self.process is not None
        for pid in self.processes():
            with suppress(ProcessLookupError):  # the worker ends with its master
                os.kill(pid, signal.SIGKILL)
        self.process.wait()
        self.process = None

    def stop(self) -> None:
        """Stop the process and wait for it. Kill it if it does not end in time."""
        if self.process is None:
            return
        self.process.terminate()
        try:
            self.process.wait(timeout=_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()
        self.process = None


def free_port(host: str, wanted: int) -> int:
    """Return the first port from `wanted` on that is free for TCP and UDP on `host`."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    candidates = range(wanted, wanted + _MAX_PORTS_TRIED)
    for port in candidates:
        with socket.socket(family) as tcp, socket.socket(family, socket.SOCK_DGRAM) as udp:
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                tcp.bind((host, port))
                udp.bind((host, port))
            except OSError:
                continue
            return port
    raise NodeFailed(f"no free port from {wanted} to {candidates[-1]} on {host}: end what listens there")


def wait_for[T](
    what: str, observe: Callable[[], T], timeout_s: float = 60.0, *, satisfies: Callable[[T], object] = bool
) -> float:
    """Call `observe` until its result `satisfies` the condition, or by default is true. Return the seconds this took.

    This wait is for measurements: unlike those of `lab.waiting`, it polls at a steady rate, and any exception of
    `observe` ends it. Raises `NodeFailed` after `timeout_s`.
    """
    started_at = time.monotonic()
    while True:
        last_seen = observe()
        waited_s = time.monotonic() - started_at
        if satisfies(last_seen):
            return waited_s
        if waited_s > timeout_s:
            raise NodeFailed(f"not within {timeout_s:.0f} s: {what}\nlast seen: {last_seen!r}")
        time.sleep(_POLL_INTERVAL_S)
