"""Handles the rare hosts that must not have a table of their own in a hosts.toml. Pure.

TOML has three forms for a host, and the versions of containerd don't treat them alike:

    [host."http://a.test"]           a table of its own: 1.x ignores the whole file if the URL has an IPv6 address
    "http://a.test".ca = "x"         dotted keys below [host]: 1.x accepts IPv6 here, but 2.x skips the host
    "http://a.test" = {ca = "x"}     an inline table below [host]: 1.x asks this host first, and 2.x skips it

We normally write tables. Two kinds of hosts get dotted keys instead, and are called *dotted* here:

- A host that the operator has written without a table. With one, containerd 2.x would begin to ask it. It can't stay an
  inline table either, or 1.x would ask it before the mirror.
- Our own hosts, if a mirror has an IPv6 address and the operator has told us that containerd is 1.x.

Source: containerd's package `remotes/docker/config`.
"""

import re
from collections.abc import Collection, Mapping
from typing import Any

import tomli_w

from app.hosts.schema import Hosts, hosts_with_tables

_INLINE_TABLE = re.compile(rb"""^[ \t]*["'][^"'\n]*["'][ \t]*=[ \t]*\{""", re.MULTILINE)


def hosts_without_tables(hosts: Hosts, text: bytes) -> set[str]:
    """Return those of these hosts that have no table of their own in the text."""
    return hosts.keys() - hosts_with_tables(text)


def in_order_of_asking(hosts: Hosts, text: bytes) -> Hosts:
    """Return the hosts of this text with those first that have no table, if any of them is an inline table.

    containerd 1.x asks b.test first here. Once b.test has dotted keys, it keeps that turn only if it stands first.

        [host."http://a.test"]
        [host]
        "http://b.test" = {ca = "x"}
    """
    if not _INLINE_TABLE.search(text):
        return hosts
    dotted = hosts_without_tables(hosts, text)
    first = {url: options for url, options in hosts.items() if url in dotted}
    return {**first, **hosts}


def dump_hosts_toml(top_level: dict[str, Any], hosts: Hosts, dotted: Collection[str]) -> str:
    """Return a file in which the `dotted` hosts have no table of their own, which `tomli_w` alone can't write."""
    if not dotted:
        return tomli_w.dumps({**top_level, "host": hosts})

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
