"""The mirror's entries say for which registry they were written, but only where our blocks name that registry.

The mirror ends each pull of another registry that comes with this header. So in a file that rightly serves several
registries, the header would break pulls.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from app.hosts.files import HostsFiles
from app.hosts.mirrors import Mirrors
from app.hosts.registries import Registry
from app.oci.entry import WRITTEN_FOR_HEADER
from app.oci.key import DOCTOR_REGISTRY
from tests.app.hosts.certs_dir import FileSystemWithoutFsync, read_settings, write_hosts
from tests.app.hosts.example_node import DEFAULT, MIRROR, MIRRORS

LAST_ENTRY = f"{MIRROR}/last/v2"


def _add(certs: Path, *registries: str, mirrors: Mirrors = MIRRORS, learned: tuple[str, ...] = ()) -> None:
    files = HostsFiles(certs, FileSystemWithoutFsync())
    files.add([Registry.parse(text) for text in registries], mirrors, learned=learned)


def _written_for(directory: Path) -> dict[str, str]:
    """Return the header's value for each host that has it."""
    headers = {url: options.get("header", {}) for url, options in read_settings(directory)["host"].items()}
    return {url: fields[WRITTEN_FOR_HEADER] for url, fields in headers.items() if WRITTEN_FOR_HEADER in fields}


@pytest.mark.parametrize(
    ("option", "directory", "written_for"),
    [
        pytest.param("a.test", "a.test", "a.test", id="named"),
        pytest.param("_default", "a.test", "a.test", id="a directory of the operator"),
        pytest.param("_default", "a.test_5000_", "a.test:5000", id="a port in underscores"),
        pytest.param("index.docker.io", "docker.io", "docker.io", id="Docker Hub"),
        pytest.param("http://a.test", "a.test", "a.test", id="a server without TLS"),
    ],
)
def test_the_entries_name_the_registry_that_the_blocks_name(
    tmp_path: Path, option: str, directory: str, written_for: str
) -> None:
    write_hosts(tmp_path, directory, "skip_verify = true\n")

    _add(tmp_path, option, mirrors=replace(MIRRORS, urls=(MIRROR, "https://cache.test")))

    assert _written_for(tmp_path / directory) == {MIRROR: written_for, LAST_ENTRY: written_for}


def test_a_learned_file_names_its_registry_but_the_default_does_not(tmp_path: Path) -> None:
    _add(tmp_path, "_default", learned=("a.test",))

    assert _written_for(tmp_path / "a.test") == {MIRROR: "a.test", LAST_ENTRY: "a.test"}
    assert _written_for(tmp_path / DEFAULT.host) == {}


def test_a_single_entry_names_the_registry_if_the_blocks_have_its_server(tmp_path: Path) -> None:
    _add(tmp_path, "http://a.test", mirrors=replace(MIRRORS, uses_chunks=True))

    assert _written_for(tmp_path / "a.test") == {f"{MIRROR}/single/v2": "a.test"}


@pytest.mark.parametrize(
    ("text", "mirrors"),
    [
        pytest.param('server = "https://cache.test"\n[host]\n', MIRRORS, id="the operator's server"),
        pytest.param('server = "https://a.test"\n[host]\n', MIRRORS, id="the operator names the registry"),
        pytest.param('[host."https://a.test"]\n', MIRRORS, id="the operator's host is the registry"),
        pytest.param("", replace(MIRRORS, upstream=False), id="an air gap"),
        pytest.param("", replace(MIRRORS, uses_chunks=True), id="a single entry"),
        pytest.param("", replace(MIRRORS, resolve_tags=False), id="no last entry"),
    ],
)
def test_a_file_whose_copy_would_mean_the_same_without_rykte_names_no_registry(
    tmp_path: Path, text: str, mirrors: Mirrors
) -> None:
    write_hosts(tmp_path, "a.test", text)

    _add(tmp_path, "a.test", mirrors=mirrors)

    assert _written_for(tmp_path / "a.test") == {}


def test_the_file_for_the_doctors_test_pull_names_no_registry(tmp_path: Path) -> None:
    HostsFiles(tmp_path).add([Registry(DOCTOR_REGISTRY, server=MIRROR)], MIRRORS)

    assert _written_for(tmp_path / DOCTOR_REGISTRY) == {}


@pytest.mark.parametrize("option", ["a.test", "http://a.test"])
@pytest.mark.parametrize("other_name", ["b.test", "_default"])
def test_the_next_run_drops_the_header_from_a_directory_that_a_link_now_shares(
    tmp_path: Path, option: str, other_name: str
) -> None:
    _add(tmp_path, option)
    (tmp_path / other_name).symlink_to("a.test")

    _add(tmp_path, option, "_default")

    assert _written_for(tmp_path / "a.test") == {}


def test_the_next_run_gives_a_copy_its_own_name(tmp_path: Path) -> None:
    write_hosts(tmp_path, "a.test", "skip_verify = true\n")
    _add(tmp_path, "_default")
    write_hosts(tmp_path, "b.test", (tmp_path / "a.test/hosts.toml").read_text())

    _add(tmp_path, "_default")

    assert _written_for(tmp_path / "b.test") == {MIRROR: "b.test", LAST_ENTRY: "b.test"}
