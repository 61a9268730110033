"""With a key, containerd verifies its mirror by the CA file, and fails each pull if that file is missing.

So each entry of the mirror must have TLS, and no hosts.toml may name the file while it is not there. The fixture
`certs` has files of the operator for docker.io, quay.io and ghcr.io.
"""

import errno
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from app.hosts.atomic import FileSnapshot, FileSystem
from app.hosts.ca_file import CA_FILE
from app.hosts.check_file import CHECKS_DIRECTORY
from app.hosts.files import HostsFiles
from app.hosts.lookup import read_routes
from app.hosts.mirrors import Mirrors
from app.hosts.plan import MirrorError
from tests.app.hosts.certs_dir import FileSystemWithoutFsync, read_settings, snapshot_tree, write_hosts
from tests.app.hosts.example_node import ALL_REGISTRIES, DEFAULT, DOCKER_IO, MIRROR, MIRRORS, QUAY_IO

TOKEN = f"Bearer rykte_{0:064}"
#: Nothing parses the certificates here.
CERTIFICATES = "the certificates\n"
VERIFIED_MIRROR = "https://127.0.0.1:5000"
WITH_KEY = MIRRORS.with_key(token=TOKEN, certificates=CERTIFICATES)


def _files(certs: Path, *later_dirs: Path) -> HostsFiles:
    return HostsFiles(certs, FileSystemWithoutFsync(), later_dirs)


def _tables_of_mirror(directory: Path) -> list[tuple[str, dict[str, Any]]]:
    """Return the URL and the options of each host and server at the mirror's address, with any scheme."""
    settings = read_settings(directory)
    tables = [*settings["host"].items(), (settings.get("server", ""), settings)]
    return [(url, options) for url, options in tables if "127.0.0.1:5000" in url]


def _assert_mirror_is_verified(directory: Path) -> None:
    tables = _tables_of_mirror(directory)
    assert tables
    for url, options in tables:
        tls_options = {name: value for name, value in options.items() if name.lower() in ("ca", "skip_verify")}
        assert url.startswith(VERIFIED_MIRROR)
        assert tls_options == {"ca": "../rykte-ca.pem", "skip_verify": False}


def _without_ca_file(certs: Path) -> dict[str, tuple[object, ...]]:
    return {name: entry for name, entry in snapshot_tree(certs).items() if name != CA_FILE}


# -- each entry has TLS --


@pytest.mark.parametrize(
    "mirrors",
    [
        pytest.param(WITH_KEY, id="plain and last entry"),
        pytest.param(replace(WITH_KEY, uses_chunks=True), id="single entry"),
        pytest.param(replace(WITH_KEY, upstream=False), id="server of an air gap"),
        pytest.param(replace(WITH_KEY, resolve_tags=False), id="no tags"),
    ],
)
def test_each_entry_has_tls_and_the_ca_file(certs: Path, mirrors: Mirrors) -> None:
    _files(certs).add(ALL_REGISTRIES, mirrors)

    for registry in ALL_REGISTRIES:
        _assert_mirror_is_verified(certs / registry.host)


@pytest.mark.parametrize(
    ("given", "verified"),
    [
        pytest.param("http://127.0.0.1:7950", "https://127.0.0.1:7950", id="http"),
        pytest.param("https://127.0.0.1:7950", "https://127.0.0.1:7950", id="https"),
        pytest.param("http://node.test", "https://node.test:80", id="the port of http"),
        pytest.param("http://[::1]", "https://[::1]:80", id="IPv6 without a port"),
        pytest.param("https://node.test", "https://node.test", id="the port of https"),
    ],
)
def test_a_key_changes_the_first_mirrors_scheme_but_not_its_address_or_options(given: str, verified: str) -> None:
    mirrors = Mirrors((given, "http://cache.test"), options={given: {"dial_timeout": "1s"}})

    with_key = mirrors.with_key(token=TOKEN, certificates=CERTIFICATES)

    assert with_key.urls == (verified, "http://cache.test")
    assert with_key.host_options(verified)["dial_timeout"] == "1s"
    assert "ca" not in with_key.host_options("http://cache.test")


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(f'[host."{MIRROR}"]\n', id="plain HTTP"),
        pytest.param(f'[host."{MIRROR}/v2/"]\n', id="plain HTTP with a path"),
        pytest.param(f'[host."{MIRROR}/last/v2"]\n', id="a plain last entry"),
        pytest.param(f'server = "{MIRROR}"\n[host]\n', id="a plain server"),
        pytest.param(f'[host."{VERIFIED_MIRROR}"]\nSkip_Verify = true\nCA = "a.crt"\n', id="other TLS options"),
    ],
)
def test_the_operators_entry_for_the_same_mirror_is_no_way_around_tls(tmp_path: Path, text: str) -> None:
    write_hosts(tmp_path, "docker.io", text)

    _files(tmp_path).add([DOCKER_IO], WITH_KEY)
    _assert_mirror_is_verified(tmp_path / "docker.io")

    _files(tmp_path).remove()
    assert (tmp_path / "docker.io/hosts.toml").read_text() == text


def test_blocks_without_tls_are_replaced(certs: Path) -> None:
    """0.1.0-rc.5 wrote the token into plain entries."""
    _files(certs).add(ALL_REGISTRIES, replace(MIRRORS, token=TOKEN))

    _files(certs).add(ALL_REGISTRIES, WITH_KEY)

    for registry in ALL_REGISTRIES:
        _assert_mirror_is_verified(certs / registry.host)


def test_tls_changes_neither_the_routes_nor_the_files_for_checks(certs: Path) -> None:
    """Both must leave the mirror out. In a file for checks, the CA file's relative path would also be wrong."""
    _files(certs).add(ALL_REGISTRIES, replace(MIRRORS, token=TOKEN), with_checks=True)
    plain_routes = read_routes(certs)
    plain_checks = snapshot_tree(certs / CHECKS_DIRECTORY)

    _files(certs).add(ALL_REGISTRIES, WITH_KEY, with_checks=True)

    assert read_routes(certs).items() >= plain_routes.items()
    assert snapshot_tree(certs / CHECKS_DIRECTORY) == plain_checks


# -- the file comes first, and stays --


def test_the_ca_file_is_on_the_disk_before_any_block(certs: Path) -> None:
    steps = []

    class RecordingFileSystem(FileSystem):
        def flush(self, fd: int) -> None:
            steps.append("flush")

        def rename(self, source: Path, target: Path) -> None:
            steps.append(f"rename to {target.name}")
            super().rename(source, target)

    HostsFiles(certs, RecordingFileSystem()).add(ALL_REGISTRIES, WITH_KEY)

    assert steps[:3] == ["flush", f"rename to {CA_FILE}", "flush"]  # the content, the name, and the directory
    assert (certs / CA_FILE).stat().st_mode & 0o777 == 0o644


def _replace_by_dangling_link(path: Path) -> None:
    path.unlink()
    path.symlink_to("nowhere")


@pytest.mark.parametrize(
    "damage",
    [
        pytest.param(Path.unlink, id="deleted"),
        pytest.param(lambda path: path.write_text(""), id="emptied"),
        pytest.param(lambda path: path.write_text("those of another node"), id="changed"),
        pytest.param(_replace_by_dangling_link, id="a link"),
    ],
)
def test_add_restores_the_ca_file(certs: Path, damage: Callable[[Path], object]) -> None:
    _files(certs).add([DOCKER_IO], WITH_KEY)
    damage(certs / CA_FILE)

    changes = _files(certs).add([DOCKER_IO], WITH_KEY)

    assert [(change.directory, change.outcome) for change in changes] == [
        (CA_FILE, "written"),
        ("docker.io", "unchanged"),
    ]
    assert (certs / CA_FILE).read_text() == CERTIFICATES


def test_a_right_ca_file_is_not_written_again(certs: Path) -> None:
    """Each write would cause another run of the watch."""
    _files(certs).add(ALL_REGISTRIES, WITH_KEY)
    before = snapshot_tree(certs)

    _files(certs).add(ALL_REGISTRIES, WITH_KEY)

    assert snapshot_tree(certs) == before


@pytest.mark.parametrize("take_out", [HostsFiles.remove, HostsFiles.withdraw])
def test_the_ca_file_is_all_that_stays(certs: Path, take_out: Callable[[HostsFiles], object]) -> None:
    before = snapshot_tree(certs)
    _files(certs).add(ALL_REGISTRIES, WITH_KEY, with_checks=True)
    FileSystem.temporary_path(certs / CA_FILE).write_text("left by a crash")

    take_out(_files(certs))

    assert (certs / CA_FILE).read_text() == CERTIFICATES
    assert _without_ca_file(certs) == before


def test_a_mirror_without_a_key_gets_no_ca_file(certs: Path) -> None:
    _files(certs).add(ALL_REGISTRIES, MIRRORS)

    assert not (certs / CA_FILE).exists()


def test_the_ca_file_of_a_later_certs_directory_is_no_registry(tmp_path: Path) -> None:
    """containerd's default `config_path` ends with Docker's certs directory, which may have the mirror too."""
    _files(tmp_path / "docker").add([QUAY_IO], WITH_KEY)

    changes = _files(tmp_path / "containerd", tmp_path / "docker").add([DEFAULT], WITH_KEY)

    outcomes = {change.directory: change.outcome for change in changes}
    assert outcomes == {CA_FILE: "written", "quay.io": "written", "_default": "written"}


# -- the file can't be written --


class NoSpaceForCaFile(FileSystemWithoutFsync):
    def write(self, path: Path, wanted: FileSnapshot) -> None:
        if CA_FILE in path.name:
            path.touch()
            raise OSError(errno.ENOSPC, "No space left on device")
        super().write(path, wanted)


@pytest.mark.parametrize("had_blocks", [False, True], ids=["first run", "the file was deleted"])
def test_without_the_ca_file_no_block_stays(certs: Path, had_blocks: bool) -> None:
    before = snapshot_tree(certs)
    if had_blocks:
        _files(certs).add(ALL_REGISTRIES, WITH_KEY)
        (certs / CA_FILE).unlink()

    with pytest.raises(MirrorError, match=f"{CA_FILE} is not written, so the mirrors are taken out: .*No space"):
        HostsFiles(certs, NoSpaceForCaFile()).add([DOCKER_IO], WITH_KEY)

    assert snapshot_tree(certs) == before


def test_a_directory_in_place_of_the_ca_file_keeps_the_mirror_out(certs: Path) -> None:
    (certs / CA_FILE).mkdir()
    before = snapshot_tree(certs)

    with pytest.raises(MirrorError, match="is not a regular file"):
        _files(certs).add(ALL_REGISTRIES, WITH_KEY)

    assert snapshot_tree(certs) == before


def test_an_air_gap_is_not_opened_for_lack_of_the_ca_file(certs: Path) -> None:
    air_gap = replace(WITH_KEY, upstream=False)
    _files(certs).add(ALL_REGISTRIES, air_gap)
    (certs / CA_FILE).unlink()
    before = snapshot_tree(certs)

    with pytest.raises(MirrorError, match="the air gap stays"):
        HostsFiles(certs, NoSpaceForCaFile()).add(ALL_REGISTRIES, air_gap)

    assert snapshot_tree(certs) == before
