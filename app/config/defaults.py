"""The defaults that depend on the machine or on other options."""

from collections.abc import Callable, Iterator
from typing import Any

from app.config import values

#: The hosts that mean all interfaces, for IPv4 and for IPv6. On Linux, the second includes IPv4.
WILDCARDS = ("0.0.0.0", "::")  # noqa: S104 - all interfaces is what they are for

Found = dict[str, Any]


def complete(found: Found, host_name: Callable[[], str], route_address: Callable[[], str | None]) -> Iterator[str]:
    """Fill in the values that follow from this machine or from other options. Yields what is wrong with them."""
    if found.get("node_name", "") is None:
        try:
            found["node_name"] = values.node_name(host_name())
        except ValueError as wrong:
            yield f"the host name {host_name()!r}, which is the default of --node-name, {wrong}: give --node-name"
    if not found.keys() >= {"gossip_addr", "advertise_addr"}:
        return
    gossip_host, gossip_port = found["gossip_addr"]
    advertised = found["advertise_addr"] or (route_address() if gossip_host in ("", *WILDCARDS) else gossip_host)
    if advertised is None:
        del found["advertise_addr"]
        yield (
            "--advertise-addr is not given, and this machine has no default route to take it from:"
            " give the address at which the other nodes reach this one, or 127.0.0.1 for a trial on one machine"
        )
        return
    found["advertise_addr"] = advertised
    all_interfaces = WILDCARDS[1 if ":" in advertised else 0]
    for field in ("registry_addr", "metrics_addr", "gossip_addr"):
        if field in found:
            host, port = found[field]
            found[field] = (host or all_interfaces, port)
    if found.get("bootstrap_peers"):
        found["bootstrap_peers"] = tuple((host, port or gossip_port) for host, port in found["bootstrap_peers"])
