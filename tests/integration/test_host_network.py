"""A mirror in the host's network: where it listens, taken ports, and how it joins before the network works."""

import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Thread

import pytest

from lab.images import write_layout
from lab.loopback.mirrors import LoopbackNode
from lab.nodes import leftovers
from lab.nodes.command import run
from lab.nodes.http import ask
from lab.nodes.network import Namespace, Switch
from lab.nodes.process import Process, inside
from lab.nodes.runname import RunName
from lab.nodes.rykte import METRICS_PORT, REGISTRY_PORT
from lab.waiting import wait_until, wait_until_equal

OLD, NEW, PUBLIC = "10.77.0.1", "10.77.0.2", "10.77.0.102"
GOSSIP_PORT = 7946


class Host:
    """A node whose mirror has the addresses and the resolver that the chart sets. It is not started yet."""

    def __init__(self, switch: Switch, folder: Path, name: str, address: str) -> None:
        self.namespace = switch.plug_in(name, address)
        self.hosts, self._resolver = folder / "hosts", folder / "resolv.conf"
        self.hosts.write_text("127.0.0.1 localhost\n")
        self._resolver.write_text(f"nameserver {OLD}\nsearch cluster.test\noptions ndots:5 timeout:1 attempts:1\n")
        write_layout(folder / name, {})
        node = LoopbackNode(name, address, REGISTRY_PORT, METRICS_PORT, GOSSIP_PORT, folder / name, folder / "log")
        words = [*node.command(None), "--bootstrap", "dns", "--bootstrap-dns-name", "peers"]
        self.mirror = Process(words, self.namespace, self.hosts, folder / f"{name}.log")

    def start(self) -> None:
        mount = f'mount --bind {self._resolver} /etc/resolv.conf && exec "$@"'
        self.mirror.start("unshare", "--mount", "sh", "-c", mount, "sh")

    def readiness(self) -> str:
        """Return the response to the kubelet's probe."""
        try:
            return ask(self.namespace, METRICS_PORT, "GET", "/readyz", host=self.namespace.address).body.decode()
        except OSError:
            return ""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[tuple[Host, Host]]:
    name = RunName.own()
    leftovers.remove(name)
    switch = Switch.create(name)
    hosts = Host(switch, tmp_path, "old", OLD), Host(switch, tmp_path, "new", NEW)
    yield hosts
    for each in hosts:
        each.mirror.stop()
    leftovers.remove(name)


@contextmanager
def _name_server(namespace: Namespace) -> Iterator[None]:
    """Respond to each query for IPv4 addresses with the address of the old node."""
    with namespace.entered():
        server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind((OLD, 53))
    server.settimeout(0.1)
    stop = Event()

    def serve() -> None:
        while not stop.is_set():
            with suppress(TimeoutError):
                query, client = server.recvfrom(512)
                records = [bytes.fromhex("c00c 0001 0001 00000001 0004") + socket.inet_aton(OLD)]
                if query[-4:-2] != b"\0\1":
                    records = []
                head = query[:2] + bytes.fromhex(f"8180 0001 {len(records):04x} 0000 0000")
                server.sendto(b"".join([head, query[12:], *records]), client)

    thread = Thread(target=serve)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        server.close()


def test_mirror_joins_when_the_network_works(hosts: tuple[Host, Host]) -> None:
    """The first node is ready at once. A later one is not while DNS or the gossip port is blocked, and says why."""
    old, new = hosts
    with _name_server(old.namespace):
        old.start()
        wait_until_equal("the first node is ready", lambda: old.readiness(), "ok\n", timeout_s=60)
        old.namespace.drop_incoming("udp", 53)
        new.start()
        wait_until("the new node reports DNS", lambda: "can't look up peers" in new.readiness(), timeout_s=60)
        old.namespace.redirect(GOSSIP_PORT, 9)
        run("ip", "netns", "exec", old.namespace.name, "iptables", "--flush", "INPUT")  # DNS works now
        wait_until("the new node names the port", lambda: f"{OLD}:{GOSSIP_PORT}" in new.readiness(), timeout_s=60)
        old.namespace.forget_rules()
        wait_until_equal("the new node is ready", lambda: new.readiness(), "ok\n", timeout_s=60)
        # The node is ready as soon as it knows a member, but it logs that only at the end of its round.
        wait_until("the new node logs that it has joined", lambda: "cluster joined" in new.mirror.log.read_text())


def test_mirror_listens_only_on_loopback_and_its_address(hosts: tuple[Host, Host]) -> None:
    """No port is open on another address of the node, such as a public one."""
    _, new = hosts
    run("ip", "-n", new.namespace.name, "address", "add", f"{PUBLIC}/24", "dev", "eth0")
    new.start()
    wait_until("the mirror serves", lambda: "serving on" in new.mirror.log.read_text(), timeout_s=60)
    listed = subprocess.check_output(["ip", "netns", "exec", new.namespace.name, "ss", "-Hlnt"], text=True)
    assert {line.split()[3] for line in listed.splitlines()} == {
        *(f"{host}:{port}" for host in ("127.0.0.1", NEW) for port in (REGISTRY_PORT, METRICS_PORT)),
        f"{NEW}:{GOSSIP_PORT}",
    }
    assert ask(new.namespace, REGISTRY_PORT, "GET", "/v2/").status == 200
    assert ask(new.namespace, METRICS_PORT, "GET", "/api/v1/status").status == 200


@pytest.mark.parametrize(
    ("host", "port", "value"), [(NEW, GOSSIP_PORT, "ports.gossip"), ("127.0.0.1", REGISTRY_PORT, "ports.registry")]
)
def test_taken_port(hosts: tuple[Host, Host], host: str, port: int, value: str) -> None:
    """The mirror ends, and names the port and the chart's value. The doctor names a taken gossip port."""
    old, new = hosts
    with new.namespace.entered():
        other = socket.create_server((host, port))
    with other:
        new.start()
        wait_until("the mirror ends", lambda: not new.mirror.is_running(), timeout_s=60)
        words = ["doctor", "--json", f"--nodes={NEW}:{REGISTRY_PORT}", f"--gossip-port={GOSSIP_PORT}"]
        command = [*inside(old.namespace, old.hosts), sys.executable, "-m", "app", *words]
        (node,) = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)["nodes"]
    (error,) = (line for line in new.mirror.log.read_text().splitlines() if "can't start" in line)
    assert f"port {port}" in error
    assert f"chart: {value}" in error
    assert ("port-taken" in {each["name"] for each in node["findings"]}) == (port == GOSSIP_PORT)
