"""Tests for a whole inspection: what the doctor can check on which node, and whether it can work with containerd.

The fixture `node` is healthy: a plain host with containerd 2.2, a running mirror and two peers, all of them fakes. A
test *plants* a fault by changing one part. `assert_fault` then runs the doctor, and expects only this fault, with
`text` in its finding. The other files of this folder cover the single topics, such as peers or hosts.toml files.
"""

import re
from pathlib import Path

from app.content.containerd.connection import NotServed
from app.content.values import StoreUnavailable
from app.doctor.diagnosis import FAULTS, Skipped
from tests.app.doctor.assertions import assert_fault, assert_healthy
from tests.app.doctor.fake_node import LOOPBACK_ADDRESS, FakeNode, config_version_2

#: `rykte doctor` finds these faults itself, outside of a node's inspection.
FAULTS_OF_THE_COMMAND = {
    "node-unreachable",
    "mirror-stopped",
    "node-blocked",
    "mirror-missing",
    "container-image-unavailable",
    "node-locked-out",
    "container-out-of-memory",
    "container-crashed",
    "mirror-in-transition",
    "pulls-before-mirror",
    "port-taken",
    "secret-without-grant",
    "pool-without-grant",
    "layers-on-no-node",
    "image-on-no-node",
    "image-excluded",
    "workload-without-node",
    "image-absent",
    "imports-differ",
    "image-unprotected",
}


def test_each_fault_is_planted_by_a_test_of_this_folder() -> None:
    planted_faults = set()
    for test_file in Path(__file__).parent.glob("test_*.py"):
        planted_faults.update(re.findall(r'^    assert_fault\(\s*node,\s*"(.+?)"', test_file.read_text(), re.MULTILINE))

    assert planted_faults | FAULTS_OF_THE_COMMAND == FAULTS.keys()


def test_a_healthy_node_has_no_findings_and_no_skipped_topics(node: FakeNode) -> None:
    assert_healthy(node)


def test_a_gossip_agent_that_does_not_respond_is_reported(node: FakeNode) -> None:
    node.status["addresses"] = {"agent": "[::1]:7373"}

    assert_fault(node, "agent-silent", text="[::1]:7373: timed out")


# -- containerd's socket --


def test_a_missing_socket_is_reported(node: FakeNode) -> None:
    node.containerd.stop_responding(cause=FileNotFoundError())

    assert_fault(node, "socket-missing", text="nobody listens")


def test_a_forbidden_socket_is_reported_with_its_mode_and_our_user(node: FakeNode) -> None:
    node.containerd.stop_responding(cause=PermissionError())

    assert_fault(node, "socket-refused", text="mode 0660, this process is user")


def test_a_containerd_that_hangs_is_reported(node: FakeNode) -> None:
    node.containerd.stop_responding()

    assert_fault(node, "containerd-silent", text="nobody listens")


def test_a_mirror_that_serves_an_oci_layout_needs_no_containerd(node: FakeNode) -> None:
    node.status["store"]["kind"] = "layout"
    node.containerd.stop_responding(cause=FileNotFoundError())

    assert_healthy(node)


# -- whether this is the containerd that pulls the node's images --


def test_in_kubernetes_a_containerd_without_pods_is_not_that_of_the_kubelet(node: FakeNode) -> None:
    node.is_doctor_in_pod = True
    node.containerd.pod_count = 0

    assert_fault(node, "runtime-differs", text="runs no pod")


def test_in_kubernetes_a_containerd_without_the_cri_plugin_is_not_that_of_the_kubelet(node: FakeNode) -> None:
    node.is_doctor_in_pod = True
    node.containerd.pod_listing_error = NotServed("unknown service")

    assert_fault(node, "runtime-differs", text="its CRI plugin")


def test_a_containerd_that_fails_to_list_its_pods_may_still_be_that_of_the_kubelet(node: FakeNode) -> None:
    node.is_doctor_in_pod = True
    node.containerd.pod_listing_error = StoreUnavailable("timed out")

    assert node.find_faults() == []


def test_a_plain_host_needs_no_pods(node: FakeNode) -> None:
    node.containerd.pod_count = 0

    assert node.find_faults() == []


def test_a_missing_namespace_is_reported_with_the_existing_ones(node: FakeNode) -> None:
    node.containerd.namespace_names = ("moby",)

    assert_fault(node, "namespace-missing", text="no namespace k8s.io, only moby")


def test_a_new_containerd_may_have_no_namespace_yet(node: FakeNode) -> None:
    node.containerd.namespace_names = ()

    assert_healthy(node)


def test_a_remote_snapshotter_is_reported(node: FakeNode) -> None:
    node.containerd.snapshotter = "soci"

    assert_fault(node, "snapshotter-remote", text="the snapshotter soci")


# -- the registry check, a pull by which the mirror learns whether a registry is down --


def _unload_cri_plugin(node: FakeNode) -> None:
    node.containerd.pull_error = NotServed("unknown service runtime.v1.ImageService")
    node.containerd.asks_mirror = False


def test_a_registry_check_that_cannot_work_is_reported(node: FakeNode) -> None:
    node.registry_check_problem = "its settings are not read"

    assert_fault(node, "outages-unnoticed", text="its settings are not read")


def test_a_registry_check_need_not_work_if_the_mirror_does_without_it(node: FakeNode) -> None:
    node.registry_check_problem = "its settings are not read"
    node.facts["needs_registry_check"] = False

    assert_healthy(node)


def test_containerd_2_needs_no_cri_plugin_for_the_registry_check(node: FakeNode) -> None:
    _unload_cri_plugin(node)

    assert node.find_faults() == []


def test_containerd_1_needs_its_cri_plugin_for_the_registry_check(node: FakeNode) -> None:
    node.containerd.become_version_1(config_path=f"{node.certs_dir}:/etc/docker/certs.d")
    _unload_cri_plugin(node)

    assert node.find_faults() == ["outages-unnoticed"]


def test_a_missing_cri_plugin_only_skips_the_test_pull_if_no_registry_check_is_needed(node: FakeNode) -> None:
    node.containerd.become_version_1(config_path=f"{node.certs_dir}:/etc/docker/certs.d")
    _unload_cri_plugin(node)
    node.facts["needs_registry_check"] = False

    diagnosis = node.diagnose()

    assert diagnosis.findings == ()
    assert isinstance(diagnosis.skipped[0], Skipped)
    assert "CRI plugin is not loaded" in diagnosis.skipped[0].reason


# -- a doctor that sees only a part of the node --


def test_a_healthy_containerd_has_no_findings_while_the_mirror_is_stopped(node: FakeNode) -> None:
    node.is_mirror_running = False

    assert_healthy(node)


def test_the_configuration_is_checked_while_the_mirror_is_stopped(node: FakeNode) -> None:
    node.is_mirror_running = False
    node.config_file.write_text(config_version_2("/srv/certs"))

    assert node.find_faults() == ["config-path-elsewhere"]


def test_the_configuration_is_checked_while_both_the_mirror_and_containerd_are_stopped(node: FakeNode) -> None:
    node.is_mirror_running = False
    node.containerd.stop_responding(cause=FileNotFoundError())
    node.config_file.write_text(config_version_2("/srv/certs"))

    assert node.find_faults() == ["socket-missing", "config-path-elsewhere"]


def test_a_passed_test_pull_is_enough_if_the_files_and_the_loopback_address_are_out_of_reach(node: FakeNode) -> None:
    """This is what the doctor sees in a pod that does not mount containerd's files."""
    node.config_file.unlink()
    node.delete_default_hosts()
    del node.network.identities[LOOPBACK_ADDRESS]

    assert_healthy(node)


def test_a_failed_test_pull_is_reported_although_the_files_are_out_of_reach(node: FakeNode) -> None:
    node.config_file.unlink()
    node.certs_dir = node.certs_dir / "not" / "mounted"
    node.containerd.asks_mirror = False

    diagnosis = node.diagnose()

    assert [finding.name for finding in diagnosis.findings] == ["mirror-not-asked"]
    assert [skipped.topic for skipped in diagnosis.skipped] == ["containerd's configuration", "hosts.toml"]
