"""Tests for `Routes.other_hosts`, on files that `files.py` writes and `lookup.py` reads.

A pull's report counts all bytes that the mirror did not send as the registry's. They may in fact come from a cache in
the operator's hosts.toml, so the report names these *other hosts*.
"""

from pathlib import Path

import pytest

from app.hosts.files import HostsFiles
from app.hosts.lookup import read_routes
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from app.hosts.routes import Routes
from tests.app.hosts.certs_dir import write_hosts


def read_other_hosts(certs_dir: Path, registry: str) -> list[str]:
    return Routes(str(certs_dir), read_routes(certs_dir)).other_hosts(registry)


@pytest.mark.parametrize(
    ("operators_file", "expected"),
    [
        pytest.param(None, [], id="no file"),
        pytest.param('server = "https://registry-1.docker.io:443"\n[host]\n', [], id="the registry itself"),
        pytest.param(
            '[host."https://b.example"]\n[host."a.example:5000"]\n', ["b.example", "a.example:5000"], id="two caches"
        ),
        pytest.param(
            '[host."https://cache.example"]\ncapabilities = ["pull"]\n', ["cache.example"], id="a cache for digests"
        ),
        pytest.param('server = "https://cache.example"\n[host]\n', ["cache.example"], id="a cache as the server"),
        pytest.param(
            '[host."https://user:secret@cache.example/v2/secret"]\n', ["cache.example"], id="secrets are left out"
        ),
        pytest.param('[host."http://127.0.0.1:5000"]\n', ["127.0.0.1:5000"], id="a cache on the node"),
    ],
)
def test_the_operators_hosts_are_named_but_not_the_mirror(
    tmp_path: Path, operators_file: str | None, expected: list[str]
) -> None:
    if operators_file:
        write_hosts(tmp_path, "docker.io", operators_file)
    HostsFiles(tmp_path).add([Registry.parse("docker.io")], Mirrors(("http://127.0.0.1:7950",)))
    assert "127.0.0.1:7950" in (tmp_path / "docker.io/hosts.toml").read_text()

    assert read_other_hosts(tmp_path, "docker.io") == expected


def test_a_registry_without_a_directory_has_the_hosts_of_the_default(tmp_path: Path) -> None:
    caches = [f"cache-{number}" for number in range(20)]
    write_hosts(tmp_path, "_default", "".join(f'[host."{cache}"]\n' for cache in caches))

    assert read_other_hosts(tmp_path, "quay.io") == caches


@pytest.mark.parametrize("text", ["no TOML", "host = 1", 'server = 1\n[host."cache"]', '[host."http://["]'])
def test_a_broken_or_missing_file_names_no_host(tmp_path: Path, text: str) -> None:
    write_hosts(tmp_path, "broken.test", text)

    assert read_other_hosts(tmp_path, "broken.test") == []
    assert read_other_hosts(tmp_path, "missing.test") == []
