"""Tests for which files of a registry's directory count as certificates. containerd goes by their names alone."""

from pathlib import Path

from app.hosts.lookup import certificate_files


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
