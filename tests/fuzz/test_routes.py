"""Invariant: any hosts.toml gives a route, and a valid file for each of its hosts.

A *route* is the list of hosts that containerd would ask for a registry's images, according to the operator's file.
"""

import tomllib
from typing import Any

import tomli_w
from hypothesis import given
from hypothesis import strategies as st

from app.hosts.routes import parse_route

URLS = st.sampled_from(["", "a.test", "http://[", "http://127.0.0.1:1", "http://127.0.0.1:1/last/v2"])
KEYS = st.sampled_from(["server", "Server", "Host", "ca", "CA", "client", "header", "Capabilities", "rewrite"])
VALUES = st.recursive(URLS | st.booleans(), lambda inner: st.lists(inner) | st.dictionaries(URLS, inner), max_leaves=3)
TABLES = st.dictionaries(KEYS, VALUES, max_size=2)


@given(TABLES, st.dictionaries(URLS, TABLES, min_size=1, max_size=3))
def test_any_file_gives_a_route_and_a_file_for_each_host(top_level: dict[str, Any], hosts: dict[str, Any]) -> None:
    """An exception for one registry's file would stop `rykte mirror add` for all others."""
    hosts_toml = tomli_w.dumps({"host": hosts, **top_level})

    route, files_by_label = parse_route("a.test", hosts_toml.encode())

    for host in route.hosts:
        file_of_host = tomllib.loads(files_by_label[host.label])
        assert len(file_of_host["host"]) == 1
