"""Real mirrors in network namespaces, without containerd: each serves an OCI layout from a directory.

Tests of access control need hosts with addresses of their own, but no pulls by containerd. A `Network` is such a set of
hosts, and starts much faster than a `Lab`. A `Machine` is a host with a mirror. The fixture `net` creates a network.
"""

import json
from collections.abc import Sequence
from pathlib import Path

from app.commands.keygen import new_key
from lab.images import TestImage, write_layout
from lab.loopback.mirrors import LoopbackNode
from lab.nodes.http import Answer, ask
from lab.nodes.network import Namespace, Switch
from lab.nodes.process import Process
from lab.nodes.rykte import GOSSIP_PORT, METRICS_PORT, REGISTRY_PORT
from lab.waiting import wait_until


class Machine:
    """A host with a layout store, and a mirror that is not started yet."""

    def __init__(
        self,
        net: Network,
        name: str,
        images: dict[str, TestImage],
        *options: str,
        keys: Path | None,
        program: Sequence[str] = (),
    ) -> None:
        """`options` are added to `rykte serve`, `keys` is its key file, and `program` replaces `python -m app`."""
        self.name = name
        self.namespace: Namespace = net.plug_in(name)
        self.layout = net.directory / name
        write_layout(self.layout, images)

        listen_host = self.namespace.address if net.in_host_network else ""
        node = LoopbackNode(
            name, listen_host, REGISTRY_PORT, METRICS_PORT, GOSSIP_PORT, self.layout, self.layout, key_file=keys
        )
        usual_command = node.command(None)
        usual_program, arguments = usual_command[:3], usual_command[3:]
        command = [*(program or usual_program), *arguments, "--advertise-addr", self.namespace.address]
        # The first two hosts of the network are the seeds.
        command += ["--bootstrap", "static", "--bootstrap-peers", "10.77.0.1,10.77.0.2"]
        command += ["--log-level", "debug", *options]
        self.process = Process(command, self.namespace, net.hosts, net.directory / f"{name}.log")

    def get(self, path: str, authorization: str = "", method: str = "GET") -> Answer:
        """Send a request from this host to its mirror."""
        headers = {"Authorization": authorization} if authorization else {}
        return ask(self.namespace, REGISTRY_PORT, method, path, headers=headers)

    def admin(self, path: str) -> Answer:
        """Send a GET from this host to its mirror's metrics port."""
        return ask(self.namespace, METRICS_PORT, "GET", path)

    def is_ready(self) -> bool:
        try:
            return self.admin("/readyz").status == 200
        except OSError:
            return False

    def members(self) -> set[str]:
        """Return the nodes that the mirror sees alive."""
        rows = json.loads(self.admin("/api/v1/members").body)["members"]
        return {row["node"] for row in rows if row["state"] == "alive"}

    def holders(self, name: str) -> set[str]:
        """Return the nodes that have this image according to the mirror."""
        return {row["node"] for row in json.loads(self.admin(f"/api/v1/explain?image={name}").body)["holders"]}

    def log(self) -> str:
        return self.process.log.read_text()


class Network:
    """A network switch with its hosts. `in_host_network`: the mirrors listen as with the chart's `hostNetwork`."""

    def __init__(self, directory: Path, switch: Switch, *, in_host_network: bool = False) -> None:
        self.in_host_network = in_host_network
        self.directory = directory
        self.hosts = directory / "hosts"
        self.hosts.write_text("127.0.0.1 localhost\n")
        self.machines: list[Machine] = []
        self._switch = switch
        self._host_count = 0

    def plug_in(self, name: str) -> Namespace:
        """Add a host with the next free address."""
        self._host_count += 1
        return self._switch.plug_in(name, f"10.77.0.{self._host_count}")

    def start(self, *machines: Machine) -> None:
        """Start these machines and wait until they are ready."""
        for machine in machines:
            self.machines.append(machine)
            machine.process.start()
        for machine in machines:
            wait_until(f"{machine.name} is ready", machine.is_ready, timeout_s=60)

    def keys(self, name: str, *lines: str) -> Path:
        """Write a key file with these keys, or with a new one."""
        path = self.directory / name
        path.touch(mode=0o600)
        path.write_text("".join(f"{line}\n" for line in lines or (new_key(),)))
        return path

    def stop(self) -> None:
        for machine in reversed(self.machines):
            machine.process.stop()
