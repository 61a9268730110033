"""Tests for the faults of a host whose images Docker pulls.

Once a registry's hosts.toml names a mirror, Docker ignores `insecure-registries` and `registry-mirrors` of its
daemon.json for that registry. That is a fault, unless the hosts.toml has a setting with the same effect.

`node.docker.info` is the output of `docker info`. The host has images of docker.io and reg.test:5000.
"""

import pytest

from app.content.values import StoreUnavailable
from app.doctor.diagnosis import Diagnosis, Skipped, Topic
from tests.app.doctor.assertions import assert_fault, assert_healthy
from tests.app.doctor.fake_node import (
    CREATED_BY_RYKTE,
    MIRROR_TABLE,
    FakeNode,
)

#: How `docker info` shows that daemon.json has reg.test:5000 in `insecure-registries`.
INSECURE_REGISTRY = {"IndexConfigs": {"docker.io": {"Secure": True}, "reg.test:5000": {"Secure": False}}}
#: How it shows that daemon.json has a cache of Docker Hub in `registry-mirrors`.
HUB_CACHE = {"Mirrors": ["https://cache.test/"]}


def _write_hosts_with_mirror(node: FakeNode, directory: str, *, top_level: str = "", hosts: str = "") -> None:
    """Write a hosts.toml as `rykte mirror add` does: `top_level` settings, the mirror, and then the other `hosts`."""
    node.write_hosts_with_last_entry(directory, f"{CREATED_BY_RYKTE}{top_level}\n{MIRROR_TABLE}{hosts}\n")


@pytest.fixture
def node(node: FakeNode) -> FakeNode:
    """A healthy Docker host. Its containerd has no CRI plugin, so only Docker's pulls reach the mirror."""
    node.namespace = "moby"
    node.config_file.write_text('disabled_plugins = ["cri"]\n')
    node.containerd.asks_mirror = False
    _write_hosts_with_mirror(node, "_default")
    node.facts["needs_registry_check"] = False  # Docker can't check for the mirror whether a registry is down
    return node


def test_docker_makes_the_test_pull_of_a_healthy_host(node: FakeNode) -> None:
    node.docker.info["Containerd"] = {"Address": str(node.socket)}
    # Each entry of daemon.json is repeated in a hosts.toml.
    node.docker.info["RegistryConfig"] = INSECURE_REGISTRY | HUB_CACHE
    _write_hosts_with_mirror(node, "reg.test:5000", top_level='server = "http://reg.test:5000"')
    _write_hosts_with_mirror(node, "docker.io", hosts='[host."https://cache.test"]')

    assert_healthy(node)
    assert len(node.docker.pulled_images) == 1
    assert node.containerd.pulled_images == []


def test_a_docker_that_does_not_ask_the_mirror_is_reported(node: FakeNode) -> None:
    node.docker.asks_mirror = False

    assert_fault(node, "mirror-not-asked", text="not found")


def test_a_stopped_docker_is_skipped_and_is_no_fault_of_the_mirror(node: FakeNode) -> None:
    node.docker.error = StoreUnavailable("nobody listens")

    assert node.diagnose() == Diagnosis(skipped=(Skipped(Topic.DOCKER, "nobody listens"),))


def test_the_classic_image_store_is_reported_with_its_driver(node: FakeNode) -> None:
    node.docker.info.update(Driver="overlay2", DriverStatus=None)

    assert_fault(node, "docker-store-classic", text="overlay2")


def test_a_docker_with_another_containerd_than_the_mirror_is_reported(node: FakeNode) -> None:
    node.docker.info["Containerd"] = {"Address": "/run/own.sock"}

    assert_fault(node, "docker-containerd-differs", text="own.sock")


def test_docker_cannot_check_whether_a_registry_is_down(node: FakeNode) -> None:
    node.facts["needs_registry_check"] = True

    assert_fault(node, "docker-outages-unnoticed", text="--stale-tags")


def test_an_ignored_insecure_registry_is_reported(node: FakeNode) -> None:
    node.docker.info["RegistryConfig"] = INSECURE_REGISTRY

    assert_fault(node, "docker-settings-ignored", text="reg.test:5000 in insecure-")


def test_an_ignored_registry_mirror_is_reported(node: FakeNode) -> None:
    node.docker.info["RegistryConfig"] = HUB_CACHE

    assert_fault(node, "docker-settings-ignored", text="cache.test/ in registry-")


@pytest.mark.parametrize(
    ("top_level", "hosts", "is_ignored"),
    [
        pytest.param("skip_verify = true", "", False, id="no verification"),
        pytest.param("Skip_Verify = true", "", False, id="in capitals"),
        pytest.param('ca = "ca.crt"', "", False, id="a CA"),
        pytest.param("", '[host."http://reg.test:5000"]', False, id="a host without TLS"),
        pytest.param("", '[host."reg.test:5000"]\nCA = ["ca.crt"]', False, id="a host with a CA"),
        pytest.param("skip_verify = false", "", True, id="verification"),
        pytest.param("", '[host."https://reg.test:5000"]\nskip_verify = false', True, id="a host with verification"),
        pytest.param("ca = []", "", True, id="no CA"),
        pytest.param("", '[host."https://cache.test"]\nskip_verify = true', True, id="another host"),
        pytest.param("", '[host."http://reg.test:50001"]', True, id="another port"),
        pytest.param('header = {Note = "skip_verify"}', "", True, id="only the word"),
    ],
)
def test_only_an_active_setting_for_the_registry_replaces_insecure_registries(
    node: FakeNode, top_level: str, hosts: str, is_ignored: bool
) -> None:
    node.docker.info["RegistryConfig"] = INSECURE_REGISTRY
    _write_hosts_with_mirror(node, "reg.test:5000", top_level=top_level, hosts=hosts)

    faults = node.find_faults()

    assert ("docker-settings-ignored" in faults) == is_ignored, faults


@pytest.mark.parametrize(
    ("top_level", "hosts", "is_ignored"),
    [
        pytest.param("", '[host."https://cache.test/v2"]', False, id="with the path of the API"),
        pytest.param('server = "https://cache.test"', "", False, id="as the server"),
        pytest.param("", '[host."https://cache.test.example"]', True, id="a longer name"),
        pytest.param("", '[host."https://cache.test:8443"]', True, id="another port"),
        pytest.param('header = {Referer = "https://cache.test"}', "", True, id="only in a header"),
    ],
)
def test_only_a_host_or_server_with_the_same_address_replaces_a_registry_mirror(
    node: FakeNode, top_level: str, hosts: str, is_ignored: bool
) -> None:
    node.docker.info["RegistryConfig"] = HUB_CACHE
    _write_hosts_with_mirror(node, "docker.io", top_level=top_level, hosts=hosts)

    faults = node.find_faults()

    assert ("docker-settings-ignored" in faults) == is_ignored, faults
