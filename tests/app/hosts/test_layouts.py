"""Tests for `with_last_entry`, which orders the hosts of a hosts.toml so that the mirror notices an outage.

The mirror leaves tags to the registry, and resolves them itself only when the registry is down. But containerd never
says that the registry has failed: it only goes on to the file's next host. So the file names the mirror a second time,
at the end. A request at this last entry proves that all other hosts have failed.

The obstacle is the file's *server*, usually the registry, which containerd asks after all hosts. To get it in front of
the last entry, the file repeats it as an ordinary host, the *copy*. For the registry a.test with a cache:

    before                 after
    MIRROR                 MIRROR
    https://cache.test     https://cache.test
                           https://a.test        the copy
                           MIRROR/last/v2        the last entry

If containerd could reach the last entry while the server works, the proof would be wrong, so the file gets none.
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
#: Without the capability "resolve", containerd does not ask a host for tags.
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
    """What the operator has put into a hosts.toml. By default, that is an empty file for the registry a.test."""

    #: The keys at the top of the file, which describe the server.
    top_level: Options = field(default_factory=dict)
    #: The hosts that follow the mirror.
    hosts: dict[str, Options] = field(default_factory=dict)
    #: The registry that uses the file. None stands for a file that several registries share, such as `_default`.
    only_registry: str | None = "a.test"


def _urls_in_order(file: HostsFile) -> list[str]:
    """Put the mirror before the file's hosts, add the last entry if possible, and return the URLs of all hosts."""
    return list(with_last_entry({MIRROR: MIRROR_OPTIONS, **file.hosts}, file.top_level, file.only_registry))


# -- files that get a last entry: it must follow every host that resolves tags, including the server --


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
    ],
)
def test_a_copy_of_the_server_comes_before_the_last_entry(file: HostsFile, hosts_between: list[str]) -> None:
    assert _urls_in_order(file) == [MIRROR, *hosts_between, LAST_ENTRY]


@pytest.mark.parametrize(
    ("file", "hosts_between"),
    [
        pytest.param(HostsFile(hosts={CACHE: {}}), [CACHE, REGISTRY], id="a cache"),
        pytest.param(HostsFile(hosts={CACHE: DIGESTS_ONLY | OWN_CA}), [CACHE, REGISTRY], id="a cache for digests"),
        pytest.param(
            HostsFile(hosts={"http://a.test": {}}), ["http://a.test", REGISTRY], id="the registry also without TLS"
        ),
    ],
)
def test_the_operators_hosts_come_before_the_copy(file: HostsFile, hosts_between: list[str]) -> None:
    assert _urls_in_order(file) == [MIRROR, *hosts_between, LAST_ENTRY]


@pytest.mark.parametrize(
    ("file", "hosts_between"),
    [
        pytest.param(
            HostsFile(top_level={"server": REGISTRY}, hosts={REGISTRY: {}}),
            [REGISTRY],
            id="neither has options",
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
    ],
)
def test_a_host_with_the_servers_url_and_options_serves_as_the_copy(file: HostsFile, hosts_between: list[str]) -> None:
    """TOML allows no second host with that URL. None is needed, since this host works whenever the server does."""
    assert _urls_in_order(file) == [MIRROR, *hosts_between, LAST_ENTRY]


@pytest.mark.parametrize(
    ("file", "hosts_between"),
    [
        pytest.param(
            HostsFile(top_level=DIGESTS_ONLY, hosts={CACHE: {}}),
            [CACHE, REGISTRY],
            id="without the key server, containerd ignores the capabilities",
        ),
        pytest.param(
            HostsFile(top_level={"server": REGISTRY, **DIGESTS_ONLY}, hosts={CACHE: {}}),
            [CACHE],
            id="a server that resolves no tags needs no copy",
        ),
    ],
)
def test_the_server_is_copied_only_if_containerd_asks_it_for_tags(file: HostsFile, hosts_between: list[str]) -> None:
    assert _urls_in_order(file) == [MIRROR, *hosts_between, LAST_ENTRY]


# -- files that get no last entry --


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
def test_no_last_entry_if_the_servers_url_is_taken_by_an_unfit_host(file: HostsFile) -> None:
    """TOML allows no second host with the server's URL, so there can be no copy.

    The operator's host can't serve as the copy either: with its options, it could fail while the server works.
    """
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
    """The server is then whichever registry the image is from, so there is no single URL to copy."""
    assert _urls_in_order(file) == [MIRROR, *file.hosts]


@pytest.mark.parametrize(
    ("mirror_url", "options"),
    [
        pytest.param(f"{MIRROR}/path", MIRROR_OPTIONS, id="has a path"),
        pytest.param(MIRROR, MIRROR_OPTIONS | DIGESTS_ONLY, id="resolves no tags"),
    ],
)
def test_no_last_entry_for_a_mirror_that_could_not_use_it(mirror_url: str, options: Options) -> None:
    """A last entry serves to resolve tags, and Rykte recognizes it only if `/last/v2` is its whole path."""
    assert with_last_entry({mirror_url: options}, top_level={}, only_registry="a.test") == {mirror_url: options}


# -- the options of the hosts --


@pytest.mark.parametrize("option", CONNECTION_OPTIONS.values(), ids=CONNECTION_OPTIONS.keys())
def test_the_copy_has_the_servers_options_and_a_dial_timeout(option: Options) -> None:
    """By default, containerd waits 30 s for a connection. 7 s are less, but outlast the 5 s of a dead name server."""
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

    # No host is added but the copy. A shared file must not name one registry, or the others would get its images.
    allowed_urls = {*operators_hosts, server_url}
    if only_registry:
        allowed_urls.add(REGISTRY)

    for url, options in hosts.items():
        entry, address = Entry.of_url(url)  # the address is the URL without `/last/v2`

        # A last entry is really last, and only a mirror that resolves tags has one.
        if entry is Entry.LAST:
            assert url == list(hosts)[-1]
            assert resolves_tags(mirror_options)

        # Both entries of the mirror get its secret token, and no other host does.
        if address == MIRROR:
            assert options == mirror_options
        else:
            assert "Bearer" not in str(options)
            assert url in allowed_urls
