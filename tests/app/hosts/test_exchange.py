"""The files in `--exchange-dir`, and the hosts.toml files that `mirror add` writes for the registries listed there."""

import errno
import os
import shutil
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from app.cli import cli
from app.hosts.atomic import FileSnapshot, FileSystem
from app.hosts.exchange import (
    MAX_LEARNED,
    REGISTRIES_FILE,
    ROUTES_FILE,
    load_registries,
    load_routes,
    save_registries,
    save_routes,
)
from app.hosts.files import LOCK_FILE, HostsFiles
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from app.hosts.routes import Routes
from tests.app.hosts.certs_dir import write_hosts
from tests.app.hosts.test_routes import CACHE, OURS

WRAPPED = [OURS, "https://a.test", f"{OURS}/last/v2"]
WITH_CACHE = [OURS, "http://c", *WRAPPED[1:]]


@pytest.fixture
def certs(tmp_path: Path) -> Path:
    """The directory of the hosts.toml files. Its parent is the `--exchange-dir`."""
    return tmp_path / "certs.d"


def add(certs: Path, listed: list[str] | None, *options: str, registry: str = "_default") -> set[str]:
    """Run the chart's command with this list, and return the registries that have a directory."""
    (certs.parent / REGISTRIES_FILE).unlink(missing_ok=True)
    if listed is not None:
        save_registries(certs.parent, listed)
    places = [f"--certs-dir={certs}", f"--exchange-dir={certs.parent}", f"--registry={registry}"]
    result = CliRunner().invoke(cli, ["mirror", "add", "--replace", f"--mirror={OURS}", *places, *options])
    assert result.exit_code == 0
    assert {line.split()[0] for line in result.stdout.splitlines()} <= {"written", "unchanged", "removed"}
    return {each.name for each in certs.glob("[!._]*")}


def hosts(certs: Path, name: str = "a.test") -> list[str]:
    return list(tomllib.loads((certs / name / "hosts.toml").read_text())["host"])


def test_invalid_names(tmp_path: Path) -> None:
    """No name can leave the directory, hit one of our own, or add text to a file."""
    names = ["", ".", "..", "../x", "/etc", "a/b", "_default", LOCK_FILE, "a.test_1_", 'a"]', "a\r", "a\0", "ä"]
    names += ["a" * 256, "a:0", "u@a.test", "[fe80::1%/..]", "localhost:5000", "127.0.0.1", "[::1]:1", "rykte.invalid"]
    save_registries(tmp_path, [*names, "a.test"])
    assert load_registries(tmp_path) == ["a.test"]


def test_the_list_is_limited(tmp_path: Path) -> None:
    """Root does not rely on the mirror for that."""
    names = [f"r{number}.test" for number in range(10_000)]
    save_registries(tmp_path, names)
    assert load_registries(tmp_path) == names[:MAX_LEARNED]


def test_root_follows_no_link(tmp_path: Path) -> None:
    """The mirror may write to the directory, but can't make root read or write another file, or wait for a pipe."""
    victim = tmp_path / "victim"
    victim.write_text("secret")
    for link in tmp_path / REGISTRIES_FILE, tmp_path / ROUTES_FILE, FileSystem().temporary_path(tmp_path / ROUTES_FILE):
        link.symlink_to(victim)
    save_routes(tmp_path, Routes())
    assert (load_registries(tmp_path), victim.read_text()) == (None, "secret")
    (tmp_path / REGISTRIES_FILE).unlink()
    os.mkfifo(tmp_path / REGISTRIES_FILE)
    assert load_registries(tmp_path) == []


@pytest.mark.parametrize("content", [b"", b"[]", b'{"by_directory": 7}'])
def test_unusable_routes(tmp_path: Path, content: bytes) -> None:
    """A missing or invalid file has no routes."""
    assert load_routes(tmp_path) == Routes()
    (tmp_path / ROUTES_FILE).write_bytes(content)
    assert load_routes(tmp_path) == Routes()


def test_the_life_of_a_learned_file(certs: Path) -> None:
    """It outlasts a restart of the pod, and goes when its registry leaves the list, or with `mirror remove`."""
    names = ["a.test", "B.test:5000", "[fd00::1]:5000", "hosts.toml", f"{'a' * 250}:5000"]
    assert add(certs, names) == add(certs, None) == set(names)
    assert (hosts(certs), hosts(certs, "_default")) == (WRAPPED, [OURS])
    assert load_routes(certs.parent).of("B.test:5000").secret_address == "127.0.0.1:7950"
    assert (certs.parent / ROUTES_FILE).stat().st_mode & 0o777 == 0o640
    assert add(certs, ["a.test"]) == {"a.test"}
    HostsFiles(certs).remove()
    assert list(certs.iterdir()) == []


def test_a_learned_file_follows_the_default(certs: Path) -> None:
    """A cache that the operator adds to `_default`, and later removes, applies to learned registries too."""
    add(certs, ["a.test"])
    write_hosts(certs, "_default", CACHE)
    add(certs, ["a.test"])
    assert hosts(certs) == WITH_CACHE
    shutil.rmtree(certs / "_default")
    add(certs, ["a.test"])
    assert hosts(certs) == WRAPPED


@pytest.mark.parametrize(("registry", "directory"), [("a.test", "a.test"), ("a.test:1", "a.test_1_")])
def test_the_operators_file_wins(certs: Path, registry: str, directory: str) -> None:
    """It replaces the learned one, and stays without the list, and after `mirror remove`."""
    add(certs, [registry])
    write_hosts(certs, directory, CACHE)
    for listed in [registry], []:
        assert add(certs, listed) == {directory}
        assert hosts(certs, directory) == [OURS, "http://c", f"https://{registry}", WRAPPED[-1]]
    HostsFiles(certs).remove()
    assert [(each.name, (each / "hosts.toml").read_text()) for each in certs.iterdir()] == [(directory, CACHE)]


def test_an_emptied_directory_stays_ours(certs: Path) -> None:
    """After a purge of all files it gets `_default`'s settings again, or goes, instead of hiding them."""
    for finish, left in (lambda: add(certs, ["a.test"]), True), (HostsFiles(certs).remove, False):
        add(certs, ["a.test"])
        (certs / "a.test/hosts.toml").rename(certs / "a.test/hosts.toml.bak")
        write_hosts(certs, "_default", CACHE)
        finish()
        assert hosts(certs) == WITH_CACHE if left else not (certs / "a.test").exists()


def test_what_forget_removes(certs: Path) -> None:
    """Only the learned directories go: not those that are named, strict, or keep a later directory visible."""
    later = certs.with_name("later.d")
    write_hosts(later, "later.test", CACHE)
    certs.with_name("config.toml").write_text(
        f'version = 3\n[plugins."io.containerd.cri.v1.images".registry]\nconfig_path = "{certs}:{later}"\n'
    )
    needed = {"named.test", "strict.test", "later.test"}
    options = "--registry=named.test", "--strict-registry=strict.test"
    assert add(certs, ["a.test", *needed], *options) == {"a.test", *needed}

    forget = ["mirror", "forget", f"--certs-dir={certs}", f"--containerd-config={certs.with_name('config.toml')}"]
    assert CliRunner().invoke(cli, [*forget, "--strict-registry=strict.test"]).exit_code == 0
    assert {each.name for each in certs.glob("[!._]*")} == needed

    HostsFiles(certs).remove()
    assert CliRunner().invoke(cli, [*forget, "--strict-registry=strict.test"]).exit_code == 0
    assert list(certs.iterdir()) == []


def test_the_list_changes_no_policy(certs: Path) -> None:
    """It neither mirrors a registry that the operator has left out, nor opens an air gap, nor wraps a strict one."""
    assert "a.test" not in add(certs, ["a.test"], registry="b.test")
    assert "a.test" not in add(certs, ["a.test"], "--no-upstream")
    for listed in ["a.test"], []:
        add(certs, listed, "--strict-registry=a.test")
        assert hosts(certs) == [OURS]


def test_no_directory_without_its_file(certs: Path) -> None:
    """If the disk fills up, no empty directory hides `_default` with the operator's cache."""

    class FullDisk(FileSystem):
        def write(self, path: Path, wanted: FileSnapshot) -> None:
            if b"a.test" in wanted.content:
                raise OSError(errno.ENOSPC, "No space left on device")
            super().write(path, wanted)

    changes = HostsFiles(certs, FullDisk()).add([Registry.parse("_default")], Mirrors((OURS,)), learned=["a.test"])
    assert [each.outcome for each in changes] == ["written", "failed"]
    assert not (certs / "a.test").exists()
