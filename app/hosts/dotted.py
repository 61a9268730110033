"""Writes dotted keys. Pure."""

from collections.abc import Collection, Mapping
from typing import Any

import tomli_w

from app.hosts.schema import Hosts


def dump_with_dotted_hosts(top_level: dict[str, Any], hosts: Hosts, dotted: Collection[str]) -> str:
    """Return a file in which the `dotted` hosts have no table of their own."""
    # TOML allows the header [host] only once. To keep the order, the hosts between two dotted ones are dotted too.
    urls = list(hosts)
    positions = [urls.index(url) for url in dotted]
    start, end = min(positions), max(positions) + 1

    # A host without options would have no key, and get lost. An empty list of capabilities means containerd's default.
    keys = "".join(_dump_dotted({url: hosts[url] or {"capabilities": []}}) for url in urls[start:end])

    tables = [tomli_w.dumps({"host": {url: options}}) for url, options in hosts.items()]
    return "\n".join([tomli_w.dumps(top_level), *tables[:start], f"[host]\n{keys}", *tables[end:]])


def _dump_dotted(table: Mapping[str, Any], prefix: str = "") -> str:
    """Return a line for each value in a nested table, such as `"http://a.test".header.X = "1"`."""
    # containerd 2.3 crashes on a dotted `skip_verify` that is not the first key of its host.
    keys = sorted(table, key=lambda key: key.lower() != "skip_verify")

    lines = ""
    for key in keys:
        if isinstance(table[key], Mapping):
            quoted_key = tomli_w.dumps({key: 0}).removesuffix(" = 0\n")
            lines += _dump_dotted(table[key], prefix=f"{prefix}{quoted_key}.")
        else:
            lines += prefix + tomli_w.dumps({key: table[key]})
    return lines
