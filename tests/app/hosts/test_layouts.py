"""The order of the hosts in a hosts.toml."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.hosts.layouts import with_last_entry
from app.hosts.schema import WRITTEN_BY_RYKTE, resolves_tags
from app.oci.entry import Entry

MIRROR, REGISTRY, CACHE = "http://127.0.0.1:5000", "https://a.test", "https://cache.test"
LAST = f"{MIRROR}/last/v2"
BOTH = ["pull", "resolve"]
OWN = {"capabilities": BOTH, "dial_timeout": "200ms", "header": {"Authorization": "Bearer token"}}
PULLS, CA = {"capabilities": ["pull"]}, {"ca": "ca.crt"}
OPTIONS = [CA, {"client": "c.crt"}, {"skip_verify": True}, {"header": {"X": "1"}}, {"CA": "ca.crt"}]


@pytest.mark.parametrize(
    ("registry", "server", "others", "order"),
    [
        # wrap
        ("a.test", {}, {}, [MIRROR, REGISTRY, LAST]),
        ("a.test", {"server": "http://a.test"}, {}, [MIRROR, "http://a.test", LAST]),
        ("a.test", {}, {CACHE: PULLS | CA}, [MIRROR, CACHE, REGISTRY, LAST]),
        ("a.test", {"server": REGISTRY}, {REGISTRY: {}}, [MIRROR, REGISTRY, LAST]),
        ("a.test", {}, {CACHE: {}}, [MIRROR, CACHE, REGISTRY, LAST]),
        ("a.test", {}, {"http://a.test": {}}, [MIRROR, "http://a.test", REGISTRY, LAST]),
        ("a.test", CA, {}, [MIRROR, REGISTRY, LAST]),
        ("docker.io", CA, {}, [MIRROR, "https://registry-1.docker.io", LAST]),
        ("a.test", {"server": CACHE}, {}, [MIRROR, CACHE, LAST]),
        (None, {"server": REGISTRY}, {}, [MIRROR, REGISTRY, LAST]),
        ("a.test", {"server": REGISTRY, **CA}, {REGISTRY: CA}, [MIRROR, REGISTRY, LAST]),  # as k3s writes it
        ("a.test", {"server": REGISTRY}, {REGISTRY: CA}, [MIRROR, REGISTRY, LAST]),
        ("a.test", PULLS, {CACHE: {}}, [MIRROR, CACHE, REGISTRY, LAST]),  # containerd ignores these capabilities
        ("a.test", {"server": REGISTRY, **PULLS}, {CACHE: {}}, [MIRROR, CACHE, LAST]),
        # single
        ("a.test", {}, {CACHE: {}, REGISTRY: PULLS}, [MIRROR, CACHE, REGISTRY]),
        ("a.test", {"server": CACHE}, {CACHE: {"override_path": True}}, [MIRROR, CACHE]),
        (None, PULLS, {CACHE: {}}, [MIRROR, CACHE]),
        (None, {}, {}, [MIRROR]),
        (None, CA, {}, [MIRROR]),
        (None, CA, {CACHE: {}}, [MIRROR, CACHE]),
        ("a.test", CA, {REGISTRY: {}}, [MIRROR, REGISTRY]),
        ("a.test", {"server": CACHE}, {CACHE: PULLS}, [MIRROR, CACHE]),
    ],
)
def test_layouts(registry: str | None, server: dict[str, Any], others: dict[str, Any], order: list[str]) -> None:
    """An entry follows the registry only if containerd has asked all hosts that could resolve the tag."""
    assert list(with_last_entry({MIRROR: OWN, **others}, server, registry)) == order


@pytest.mark.parametrize("option", OPTIONS)
def test_a_registry_with_options(option: dict[str, Any]) -> None:
    """The copy of the server has them too, and a short timeout for connecting."""
    hosts = with_last_entry({MIRROR: OWN}, {"server": REGISTRY, **option}, "a.test")
    copy = {"capabilities": BOTH, "dial_timeout": "7s", **option, WRITTEN_BY_RYKTE: True}
    assert hosts == {MIRROR: OWN, REGISTRY: copy, LAST: OWN}


@pytest.mark.parametrize(
    ("url", "own"),
    [("https://mirror.test", OWN), (f"{MIRROR}/path", OWN), (MIRROR, OWN | PULLS)],
)
def test_a_mirror_that_keeps_its_single_entry(url: str, own: dict[str, Any]) -> None:
    """One with TLS or a path does, and one that resolves no tags."""
    assert with_last_entry({url: own}, {}, "a.test") == {url: own}


_TABLES = st.lists(st.sampled_from([*OPTIONS, PULLS]), max_size=2).map(
    lambda parts: {name: value for part in parts for name, value in part.items()}
)
_URLS = st.sampled_from([REGISTRY, "http://a.test", CACHE])


@given(_TABLES, st.dictionaries(_URLS, _TABLES), _TABLES, st.none() | _URLS, st.sampled_from([None, "a.test"]))
def test_any_file(own: Any, others: Any, options: Any, server: str | None, registry: str | None) -> None:
    """Only the mirror gets the token, other hosts stay, and a shared file gets no registry's name."""
    own = own | {"header": OWN["header"]}
    hosts = with_last_entry({MIRROR: own, **others}, options | ({"server": server} if server else {}), registry)
    assert [(url, table) for url, table in hosts.items() if url in others] == list(others.items())
    for url, table in hosts.items():
        entry, address = Entry.of_url(url)
        if entry is Entry.LAST:
            assert url == list(hosts)[-1]
            assert resolves_tags(own)
        if address == MIRROR:
            assert table == own
        else:
            assert "Bearer" not in str(table)
            assert url in (*others, server) or (registry and url == REGISTRY)
