"""The hosts that a check asks, and the files that it needs."""

import tomllib
from pathlib import Path

import pytest

from app.hosts.files import HostsFiles, read_routes
from app.hosts.plan import Mirrors, Registry
from app.hosts.routes import ROUTES_HEADER, ROUTES_REGISTRY, check_settings, decode_routes, parse_route
from app.oci.entry import Entry
from app.oci.key import CHECK_REGISTRY, parse_image_name
from lab.fakes.upstream import make_registry_check

OURS, TOKEN = "http://127.0.0.1:7950", "Bearer ours"


def write_hosts(certs: Path, name: str, text: str) -> None:
    (certs / name).mkdir()
    (certs / name / "hosts.toml").write_text(text)


def apis(registry: str, certs: Path) -> list[str]:
    """Return where the checks of this registry are redirected to."""
    urls = []

    def pull(name: str, _timeout_s: float, _secret: object) -> str:
        environ = {"REQUEST_METHOD": "HEAD", "PATH_INFO": name.replace("@", "/manifests/")}
        urls.append(check.redirect(environ, Entry.PLAIN, 2) or "")
        return "status: 502 Bad Gateway"

    check = make_registry_check(pull, certs, TOKEN)
    check(parse_image_name(f"{registry}/app:v1"), 1.0)
    return [url.partition("/app/")[0] for url in urls if "/app/" in url]


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        (f'server = "r.test"\n[host."{OURS}"]\n[host."http://c/v2/"]', f"{OURS}/v2 http://c/v2 https://r.test/v2"),
        (f'[host."{OURS}/first/v2"]\n[host."{OURS}/second/v2"]', "https://a.test/v2"),
        ('[host."http://c/v2/hub"]\noverride_path = true', "http://c/v2/hub https://a.test/v2"),
        ('server = "http://r"\n[host."http://r"]\n[host."http://c"]', "http://c/v2 http://r/v2"),
        ('[host."http://c"]\ncapabilities = ["pull"]', "https://a.test/v2"),
        ('capabilities = ["pull"]\n[host."http://c"]\ncapabilities = ["Resolve"]', "http://c/v2"),
        (f'[host."{OURS}".header]\nAuthorization = "{TOKEN}"', "https://a.test/v2"),
        (f'server = "{OURS}"\nheader.Authorization = "{TOKEN}"', ""),
        (f'[host."{OURS}".header]\nAuthorization = ["Basic x"]', f"{OURS}/v2 https://a.test/v2"),
        *(
            (text, "https://a.test/v2")
            for text in ("[host", "host = 7\nserver = 7", "host.x = 7", 'server = "http://["')
        ),
    ],
)
def test_the_hosts_of_a_registry(tmp_path: Path, text: str, hosts: str) -> None:
    """The hosts are those that containerd asks for tags. Without a usable hosts.toml, the only host is the registry."""
    write_hosts(tmp_path, "a.test", text)
    assert apis("a.test", tmp_path) == hosts.split()


def test_where_the_hosts_are_looked_up(tmp_path: Path) -> None:
    """The hosts.toml is looked up by containerd's rules."""
    assert apis("docker.io", tmp_path / "missing") == ["https://registry-1.docker.io/v2"]
    assert apis("short", tmp_path / "missing") == ["https://short/v2"]  # `ctr` allows such names
    write_hosts(tmp_path, "_default", 'server = "http://default"')
    assert apis("r.test:5000", tmp_path) == ["http://default/v2"]
    write_hosts(tmp_path, "r.test_5000_", 'server = "http://own"')
    assert apis("r.test:5000", tmp_path) == ["http://own/v2"]
    assert apis("R.test:5000", tmp_path) == ["http://default/v2"]
    (tmp_path / "docker.io").mkdir()
    assert apis("docker.io", tmp_path) == ["https://registry-1.docker.io/v2"]


def test_an_unreadable_file(tmp_path: Path) -> None:
    """If the mirror can't read the file, it does not guess the hosts."""
    (tmp_path / "a.test" / "hosts.toml").mkdir(parents=True)  # even root can't read a directory
    assert apis("a.test", tmp_path) == []


def test_what_a_host_is_sent() -> None:
    """Only other hosts than the registry get `ns`. No URL has userinfo, and a client certificate is noted."""
    route = parse_route("a.test", b'client = "node.pem"\n[host."http://user:secret@cache"]', TOKEN.__eq__)
    key = parse_image_name("a.test/app:v1")
    assert [(each.url(key, "manifests"), each.wants_certificate) for each in route.hosts] == [
        ("http://cache/v2/app/manifests/v1?ns=a.test", False),
        ("https://a.test/v2/app/manifests/v1", True),
    ]


def add(certs: Path) -> None:
    HostsFiles(certs).add([Registry.parse("_default")], Mirrors((OURS,), token=TOKEN), replace=True, with_checks=True)


def test_a_check_trusts_what_the_pull_trusts(tmp_path: Path) -> None:
    """Each host's CAs get a name of their own, without its secrets. The name goes when no host needs it."""
    write_hosts(tmp_path, "a.test", 'CA = "ca.crt"\nclient = "a.pem"\n[host.c]\nskip_verify = true\nheader.Key = "x"')
    add(tmp_path)
    routes = read_routes(tmp_path, TOKEN.__eq__)
    hosts = routes["a.test"].hosts + routes["_default"].hosts
    files = [tomllib.loads((tmp_path / each.check_registry / "hosts.toml").read_text()) for each in hosts]
    assert files == [
        {"server": f"{OURS}/last/v2", "host": {OURS: it}}
        for it in ({"skip_verify": True}, {"ca": "../a.test/ca.crt"}, {})
    ]
    (tmp_path / "a.test/hosts.toml").write_text("[host]")
    add(tmp_path)
    assert {each.name for each in tmp_path.glob("*.invalid")} == {CHECK_REGISTRY, ROUTES_REGISTRY}


def test_the_routes_of_many_registries(tmp_path: Path) -> None:
    """The header has the routes of all directories and no secret, and is small enough for the mirror's parser."""
    for number in range(100):
        write_hosts(
            tmp_path, f"r{number}.test", f'ca = "a.crt"\n[host."https://u:secret@c{number}"]\nheader.K = "secret"'
        )
    add(tmp_path)
    text = tomllib.loads((tmp_path / ROUTES_REGISTRY / "hosts.toml").read_text())["host"][OURS]["header"][ROUTES_HEADER]
    assert len(text) < 8000
    assert decode_routes(text) == read_routes(tmp_path, TOKEN.__eq__)
    assert "secret" not in str(decode_routes(text))
    assert decode_routes(text[1:]) is None


@pytest.mark.parametrize("containerd", [1, 2])
@pytest.mark.parametrize(
    ("host", "is_loopback"),
    [("127.0.0.1", True), ("[::1]", True), ("localhost", True), ("10.0.0.1", False), ("127.0.0.1.test", False)],
)
def test_the_loopback_address(containerd: int, host: str, is_loopback: bool) -> None:
    """The file that the mirror writes for checks has one only if the mirror is on loopback."""
    route = parse_route(CHECK_REGISTRY, check_settings(f"http://{host}:7950", containerd).encode(), TOKEN.__eq__)
    assert route.loopback_address == (f"{host}:7950" if is_loopback else None)


@pytest.mark.parametrize(
    "rest",
    [
        'ca = "a.crt"',
        'CA = "a.crt"',
        'client = "a.pem"',
        "skip_verify = false",
        f'[host."{OURS}"]\nSkip_Verify = true',
        '[host."http://cache"]',
        '[host."http://127.0.0.1:5000"]',
        "[host",
    ],
)
def test_a_file_that_could_leak_a_secret(rest: str) -> None:
    """A file with a TLS option, with another host or with a mistake has no loopback address."""
    assert parse_route(CHECK_REGISTRY, f'server = "{OURS}"\n{rest}'.encode(), TOKEN.__eq__).loopback_address is None
