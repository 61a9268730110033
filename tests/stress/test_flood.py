"""A node that gets a flood of invalid gossip keeps its members and serves requests."""

import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossip.wire.keyring import ClusterKey
from lab.images import build_image, write_layout
from lab.loopback.mirrors import LoopbackNode
from lab.nodes import leftovers
from lab.nodes.http import ask
from lab.nodes.network import Namespace, Switch
from lab.nodes.process import Process
from lab.nodes.runname import RunName
from lab.waiting import wait_until
from tests.gossip.wire.encryption import SECRETS

IMAGE = build_image([b"one", b"two"])
PACKETS_PER_S = 10_000
FLOOD_S = 10
NAMES = {"node-1", "node-2", "node-3"}


@pytest.fixture
def namespace() -> Iterator[Namespace]:
    """An isolated machine. The flood announces members at random addresses, and the nodes must not reach these."""
    name = RunName.own()
    leftovers.remove(name)
    try:
        yield Switch.create(name).plug_in("flood", "10.77.0.1")
    finally:
        leftovers.remove(name)


class Node:
    """One `rykte serve` in the namespace, with its own gossip address and its own HTTP ports on 127.0.0.1."""

    def __init__(self, number: int, root: Path, namespace: Namespace, options: tuple[str, ...]) -> None:
        self._namespace = namespace
        self.registry_port, self.metrics_port = 5000 + number, 9090 + number
        self.gossip_host = f"127.0.0.{number}"
        layout = root / f"node-{number}"
        write_layout(layout, {"registry.example/app:1": IMAGE})
        command = LoopbackNode(f"node-{number}", "127.0.0.1", self.registry_port, self.metrics_port, 7946, layout, root)
        words = [*command.command(None), "--gossip-addr", f"{self.gossip_host}:7946"]
        words += ["--advertise-addr", self.gossip_host, *options]
        words += ["--bootstrap", "static", "--bootstrap-peers", "127.0.0.1,127.0.0.2,127.0.0.3"]
        hosts = root / "hosts"
        hosts.write_text("127.0.0.1 localhost\n")
        self.process = Process(words, namespace, hosts, root / f"{number}.log")

    def states(self) -> dict[str, str]:
        """Return the state of the three nodes by name, as this node sees them. Empty if it does not respond."""
        try:
            answer = ask(self._namespace, self.metrics_port, "GET", "/api/v1/members")
        except OSError:
            return {}
        return {row["node"]: row["state"] for row in json.loads(answer.body)["members"] if row["node"] in NAMES}

    def sees_all(self) -> bool:
        return self.states() == dict.fromkeys(NAMES, "alive")

    def is_ready(self) -> bool:
        """Return whether `/readyz` reports that the node is ready."""
        try:
            return ask(self._namespace, self.metrics_port, "GET", "/readyz").status == 200
        except OSError:
            return False

    def manifest(self) -> bytes:
        return ask(self._namespace, self.registry_port, "GET", "/v2/app/manifests/1?ns=registry.example").body

    def refused(self) -> float:
        text = ask(self._namespace, self.metrics_port, "GET", "/metrics").body.decode()
        lines = [line for line in text.splitlines() if line.startswith("rykte_gossip_refused_total")]
        return sum(float(line.rpartition(" ")[2]) for line in lines)


@pytest.mark.parametrize("sealed", [False, True], ids=["plain", "sealed"])
def test_flood(tmp_path: Path, namespace: Namespace, sealed: bool) -> None:
    """During the flood, each of three nodes keeps the others as members. Suspicions are allowed, failures are not."""
    keys = tmp_path / "keys"
    keys.write_text(ClusterKey(SECRETS[0]).text())
    options = ("--key-file", str(keys)) if sealed else ()
    nodes = [Node(number, tmp_path, namespace, options) for number in (1, 2, 3)]
    victim = nodes[0]
    words = [sys.executable, "-m", "tests.stress.flood", victim.gossip_host, "7946", str(PACKETS_PER_S), str(FLOOD_S)]
    flood = Process(words, namespace, tmp_path / "hosts", tmp_path / "flood.log")
    try:
        for node in nodes:
            node.process.start()
        for node in nodes:
            wait_until(f"{node.gossip_host} is ready", node.is_ready, timeout_s=30)
            wait_until(f"{node.gossip_host} sees all three", node.sees_all, timeout_s=30)
        flood.start()
        while flood.is_running():
            assert victim.manifest() == IMAGE.manifest.content
            for node in nodes:
                states = node.states()
                assert states.keys() == NAMES
                assert set(states.values()) <= {"alive", "suspect"}
            time.sleep(0.1)
        assert "packets in" in flood.tail()
        for node in nodes:
            wait_until(f"{node.gossip_host} sees all three again", node.sees_all, timeout_s=30)
        # on a busy machine the kernel drops most packets
        wait_until("the refused packets are counted", lambda: victim.refused() > PACKETS_PER_S / 10)
        assert not any("gossip engine failed" in node.process.tail(10_000) for node in nodes)
    finally:
        for process in (flood, *(node.process for node in nodes)):
            process.stop()
