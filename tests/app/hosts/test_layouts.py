"""Tests for the order of the hosts in a hosts.toml.

containerd tries a file's hosts in order, and then its *server*, which is usually the registry. It never tells a mirror
that the registry has failed. So `with_last_entry` appends a copy of the server, and then the mirror once more: a
request at this *last entry* proves that all other hosts have failed. A file gets no last entry if that proof could be
wrong.
"""

from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from app.hosts.layouts import with_last_entry
from app.hosts.schema import WRITTEN_BY_RYKTE, resolves_tags
from app.oci.entry import Entry

Options = dict[str, Any]

MIRROR = "http://127.0.0.1:5000"
LAST_ENTRY = f"{MIRROR}/last/v2"
REGISTRY = "https://a.test"
CACHE = "https://cache.test"

MIRROR_OPTIONS: Options = {
    "capabilities": ["pull", "resolve"],
    "dial_timeout": "200ms",
    "header": {"Authorization": "Bearer token"},
}
DIGESTS_ONLY: Options = {"capabilities": ["pull"]}
OWN_CA: Options = {"ca": "ca.crt"}
CONNECTION_OPTIONS: dict[str, Options] = {
    "a CA": OWN_CA,
    "a client certificate": {"client": "c.crt"},
    "no verification": {"skip_verify": True},
    "a header": {"header": {"X": "1"}},
    "a name in capitals": {"CA": "ca.crt"},
}


@dataclass(frozen=True, kw_only=True)
class HostsFile:
    """The operator's settings in a hosts.toml."""

    #: The keys at the top of the file, which describe the server.
    top_level: Options = field(default_factory=dict)
    #: The hosts that follow the mirror.
    hosts: dict[str, Options] = field(default_factory=dict)
    #: The registry that uses the file. None stands for a file that several registries share, such as `_default`.
    only_registry: str | None = "a.test"


def _urls_in_order(file: HostsFile) -> list[str]:
    return list(with_last_entry({MIRROR: MIRROR_OPTIONS, **file.hosts}, file.top_level, file.only_registry))


@pytest.mark.parametrize(
    ("file", "hosts_between"),
    [
        pytest.param(HostsFile(), [REGISTRY], id="no settings"),
        pytest.param(HostsFile(top_level={"server": "http://a.test"}), ["http://a.test"], id="a server without TLS"),
        pytest.param(HostsFile(top_level={"server": CACHE}), [CACHE], id="a cache as the server"),
        pytest.param(HostsFile(top_level=OWN_CA), [REGISTRY], id="a server with a CA"),
        pytest.param(
            HostsFile(top_level=OWN_CA, only_registry="docker.io"),
            ["https://registry-1.docker.io"],
            id="Docker Hub, whose API has another host",
        ),
        pytest.param(
            HostsFile(top_level={"server": REGISTRY}, only_registry=None),
            [REGISTRY],
            id="a shared file that names its server",
        ),
        pytest.param(HostsFile(hosts={CACHE: {}}), [CACHE, REGISTRY], id="a cache"),
        pytest.param(HostsFile(hosts={CACHE: DIGESTS_ONLY | OWN_CA}), [CACHE, REGISTRY], id="a cache for digests"),
        pytest.param(
            HostsFile(hosts={"http://a.test": {}}), ["http://a.test", REGISTRY], id="the registry also without TLS"
        ),
        pytest.param(
            HostsFile(top_level={"server": REGISTRY}, hosts={REGISTRY: {}}),
            [REGISTRY],
            id="the operator's host serves as the copy",
        ),
        pytest.param(
            HostsFile(top_level={"server": REGISTRY, **OWN_CA}, hosts={REGISTRY: OWN_CA}),
            [REGISTRY],
            id="host and server have the same CA, as in k3s",
        ),
        pytest.param(
            HostsFile(top_level={"server": REGISTRY}, hosts={REGISTRY: OWN_CA}),
            [REGISTRY],
            id="the host has more options than the server",
        ),
        pytest.param(
            HostsFile(top_level=DIGESTS_ONLY, hosts={CACHE: {}}),
            [CACHE, REGISTRY],
            id="containerd ignores the capabilities of an unnamed server",
        ),
        pytest.param(
            HostsFile(top_level={"server": REGISTRY, **DIGESTS_ONLY}, hosts={CACHE: {}}),
            [CACHE],
            id="a server that resolves no tags needs no copy",
        ),
    ],
)
def test_the_last_entry_follows_all_hosts_that_resolve_tags(file: HostsFile, hosts_between: list[str]) -> None:
    assert _urls_in_order(file) == [MIRROR, *hosts_between, LAST_ENTRY]


@pytest.mark.parametrize(
    "file",
    [
        pytest.param(HostsFile(hosts={CACHE: {}, REGISTRY: DIGESTS_ONLY}), id="the registry's host resolves no tags"),
        pytest.param(
            HostsFile(top_level={"server": CACHE}, hosts={CACHE: DIGESTS_ONLY}), id="the cache's host resolves no tags"
        ),
        pytest.param(
            HostsFile(top_level={"server": CACHE}, hosts={CACHE: {"override_path": True}}),
            id="the host has another path",
        ),
        pytest.param(HostsFile(top_level=OWN_CA, hosts={REGISTRY: {}}), id="the host lacks the server's CA"),
    ],
)
def test_no_last_entry_if_a_weaker_host_has_the_servers_url(file: HostsFile) -> None:
    """TOML allows no second host with that URL, and the operator's host could fail while the server works."""
    assert _urls_in_order(file) == [MIRROR, *file.hosts]


@pytest.mark.parametrize(
    "file",
    [
        pytest.param(HostsFile(only_registry=None), id="no settings"),
        pytest.param(HostsFile(only_registry=None, top_level=OWN_CA), id="a CA"),
        pytest.param(HostsFile(only_registry=None, top_level=OWN_CA, hosts={CACHE: {}}), id="a CA and a cache"),
        pytest.param(
            HostsFile(only_registry=None, top_level=DIGESTS_ONLY, hosts={CACHE: {}}), id="ignored capabilities"
        ),
    ],
)
def test_no_last_entry_in_a_shared_file_without_a_server(file: HostsFile) -> None:
    """Each registry that uses the file is its own server, so no single URL can stand for the server."""
    assert _urls_in_order(file) == [MIRROR, *file.hosts]


@pytest.mark.parametrize(
    ("mirror_url", "options"),
    [
        pytest.param("https://mirror.test", MIRROR_OPTIONS, id="has TLS"),
        pytest.param(f"{MIRROR}/path", MIRROR_OPTIONS, id="has a path"),
        pytest.param(MIRROR, MIRROR_OPTIONS | DIGESTS_ONLY, id="resolves no tags"),
    ],
)
def test_no_last_entry_for_a_mirror_that_could_not_use_it(mirror_url: str, options: Options) -> None:
    assert with_last_entry({mirror_url: options}, top_level={}, only_registry="a.test") == {mirror_url: options}


@pytest.mark.parametrize("option", CONNECTION_OPTIONS.values(), ids=CONNECTION_OPTIONS.keys())
def test_the_copy_has_the_servers_options_and_a_short_dial_timeout(option: Options) -> None:
    top_level = {"server": REGISTRY, **option}

    hosts = with_last_entry({MIRROR: MIRROR_OPTIONS}, top_level, only_registry="a.test")

    copy = {"capabilities": ["pull", "resolve"], "dial_timeout": "7s", **option, WRITTEN_BY_RYKTE: True}
    assert hosts == {MIRROR: MIRROR_OPTIONS, REGISTRY: copy, LAST_ENTRY: MIRROR_OPTIONS}


def _merge_options(parts: list[Options]) -> Options:
    return {name: value for part in parts for name, value in part.items()}


ANY_OPTIONS = st.lists(st.sampled_from([*CONNECTION_OPTIONS.values(), DIGESTS_ONLY]), max_size=2).map(_merge_options)
ANY_URL = st.sampled_from([REGISTRY, "http://a.test", CACHE])


@given(
    mirror_options=ANY_OPTIONS,
    operators_hosts=st.dictionaries(ANY_URL, ANY_OPTIONS),
    server_options=ANY_OPTIONS,
    server_url=st.none() | ANY_URL,
    only_registry=st.sampled_from([None, "a.test"]),
)
def test_no_file_loses_a_host_or_leaks_the_token(
    mirror_options: Options,
    operators_hosts: dict[str, Options],
    server_options: Options,
    server_url: str | None,
    only_registry: str | None,
) -> None:
    mirror_options = mirror_options | {"header": {"Authorization": "Bearer token"}}
    top_level = {**server_options, "server": server_url} if server_url else server_options

    hosts = with_last_entry({MIRROR: mirror_options, **operators_hosts}, top_level, only_registry)

    # The operator's hosts keep their options and their order.
    kept_hosts = [(url, options) for url, options in hosts.items() if url in operators_hosts]
    assert kept_hosts == list(operators_hosts.items())

    # We add no host but the server. A shared file must not name one registry, or the others would get its images.
    allowed_urls = {*operators_hosts, server_url}
    if only_registry:
        allowed_urls.add(REGISTRY)

    for url, options in hosts.items():
        entry, address = Entry.of_url(url)
        if entry is Entry.LAST:
            assert url == list(hosts)[-1]
            assert resolves_tags(mirror_options)
        if address == MIRROR:
            assert options == mirror_options
        else:
            assert "Bearer" not in str(options)
            assert url in allowed_urls
