"""The lab's network: each host is a network namespace, with a link to one bridge. Tests can slow and break the links.

The bridge has a namespace of its own too, so the machine sees no new interface. Each run uses the addresses 10.77.0.x,
which exist only inside its namespaces.
"""

import ctypes
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Self

from lab.nodes.command import run
from lab.nodes.interceptor import MIRROR_HOST
from lab.nodes.runname import RunName

_CLONE_NEWNET = 0x40000000
#: Each route names Linux's default congestion control, so that results don't depend on the machine's choice. A sysctl
#: can't do that: in a namespace, it accepts only what the machine allows. Pods and IPv6 keep the machine's choice.
CUBIC = "congctl cubic"
# The following tuples are commands for `ip`.
_LINK_UP = (
    "link set eth0 up",
    f"route replace 10.77.0.0/24 dev eth0 {CUBIC}",
    f"route replace default dev eth0 {CUBIC}",
)
_LOOPBACK_UP = (
    "link set lo up",
    f"route replace local 127.0.0.0/8 dev lo {CUBIC}",
    f"route replace local 127.0.0.1 dev lo {CUBIC}",
)
# The proxy `interceptor.py` connects to its node's Rykte with the address of the host whose request it forwards.
# Without these rules, the responses would go to that host, and not back to the proxy.
_ROUTES_TO_INTERCEPTOR = (
    f"rule add from {MIRROR_HOST} lookup 100",
    f"route add local default dev lo table 100 {CUBIC}",
)
#: Sizes in bytes, as a range for iptables.
_LARGE_PACKET_SIZES = "1356:65535"
_libc = ctypes.CDLL(None, use_errno=True)


class Switch:
    """The namespace with the bridge, to which all links of a run lead."""

    def __init__(self, name: RunName) -> None:
        self.name = name
        self._namespace = f"{name}-switch"
        self._port_count = 0

    @classmethod
    def create(cls, name: RunName) -> Self:
        switch = cls(name)
        run("ip", "netns", "add", switch._namespace)
        _run_ip_commands(switch._namespace, "link add bridge type bridge", "link set bridge up")
        return switch

    def plug_in(self, label: str, address: str) -> Namespace:
        """Create a namespace with the interface `eth0` and this address."""
        self._port_count += 1
        port = f"port{self._port_count}"
        namespace = Namespace(f"{self.name}-{label}", address, (self._namespace, port))
        run("ip", "netns", "add", namespace.name)
        link = f"link add {port} type veth peer name eth0 netns {namespace.name}"
        _run_ip_commands(self._namespace, link, f"link set {port} master bridge up")
        # `_LINK_UP` adds a default route. Without `--advertise-addr` and peers, Rykte uses that route's address.
        _run_ip_commands(
            namespace.name, f"address add {address}/24 dev eth0", *_LOOPBACK_UP, *_LINK_UP, *_ROUTES_TO_INTERCEPTOR
        )
        return namespace

    def delete(self) -> None:
        run("ip", "netns", "delete", self._namespace)


class Namespace:
    """One host of the lab's network."""

    def __init__(self, name: str, address: str, port: tuple[str, str]) -> None:
        """`port` is the other end of its link: the switch's namespace and interface."""
        self.name = name
        self.address = address
        self._link_ends = ((name, "eth0"), port)
        self._limited_ends: set[tuple[str, str]] = set()
        self._may_be_impaired = False

    @property
    def path(self) -> Path:
        return Path("/run/netns", self.name)

    def delete(self) -> None:
        """Delete the namespace and its link."""
        run("ip", "netns", "delete", self.name)

    @contextmanager
    def masqueraded(self) -> Iterator[None]:
        """Give this host's new connections another source address and port, as some pod networks do."""
        subnet, _, number = self.address.rpartition(".")
        second_address = f"{subnet}.{128 + int(number)}"  # in the upper half of the subnet, where no node is
        _run_ip_commands(self.name, f"address add {second_address}/24 dev eth0")
        self._iptables(
            "-t", "nat", "-A", "POSTROUTING", "-o", "eth0", "-j", "SNAT", "--to", second_address, "--random-fully"
        )
        try:
            yield
        finally:
            self._iptables("-t", "nat", "-F", "POSTROUTING")
            _run_ip_commands(self.name, f"address delete {second_address}/24 dev eth0")

    def slow_down(self, megabit_per_s: int, *, both_ways: bool = False, queue_ms: int = 100) -> None:
        """Limit the rate at which this host sends. It can still receive at full speed, unless `both_ways` is set.

        While the link is full, packets wait for up to `queue_ms`.
        """
        limit = ("tbf", "rate", f"{megabit_per_s}mbit", "burst", "128kb", "latency", f"{queue_ms}ms")
        # A limit applies to what an interface sends. The first end of the link is this host's.
        ends = self._link_ends if both_ways else self._link_ends[:1]
        for namespace, device in ends:
            run("tc", "-n", namespace, "qdisc", "replace", "dev", device, "root", *limit)
            self._limited_ends.add((namespace, device))

    def full_speed(self) -> None:
        """Remove the limits of `slow_down`."""
        while self._limited_ends:
            namespace, device = self._limited_ends.pop()
            run("tc", "-n", namespace, "qdisc", "delete", "dev", device, "root")

    def cut(self) -> None:
        """Drop all packets to and from this host, as after a power failure. The others get no error."""
        self._iptables("-A", "INPUT", "!", "-i", "lo", "-j", "DROP")
        self._iptables("-A", "OUTPUT", "!", "-o", "lo", "-j", "DROP")

    def drop_incoming(self, protocol: str, port: int, *conditions: str) -> None:
        """Drop other hosts' packets to this port. `conditions` are further words for iptables, such as `--syn`."""
        self._iptables("-A", "INPUT", "!", "-i", "lo", "-p", protocol, "--dport", str(port), *conditions, "-j", "DROP")

    def drop_local(self, port: int) -> None:
        """Drop the TCP packets that this host sends to its own port."""
        self._iptables("-A", "INPUT", "-i", "lo", "-p", "tcp", "--dport", str(port), "-j", "DROP")

    def reset_local(self, text: str) -> None:
        """Reset each TCP connection within this host as soon as it sends this text."""
        match = ("-i", "lo", "-p", "tcp", "-m", "string", "--algo", "bm", "--string", text)
        self._iptables("-A", "INPUT", *match, "-j", "REJECT", "--reject-with", "tcp-reset")

    def drop_large_packets_from(self, address: str) -> None:
        """Drop packets from this address that are larger than an overlay's MTU."""
        self._iptables("-A", "INPUT", "-s", address, "-m", "length", "--length", _LARGE_PACKET_SIZES, "-j", "DROP")

    def redirect(self, port: int, to_port: int, source: str = "0.0.0.0/0") -> None:
        """Redirect new connections from other hosts (default: all) for `port` to `to_port`."""
        match = ("!", "-i", "lo", "-s", source, "-p", "tcp", "--dport", str(port))
        self._iptables("-t", "nat", "-A", "PREROUTING", *match, "-j", "REDIRECT", "--to-ports", str(to_port))

    def queue_packets(self) -> None:
        """Let `latency.py` decide when the packets of other hosts arrive. If it does not run, they arrive at once."""
        self._iptables("-A", "INPUT", "!", "-i", "lo", "-j", "NFQUEUE", "--queue-bypass")

    def unplug(self) -> None:
        """Take the link down. Unlike after `cut`, the programs on this host see it."""
        self._may_be_impaired = True
        _run_ip_commands(self.name, "link set eth0 down")

    def restore_connectivity(self) -> None:
        """Undo `cut`, each `drop_…`, `reset_local`, `redirect`, `queue_packets` and `unplug`, if there was any."""
        if self._may_be_impaired:
            self._iptables("-F", "INPUT")
            self._iptables("-F", "OUTPUT")
            self._iptables("-t", "nat", "-F", "PREROUTING")
            _run_ip_commands(self.name, *_LINK_UP)
            self._may_be_impaired = False

    def forget_rules(self) -> None:
        """Delete all firewall rules, as a restart of the machine does."""
        for table in ("filter", "nat", "mangle"):
            self._iptables("-t", table, "-F")
            self._iptables("-t", table, "-X")

    def sent_bytes(self) -> int:
        """Return the number of bytes, including headers, that were sent on the link since its creation."""
        output = run("ip", "netns", "exec", self.name, "cat", "/sys/class/net/eth0/statistics/tx_bytes")
        return int(output)

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Enter this namespace to create sockets, which stay in it afterwards.

        This moves the whole thread, so no other greenlet may run in the `with` block.
        """
        own_namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        target_namespace = os.open(self.path, os.O_RDONLY)
        try:
            _setns(target_namespace)
            yield
        finally:
            _setns(own_namespace)
            os.close(own_namespace)
            os.close(target_namespace)

    def connect(self, port: int, host: str = "127.0.0.1", timeout_s: float = 10.0) -> socket.socket:
        """Open a TCP connection from inside this namespace."""
        with self.entered():
            connection = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        connection.settimeout(timeout_s)
        try:
            connection.connect((host, port))
        except OSError:
            connection.close()
            raise
        return connection

    def is_listening(self, port: int, timeout_s: float = 10.0) -> bool:
        """Return whether a program accepts connections at this port of the host's loopback."""
        try:
            self.connect(port, timeout_s=timeout_s).close()
        except OSError:
            return False
        return True

    def _iptables(self, *words: str) -> None:
        self._may_be_impaired = True
        run("ip", "netns", "exec", self.name, "iptables", "-w", *words)


def _run_ip_commands(namespace: str, *commands: str) -> None:
    """Run several `ip` commands in one process, because each start of a program by this large process takes 10 ms."""
    run("ip", "-n", namespace, "-batch", "-", text="\n".join(commands))


def _setns(descriptor: int) -> None:
    if _libc.setns(descriptor, _CLONE_NEWNET) != 0:
        code = ctypes.get_errno()
        raise OSError(code, f"setns: {os.strerror(code)} (the lab needs root)")
