"""The hosts that a check asks."""

from pathlib import Path

import pytest

from app.upstream.hosts import hosts_of

OURS, TOKEN = "http://127.0.0.1:7950", "Bearer ours"


def write_hosts(certs: Path, name: str, text: str) -> None:
    (certs / name).mkdir()
    (certs / name / "hosts.toml").write_text(text)


def apis(registry: str, certs: Path) -> list[str]:
    return [each.api for each in hosts_of(registry, certs, TOKEN.__eq__)]


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        (f'server = "r.test"\n[host."{OURS}"]\n[host."http://c/v2/"]', f"{OURS}/v2 http://c/v2 https://r.test/v2"),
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
    (tmp_path / "docker.io").mkdir()
    assert apis("docker.io", tmp_path) == ["https://registry-1.docker.io/v2"]


def test_an_unreadable_file(tmp_path: Path) -> None:
    """If the mirror can't read the file, it does not guess the hosts."""
    (tmp_path / "a.test" / "hosts.toml").mkdir(parents=True)  # even root can't read a directory
    assert apis("a.test", tmp_path) == []


def test_what_a_host_is_sent(tmp_path: Path) -> None:
    """Only other hosts than the registry get `ns`. No URL has userinfo, and a client certificate is noted."""
    write_hosts(tmp_path, "a.test", 'client = "node.pem"\n[host."http://user:secret@cache"]')
    hosts = hosts_of("a.test", tmp_path, TOKEN.__eq__)
    assert [(each.api, each.query, each.wants_certificate) for each in hosts] == [
        ("http://cache/v2", "?ns=a.test", False),
        ("https://a.test/v2", "", True),
    ]
