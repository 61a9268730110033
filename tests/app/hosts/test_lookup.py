"""Tests for which files of a registry's directory count as certificates. containerd goes by their names alone."""

import os
from pathlib import Path

from app.hosts.lookup import certificate_files, read_routes
from tests.app.hosts.certs_dir import write_hosts


def test_only_files_with_the_suffix_of_a_certificate_or_key_count(tmp_path: Path) -> None:
    for name in ("ca.crt", "client.cert", "client.key", "ca.pem", "hosts.toml"):
        (tmp_path / name).touch()
    (tmp_path / "a-directory.crt").mkdir()

    assert sorted(certificate_files(tmp_path)) == ["ca.crt", "client.cert", "client.key"]


def test_a_link_counts_even_if_its_target_is_out_of_sight(tmp_path: Path) -> None:
    """A pod mounts only some of the node's directories, so containerd may see a target that we don't."""
    (tmp_path / "ca.crt").symlink_to(tmp_path / "not-mounted" / "ca.crt")

    assert certificate_files(tmp_path) == ("ca.crt",)


def test_a_missing_directory_has_no_certificates(tmp_path: Path) -> None:
    assert certificate_files(tmp_path / "missing") == ()


def test_client_certificates_at_the_same_path_differ_by_their_content(tmp_path: Path) -> None:
    for registry, certificate in {"a.test": "first", "b.test": "first", "c.test": "second"}.items():
        write_hosts(tmp_path, registry, '[host."https://c"]\nclient = "node.pem"')
        (tmp_path / registry / "node.pem").write_text(certificate)

    routes = read_routes(tmp_path)

    assert routes["a.test"].credentials == routes["b.test"].credentials != routes["c.test"].credentials


def test_a_client_certificate_that_is_no_regular_file_stays_unread_and_unknown(tmp_path: Path) -> None:
    """Reading a pipe would block. A device stands in for it here, so that a failure does not hang."""
    write_hosts(tmp_path, "a.test", '[host."https://c"]\nclient = "node.pem"')
    (tmp_path / "a.test/node.pem").symlink_to(os.devnull)

    assert read_routes(tmp_path)["a.test"].credentials is None
