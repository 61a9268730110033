"""Finds options that contradict each other."""

from collections.abc import Iterator, Sequence
from itertools import combinations

from app.config import values
from app.config.defaults import WILDCARDS, Found
from app.net.address import Address, host_port


def contradictions(found: Found) -> Iterator[str]:
    """Yield a line for each contradiction between options. `found` has only values that are valid by themselves."""
    if found.get("key_file", "") is None and not found.get("open", True):
        yield (
            "--key-file is not given: make a key with `rykte keygen > FILE` and give all nodes the same file,"
            " or give --open to serve every client that reaches the registry port"
        )
    ports = [field for field in ("registry_addr", "metrics_addr", "gossip_addr") if field in found]
    for first, second in combinations(ports, 2):
        (host, port), (other_host, other_port) = found[first], found[second]
        if port == other_port and (host == other_host or {host, other_host} & set(WILDCARDS)):
            flags = " and ".join("--" + field.replace("_", "-") for field in (first, second))
            yield f"{flags} are both {host_port(*found[second])}: give one of them another port"
    if found.get("advertise_addr") and "gossip_addr" in found:
        yield from _mixed_families(found["advertise_addr"], found["gossip_addr"], found.get("bootstrap_peers") or ())


def _mixed_families(advertised: str, gossip_addr: Address, peers: Sequence[Address]) -> Iterator[str]:
    ours, theirs = ("IPv6", "IPv4") if ":" in advertised else ("IPv4", "IPv6")
    if (":" in gossip_addr[0]) != (":" in advertised):
        yield (
            f"--advertise-addr {advertised} is {ours} and --gossip-addr {host_port(*gossip_addr)} is {theirs}, so no"
            f" response would arrive: give two of the same family (`:{gossip_addr[1]}` takes the advertised one's)"
        )
    # It is a mistake only if all peers are addresses of the other family. One peer that can be reached is enough, and a
    # name may have addresses of both families.
    if {":" in host if values.is_ip(host) else None for host, _ in peers} == {":" not in advertised}:
        yield (
            f"--bootstrap-peers are all {theirs} and --advertise-addr {advertised} is {ours}:"
            " give all nodes of a cluster addresses of one family"
        )
