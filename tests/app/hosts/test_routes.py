"""The hosts that a check asks, and the files that it needs."""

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

OURS = "http://127.0.0.1:7950"
TOKEN = bearer_header(b"key")
PLAIN = f'[host."{OURS}".header]\nAuthorization = "{TOKEN}"\n'
LAST = f'[host."{OURS}/last/v2"]\n'
SINGLE = f'[host."{OURS}/single/v2"]\n'
COPY = '[host."https://a.test"]\ndial_timeout = "1s"\n'
CACHE = '[host."http://c"]\n'
PULLS = 'capabilities = ["pull"]\n'


@pytest.mark.parametrize(
    ("text", "apis", "has_one_host"),
    [
        (PLAIN + COPY + LAST, "https://a.test/v2", True),
        (f'[host."{OURS}"]\n{COPY}{LAST}', "https://a.test/v2", True),
        (SINGLE, "https://a.test/v2", True),
        (f'server = "r.test"\n{PLAIN}[host."http://c/v2/"]', "http://c/v2 https://r.test/v2", False),
        ('[host."http://c/v2/hub"]\noverride_path = true', "http://c/v2/hub https://a.test/v2", False),
        (COPY + CACHE, "http://c/v2 https://a.test/v2", False),
        (COPY + "skip_verify = true", "https://a.test/v2 https://a.test/v2", False),
        (CACHE + PULLS, "https://a.test/v2", False),
        (f'{PULLS}{CACHE}Capabilities = ["Pull", "Resolve"]', "http://c/v2 https://a.test/v2", False),
        (f'server = "r.test"\n{PULLS}{CACHE}', "http://c/v2", False),
        (f'server = "{OURS}"\n{PLAIN}', "", False),
        (f'[host."{OURS}".header]\nAuthorization = ["Basic x"]', f"{OURS}/v2 https://a.test/v2", False),
        *((text, "", False) for text in ("", "[host", "host = 7", "host.x = 7", f'server = "http://["\n{PLAIN}')),
    ],
)
def test_the_hosts_of_a_registry(text: str, apis: str, has_one_host: bool) -> None:
    """The hosts are those that containerd asks for tags, without the mirror. An invalid file has none."""
    route, files = parse_route("a.test", text.encode())
    assert [api for host in route.hosts for api in tomllib.loads(files[host.label])["host"]] == apis.split()
    assert route.has_one_host is has_one_host


def test_where_the_hosts_are_looked_up(tmp_path: Path) -> None:
    """The first directory that exists counts, as in containerd, even if its file can't be read."""
    for number, name in enumerate(("_default", "r.test_5000_", "r.test:5000")):
        write_hosts(tmp_path, name, f"[host.c{number}]")
    (tmp_path / "a.test/hosts.toml").mkdir(parents=True)  # even root can't read a directory
    found = read_routes(tmp_path)
    routes = [Routes("", found).of(name) for name in ("r.test:5000", "R.test:5000", "a.test")]
    assert routes == [found["r.test_5000_"], found["_default"], Route()]
    assert read_routes(tmp_path / "missing") == {}


@pytest.mark.parametrize(
    ("name", "text", "address"),
    [
        ("a.test", PLAIN + CACHE + COPY + LAST, "127.0.0.1:7950"),
        ("a.test", PLAIN + COPY + LAST + CACHE + PULLS, "127.0.0.1:7950"),
        ("a.test", COPY + LAST.replace("127.0.0.1", "[::1]"), "[::1]:7950"),
        ("a.test", COPY + LAST.replace("127.0.0.1", "127.0.0.1.test"), None),
        ("a.test", PLAIN + LAST + COPY, None),
        ("a.test", PLAIN + COPY + LAST + CACHE, None),
        ("a.test", PLAIN + COPY + PULLS + LAST, None),
        ("a.test", SINGLE, None),
        ("_default", PLAIN + COPY + LAST, None),
    ],
)
def test_where_the_mirror_may_ask_for_a_secret(name: str, text: str, address: str | None) -> None:
    """That needs a last entry on loopback, which the pull reaches only after each host that a check asks."""
    assert parse_route(name, text.encode())[0].secret_address == address


def add(certs: Path) -> None:
    HostsFiles(certs).add([Registry.parse("_default")], Mirrors((OURS,), token=TOKEN), replace=True, with_checks=True)


def test_a_check_has_the_options_of_the_pull(tmp_path: Path) -> None:
    """Each host's file has its whole table, is only for root, and goes when no host needs it."""
    options = 'header.Key = "secret"\nrewrite."^a" = "b"\ndial_timeout = "1ms"'
    write_hosts(tmp_path, "a.test", f'CA = "ca.crt"\nclient = [["a.pem", "/a.key"]]\n{CACHE}{options}')
    add(tmp_path)
    route = read_routes(tmp_path)["a.test"]
    files = [tmp_path / CHECKS_DIRECTORY / each.label / "_default/hosts.toml" for each in route.hosts]
    tables = {
        "http://c/v2": {"header": {"Key": "secret"}, "rewrite": {"^a": "b"}},
        "https://a.test/v2": {"ca": "../../../a.test/ca.crt", "client": [["../../../a.test/a.pem", "/a.key"]]},
    }
    assert [tomllib.loads(each.read_text()) for each in files] == [
        {"server": DEAD_END, "host": {api: table | {"override_path": True}}} for api, table in tables.items()
    ]
    assert {each.stat().st_mode & 0o777 for each in files} == {0o600}
    assert "secret" not in repr(route)
    write_hosts(tmp_path, "a.test", "[host]")
    add(tmp_path)
    assert not any(each.parents[1].exists() for each in files)


@pytest.mark.parametrize(
    ("text", "headers"),
    [
        (None, {}),
        ('version = 2\n[plugins."io.containerd.grpc.v1.cri".registry.headers]\nK = ["a", "b"]', {"K": ["a", "b"]}),
        ('version = 3\n[plugins."io.containerd.cri.v1.images".registry.headers]\nK = ["a"]', {"K": ["a"]}),
        ("[plugins", None),
        ("plugins.cri.registry.headers = 7", None),
    ],
)
def test_the_headers_for_all_registries(tmp_path: Path, text: str | None, headers: RegistryHeaders | None) -> None:
    """They come from containerd's configuration, and are unknown if that can't be read."""
    if text:
        (tmp_path / "config.toml").write_text(text)
    assert read_registry_headers(tmp_path / "config.toml") == headers
    assert find_routes(tmp_path / "certs.d", tmp_path / "config.toml").knows_headers is (headers is not None)
