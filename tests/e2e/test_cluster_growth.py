"""Nodes join a kubeadm cluster that has the chart with helm/values-autoscaled.yaml, while pods wait for them.

containerd has its default settings, so the first nodes keep the layers of Kubernetes' own images. They get their
`config_path` and the chart by the commands of the docs. A join takes long, so each test checks everything that one kind
of join can show.
"""

import json
import random
import re
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import pytest

from lab.built_image import build_image
from lab.docs.blocks import shell_blocks
from lab.images import TestBlob
from lab.kubernetes.api import CORE
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM, Settings
from lab.kubernetes.images import pause_image
from lab.kubernetes.registry import SYSTEM, TLS_PORT, VENDOR
from lab.kubernetes.release import AUTOSCALED, IMAGE, NAMESPACE, OWN_IMAGE, TAINT, Release
from lab.nodes.command import CommandFailed
from lab.nodes.image import MEBIBYTE
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import NAME as REGISTRY
from lab.nodes.upstream import PORT as UPSTREAM_PORT
from lab.nodes.upstream import Upstream
from lab.waiting import wait_until

pytestmark = pytest.mark.timeout(900)  # the first test also waits for the cluster, the image and the install

NODES = ("n1", "n2")
CLOSED_PORT, GOSSIP_PORT, METRICS_PORT = 9, 7946, 7951
#: Prints the status and the size of the response for each URL.
GET = """
import http.client, sys
for url in sys.argv[1:]:
    host, _, path = url.partition("/")
    connection = http.client.HTTPConnection(host)
    connection.request("GET", "/" + path)
    response = connection.getresponse()
    print(response.status, len(response.read()))
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A cluster whose nodes got their `config_path` while they ran. The restart of containerd ends no container."""
    with Cluster(NODES, Settings(config_path="")) as cluster:
        etcd = cluster.nodes["n1"].run("pidof", "etcd")
        assert set_config_path(cluster).count("config_path is set") == len(NODES)
        assert cluster.nodes["n1"].run("pidof", "etcd") == etcd
        yield cluster


@pytest.fixture(scope="module")
def mirrors(cluster: Cluster) -> Release:
    """The chart, installed and tested as the README says, and then upgraded to the values for autoscaled clusters."""
    release = Release(cluster, build_image(cluster.directory))
    (block,) = shell_blocks("README.md", "Install it", OWN_IMAGE)
    said = cluster.paste(block)
    assert f"\n{len(NODES)} nodes inspected" in said
    release.install_plain(AUTOSCALED, updateStrategy__maxUnavailable="100%")
    return release


@pytest.fixture(autouse=True)
def _scale_down(cluster: Cluster) -> Iterator[None]:
    """Delete the nodes that a test has added."""
    yield
    for name in cluster.nodes.keys() - NODES:
        cluster.delete(name)


def set_config_path(cluster: Cluster) -> str:
    """Run the docs' script for `config_path` on all nodes with their loop, and return the output."""
    page = "docs/how-to/config-path.md"
    blocks = [*shell_blocks(page, "Save the script"), *shell_blocks(page, "Run it on each node")]
    return cluster.paste("".join(blocks), directory=cluster.directory)


def push(cluster: Cluster, name: str) -> tuple[str, TestBlob]:
    """Push a new image. Return its name and its layer."""
    image = pause_image(random.Random(name).randbytes(20 * MEBIBYTE))
    return cluster.push(image, f"test/{name}"), image.layers[0]


def push_and_hold(cluster: Cluster, mirrors: Release, name: str) -> tuple[str, TestBlob]:
    """Like `push`, and let n2 pull the image."""
    image, layer = push(cluster, name)
    assert cluster.nodes["n2"].pull(image).outcome().ok
    wait_until("n1 knows that n2 has the image", partial(mirrors.knows, "n1", image), timeout_s=60)
    return image, layer


def wait_for_pods(cluster: Cluster, *names: str) -> None:
    for name in names:
        wait_until(f"the pod {name} runs", partial(cluster.pod_runs, name), timeout_s=120)


def is_tainted(cluster: Cluster, node: str) -> bool:
    return any(each["key"] == TAINT for each in cluster.api.get(f"{CORE}/nodes/{node}")["spec"].get("taints", ()))


def timed_out_nodes(cluster: Cluster) -> set[str]:
    """Return the nodes that have lost their taint although their mirror was not ready."""
    return {
        each["involvedObject"]["name"]
        for each in cluster.api.items(f"{CORE}/events?fieldSelector=reason=MirrorNotReady")
    }


@contextmanager
def outage(registry: Upstream, port: int) -> Iterator[None]:
    """Let a registry refuse all connections."""
    registry.namespace.redirect(port, CLOSED_PORT)
    try:
        yield
    finally:
        registry.namespace.mend()


def test_the_loop_for_config_path_stops_at_a_failure(cluster: Cluster) -> None:
    """If the script fails on the first node, the loop names that node, and does not go on to the next."""
    file = cluster.nodes["n1"].root / "etc/containerd/config.toml"
    before = file.read_text()
    file.write_text(f"{before}[")
    try:
        said = set_config_path(cluster)
    finally:
        file.write_text(before)
    assert said.endswith("error: the edited file is not valid\nstopped at n1\n")


def test_helm_test_in_the_hosts_network(mirrors: Release) -> None:
    """`helm test` checks each node, and pulls an image through a mirror. `--logs` shows both reports."""
    said = mirrors.test()
    assert re.search(f"^{len(NODES)} nodes inspected.*^The mirror delivered", said, re.MULTILINE | re.DOTALL), said


def test_access_in_the_hosts_network(cluster: Cluster, mirrors: Release) -> None:
    """A mirror listens only on loopback and its node's address. It refuses pods, also those of its own node."""
    own = cluster.nodes["n2"].namespace.address
    sockets = cluster.nodes["n2"].run("ss", "--listening", "--numeric", "--tcp", "--udp", "--no-header")
    bound = [line.split()[4].rpartition(":") for line in sockets.splitlines()]
    for port in (REGISTRY_PORT, GOSSIP_PORT, METRICS_PORT):
        hosts = {host for host, _, number in bound if number == str(port)}
        assert hosts - {"127.0.0.1"} == {own}, sockets

    image, layer = push_and_hold(cluster, mirrors, "guarded")
    cluster.run_pod("attacker", "n2", IMAGE, container={"command": ["python3", "-c", "import signal; signal.pause()"]})
    wait_for_pods(cluster, "attacker")

    def get(*urls: str) -> list[str]:
        return cluster.run("kubectl", "exec", "attacker", "--", "python3", "-c", GET, *urls).splitlines()

    for node in cluster.nodes.values():
        registry = f"{node.namespace.address}:{REGISTRY_PORT}/v2/test/guarded"
        content = f"{registry}/manifests/1?ns={REGISTRY}", f"{registry}/blobs/{layer.digest}?ns={REGISTRY}"
        assert get(*content) == ["401 0", "401 0"]
        metrics = f"{node.namespace.address}:{METRICS_PORT}"
        assert [each.split()[0] for each in get(f"{metrics}/livez", f"{metrics}/api/v1/images")] == ["200", "403"]
    assert image in json.dumps(mirrors.ask("n2", "images"))


def test_first_pods_get_their_images_from_peers(cluster: Cluster, mirrors: Release) -> None:
    """Two nodes join at once, one with parallel pulls. The registry sends no layer that a peer has, and others once."""
    held, held_layer = push_and_hold(cluster, mirrors, "held")
    new, new_layer = push(cluster, "new")
    nodes = {"serial": KUBEADM, "parallel": Settings(kubelet={"serializeImagePulls": False})}
    for name, settings in nodes.items():
        cluster.add(name, settings)
        cluster.run_pod(f"new-{name}", name, new)
        cluster.run_pod(f"held-{name}", name, held)
    before = cluster.sent_bytes(held_layer)
    cluster.join(*nodes, taints=[TAINT])
    wait_for_pods(cluster, *(f"{image}-{name}" for image in ("new", "held") for name in nodes))
    assert not timed_out_nodes(cluster) & nodes.keys()
    assert cluster.sent_bytes(held_layer) == before
    assert "hostPath" not in mirrors.kubectl("get", "events", "--field-selector=reason=FailedMount")
    assert cluster.sent_bytes(new_layer) == len(new_layer.content)


def test_a_taint_that_returns(cluster: Cluster, mirrors: Release) -> None:
    """If a running node gets the taint again, it loses it, whichever of the two removers is frozen."""
    selector = "labelSelector=app.kubernetes.io/component=untaint"
    mirrors.kubectl("rollout", "status", "deployment/rykte-untaint")
    removers = cluster.api.items(f"{CORE}/namespaces/{NAMESPACE}/pods?{selector}")
    assert len(removers) == 2
    for remover in removers:
        container = remover["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
        with cluster.nodes[remover["spec"]["nodeName"]].frozen(container):
            cluster.run("kubectl", "taint", "node", "n2", f"{TAINT}:NoSchedule")
            wait_until("n2 has no taint", lambda: not is_tainted(cluster, "n2"), timeout_s=30)
    assert "n2" not in timed_out_nodes(cluster)


def test_a_node_whose_mirror_does_not_start(cluster: Cluster, mirrors: Release) -> None:
    """A new node can't pull Rykte's image. All checks fail, but it loses its taint, and its pod uses the registry.

    When the mirror runs at last, `pulls` says that the pull came first.
    """
    image, _ = push_and_hold(cluster, mirrors, "early")
    hosts = cluster.add("stuck", KUBEADM).root / "etc/hosts"
    usual = hosts.read_text()
    hosts.write_text(f"{usual}127.0.0.1 {VENDOR}\n")
    cluster.run_pod("early", "stuck", image, tolerations=[{"key": "reserved", "operator": "Exists"}])
    cluster.join("stuck", taints=[TAINT])

    def failure(command: str) -> str:
        try:
            cluster.run("kubectl", "rykte", command)
        except CommandFailed as error:
            return str(error) if re.search("ErrImagePull|ImagePullBackOff", str(error)) else ""
        return ""

    for command in ("status", "doctor"):
        said = wait_until(f"{command} names the pod's reason", partial(failure, command), timeout_s=60)
        assert re.search(r"exit 1: .*stuck", said, re.DOTALL), said
    # This keeps the test's own pod away. It has Rykte's image too, and would fail without a report.
    cluster.run("kubectl", "taint", "node", "stuck", "reserved:NoExecute")
    with pytest.raises(CommandFailed, match="the DaemonSet has 3 nodes, but only 2 responded"):
        mirrors.test()
    cluster.run("kubectl", "taint", "node", "stuck", "reserved-")

    wait_for_pods(cluster, "early")
    (event,) = cluster.api.items(f"{CORE}/events?fieldSelector=reason=MirrorNotReady,involvedObject.name=stuck")
    assert "2 pulls of the mirror's image have failed" in event["message"]

    hosts.write_text(usual)
    mirrors.kubectl("delete", "pods", "--field-selector=spec.nodeName=stuck")  # ends the kubelet's back-off
    wait_until("the node's mirror runs", partial(mirrors.alive, "stuck"), timeout_s=120)
    with pytest.raises(CommandFailed, match=r"began to download \S*test/early:1 .* before its mirror started"):
        cluster.run("kubectl", "rykte", "pulls", "pod/early", "--namespace=default")


def test_a_new_node_in_an_outage(cluster: Cluster, mirrors: Release) -> None:
    """The workloads' registry is down. A new node gets Rykte's image from another one, and its pod's from a peer."""
    image, _ = push_and_hold(cluster, mirrors, "outage")
    cluster.add("late", KUBEADM)
    with outage(cluster.upstream, UPSTREAM_PORT):
        cluster.run_pod("outage", "late", image)
        cluster.join("late", taints=[TAINT])
        wait_for_pods(cluster, "outage")
    assert "Failed to pull image" not in cluster.run("kubectl", "describe", "pod", "outage"), "the first attempt works"


def test_a_blank_node_boots_while_all_registries_are_down(cluster: Cluster, mirrors: Release) -> None:
    """With the script of docs/how-to/autoscaled-clusters.md, peers send all images. Then its own mirror takes over."""
    image, _ = push_and_hold(cluster, mirrors, "seeded")
    seeds = [cluster.nodes[name].namespace.address for name in NODES]
    addresses = {"10.0.0.11": seeds[0], "10.0.0.12": seeds[1], "registry.example": f"{VENDOR} {SYSTEM}"}
    page, heading = "docs/how-to/autoscaled-clusters.md", "Boot a node while all registries are down"
    get_token, script = shell_blocks(page, heading, addresses)
    token = cluster.paste(get_token).strip()
    node = cluster.add("seeded", KUBEADM)
    node.run("env", f"TOKEN={token}", "sh", "-ec", script)
    with outage(cluster.upstream, UPSTREAM_PORT), outage(cluster.system, TLS_PORT):
        cluster.run_pod("seeded", "seeded", image)
        cluster.join("seeded", taints=[TAINT])
        wait_for_pods(cluster, "seeded")
        wait_until("the node's mirror runs", partial(mirrors.alive, "seeded"), timeout_s=120)
        # The script's lines are still in the files, but as comments.
        settings = str([tomllib.loads(file.read_text()) for file in node.certs.glob("*/hosts.toml")])
        assert not any(seed in settings for seed in seeds)
        said = cluster.run("kubectl", "rykte", "doctor")
    assert "3 nodes inspected" in said


def test_turned_off_with_the_taint(cluster: Cluster, mirrors: Release) -> None:
    """While the mirrors in the host's network are off, a node still loses its taint, and its pod uses the registry."""
    image, layer = push(cluster, "off")
    mirrors.turn_off()
    # This node has been Ready for over a minute, so the test need not wait for the timeout as on a new node.
    cluster.run("kubectl", "taint", "node", "n2", f"{TAINT}:NoSchedule")
    cluster.run_pod("off", "n2", image)
    wait_for_pods(cluster, "off")
    assert cluster.sent_bytes(layer) == len(layer.content)
    with pytest.raises(CommandFailed, match="Rykte is turned off") as failure:
        cluster.run("kubectl", "rykte", "status")
    cluster.paste(str(failure.value).partition("To turn it on, run: ")[2])
    wait_until("the plugin's command has turned the mirrors on", mirrors.stands, timeout_s=120)
