"""Tests for the findings that the work of `rykte mirror add` is incomplete (`hosts-left`) or outdated.

A hosts.toml that the command creates hides two things from containerd: the certificates beside it that it does not
name, and the directories that come later in containerd's `config_path`.
"""

from pathlib import Path

import pytest

from app.hosts.blocks import BEGIN_MARKER
from tests.app.doctor.assertions import assert_fault, assert_healthy
from tests.app.doctor.fake_node import (
    CREATED_BY_RYKTE,
    LOOPBACK_ADDRESS,
    MIRROR_TABLE,
    REGISTRY_ADDRESSES,
    FakeNode,
    config_version_2,
)


def _add_later_directory_to_config_path(node: FakeNode) -> Path:
    """Return the directory, which does not exist yet."""
    later_dir = node.certs_dir.with_name("later.d")
    node.config_file.write_text(config_version_2(f"{node.certs_dir}:{later_dir}"))
    return later_dir


def _write_default_as_mirror_add(node: FakeNode, *, settings: str = "") -> None:
    node.write_hosts_with_last_entry("_default", CREATED_BY_RYKTE + settings + MIRROR_TABLE)


# -- files into which the command can't insert the mirror --


@pytest.mark.parametrize(
    "link_name", [pytest.param("a.test/hosts.toml", id="file"), pytest.param("a.test", id="directory")]
)
def test_a_link_whose_target_cannot_be_seen_is_reported(node: FakeNode, link_name: str) -> None:
    link = node.certs_dir / link_name
    link.parent.mkdir(exist_ok=True)
    link.symlink_to("/unseen")

    assert_fault(node, "hosts-left", text=f"{link_name} is a link to /unseen")


def test_a_file_without_a_host_table_is_reported_with_the_line_to_add(node: FakeNode) -> None:
    """Such a file means different things to different versions of containerd."""
    node.write_hosts("a.test", 'server = "b.test"\n')

    assert_fault(node, "hosts-left", text="add the line [host]")


def test_a_later_directory_that_the_pod_does_not_mount_is_reported(node: FakeNode) -> None:
    _add_later_directory_to_config_path(node)
    node.is_doctor_in_pod = True
    node.network.identities[REGISTRY_ADDRESSES["n1"]] = node.network.identities[LOOPBACK_ADDRESS]
    # containerd gets to the later directory only if the first has no `_default`.
    _write_default_as_mirror_add(node)
    (node.certs_dir / "_default").rename(node.certs_dir / "docker.io")
    node.containerd.registries_of_images = ["docker.io"]
    (node.certs_dir / "README").touch()  # a plain file is no registry's directory

    assert_fault(node, "hosts-left", text="later.d is in containerd's config_path")


# -- changes since the command ran --


def test_a_new_certificate_makes_the_file_outdated(node: FakeNode) -> None:
    _add_later_directory_to_config_path(node)
    _write_default_as_mirror_add(node)

    (node.certs_dir / "_default/ca.crt").touch()

    assert_fault(node, "hosts-outdated", text="does not name ca.crt")


def test_a_certificate_that_the_file_names_is_healthy(node: FakeNode) -> None:
    _add_later_directory_to_config_path(node)
    _write_default_as_mirror_add(node, settings='ca = ["ca.crt"]\n')

    (node.certs_dir / "_default/ca.crt").touch()

    assert_healthy(node)


def test_a_file_of_the_operator_need_not_name_each_certificate(node: FakeNode) -> None:
    """The command has only edited this file, which hid the certificate before, too."""
    _add_later_directory_to_config_path(node)
    node.write_hosts_with_last_entry("_default", BEGIN_MARKER + MIRROR_TABLE)

    (node.certs_dir / "_default/unused.crt").touch()

    assert_healthy(node)


def test_a_missing_certificate_makes_the_file_outdated(node: FakeNode) -> None:
    _add_later_directory_to_config_path(node)
    _write_default_as_mirror_add(node, settings='ca = "old.crt"\n')
    (node.certs_dir / "a.crt").touch()  # not beside the file, so it does not count

    assert_fault(node, "hosts-outdated", text="old.crt, which is missing")


def test_a_new_registry_in_a_later_directory_makes_the_default_outdated(node: FakeNode) -> None:
    later_dir = _add_later_directory_to_config_path(node)
    _write_default_as_mirror_add(node)

    (later_dir / "a.test").mkdir(parents=True)
    (later_dir / "a.test/ca.crt").touch()

    assert_fault(node, "hosts-outdated", text="later.d/a.test")
