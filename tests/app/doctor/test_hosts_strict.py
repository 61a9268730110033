"""Tests for the hosts.toml files that bypass a strict registry, or keep containerd from reaching it.

A *strict* registry must approve each pull, so only the registry itself may resolve its tags. `strict_prefixes` has the
beginnings of strict images' names. The node has images of `docker.io` and `reg.test:5000` by default.
"""

import pytest

from tests.app.doctor.assertions import assert_fault, assert_healthy
from tests.app.doctor.fake_node import (
    MIRROR_TABLE,
    MIRROR_URL,
    FakeNode,
)

#: The prefix for `--strict-registry '*'`.
ALL_IMAGES = ""
#: containerd asks this mirror for digests, but not for tags.
MIRROR_TABLE_WITHOUT_TAGS = f'{MIRROR_TABLE}capabilities = ["pull"]\n'
#: With this file, containerd asks only the mirror, and never the registry.
MIRROR_AS_SERVER = f'server = "{MIRROR_URL}"\n{MIRROR_TABLE}'
HARBOR_AS_SERVER = 'server = "https://harbor.test:8443/v2/hub"\n'

# -- tags --


def test_the_mirror_must_not_be_asked_for_the_tags_of_a_strict_registry(node: FakeNode) -> None:
    node.facts["strict_prefixes"] = ("reg.test/",)

    assert_fault(node, "strict-tags-exposed", text="reg.test:5000 (")


def test_the_mirror_may_be_asked_for_tags_if_only_a_part_of_the_registry_is_strict(node: FakeNode) -> None:
    node.facts["strict_prefixes"] = ("reg.test/team/",)

    assert_healthy(node)


# -- a strict registry that containerd never asks --


def test_a_strict_registry_is_cut_off_even_if_the_node_has_none_of_its_images(node: FakeNode) -> None:
    node.facts["strict_prefixes"] = ("reg.test/team/",)
    node.containerd.registries_of_images = ("docker.io",)
    node.write_hosts_with_last_entry("_default", MIRROR_AS_SERVER)

    assert_fault(node, "registry-cut-off", text="reg.test (")


def test_a_registry_is_strict_at_each_of_its_ports(node: FakeNode) -> None:
    node.facts["strict_prefixes"] = ("reg.test/",)
    node.write_hosts_with_last_entry("reg.test:5000", MIRROR_AS_SERVER)

    assert_fault(node, "registry-cut-off", text="reg.test:5000 (", also=["strict-tags-exposed"])


def test_the_default_file_cuts_off_all_registries_if_all_are_strict(node: FakeNode) -> None:
    node.facts["strict_prefixes"] = (ALL_IMAGES,)
    node.containerd.registries_of_images = ("docker.io",)
    node.write_hosts_with_last_entry("_default", MIRROR_AS_SERVER)

    assert_fault(node, "registry-cut-off", text="all (", also=["strict-tags-exposed"])


def test_a_cache_may_replace_a_strict_registry(node: FakeNode) -> None:
    """Unlike the mirror, the cache may have strict images."""
    node.facts["strict_prefixes"] = ("docker.io/",)
    node.containerd.registries_of_images = ("docker.io",)
    node.write_hosts(
        "_default", f'server = "https://cache.test"\n{MIRROR_TABLE_WITHOUT_TAGS}[host."https://cache.test"]\n'
    )

    assert_healthy(node)


# -- the images of `docker.io` come from a strict proxy, but peers would serve them without its approval --


def test_a_strict_server_behind_an_ordinary_name_is_reported(node: FakeNode) -> None:
    node.facts["strict_prefixes"] = ("harbor.test/",)
    node.write_hosts_with_last_entry("docker.io", HARBOR_AS_SERVER + MIRROR_TABLE)

    assert_fault(node, "registry-behind-other-name", text="leads docker.io to harbor.test")


@pytest.mark.parametrize(
    "strict_prefixes",
    [
        pytest.param(("harbor.test/hub/",), id="the only strict registry"),
        pytest.param(("harbor.test/hub/", "ghcr.io/team/"), id="beside another strict registry"),
    ],
)
def test_a_strict_host_behind_an_ordinary_name_is_reported(node: FakeNode, strict_prefixes: tuple[str, ...]) -> None:
    node.facts["strict_prefixes"] = strict_prefixes
    node.write_hosts_with_last_entry("docker.io", f'{MIRROR_TABLE}[host."https://harbor.test"]\n')

    assert_fault(node, "registry-behind-other-name", text="leads docker.io to harbor.test")


def test_a_strict_server_behind_a_strict_name_is_healthy(node: FakeNode) -> None:
    node.facts["strict_prefixes"] = ("harbor.test/", "docker.io/")
    node.write_hosts("docker.io", HARBOR_AS_SERVER + MIRROR_TABLE_WITHOUT_TAGS)

    assert_healthy(node)


def test_a_strict_server_is_healthy_if_all_names_are_strict(node: FakeNode) -> None:
    node.facts["strict_prefixes"] = (ALL_IMAGES,)
    node.write_hosts("docker.io", HARBOR_AS_SERVER + MIRROR_TABLE_WITHOUT_TAGS)
    node.write_hosts("_default", MIRROR_TABLE_WITHOUT_TAGS)

    assert_healthy(node)
