"""The hosts that may have sent the bytes which count as the registry's."""

from pathlib import Path

import pytest

from app.hosts.files import HostsFiles
from app.hosts.lookup import read_routes
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from app.hosts.routes import Routes


def read_other_hosts(certs_dir: Path, registry: str) -> list[str]:
    return Routes(str(certs_dir), read_routes(certs_dir)).other_hosts(registry)


def _write(certs_dir: Path, directory: str, text: str) -> None:
    (certs_dir / directory).mkdir()
    (certs_dir / directory / "hosts.toml").write_text(text)


@pytest.mark.parametrize(
    ("own_file", "expected"),
    [
        ("", []),
        ('server = "https://registry-1.docker.io:443"\n[host]\n', []),
        ('[host."https://b.example"]\n[host."a.example:5000"]\n', ["b.example", "a.example:5000"]),
        ('[host."https://cache.example"]\ncapabilities = ["pull"]\n', ["cache.example"]),
        ('server = "https://cache.example"\n[host]\n', ["cache.example"]),
        ('[host."https://user:secret@cache.example/v2/secret"]\n', ["cache.example"]),
        ('[host."http://127.0.0.1:5000"]\n', ["127.0.0.1:5000"]),
    ],
    ids=["no file", "the registry", "two caches", "only digests", "a server", "a password", "a cache on the node"],
)
def test_only_the_operators_hosts_are_named(tmp_path: Path, own_file: str, expected: list[str]) -> None:
    """The mirror's entries, the registry itself and the secrets in a URL are left out."""
    if own_file:
        _write(tmp_path, "docker.io", own_file)
    HostsFiles(tmp_path).add([Registry.parse("docker.io")], Mirrors(("http://127.0.0.1:7950",)))
    assert "127.0.0.1:7950" in (tmp_path / "docker.io/hosts.toml").read_text()
    assert read_other_hosts(tmp_path, "docker.io") == expected


def test_the_hosts_of_the_default_file(tmp_path: Path) -> None:
    """`_default` counts for a registry without a directory."""
    _write(tmp_path, "_default", "".join(f'[host."cache-{number}"]\n' for number in range(20)))
    assert read_other_hosts(tmp_path, "quay.io") == [f"cache-{number}" for number in range(20)]


@pytest.mark.parametrize("text", ["no TOML", "host = 1", 'server = 1\n[host."cache"]', '[host."http://["]'])
def test_files_that_containerd_ignores(tmp_path: Path, text: str) -> None:
    """A broken or missing file names no host, and does not break the report."""
    _write(tmp_path, "quay.io", text)
    assert read_other_hosts(tmp_path, "quay.io") == read_other_hosts(tmp_path, "ghcr.io") == []
