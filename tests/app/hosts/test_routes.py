"""Tests for the *route* of a registry: the hosts that containerd asks for its tags, apart from the mirror.

The mirror resolves a tag only if all these hosts are down, so it has containerd check each of them. `parse_route` finds
them in the registry's hosts.toml. This is a file for a.test with a cache:

    [host."http://127.0.0.1:7950".header]     the mirror, which is not checked
    Authorization = "Bearer rykte_…"
    [host."http://c"]                         the cache, checked at http://c/v2
    [host."https://a.test"]                   the registry, checked at https://a.test/v2
    [host."http://127.0.0.1:7950/last/v2"]    the mirror again

After all hosts, containerd asks the file's `server`. Without that key it asks the registry, so a.test is on the route
even if the file does not name it.

`Route.has_one_host` says that there is exactly one host to check, and that containerd asks no other host but the
mirror, not even for digests. Only then does an error of a pull surely come from that host.
"""

import tomllib
from pathlib import Path

import pytest

from app.access.access import bearer_header
from app.hosts.lookup import read_routes
from app.hosts.routes import Route, Routes, login_host, parse_route
from tests.app.hosts.certs_dir import write_hosts

MIRROR = "http://127.0.0.1:7950"
#: The secret that containerd sends to the mirror.
TOKEN = bearer_header(b"key")


def _parse_route_and_checked_urls(text: str) -> tuple[Route, list[str]]:
    """Return the route of a hosts.toml for the registry a.test, and the URLs at which its hosts are checked."""
    route, check_files = parse_route("a.test", text.encode())
    checked_urls: list[str] = []
    for host in route.hosts:
        # For a check, containerd gets a hosts.toml with only this host. The label is that file's key.
        check_file = tomllib.loads(check_files[host.label])
        checked_urls.extend(check_file["host"])
    return route, checked_urls


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(
            f"""
            [host."{MIRROR}".header]
            Authorization = "{TOKEN}"
            [host."https://a.test"]
            dial_timeout = "1s"
            [host."{MIRROR}/last/v2"]
            """,
            id="the usual file",
        ),
        pytest.param(
            f"""
            [host."{MIRROR}"]
            [host."https://a.test"]
            dial_timeout = "1s"
            [host."{MIRROR}/last/v2"]
            """,
            id="a mirror without a token is known by the suffix /last/v2",
        ),
        pytest.param(f'[host."{MIRROR}/single/v2"]\n', id="a mirror that is named once is known by /single/v2"),
    ],
)
def test_only_the_registry_is_checked_if_the_file_has_no_cache(text: str) -> None:
    route, checked_urls = _parse_route_and_checked_urls(text)

    assert checked_urls == ["https://a.test/v2"]
    assert route.has_one_host is True


@pytest.mark.parametrize(
    ("text", "expected_urls"),
    [
        pytest.param(
            f"""
            server = "r.test"
            [host."{MIRROR}".header]
            Authorization = "{TOKEN}"
            [host."http://c/v2/"]
            """,
            ["http://c/v2", "https://r.test/v2"],
            id="URLs are completed as containerd does",
        ),
        pytest.param(
            """
            [host."http://c/v2/hub"]
            override_path = true
            """,
            ["http://c/v2/hub", "https://a.test/v2"],
            id="an overridden path stays",
        ),
        pytest.param(
            """
            [host."https://a.test"]
            dial_timeout = "1s"
            [host."http://c"]
            """,
            ["http://c/v2", "https://a.test/v2"],
            id="a registry that is both a host and the server is checked once, at the end",
        ),
        pytest.param(
            """
            [host."https://a.test"]
            dial_timeout = "1s"
            skip_verify = true
            """,
            ["https://a.test/v2", "https://a.test/v2"],
            id="a host with other TLS options than the server is checked separately",
        ),
        pytest.param(
            """
            capabilities = ["pull"]
            [host."http://c"]
            Capabilities = ["Pull", "Resolve"]
            """,
            ["http://c/v2", "https://a.test/v2"],
            id="capitals and the capabilities of an unnamed server are ignored",
        ),
        pytest.param(
            f"""
            [host."{MIRROR}".header]
            Authorization = ["Basic x"]
            """,
            [f"{MIRROR}/v2", "https://a.test/v2"],
            id="a host without our token is no mirror",
        ),
    ],
)
def test_each_other_host_that_resolves_tags_is_checked(text: str, expected_urls: list[str]) -> None:
    route, checked_urls = _parse_route_and_checked_urls(text)

    assert checked_urls == expected_urls
    assert route.has_one_host is False


@pytest.mark.parametrize(
    ("text", "expected_urls"),
    [
        pytest.param(
            """
            [host."http://c"]
            capabilities = ["pull"]
            """,
            ["https://a.test/v2"],
            id="the cache",
        ),
        pytest.param(
            """
            server = "r.test"
            capabilities = ["pull"]
            [host."http://c"]
            """,
            ["http://c/v2"],
            id="the server",
        ),
    ],
)
def test_a_host_for_digests_is_not_checked_but_counts_as_a_second_host(text: str, expected_urls: list[str]) -> None:
    """Without the capability "resolve", containerd asks a host only for digests, and not for tags."""
    route, checked_urls = _parse_route_and_checked_urls(text)

    assert checked_urls == expected_urls
    assert route.has_one_host is False


@pytest.mark.parametrize(
    ("cache", "gets_credential"),
    [
        pytest.param('[host."https://c"]', False, id="no settings"),
        pytest.param('[host."https://c"]\nca = "ca.pem"\nskip_verify = true', False, id="only trust in the host"),
        pytest.param('[host."https://c".header]', False, id="an empty table of headers"),
        pytest.param('[host."https://c".header]\nX-Token = "t"', True, id="a header"),
        pytest.param('[host."https://c".Header]\nX-Token = "t"', True, id="the table's name in capitals"),
        pytest.param('[host."https://c"]\nclient = "node.pem"', True, id="a client certificate"),
        pytest.param('[host."https://c"]\nclient = [["node.crt", "node.key"]]', True, id="a certificate and its key"),
        pytest.param('[host."https://user:password@c"]', True, id="a password in the URL"),
    ],
)
def test_a_host_may_give_this_node_more_than_others_if_it_gets_a_credential(cache: str, gets_credential: bool) -> None:
    """The mirror's token, and the cache's settings, don't count for the registry behind them."""
    route, _ = _parse_route_and_checked_urls(f'[host."{MIRROR}".header]\nAuthorization = "{TOKEN}"\n{cache}')

    assert [host.gets_credential for host in route.hosts] == [gets_credential, False]


def test_a_host_that_is_named_twice_has_its_first_place_in_the_order_of_a_pull() -> None:
    text = b'[host."https://a.test"]\n[host."https://digests"]\ncapabilities = ["pull"]\n[host."https://c"]'

    route, _ = parse_route("a.test", text)

    cache, registry = route.hosts  # the registry is also the server, which comes last
    assert route.hosts_in_pull_order == (registry, cache)
    assert route.hosts_before_digest_host == 1


def test_the_headers_of_containerds_configuration_are_a_credential_for_all_hosts() -> None:
    route, _ = parse_route("a.test", b'[host."https://c"]', headers={"X-Token": ["t"]})

    assert [host.gets_credential for host in route.hosts] == [True, True]


def test_no_host_is_checked_if_the_mirror_is_also_the_server() -> None:
    text = f"""
        server = "{MIRROR}"
        [host."{MIRROR}".header]
        Authorization = "{TOKEN}"
    """

    route, checked_urls = _parse_route_and_checked_urls(text)

    assert checked_urls == []
    assert route.has_one_host is False


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("", id="empty"),
        pytest.param("[host", id="not TOML"),
        pytest.param("host = 7", id="the hosts are no table"),
        pytest.param("host.x = 7", id="a host is no table"),
        pytest.param(
            f"""
            server = "http://["
            [host."{MIRROR}".header]
            Authorization = "{TOKEN}"
            """,
            id="the server is no URL",
        ),
    ],
)
def test_an_invalid_file_has_no_host_to_check(text: str) -> None:
    route, checked_urls = _parse_route_and_checked_urls(text)

    assert checked_urls == []
    assert route.has_one_host is False


# -- the node login: the credentials that containerd adds by itself --


@pytest.mark.parametrize(
    ("credentials", "configured_logins", "knows_headers", "login"),
    [
        pytest.param(frozenset({"header"}), {}, True, {"header"}, id="all is known"),
        pytest.param(None, {}, True, None, id="a credential of the file is unknown"),
        pytest.param(frozenset(), None, True, None, id="the configured logins are unknown"),
        pytest.param(frozenset(), {}, False, None, id="the configured headers are unknown"),
    ],
)
def test_a_node_login_is_unknown_if_any_of_its_parts_is(
    credentials: frozenset[str] | None, configured_logins: dict | None, knows_headers: bool, login: set[str] | None
) -> None:
    """Otherwise a node with a hidden credential would pass for one without, and share its images with those."""
    by_directory = {"a.test": Route(credentials=credentials)}

    routes = Routes(by_directory=by_directory, configured_logins=configured_logins, knows_headers=knows_headers)

    assert routes.node_login("a.test") == login


@pytest.mark.parametrize("address", ["A.test:5000", "https://a.test:5000/v2/"], ids=["a host", "a URL"])
def test_a_configured_login_applies_however_its_host_is_written(address: str) -> None:
    by_directory = {"_default": Route(credentials=frozenset())}
    logins = {login_host(address): frozenset({"login"})}

    routes = Routes(by_directory=by_directory, configured_logins=logins, knows_headers=True)

    assert routes.node_login("a.test:5000") == {"login"}


# -- which file applies (lookup.py): that in the registry's own directory, or else that in `_default` --


def test_a_registry_has_the_route_of_the_first_directory_that_exists(tmp_path: Path) -> None:
    write_hosts(tmp_path, "_default", "[host.c0]")
    write_hosts(tmp_path, "r.test_5000_", "[host.c1]")  # containerd looks for this spelling first
    write_hosts(tmp_path, "r.test:5000", "[host.c2]")
    (tmp_path / "unreadable.test/hosts.toml").mkdir(parents=True)  # even root can't read a directory

    by_directory = read_routes(tmp_path)

    routes = Routes(by_directory=by_directory)
    assert routes.of("r.test:5000") == by_directory["r.test_5000_"]
    assert routes.of("R.test:5000") == by_directory["_default"]  # capitals make it another name
    assert routes.of("unreadable.test") == Route()  # no hosts, and not those of `_default`


def test_a_missing_certs_directory_has_no_routes(tmp_path: Path) -> None:
    assert read_routes(tmp_path / "missing") == {}
