"""The address of a machine changes while its node runs, for example with a new DHCP lease."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab.images import write_layout
from lab.nodes import leftovers
from lab.nodes.command import run
from lab.nodes.http import ask
from lab.nodes.network import Switch
from lab.nodes.process import Process
from lab.nodes.runname import RunName
from lab.nodes.rykte import COMMAND, METRICS_PORT
from lab.waiting import wait_until

STAYS, OLD, NEW = "10.77.0.1", "10.77.0.2", "10.77.0.3"


class Machine:
    """A host with a node that has no image."""

    def __init__(self, switch: Switch, name: str, address: str, directory: Path, *options: str) -> None:
        self._namespace = switch.plug_in(name, address)
        layout, hosts = directory / name, directory / "hosts"
        write_layout(layout, {})
        hosts.write_text("127.0.0.1 localhost\n")
        words = ["--node-name", name, "--store", "layout", "--layout-path", layout]
        seeds = ["--bootstrap", "static", "--bootstrap-peers", f"{STAYS},{OLD}"]
        command = [COMMAND, "serve", "--open", *words, *seeds, *options]
        self.process = Process(command, self._namespace, hosts, directory / f"{name}.log")
        self.process.start()

    def loses(self, address: str) -> None:
        """Remove this address and all routes."""
        run("ip", "-n", self._namespace.name, "address", "delete", f"{address}/24", "dev", "eth0")
        run("ip", "-n", self._namespace.name, "route", "flush", "dev", "eth0")

    def gets(self, address: str) -> None:
        run("ip", "-n", self._namespace.name, "address", "add", f"{address}/24", "dev", "eth0")
        run("ip", "-n", self._namespace.name, "route", "add", "default", "dev", "eth0")

    def alive(self) -> dict[str, str]:
        """Return the addresses of the living nodes by name. Empty if the node does not respond."""
        try:
            answer = ask(self._namespace, METRICS_PORT, "GET", "/api/v1/members", timeout_s=5)
        except OSError:
            return {}
        return {row["node"]: row["host"] for row in json.loads(answer.body)["members"] if row["state"] == "alive"}


@pytest.fixture
def switch() -> Iterator[Switch]:
    name = RunName.own()
    leftovers.remove(name)
    yield Switch.create(name)
    leftovers.remove(name)


def test_a_new_address_is_announced(switch: Switch, tmp_path: Path) -> None:
    """If a machine gets a new address, the master starts a new worker, and the other node sees only the new address."""
    stays, moves = Machine(switch, "stays", STAYS, tmp_path), Machine(switch, "moves", OLD, tmp_path)
    wait_until("they know each other", lambda: stays.alive() == {"stays": STAYS, "moves": OLD}, timeout_s=30)
    moves.loses(OLD)
    moves.gets(NEW)
    wait_until("the new address is known", lambda: stays.alive() == {"stays": STAYS, "moves": NEW}, timeout_s=60)
    assert moves.process.is_running()
    assert f"has lost the address {OLD}" in moves.process.tail()


def test_address_is_lost_and_comes_back(switch: Switch, tmp_path: Path) -> None:
    """If a node loses its address and gets it back, it stays the same member and does not restart."""
    stays, moves = Machine(switch, "stays", STAYS, tmp_path), Machine(switch, "moves", OLD, tmp_path)
    wait_until(
        "they know each other", lambda: moves.alive() == stays.alive() == {"stays": STAYS, "moves": OLD}, timeout_s=30
    )
    moves.loses(OLD)
    wait_until("the node is found dead", lambda: stays.alive() == {"stays": STAYS}, timeout_s=60)
    moves.gets(OLD)
    wait_until("the node is back", lambda: stays.alive() == {"stays": STAYS, "moves": OLD}, timeout_s=90)
    assert moves.process.tail(10_000).count("serving on") == 1


def test_advertise_addr_is_outdated(switch: Switch, tmp_path: Path) -> None:
    """If the old address was set by `--advertise-addr`, the process ends, and its last log line names the option."""
    moves = Machine(switch, "moves", OLD, tmp_path, "--advertise-addr", OLD)
    wait_until("the node has started", lambda: moves.alive() == {"moves": OLD}, timeout_s=30)
    moves.loses(OLD)
    moves.gets(NEW)
    wait_until("the process has ended", lambda: not moves.process.is_running(), timeout_s=60)
    assert f"--advertise-addr {OLD} is not an address of this machine now" in moves.process.tail()
