"""Tests for *routes*: what a hosts.toml says about the hosts that containerd asks apart from the mirror.

The *mirror* is Rykte on this node. It resolves a tag only if all hosts that normally do so are down, such as the
registry and the operator's caches. Those hosts are the registry's route. To find out whether one is down, the mirror
has containerd *check* it, with a *check file*: a hosts.toml that names only this host, with its certificates and
headers. For example, a file for a.test with one cache gives two check files: for the cache, and for a.test itself.

The mirror is usually in a file twice, and must not be checked. Its *plain entry* comes first, and its *last entry*
(`/last/v2`) follows all other hosts. A *single entry* (`/single/v2`) replaces both on nodes where the hosts' order
can't be chosen. The mirror's address is recognized by such a suffix, by its token, or by Rykte's mark on the first
host. After all hosts, containerd asks the file's *server*: by default, the registry.

The tests also cover `lookup.py`, which reads the routes of a whole directory, and `checks.py`, which writes the files.
"""

import stat
import tomllib
from pathlib import Path

import pytest

from app.access.access import bearer_header
from app.doctor.containerd_files import find_routes, read_registry_headers
from app.hosts.check_file import CHECKS_DIRECTORY, DEAD_END, RegistryHeaders
from app.hosts.files import HostsFiles
from app.hosts.lookup import read_routes
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from app.hosts.routes import Route, Routes, parse_route
from tests.app.hosts.certs_dir import write_hosts

MIRROR = "http://127.0.0.1:7950"
TOKEN = bearer_header(b"key")

# The tests join their files from these pieces.
PLAIN_ENTRY = f'[host."{MIRROR}".header]\nAuthorization = "{TOKEN}"\n'
LAST_ENTRY = f'[host."{MIRROR}/last/v2"]\n'
SINGLE_ENTRY = f'[host."{MIRROR}/single/v2"]\n'
REGISTRY_HOST = '[host."https://a.test"]\ndial_timeout = "1s"\n'
CACHE_HOST = '[host."http://c"]\n'
#: An option for the host above it, or for the server if it stands at the top.
DIGESTS_ONLY = 'capabilities = ["pull"]\n'

REGISTRY_API = "https://a.test/v2"
CACHE_API = "http://c/v2"


# -- the hosts to check --


def _parse_route_and_checked_urls(text: str) -> tuple[Route, list[str]]:
    """Return the route of a hosts.toml for the registry a.test, and the URLs in its check files, in order."""
    route, check_files = parse_route("a.test", text.encode())
    checked_urls: list[str] = []
    for host in route.hosts:
        checked_urls.extend(tomllib.loads(check_files[host.label])["host"])
    return route, checked_urls


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(PLAIN_ENTRY + REGISTRY_HOST + LAST_ENTRY, id="the usual file"),
        pytest.param(f'[host."{MIRROR}"]\n' + REGISTRY_HOST + LAST_ENTRY, id="a mirror without a token"),
        pytest.param(SINGLE_ENTRY, id="a single entry"),
    ],
)
def test_only_the_registry_is_checked_if_the_file_has_no_cache(text: str) -> None:
    route, checked_urls = _parse_route_and_checked_urls(text)

    assert checked_urls == [REGISTRY_API]
    assert route.has_one_host is True


@pytest.mark.parametrize(
    ("text", "expected_urls"),
    [
        pytest.param(
            f'server = "r.test"\n{PLAIN_ENTRY}[host."http://c/v2/"]',
            [CACHE_API, "https://r.test/v2"],
            id="URLs are completed as containerd does",
        ),
        pytest.param(
            '[host."http://c/v2/hub"]\noverride_path = true',
            ["http://c/v2/hub", REGISTRY_API],
            id="an overridden path stays",
        ),
        pytest.param(REGISTRY_HOST + CACHE_HOST, [CACHE_API, REGISTRY_API], id="a repeated host has its later place"),
        pytest.param(
            REGISTRY_HOST + "skip_verify = true",
            [REGISTRY_API, REGISTRY_API],
            id="the same URL with other options is another host",
        ),
        pytest.param(CACHE_HOST + DIGESTS_ONLY, [REGISTRY_API], id="a cache for digests is left out"),
        pytest.param(
            DIGESTS_ONLY + CACHE_HOST + 'Capabilities = ["Pull", "Resolve"]',
            [CACHE_API, REGISTRY_API],
            id="capitals and the capabilities of an unnamed server are ignored",
        ),
        pytest.param(
            'server = "r.test"\n' + DIGESTS_ONLY + CACHE_HOST, [CACHE_API], id="a server for digests is left out"
        ),
        pytest.param(f'server = "{MIRROR}"\n' + PLAIN_ENTRY, [], id="the mirror is the server"),
        pytest.param(
            f'[host."{MIRROR}".header]\nAuthorization = ["Basic x"]',
            [f"{MIRROR}/v2", REGISTRY_API],
            id="a host without our token is no mirror",
        ),
    ],
)
def test_each_other_host_that_resolves_tags_is_checked(text: str, expected_urls: list[str]) -> None:
    route, checked_urls = _parse_route_and_checked_urls(text)

    assert checked_urls == expected_urls
    assert route.has_one_host is False


@pytest.mark.parametrize("text", ["", "[host", "host = 7", "host.x = 7", 'server = "http://["\n' + PLAIN_ENTRY])
def test_an_invalid_file_has_no_host_to_check(text: str) -> None:
    route, checked_urls = _parse_route_and_checked_urls(text)

    assert checked_urls == []
    assert route.has_one_host is False


# -- which file applies --


def test_a_registry_has_the_route_of_the_first_directory_that_exists(tmp_path: Path) -> None:
    write_hosts(tmp_path, "_default", "[host.c0]")
    write_hosts(tmp_path, "r.test_5000_", "[host.c1]")  # containerd looks for this spelling first
    write_hosts(tmp_path, "r.test:5000", "[host.c2]")
    (tmp_path / "unreadable.test/hosts.toml").mkdir(parents=True)  # even root can't read a directory

    by_directory = read_routes(tmp_path)

    routes = Routes(by_directory=by_directory)
    assert routes.of("r.test:5000") == by_directory["r.test_5000_"]
    assert routes.of("R.test:5000") == by_directory["_default"]
    assert routes.of("unreadable.test") == Route()


def test_a_missing_certs_directory_has_no_routes(tmp_path: Path) -> None:
    assert read_routes(tmp_path / "missing") == {}


# -- where the mirror may ask containerd for a pod's pull secret --
# The mirror may ask only at a last entry that is on this node, and that containerd reaches after all checked hosts.
# `secret_address` is the address of that entry, or None.


@pytest.mark.parametrize(
    ("text", "address"),
    [
        pytest.param(PLAIN_ENTRY + CACHE_HOST + REGISTRY_HOST + LAST_ENTRY, "127.0.0.1:7950", id="after a cache"),
        pytest.param(
            PLAIN_ENTRY + REGISTRY_HOST + LAST_ENTRY + CACHE_HOST + DIGESTS_ONLY,
            "127.0.0.1:7950",
            id="before a cache for digests",
        ),
        pytest.param(REGISTRY_HOST + '[host."http://[::1]:7950/last/v2"]', "[::1]:7950", id="IPv6"),
    ],
)
def test_a_last_entry_on_loopback_may_ask_for_a_secret(text: str, address: str) -> None:
    assert parse_route("a.test", text.encode()).route.secret_address == address


@pytest.mark.parametrize(
    ("directory", "text"),
    [
        pytest.param("a.test", REGISTRY_HOST + '[host."http://127.0.0.1.test:7950/last/v2"]', id="not on loopback"),
        pytest.param("a.test", PLAIN_ENTRY + LAST_ENTRY + REGISTRY_HOST, id="before the registry"),
        pytest.param("a.test", PLAIN_ENTRY + REGISTRY_HOST + LAST_ENTRY + CACHE_HOST, id="before a cache"),
        pytest.param(
            "a.test", PLAIN_ENTRY + REGISTRY_HOST + DIGESTS_ONLY + LAST_ENTRY, id="only the server resolves tags"
        ),
        pytest.param("a.test", SINGLE_ENTRY, id="no last entry"),
        pytest.param("_default", PLAIN_ENTRY + REGISTRY_HOST + LAST_ENTRY, id="the server is another registry"),
    ],
)
def test_no_other_entry_may_ask_for_a_secret(directory: str, text: str) -> None:
    assert parse_route(directory, text.encode()).route.secret_address is None


# -- the check files --
# containerd repeats its requests to the host that it asks last, which would triple the time of a check. So a check
# file's server is `DEAD_END`, an address at which nothing listens.

FILE_WITH_OPTIONS = f"""\
CA = "ca.crt"
client = [["a.pem", "/a.key"]]
{CACHE_HOST}
header.Key = "secret"
rewrite."^a" = "b"
dial_timeout = "1ms"
"""


def _add_mirror_with_checks(certs: Path) -> None:
    HostsFiles(certs).add([Registry.parse("_default")], Mirrors((MIRROR,), token=TOKEN), replace=True, with_checks=True)


def _check_directories(certs: Path, registry: str) -> list[Path]:
    return [certs / CHECKS_DIRECTORY / host.label for host in read_routes(certs)[registry].hosts]


def test_a_check_file_has_the_options_of_its_host(tmp_path: Path) -> None:
    """These may be secret, such as a header, so only the file's owner may read it."""
    write_hosts(tmp_path, "a.test", FILE_WITH_OPTIONS)

    _add_mirror_with_checks(tmp_path)

    cache_file, registry_file = (each / "_default/hosts.toml" for each in _check_directories(tmp_path, "a.test"))
    cache_options = {"header": {"Key": "secret"}, "rewrite": {"^a": "b"}, "override_path": True}
    assert tomllib.loads(cache_file.read_text()) == {"server": DEAD_END, "host": {CACHE_API: cache_options}}

    # The options at the top of the operator's file belong to the registry. Their relative paths still lead there.
    registry_options = {
        "ca": "../../../a.test/ca.crt",
        "client": [["../../../a.test/a.pem", "/a.key"]],
        "override_path": True,
    }
    assert tomllib.loads(registry_file.read_text()) == {"server": DEAD_END, "host": {REGISTRY_API: registry_options}}

    assert stat.S_IMODE(cache_file.stat().st_mode) == 0o600
    assert stat.S_IMODE(registry_file.stat().st_mode) == 0o600
    assert "secret" not in repr(read_routes(tmp_path)["a.test"])


def test_a_check_file_goes_when_no_host_needs_it(tmp_path: Path) -> None:
    write_hosts(tmp_path, "a.test", FILE_WITH_OPTIONS)
    _add_mirror_with_checks(tmp_path)
    cache_directory, registry_directory = _check_directories(tmp_path, "a.test")

    write_hosts(tmp_path, "a.test", "[host]")
    _add_mirror_with_checks(tmp_path)

    assert not cache_directory.exists()
    assert not registry_directory.exists()


@pytest.mark.parametrize(
    ("config_text", "headers"),
    [
        pytest.param(None, {}, id="no file"),
        pytest.param(
            'version = 2\n[plugins."io.containerd.grpc.v1.cri".registry.headers]\nK = ["a", "b"]',
            {"K": ["a", "b"]},
            id="version 2",
        ),
        pytest.param(
            'version = 3\n[plugins."io.containerd.cri.v1.images".registry.headers]\nK = ["a"]',
            {"K": ["a"]},
            id="version 3",
        ),
        pytest.param("[plugins", None, id="unknown after invalid TOML"),
        pytest.param("plugins.cri.registry.headers = 7", None, id="unknown after a wrong type"),
    ],
)
def test_the_headers_for_all_registries_come_from_containerds_config(
    tmp_path: Path, config_text: str | None, headers: RegistryHeaders | None
) -> None:
    config = tmp_path / "config.toml"
    if config_text:
        config.write_text(config_text)

    assert read_registry_headers(config) == headers
    assert find_routes(tmp_path / "certs.d", config).knows_headers is (headers is not None)
