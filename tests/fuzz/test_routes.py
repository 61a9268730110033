"""Any hosts.toml gives a route, and a valid file for each of its hosts."""

import tomllib
from typing import Any

import tomli_w
from hypothesis import given
from hypothesis import strategies as st

from app.hosts.routes import parse_route

URLS = st.sampled_from(["", "a.test", "http://[", "http://127.0.0.1:1", "http://127.0.0.1:1/last/v2"])
NAMES = st.sampled_from(["server", "Server", "Host", "ca", "CA", "client", "header", "Capabilities", "rewrite"])
VALUES = st.recursive(URLS | st.booleans(), lambda inner: st.lists(inner) | st.dictionaries(URLS, inner), max_leaves=3)
TABLES = st.dictionaries(NAMES, VALUES, max_size=2)


@given(TABLES, st.dictionaries(URLS, TABLES, min_size=1, max_size=3))
def test_any_file(top: dict[str, Any], hosts: dict[str, Any]) -> None:
    """A mistake in one registry's file raises nothing, since that would stop `mirror add` for all others."""
    route, files = parse_route("a.test", tomli_w.dumps({"host": hosts, **top}).encode())
    assert all(len(tomllib.loads(files[each.label])["host"]) == 1 for each in route.hosts)
