"""Nodes join a kubeadm cluster that has the chart with helm/values-autoscaled.yaml, while pods wait for them.

On a new node, the waiting pods would start before the mirror, and so pull from the registry. To prevent that, the node
joins with a start-up taint (`TAINT`). The *remover*, a Deployment with two replicas of `rykte untaint`, takes the taint
off once the node's mirror is ready. If the mirror does not get ready, the remover gives up, takes the taint off anyway,
and reports that in an Event `MirrorNotReady`.

The lab has two registries. `cluster.upstream` has the workloads' images, and `cluster.sent_bytes` counts what it has
sent. `cluster.system` has the images of Kubernetes, and under the name `VENDOR_REGISTRY` also Rykte's own `IMAGE`.

The tests share the nodes n1 and n2, and the nodes that a test adds are deleted after it. A join takes long, so each
test checks everything that one kind of join can show.
"""

import json
import re
import shlex
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import pytest

from lab.built_image import build_image
from lab.docs.blocks import ROOT, shell_blocks
from lab.kubernetes.api import CORE
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM, Settings
from lab.kubernetes.registry import SYSTEM_REGISTRY, TLS_PORT, VENDOR_REGISTRY
from lab.kubernetes.release import AUTOSCALED, IMAGE, LAB_VALUES_FOR_DOCS, NAMESPACE_PATH, TAINT, Release
from lab.nodes.command import CommandFailed
from lab.nodes.image import MEBIBYTE
from lab.nodes.rykte import REGISTRY_PORT as MIRROR_PORT
from lab.nodes.upstream import REGISTRY, UPSTREAM_PORT, Upstream
from lab.waiting import wait_until
from tests.e2e.workloads import CLOSED_PORT, PushedImage, pull, push_runnable_image

pytestmark = pytest.mark.timeout(900)  # the first test also waits for the cluster, the image and the install

INITIAL_NODES = ("n1", "n2")
GOSSIP_PORT = 7946
METRICS_PORT = 7951
WORKLOAD_LAYER_BYTES = 20 * MEBIBYTE
#: A pod may have to wait for its node's join and for the removal of the taint.
POD_TIMEOUT_S = 120


def run_config_path_script_on_all_nodes(cluster: Cluster) -> str:
    """Run the docs' loop that gives each node's containerd a `config_path`, and return its output."""
    _get_script, loop = shell_blocks("docs/how-to/distributions.md", "Set `config_path`")
    return cluster.run_shell(loop, directory=ROOT / "examples")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A cluster whose running nodes got their `config_path` by the commands of the docs.

    Without that setting, containerd reads no hosts.toml, and so never asks a mirror. Apart from that, containerd has
    its defaults, so the nodes keep the layers of Kubernetes' own images and can serve them to a new node.
    """
    with Cluster(INITIAL_NODES, Settings(config_path="")) as cluster:
        etcd_pid = cluster.nodes["n1"].run("pidof", "etcd")

        output = run_config_path_script_on_all_nodes(cluster)

        assert output.count("config_path is set") == len(INITIAL_NODES)
        assert cluster.nodes["n1"].run("pidof", "etcd") == etcd_pid, "containerd's restart must end no container"
        yield cluster


@pytest.fixture(scope="module")
def rykte(cluster: Cluster) -> Release:
    """The Helm release, installed and tested as the README says, and then upgraded to the autoscaled values.

    Only the last test changes it, by turning the mirrors off and on again.
    """
    release = Release(cluster, build_image(cluster.directory))
    (install_and_test,) = shell_blocks("README.md", "Install it", LAB_VALUES_FOR_DOCS)
    output = cluster.run_shell(install_and_test)
    assert f"\n{len(INITIAL_NODES)} nodes inspected" in output

    release.install({"updateStrategy.maxUnavailable": "100%"}, file=AUTOSCALED)
    return release


@pytest.fixture(autouse=True)
def delete_added_nodes(cluster: Cluster) -> Iterator[None]:
    yield
    for name in cluster.nodes.keys() - INITIAL_NODES:
        cluster.delete(name)


def push_image_held_by_n2(cluster: Cluster, rykte: Release, repository: str) -> PushedImage:
    """Push an image and let n2 pull it. Wait until n1 has heard of that, and of the image's grant."""
    image = push_runnable_image(cluster, repository, WORKLOAD_LAYER_BYTES)
    pull(cluster.nodes["n2"], image.name)
    rykte.wait_until_granted("n1", image.name)
    return image


def mirror_not_ready_events(cluster: Cluster, node: str) -> list[dict[str, Any]]:
    """Return the remover's reports that the node has lost its taint although its mirror was not ready."""
    return cluster.api.items(f"{CORE}/events?fieldSelector=reason=MirrorNotReady,involvedObject.name={node}")


def wait_for_mirror_on(rykte: Release, node: str) -> None:
    wait_until(f"the mirror of {node} lists its members", lambda: rykte.members_seen_alive_by(node), timeout_s=120)


@contextmanager
def refusing_everybody(registry: Upstream, port: int) -> Iterator[None]:
    registry.namespace.redirect(port, CLOSED_PORT)
    try:
        yield
    finally:
        registry.namespace.restore_connectivity()


# --- Before any node joins: the set-up works, and the mirrors are safe in the host's network
#
# The autoscaled values put the mirrors into the host's network, where every pod can reach their ports.


def test_the_config_path_script_stops_at_the_first_failing_node(cluster: Cluster) -> None:
    config_file = cluster.nodes["n1"].root / "etc/containerd/config.toml"
    valid_config = config_file.read_text()

    config_file.write_text(f"{valid_config}[")  # no longer valid TOML
    try:
        output = run_config_path_script_on_all_nodes(cluster)
    finally:
        config_file.write_text(valid_config)

    assert output.endswith("error: the edited file is not valid\nstopped at n1\n")


def test_helm_test_passes_with_mirrors_in_the_hosts_network(rykte: Release) -> None:
    output = rykte.helm_test()

    both_reports = f"^{len(INITIAL_NODES)} nodes inspected.*^The mirror delivered"
    assert re.search(both_reports, output, re.MULTILINE | re.DOTALL), output


def test_a_mirror_listens_only_on_loopback_and_on_its_nodes_address(cluster: Cluster, rykte: Release) -> None:
    node = cluster.nodes["n2"]

    sockets = node.run("ss", "--listening", "--numeric", "--tcp", "--udp", "--no-header")

    # Such as: tcp LISTEN 0 2048 10.77.0.12:7950 0.0.0.0:*
    local_addresses = [line.split()[4] for line in sockets.splitlines()]
    for port in (MIRROR_PORT, GOSSIP_PORT, METRICS_PORT):
        hosts = {address.removesuffix(f":{port}") for address in local_addresses if address.endswith(f":{port}")}
        assert hosts - {"127.0.0.1"} == {node.namespace.address}, sockets


#: For each argument HOST:PORT/PATH, prints the status and the size of the response.
HTTP_CLIENT = """
import http.client, sys
for url in sys.argv[1:]:
    host, _, path = url.partition("/")
    connection = http.client.HTTPConnection(host)
    connection.request("GET", "/" + path)
    response = connection.getresponse()
    print(response.status, len(response.read()))
"""


class Response(NamedTuple):
    status: int
    body_bytes: int


def get_from_pod(cluster: Cluster, pod: str, *urls: str) -> list[Response]:
    output = cluster.kubectl("exec", pod, "--", "python3", "-c", HTTP_CLIENT, *urls)
    return [Response(*map(int, line.split())) for line in output.splitlines()]


def test_a_mirror_in_the_hosts_network_refuses_pods_even_of_its_own_node(cluster: Cluster, rykte: Release) -> None:
    image = push_image_held_by_n2(cluster, rykte, "guarded")
    cluster.run_pod("attacker", "n2", IMAGE, container={"command": ["python3", "-c", "import signal; signal.pause()"]})
    cluster.wait_for_pod("attacker", POD_TIMEOUT_S)

    for node in cluster.nodes.values():
        repository = f"{node.namespace.address}:{MIRROR_PORT}/v2/test/guarded"
        metrics_server = f"{node.namespace.address}:{METRICS_PORT}"
        manifest, layer, liveness, image_list = get_from_pod(
            cluster,
            "attacker",
            f"{repository}/manifests/1?ns={REGISTRY}",
            f"{repository}/blobs/{image.layer.digest}?ns={REGISTRY}",
            f"{metrics_server}/livez",
            f"{metrics_server}/api/v1/images",
        )
        # The pod gets neither the image nor the list of images. The liveness probe shows that it does reach the mirror.
        assert manifest == Response(401, body_bytes=0)
        assert layer == Response(401, body_bytes=0)
        assert liveness.status == 200
        assert image_list.status == 403

    # A client in the mirror's own pod does get the list.
    assert image.name in json.dumps(rykte.ask_mirror("n2", "images"))


# --- The start-up taint holds pods back until the mirror is ready, but never for ever
#
# `cluster.add` only boots a machine, here with kubeadm's default settings (`KUBEADM`). `cluster.join` then makes it a
# node. Pods that are created in between wait for the node, as they do for an autoscaler.


def test_the_first_pods_of_two_new_nodes_get_their_images_from_peers(cluster: Cluster, rykte: Release) -> None:
    # Each new node gets two pods: one with an image that n2 has, and one with an image that no node has.
    held = push_image_held_by_n2(cluster, rykte, "held")
    new = push_runnable_image(cluster, "new", WORKLOAD_LAYER_BYTES)
    held_bytes_before = cluster.sent_bytes(held.layer)
    settings_by_node = {"serial": KUBEADM, "parallel": Settings(kubelet={"serializeImagePulls": False})}
    for node, settings in settings_by_node.items():
        cluster.add(node, settings)
        cluster.run_pod(f"new-{node}", node, new.name)
        cluster.run_pod(f"held-{node}", node, held.name)

    cluster.join(*settings_by_node, taints=[TAINT])
    for node in settings_by_node:
        cluster.wait_for_pod(f"new-{node}", POD_TIMEOUT_S)
        cluster.wait_for_pod(f"held-{node}", POD_TIMEOUT_S)

    # The mirrors started in time, and found their directories on the nodes.
    for node in settings_by_node:
        assert mirror_not_ready_events(cluster, node) == []
    assert "hostPath" not in rykte.kubectl("get", "events", "--field-selector=reason=FailedMount")
    # The registry has sent nothing that a peer had, and the new layer only once.
    assert cluster.sent_bytes(held.layer) == held_bytes_before
    assert cluster.sent_bytes(new.layer) == len(new.layer.content)


def test_a_taint_that_returns_is_removed_whichever_replica_is_frozen(cluster: Cluster, rykte: Release) -> None:
    rykte.kubectl("rollout", "status", "deployment/rykte-untaint")
    removers = cluster.api.items(f"{NAMESPACE_PATH}/pods?labelSelector=app.kubernetes.io/component=untaint")
    assert len(removers) == 2

    def taint_keys_of_n2() -> list[str]:
        return [taint["key"] for taint in cluster.api.get(f"{CORE}/nodes/n2")["spec"].get("taints", ())]

    # While one replica is frozen, only the other can remove the taint.
    for remover in removers:
        container_id = remover["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
        with cluster.nodes[remover["spec"]["nodeName"]].container_frozen(container_id):
            cluster.kubectl("taint", "node", "n2", f"{TAINT}:NoSchedule")
            wait_until(
                "n2 has lost the taint", taint_keys_of_n2, satisfies=lambda keys: TAINT not in keys, timeout_s=30
            )

    # The taint went because the mirror was ready, and not because the remover gave up.
    assert mirror_not_ready_events(cluster, "n2") == []


def assert_kubectl_rykte_names_the_stuck_node(cluster: Cluster, command: str) -> None:
    error = wait_until(
        f"`kubectl rykte {command}` fails because a mirror lacks its image",
        lambda: cluster.kubectl_error("rykte", command),
        satisfies=lambda error: re.search("ErrImagePull|ImagePullBackOff", error),
        timeout_s=60,
    )
    assert re.search(r"exit 1: .*stuck", error, re.DOTALL), error


def test_a_node_whose_mirror_cannot_start_still_runs_its_pods(cluster: Cluster, rykte: Release) -> None:
    # Step 1: the node `stuck` joins. Its /etc/hosts misleads it about `VENDOR_REGISTRY`, so it can't pull Rykte's
    # image.
    image = push_image_held_by_n2(cluster, rykte, "early")
    hosts_file = cluster.add("stuck", KUBEADM).root / "etc/hosts"
    usual_hosts = hosts_file.read_text()
    hosts_file.write_text(f"{usual_hosts}127.0.0.1 {VENDOR_REGISTRY}\n")
    # The toleration lets the pod survive the taint of step 2.
    cluster.run_pod("early", "stuck", image.name, tolerations=[{"key": "reserved", "operator": "Exists"}])
    cluster.join("stuck", taints=[TAINT])

    # Step 2: `status`, `doctor` and `helm test` all report the problem. The pod of `helm test` has Rykte's image too,
    # and could not start on this node. So the taint `reserved` keeps it away.
    assert_kubectl_rykte_names_the_stuck_node(cluster, "status")
    assert_kubectl_rykte_names_the_stuck_node(cluster, "doctor")
    cluster.kubectl("taint", "node", "stuck", "reserved:NoExecute")
    with pytest.raises(CommandFailed, match="the DaemonSet has 3 nodes, but only 2 responded"):
        rykte.helm_test()
    cluster.kubectl("taint", "node", "stuck", "reserved-")

    # Step 3: the remover gives up on the mirror, and the pod gets its image from the registry.
    cluster.wait_for_pod("early", POD_TIMEOUT_S)
    (event,) = mirror_not_ready_events(cluster, "stuck")
    assert "2 pulls of the mirror's image have failed" in event["message"]

    # Step 4: the mirror runs at last, and `kubectl rykte pulls` explains why it has not seen the pod's pull.
    hosts_file.write_text(usual_hosts)
    rykte.kubectl("delete", "pods", "--field-selector=spec.nodeName=stuck")  # ends the kubelet's back-off
    wait_for_mirror_on(rykte, "stuck")
    output = cluster.run_shell("kubectl rykte pulls pod/early --namespace=default")
    assert re.search(r"began to download \S*test/early:1 .* before its mirror started", output), output


# --- A node can join while registries are down


def test_in_an_outage_a_new_nodes_first_pod_needs_no_retry(cluster: Cluster, rykte: Release) -> None:
    image = push_image_held_by_n2(cluster, rykte, "outage")
    cluster.add("late", KUBEADM)

    # Rykte's own image comes from `cluster.system`, which stays up.
    with refusing_everybody(cluster.upstream, UPSTREAM_PORT):
        cluster.run_pod("outage", "late", image.name)
        cluster.join("late", taints=[TAINT])
        cluster.wait_for_pod("outage", POD_TIMEOUT_S)

    assert "Failed to pull image" not in cluster.kubectl("describe", "pod", "outage")


def test_a_blank_node_boots_from_its_peers_while_all_registries_are_down(cluster: Cluster, rykte: Release) -> None:
    """A blank node has no images, not even its mirror's. So a script in examples/ points its hosts.toml at peers.

    Once the node's own mirror runs, it must replace these entries.
    """
    image = push_image_held_by_n2(cluster, rykte, "seeded")
    peers = [cluster.nodes[name].namespace.address for name in INITIAL_NODES]
    script = (ROOT / "examples/boot-from-peers.sh").read_text()
    # The page's example addresses and registry give way to the lab's. The node has no copy of the script's file.
    placeholders = {
        "10.0.0.11": peers[0],
        "10.0.0.12": peers[1],
        "registry.example": f"{VENDOR_REGISTRY} {SYSTEM_REGISTRY}",
        "sh boot-from-peers.sh": shlex.join(["sh", "-c", script]),
    }
    print_token, _get_script, boot_script = shell_blocks(
        "docs/how-to/autoscaled-clusters.md", "Boot a node while all registries are down", placeholders
    )
    token, _, certificates = cluster.run_shell(print_token).partition("\n")
    node = cluster.add("seeded", KUBEADM)
    node.run("env", f"TOKEN={token}", f"CA={certificates}", "sh", "-ec", boot_script)

    with refusing_everybody(cluster.upstream, UPSTREAM_PORT), refusing_everybody(cluster.system, TLS_PORT):
        cluster.run_pod("seeded", "seeded", image.name)
        cluster.join("seeded", taints=[TAINT])
        cluster.wait_for_pod("seeded", POD_TIMEOUT_S)
        wait_for_mirror_on(rykte, "seeded")
        # The script's lines are still in the files, but as comments. So we look at the parsed files.
        active_settings = str([tomllib.loads(file.read_text()) for file in node.certs_dir.glob("*/hosts.toml")])
        report = cluster.kubectl("rykte", "doctor")

    assert [peer for peer in peers if peer in active_settings] == []
    assert "3 nodes inspected" in report


# --- Rykte is turned off


def test_a_node_loses_its_taint_while_the_mirrors_are_turned_off(cluster: Cluster, rykte: Release) -> None:
    image = push_runnable_image(cluster, "off", WORKLOAD_LAYER_BYTES)
    rykte.turn_off()

    # The remover gives up a minute after a node has become Ready. n2 is that old, so the test need not wait.
    cluster.kubectl("taint", "node", "n2", f"{TAINT}:NoSchedule")
    cluster.run_pod("off", "n2", image.name)
    cluster.wait_for_pod("off", POD_TIMEOUT_S)
    assert cluster.sent_bytes(image.layer) == len(image.layer.content)

    # `status` prints a command that turns the mirrors on again, and that command works.
    with pytest.raises(CommandFailed, match="Rykte is turned off") as failure:
        cluster.kubectl("rykte", "status")
    _, _, turn_on_command = str(failure.value).partition("To turn it on, run: ")
    cluster.run_shell(turn_on_command)
    rykte.wait_until_ready()
