"""`kubectl rykte pre-pull WORKLOAD IMAGE` on a kubeadm cluster.

During an update, each new pod has to wait for its image. This command brings the image to the workload's nodes
beforehand: `kubectl rykte pre-pull deployment/web web:2` creates a DaemonSet whose pods pull `web:2`, waits for them,
and deletes the DaemonSet. It fails only if a kubelet can't pull. If the cluster has no room for its pods, it warns and
exits with 0, so that the update can still begin.

The tests run the command as `tenant`, a user who may only edit the namespace `default`. They share one cluster with the
nodes n1 and n2 and two workloads: the DaemonSet `agent`, which has the registry's pull secret, and the Deployment
`web`, which has one pod and no secret. Each test removes the quotas, pods and nodes that it has added.
"""

import json
import re
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from subprocess import PIPE, STDOUT, Popen
from typing import Any

import pytest

from app.plugin.pre_pull.daemon_set import NAME_LABEL
from lab.built_image import build_image
from lab.kubernetes.api import APPS, CORE
from lab.kubernetes.cluster import DEFAULT_NAMESPACE, Cluster
from lab.kubernetes.images import hijacking_image, pause_image
from lab.kubernetes.release import IMAGE as RYKTE_IMAGE
from lab.kubernetes.release import Release
from lab.nodes.command import CommandFailed
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until, wait_until_equal
from tests.e2e.workloads import (
    NO_CREDENTIALS,
    create_pull_secret,
    list_pods,
    nodes_with_layer,
    push_data_image,
    push_runnable_image,
    registry_refusing,
)
from tests.integration.scripted import at_once

pytestmark = pytest.mark.timeout(900)  # the first test also waits for the cluster, the image and the install

NODES = ("n1", "n2")
MISSING_IMAGE = f"{REGISTRY}/test/missing:1"
SUCCESS_LINE = "the images are on 2 of 2 nodes\n"
#: The workloads have this many pods: one of `agent` on each node, and one of `web`.
WORKLOAD_POD_COUNT = 3
#: The security context that the Pod Security Standard `restricted` demands of a container.
RESTRICTED = {
    "runAsNonRoot": True,
    "runAsUser": 1000,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


def push_small_image(cluster: Cluster, repository: str) -> str:
    return push_runnable_image(cluster, repository, ballast_bytes=1).name


def create_workload(cluster: Cluster, resource: str, name: str, image: str, secrets: list[dict[str, str]]) -> None:
    container = {"name": "main", "image": image, "securityContext": RESTRICTED}
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container], "imagePullSecrets": secrets}}
    workload = {"metadata": {"name": name}, "spec": {"selector": {"matchLabels": labels}, "template": template}}
    cluster.api.post(f"{APPS}/namespaces/default/{resource}", workload)
    cluster.kubectl("rollout", "status", f"{resource}/{name}")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A cluster with Rykte, whose namespace `default` is `restricted`, and has two workloads.

    The DaemonSet `agent` has the registry's pull secret. The Deployment `web` has no secret, and one pod.
    """
    with Cluster(NODES) as cluster:
        Release(cluster, build_image(cluster.directory)).install()
        cluster.kubectl("label", "namespace/default", "pod-security.kubernetes.io/enforce=restricted")

        image = push_small_image(cluster, "old")
        create_workload(cluster, "daemonsets", "agent", image, secrets=create_pull_secret(cluster, "login", REGISTRY))
        create_workload(cluster, "deployments", "web", image, secrets=[])
        yield cluster


class PrePullCommand:
    """Runs the command as a user who has the role `edit` in the namespace `default`."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        cluster.kubectl("create", "rolebinding", "tenant", "--clusterrole=edit", "--user=tenant")
        kubeconfig = cluster.write_kubeconfig("tenant")
        # A shell lets the programs that it starts in the background ignore SIGINT, and `env` undoes that.
        self._command = ["env", "--default-signal", "kubectl", "rykte", "pre-pull", f"--kubeconfig={kubeconfig}"]

    def start(self, *arguments: str, stderr: int | None = None) -> Popen[str]:
        return self._cluster.start(*self._command, *arguments, stderr=stderr)

    def run(self, *arguments: str) -> str:
        """Return the standard output of a run that must succeed."""
        output = self._cluster.run(*self._command, *arguments)
        print(output)
        return output

    def run_expecting_pull_error(self, *arguments: str) -> str:
        """Return all output of a run that must fail with a kubelet's error."""
        with pytest.raises(CommandFailed, match=r"(?s)exit 1: .*Error: a kubelet can't pull") as failure:
            self.run(*arguments)
        print(failure.value)
        return str(failure.value)

    def run_expecting_warning(self, *arguments: str) -> str:
        """Return all output of a run that must warn, and exit with 0."""
        process = self.start(*arguments, stderr=STDOUT)
        output, _ = process.communicate()
        print(output)
        assert process.returncode == 0
        assert "warning: " in output
        return output


@pytest.fixture(scope="module")
def pre_pull(cluster: Cluster) -> PrePullCommand:
    return PrePullCommand(cluster)


def pre_pull_daemon_sets(cluster: Cluster) -> list[dict[str, Any]]:
    return cluster.api.items(f"{APPS}/namespaces/default/daemonsets?labelSelector={NAME_LABEL}")


def pre_pull_pods(cluster: Cluster) -> list[dict[str, Any]]:
    return list_pods(cluster, NAME_LABEL)


def wait_for_web_pod_count(cluster: Cluster, count: int, timeout_s: float = 60) -> None:
    wait_until_equal("the pods of `web`", lambda: len(list_pods(cluster, "app=web")), count, timeout_s=timeout_s)


@pytest.fixture(autouse=True)
def check_that_the_command_leaves_nothing(cluster: Cluster) -> Iterator[None]:
    yield
    assert pre_pull_daemon_sets(cluster) == []
    wait_until_equal("the command's pods", lambda: pre_pull_pods(cluster), [], timeout_s=60)


@contextmanager
def registry_hanging(cluster: Cluster) -> Iterator[None]:
    """Drop the registry's packets, so that pulls hang without an error."""
    cluster.upstream.namespace.cut()
    try:
        yield
    finally:
        cluster.upstream.namespace.restore_connectivity()


@contextmanager
def quota(cluster: Cluster, limit: str) -> Iterator[None]:
    """Give the namespace a ResourceQuota `few` during the block."""
    cluster.kubectl("create", "quota", "few", f"--hard={limit}")
    try:
        wait_until(
            "the quota has counted what is in use",
            lambda: cluster.api.get(f"{DEFAULT_NAMESPACE}/resourcequotas/few")["status"],
            satisfies=lambda status: status.get("used"),
            timeout_s=30,
        )
        yield
    finally:
        cluster.kubectl("delete", "quota/few")


# --- Where the images go


def test_the_registry_sends_one_copy_and_the_update_pulls_nothing(cluster: Cluster, pre_pull: PrePullCommand) -> None:
    image = pause_image(b"new")
    name = cluster.push(image, "test/new")
    (layer,) = image.layers

    with cluster.upstream.requiring_login():
        output = pre_pull.run("daemonset/agent", name)
        cluster.kubectl("set", "image", "daemonset/agent", f"main={name}")
        cluster.kubectl("rollout", "status", "daemonset/agent")

    assert output.endswith(SUCCESS_LINE)
    # The registry has sent the layer once, so the second node has got it from the first, through Rykte.
    assert cluster.sent_bytes(layer) == len(layer.content)
    events = cluster.kubectl("describe", "pods", "--selector=app=agent")
    assert events.count("already present on machine") == len(NODES)
    assert "Pulling" not in events


def test_the_images_go_to_the_nodes_of_the_workloads_pods(cluster: Cluster, pre_pull: PrePullCommand) -> None:
    (web_pod,) = list_pods(cluster, "app=web")
    images = [push_data_image(cluster, "own-nodes-a"), push_data_image(cluster, "own-nodes-b")]

    pre_pull.run("deploy/web", *(image.name for image in images))

    for image in images:
        assert nodes_with_layer(cluster, image.layer) == [web_pod["spec"]["nodeName"]]


def test_with_all_nodes_the_images_go_wherever_the_workload_could_run(
    cluster: Cluster, pre_pull: PrePullCommand
) -> None:
    images = [push_data_image(cluster, "all-nodes-a"), push_data_image(cluster, "all-nodes-b")]

    pre_pull.run("deploy/web", "--all-nodes", *(image.name for image in images))

    for image in images:
        assert nodes_with_layer(cluster, image.layer) == ["n1", "n2"]


def test_with_a_selector_the_images_go_to_the_matching_nodes(cluster: Cluster, pre_pull: PrePullCommand) -> None:
    images = [push_data_image(cluster, "selected-a"), push_data_image(cluster, "selected-b")]

    pre_pull.run("-l", "kubernetes.io/hostname!=n1", *(image.name for image in images))

    for image in images:
        assert nodes_with_layer(cluster, image.layer) == ["n2"]


# --- Pulls that fail, and runs that are cut short


def test_a_pull_error_fails_the_command_without_touching_the_workloads(
    cluster: Cluster, pre_pull: PrePullCommand
) -> None:
    def workload_pod_uids() -> list[str]:
        return [pod["metadata"]["uid"] for pod in list_pods(cluster, "app")]

    uids_before = workload_pod_uids()
    error_by_arguments = {
        ("daemonset/agent", MISSING_IMAGE): "not found",
        ("deployment/web", push_small_image(cluster, "private")): NO_CREDENTIALS,
        ("-l", "kubernetes.io/os", "Wrong:Name:1"): "invalid reference format",
    }

    # Each run waits for the kubelet's second attempt, so they run side by side.
    with cluster.upstream.requiring_login():
        outputs = at_once(lambda arguments: pre_pull.run_expecting_pull_error(*arguments), list(error_by_arguments))

    for error, output in zip(error_by_arguments.values(), outputs, strict=True):
        assert error in output
    assert workload_pod_uids() == uids_before


def test_one_failed_attempt_is_shown_and_the_next_is_awaited(cluster: Cluster, pre_pull: PrePullCommand) -> None:
    image = push_small_image(cluster, "late")

    # The outage lasts until the command has printed the error.
    with registry_refusing(cluster, NODES):
        process = pre_pull.start("daemonset/agent", image)
        assert process.stdout is not None
        assert any("connection refused" in line for line in process.stdout)
    process.communicate()

    assert process.returncode == 0


def interrupt_a_run(pre_pull: PrePullCommand, signal_number: signal.Signals) -> None:
    """Start the command, send the signal as soon as its DaemonSet exists, and wait for the command's end."""
    process = pre_pull.start("ds/agent", MISSING_IMAGE, stderr=PIPE)
    assert process.stdout is not None
    assert "0 of 2 nodes" in process.stdout.readline()

    process.send_signal(signal_number)
    process.communicate()
    assert process.returncode != 0


def test_a_signal_deletes_the_daemon_set(cluster: Cluster, pre_pull: PrePullCommand) -> None:
    for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        interrupt_a_run(pre_pull, signal_number)

        assert "rykte-pull" not in cluster.kubectl("get", "daemonsets"), signal_number.name


def test_a_run_replaces_the_daemon_set_that_a_killed_run_has_left(cluster: Cluster, pre_pull: PrePullCommand) -> None:
    interrupt_a_run(pre_pull, signal.SIGKILL)
    assert "rykte-pull" in cluster.kubectl("get", "daemonsets")

    pre_pull.run("daemonset/agent", push_small_image(cluster, "second-run"))

    assert pre_pull_daemon_sets(cluster) == []


def test_the_timeout_ends_a_hanging_pull_with_a_warning(cluster: Cluster, pre_pull: PrePullCommand) -> None:
    with registry_hanging(cluster):
        output = pre_pull.run_expecting_warning("daemonset/agent", MISSING_IMAGE, "--timeout=3s")

    assert re.search("still lack the images after 3 s.* would not have been noticed", output)


def test_two_simultaneous_runs_for_one_workload_both_exit_with_0(cluster: Cluster, pre_pull: PrePullCommand) -> None:
    images = [push_small_image(cluster, "pipeline-a"), push_small_image(cluster, "pipeline-b")]

    outputs = at_once(lambda image: pre_pull.run("daemonset/agent", image), images)

    # The runs compete for the same DaemonSet, so only one of them is sure to bring its image.
    assert any(output.endswith(SUCCESS_LINE) for output in outputs)


# --- DaemonSets that stay
#
# The kubelet deletes unused images, so a user can keep the DaemonSet, whose pods then keep the images in use.


def test_a_lasting_daemon_set_never_runs_a_program_of_the_pulled_image(
    cluster: Cluster, pre_pull: PrePullCommand
) -> None:
    """A pod that stays needs a program that sleeps. That comes from Rykte's image, since the pulled one may be evil."""
    with_sleeper = f"--sleeper-image={RYKTE_IMAGE}"

    # `--dry-run` only prints the DaemonSet.
    manifest = pre_pull.run("ds/agent", push_data_image(cluster, "kept").name, with_sleeper, "--dry-run")
    assert pre_pull_pods(cluster) == []
    daemon_set = cluster.kubectl("--as=tenant", "apply", "--filename=-", "--output=name", stdin=manifest).strip()
    cluster.kubectl("rollout", "status", daemon_set)

    # `--keep` replaces it.
    pre_pull.run("ds/agent", push_data_image(cluster, "kept-too").name, with_sleeper, "--keep")
    cluster.kubectl("rollout", "status", daemon_set)

    # Without a sleeper, the pods can't start, even if their image has a program at the sleeper's path.
    hijacker = cluster.push(hijacking_image("/dev/rykte/sleep-$(POD_UID)"), "test/hijacker")
    pre_pull.run("ds/agent", hijacker, "--keep")
    wait_until(
        "a container finds no program to start",
        lambda: json.dumps(pre_pull_pods(cluster)),
        satisfies=lambda pods: re.search(r"/sleep-[0-9a-f-]{36}\S+ no such file", pods),
        timeout_s=60,
    )

    cluster.kubectl("delete", daemon_set)


# --- Clusters with little room
#
# A pre-pull only saves time. So it must not block an update, or take the place of a real pod.


def test_the_nodes_take_turns_if_the_quota_has_room_for_one_pod(cluster: Cluster, pre_pull: PrePullCommand) -> None:
    with quota(cluster, f"pods={WORKLOAD_POD_COUNT + 1}"):
        output = pre_pull.run("daemonset/agent", push_small_image(cluster, "turns"))

    assert output.endswith("on 2 of 2 nodes\n")


@pytest.mark.parametrize(
    "limit",
    [
        pytest.param(f"pods={WORKLOAD_POD_COUNT}", id="no room for a pod"),
        pytest.param("count/daemonsets.apps=1", id="no room for a DaemonSet beside agent"),
    ],
)
def test_a_full_quota_is_only_a_warning(cluster: Cluster, pre_pull: PrePullCommand, limit: str) -> None:
    with quota(cluster, limit):
        output = pre_pull.run_expecting_warning("daemonset/agent", MISSING_IMAGE)

    assert "exceeded quota: few" in output


@pytest.mark.parametrize("options", [pytest.param((), id="its nodes"), pytest.param(("--all-nodes",), id="all nodes")])
def test_a_hanging_pre_pull_yields_its_quota_to_a_real_pod(
    cluster: Cluster, pre_pull: PrePullCommand, options: tuple[str, ...]
) -> None:
    with quota(cluster, f"pods={WORKLOAD_POD_COUNT + 1}"), registry_hanging(cluster):
        process = pre_pull.start("deployment/web", *options, MISSING_IMAGE, stderr=STDOUT)
        wait_until("a pod of the command has filled the quota", lambda: pre_pull_pods(cluster), timeout_s=60)

        cluster.kubectl("scale", "deployment/web", "--replicas=2")
        scaled_at = time.monotonic()
        wait_for_web_pod_count(cluster, 2, timeout_s=120)
        print(f"the real pod was created after {time.monotonic() - scaled_at:.1f} s")
        output, _ = process.communicate()
    cluster.kubectl("scale", "deployment/web", "--replicas=1")
    wait_for_web_pod_count(cluster, 1)

    assert process.returncode == 0
    assert "a quota has refused a pod of replicaset/web" in output


def test_overrides_let_the_pods_pass_a_limit_range(cluster: Cluster, pre_pull: PrePullCommand) -> None:
    limit_range = {"metadata": {"name": "least"}, "spec": {"limits": [{"type": "Container", "min": {"cpu": "10m"}}]}}
    cluster.api.post(f"{DEFAULT_NAMESPACE}/limitranges", limit_range)
    overrides = json.dumps({"spec": {"containers": {"resources": {"requests": {"cpu": "10m"}}}}})

    # With `--require-all`, a refused pod would fail the command.
    try:
        pre_pull.run("ds/agent", push_small_image(cluster, "limited"), "--require-all", f"--overrides={overrides}")
    finally:
        cluster.kubectl("delete", "limitrange/least")


@contextmanager
def node_without_kubelet(cluster: Cluster, name: str) -> Iterator[None]:
    metadata = {"name": name, "labels": {"kubernetes.io/os": "linux"}}
    capacity = {"pods": "110", "cpu": "2", "memory": "8Gi"}
    cluster.api.post(f"{CORE}/nodes", {"metadata": metadata, "status": {"capacity": capacity}})
    try:
        yield
    finally:
        cluster.api.delete(f"{CORE}/nodes/{name}")
        cluster.kubectl("delete", "pods", "--all-namespaces", f"--field-selector=spec.nodeName={name}", "--force")


@contextmanager
def all_cpu_requested(cluster: Cluster, node: str) -> Iterator[None]:
    """Run the pod `filler`, which requests all CPU time that is left on the node."""
    cores = int(cluster.api.get(f"{CORE}/nodes/{node}")["status"]["allocatable"]["cpu"])
    # The description has a line such as `  cpu   350m (17%)  0 (0%)`.
    (used_millicores,) = re.findall(r"^  cpu +(\d+)m \(", cluster.kubectl("describe", "node", node), re.MULTILINE)
    free_millicores = cores * 1000 - int(used_millicores)

    container = {"securityContext": RESTRICTED, "resources": {"requests": {"cpu": f"{free_millicores}m"}}}
    cluster.run_pod("filler", node, push_small_image(cluster, "filler"), container=container)
    try:
        cluster.wait_for_pod("filler")
        yield
    finally:
        cluster.kubectl("delete", "pod/filler", "--ignore-not-found")


def test_a_full_node_and_a_dead_node_are_skipped_and_no_pod_is_evicted(
    cluster: Cluster, pre_pull: PrePullCommand
) -> None:
    image = push_data_image(cluster, "some")

    with node_without_kubelet(cluster, "lost"), all_cpu_requested(cluster, "n2"):
        output = pre_pull.run_expecting_warning("deployment/web", "--all-nodes", image.name)
        assert cluster.is_pod_running("filler")

    assert re.search("1 of 3 nodes\n  - lost: skipped .*not ready.*\n  - n2: skipped .*Insufficient cpu", output)
    assert cluster.nodes["n1"].has_blob(image.layer.digest)


# --- `kubectl rykte pulls`, which takes the same names of workloads


def image_of(pod: dict[str, Any]) -> str:
    return str(pod["spec"]["containers"][0]["image"])


def test_pulls_shows_the_pod_of_a_deployment_that_lacks_its_image(cluster: Cluster) -> None:
    (old_pod,) = list_pods(cluster, "app=web")

    def run_pulls() -> str:
        process = cluster.start("kubectl", "rykte", "pulls", "deployment/web", "--namespace=default", stderr=STDOUT)
        output, _ = process.communicate()
        return output

    cluster.kubectl("set", "image", "deployment/web", f"main={MISSING_IMAGE}")
    try:
        wait_until(
            "the command shows the kubelet's error",
            run_pulls,
            satisfies=lambda output: "after an error" in output,
            timeout_s=60,
        )
        output = run_pulls()
        (new_pod,) = (pod for pod in list_pods(cluster, "app=web") if image_of(pod) == MISSING_IMAGE)
    finally:
        cluster.kubectl("rollout", "undo", "deployment/web")
        wait_for_web_pod_count(cluster, 1)

    print(output)
    assert "deployment/web has 2 pods." in output
    assert f"{new_pod['metadata']['name']} on {new_pod['spec']['nodeName']}" in output
    assert f"{MISSING_IMAGE}: not found" in output
    # The pod that runs is not named, but the pull of its image is listed.
    assert old_pod["metadata"]["name"] not in output
    assert image_of(old_pod) in output
