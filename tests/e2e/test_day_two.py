"""An autoscaled kubeadm cluster in its first week: tenants, a scale-down, an outage, bad upgrades and a quota.

The tests build on each other, and the last one deletes the namespace.
"""

import json
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from lab.built_image import build_image
from lab.docs.blocks import shell_blocks
from lab.kubernetes.api import CORE
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import KUBEADM
from lab.kubernetes.helm import CHART
from lab.kubernetes.images import pause_image
from lab.kubernetes.registry import VENDOR
from lab.kubernetes.release import AUTOSCALED, IMAGE, NAMESPACE, TAINT, Release
from lab.nodes.command import CommandFailed
from lab.nodes.http import ask
from lab.nodes.puller import Puller
from lab.nodes.rykte import REGISTRY_PORT
from lab.waiting import wait_until, wait_until_equal
from tests.e2e.test_cluster import files, push_data, upstream_blocked

pytestmark = pytest.mark.timeout(900)  # the first test also waits for the cluster, the image and the install

AT_ONCE = {"updateStrategy__maxUnavailable": "100%"}
OTHER_TAINT = {"key": "gpu", "effect": "NoSchedule"}
#: A memory limit that is enough for the master, but not for its worker.
TINY = "40Mi"
FREE_PORT = 8000
PORT_IN_NODE_PORT_RANGE = 30020


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A cluster with a user `tenant`, who has the role `edit` in the namespace `default`."""
    with Cluster(("n1", "n2", "n3"), KUBEADM) as cluster:
        cluster.run("kubectl", "create", "rolebinding", "tenant", "--clusterrole=edit", "--user=tenant")
        yield cluster


@pytest.fixture(scope="module")
def certs_before(cluster: Cluster) -> dict[str, object]:
    """The hosts.toml files of each node before the chart was installed."""
    return {name: files(node.certs) for name, node in cluster.nodes.items()}


@pytest.fixture(scope="module")
def mirrors(cluster: Cluster, certs_before: object) -> Release:
    """The chart. Revision 1 has a hostPort on all addresses, and revision 2 the values for autoscaled clusters."""
    release = Release(cluster, build_image(cluster.directory))
    release.install_plain(access__hostIP="", **AT_ONCE)
    release.install_plain(AUTOSCALED, **AT_ONCE)
    release.kubectl("rollout", "status", "deployment/rykte-untaint")
    return release


def error_of(cluster: Cluster, *words: str) -> str:
    """Run kubectl. Return its output if it fails, or else an empty text."""
    try:
        cluster.run("kubectl", *words)
    except CommandFailed as error:
        return str(error)
    return ""


def apply_service(cluster: Cluster, name: str, port: int, **more: Any) -> None:
    """Create or change a Service of the tenant. Raises `CommandFailed`."""
    spec = {"selector": {"app": "tenant"}, "ports": [{"port": port, "targetPort": FREE_PORT}], **more}
    service = {"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}
    cluster.run("kubectl", "--as=tenant", "apply", "--filename=-", text=json.dumps(service))


def test_after_an_outage(cluster: Cluster, mirrors: Release) -> None:
    """With `IfNotPresent`, an old image outlasts the outage. The runbook finds just its nodes, and updates them."""
    old, new = pause_image(b"before the push"), pause_image(b"after the push")
    image = cluster.push(old, "test/moved")
    placeholders = {"registry.example/app:main": image, "skopeo inspect": "skopeo inspect --tls-verify=false"}
    list_tags, ask_registry, find_nodes, update, restart = shell_blocks(
        "docs/how-to/runbooks.md", "After an outage", placeholders
    )

    def paste(*blocks: str) -> list[str]:
        return cluster.paste("".join(blocks), directory=cluster.directory).split()

    def running_digests() -> list[str]:
        pods = cluster.api.items(f"{CORE}/namespaces/default/pods?labelSelector=app=app")
        living = (pod for pod in pods if "deletionTimestamp" not in pod["metadata"])
        return [pod["status"]["containerStatuses"][0]["imageID"].partition("@")[2] for pod in living]

    cluster.run_pod("holder", "n1", image)
    wait_until("n2 knows who has the image", partial(mirrors.knows, "n2", image), timeout_s=60)
    cluster.push(new, "test/moved")
    deployment = json.loads(
        cluster.run("kubectl", "create", "deployment", "app", f"--image={image}", "--dry-run=client", "--output=json")
    )
    spec = deployment["spec"]["template"]["spec"]
    spec["nodeName"] = "n2"
    spec["containers"][0]["imagePullPolicy"] = "IfNotPresent"
    with upstream_blocked(cluster, refusing=tuple(cluster.nodes)):
        cluster.run("kubectl", "create", "--filename=-", text=json.dumps(deployment))
        cluster.run("kubectl", "rollout", "status", "deployment/app")
    cluster.run_pod("latecomer", "n3", image)
    wait_until("n3 has the new image", partial(cluster.pod_runs, "latecomer"), timeout_s=60)
    paste(restart)
    assert running_digests() == [str(old.digest)]

    assert image in paste(list_tags)
    assert paste(ask_registry, find_nodes) == ["n1", "n2"]
    paste(ask_registry, update)
    assert paste(ask_registry, find_nodes) == []
    paste(restart)
    assert running_digests() == [str(new.digest)]
    cluster.run("kubectl", "delete", "deployment/app", "pod/holder", "pod/latecomer")


def test_a_scale_down(cluster: Cluster, mirrors: Release) -> None:
    """After a node was drained and deleted, all checks pass, although the gossip lists a failed member."""
    cluster.run("kubectl", "drain", "n3", "--ignore-daemonsets")
    cluster.delete("n3")
    assert [error_of(cluster, "rykte", command) for command in ("status", "doctor")] == ["", ""]
    wait_until("the gossip has lost n3", mirrors.stands, timeout_s=60)
    assert "n3" in {each["node"] for each in mirrors.ask("n1", "members")["members"] if each["state"] == "failed"}
    assert [error_of(cluster, "rykte", command) for command in ("status", "doctor")] == ["", ""]
    mirrors.test()


def test_a_tenant_cannot_take_a_nodes_port(cluster: Cluster, mirrors: Release) -> None:
    """A tenant's Service gets the connections to any other port of a node, but the API server refuses it ours."""
    first, second = (node.namespace for node in cluster.nodes.values())
    cluster.run_pod("tenant", "n2", IMAGE, container={"command": ["python3", "-m", "http.server", str(FREE_PORT)]})
    cluster.run("kubectl", "label", "pod/tenant", "app=tenant")
    apply_service(cluster, "external", FREE_PORT, externalIPs=[first.address])
    request = partial(ask, second, method="GET", path="/", host=first.address)
    wait_until_equal("the tenant has a port of the node", lambda: request(FREE_PORT).status, 200, timeout_s=60)
    apply_service(cluster, "internal", REGISTRY_PORT)

    for name in ("new", "external", "internal"):
        for more in ({"externalIPs": [first.address]}, {"type": "LoadBalancer"}):
            with pytest.raises(CommandFailed, match=r"Rykte uses the ports \[7950,7951,7946\]"):
                apply_service(cluster, name, REGISTRY_PORT, **more)
    assert request(REGISTRY_PORT).status == 401
    assert "DenyServiceExternalIPs" not in mirrors.notes()


def test_the_remover_may_only_remove_its_taint(cluster: Cluster, mirrors: Release) -> None:
    """With the remover's token, nobody can delete, cordon or label a Node, or change another taint."""
    taints = [OTHER_TAINT, {"key": TAINT, "effect": "NoSchedule"}]
    cluster.api.post(
        f"{CORE}/nodes", {"metadata": {"name": "victim", "labels": {"a": "b"}}, "spec": {"taints": taints}}
    )
    # `kubectl patch` reads the object first.
    account = f"{NAMESPACE}:rykte-untaint"
    cluster.run("kubectl", "create", "clusterrole", "get-nodes", "--verb=get", "--resource=nodes")
    mirrors.kubectl(
        "create", "clusterrolebinding", "get-nodes", "--clusterrole=get-nodes", f"--serviceaccount={account}"
    )

    def remove_taint(*more: dict[str, Any]) -> str:
        patch = json.dumps([{"op": "remove", "path": "/spec/taints/1"}, *more])
        return error_of(
            cluster, f"--as=system:serviceaccount:{account}", "patch", "node/victim", "--type=json", "-p", patch
        )

    for path, value in {
        "/metadata/ownerReferences": [{"apiVersion": "v1", "kind": "Namespace", "name": "none", "uid": "1"}],
        "/metadata/labels/trusted": "yes",
        "/metadata/labels": None,
        "/metadata/finalizers": ["a.test/b"],
        "/spec/unschedulable": True,
        "/spec/taints/0/effect": "NoExecute",
        "/spec/taints": None,
    }.items():
        assert "may only remove the taint" in remove_taint({"op": "add", "path": path, "value": value}), path
    assert remove_taint() == ""
    cluster.run("kubectl", "delete", "node/victim")
    mirrors.kubectl("delete", "pods", "--field-selector=status.phase=Pending", "--force")


def test_a_remover_without_rights_is_not_rolled_out(cluster: Cluster, mirrors: Release) -> None:
    """A new replica that can't list the nodes never gets ready, so the old ones stay."""
    cluster.run("kubectl", "delete", "clusterrolebinding/rykte-rykte-untaint")
    mirrors.kubectl("rollout", "restart", "deployment/rykte-untaint")
    with pytest.raises(CommandFailed, match=r"timed out|deadline exceeded"):
        mirrors.kubectl("rollout", "status", "deployment/rykte-untaint", "--timeout=20s")
    status = json.loads(mirrors.kubectl("get", "deployment/rykte-untaint", "--output=json"))["status"]
    assert (status["replicas"], status["updatedReplicas"], status["readyReplicas"]) == (3, 1, 2)
    assert "nodes is forbidden" in mirrors.kubectl("logs", "--selector=app.kubernetes.io/component=untaint")


def test_a_mirror_with_too_little_memory(cluster: Cluster, mirrors: Release) -> None:
    """The pod shows a crash, the commands and `helm test` name its node, and pulls go on."""
    # With `OnDelete`, only the pod that we delete gets the new limit.
    values = f"--set=updateStrategy.type=OnDelete,resources.requests.memory={TINY},resources.limits.memory={TINY}"
    cluster.helm("upgrade", "rykte", str(CHART), f"--namespace={NAMESPACE}", "--reuse-values", values)
    puller = Puller(cluster.nodes["n2"].socket, [push_data(cluster, "starved")[0]])
    try:
        mirrors.kubectl("delete", "pod", mirrors.pod("n2").name)
        last_ends = partial(mirrors.kubectl, "get", "pods", "--output=jsonpath={..lastState.terminated.reason}")
        wait_until("the pod shows a crash", lambda: "OOMKilled" in last_ends(), timeout_s=120)
        puller.wait_for_pulls(2)
        outcomes = puller.finish()
    finally:
        puller.kill()
    assert [each for each in outcomes if not each.ok] == []

    for command in ("doctor", "status", "doctor --node=n2", "status --node=n2"):
        print(said := cluster.paste(f"kubectl rykte {command} || echo exit code $?"))
        assert "error: container-out-of-memory: " in said
        assert "--node" in command or "error: container-out-of-memory: n2" in said
        assert f"Its memory limit is {TINY}." in said
        assert "exit code 1" in said.splitlines()
    with pytest.raises(CommandFailed, match="\nerror: node-unreachable: n2\n") as failure:
        mirrors.test()
    print(failure.value)

    mirrors.upgrade()


def test_a_mistake_in_hosts_toml(cluster: Cluster, mirrors: Release) -> None:
    """If an upgrade can't write hosts.toml, no new mirror gets ready, and the plugin and the pod's status say why."""
    wrong = 'containerd.hosts.additionalMirrors=["https://cache.test {typo}"]'
    cluster.helm("upgrade", "rykte", str(CHART), f"--namespace={NAMESPACE}", "--reuse-values", f"--set-json={wrong}")
    waits = partial(error_of, cluster, "rykte", "status", "--node=n1")
    wait_until(
        "the new mirror runs, and says what it waits for", lambda: "hosts.toml is not written" in waits(), timeout_s=90
    )
    wait_until(
        "the doctor names the crash", lambda: "CrashLoopBackOff" in error_of(cluster, "rykte", "doctor"), timeout_s=60
    )
    assert "typo" in mirrors.kubectl("get", "pods", "--output=jsonpath={..terminated.message}")
    assert not any(pod.is_ready for pod in mirrors.pods())


def test_a_rollback_that_deletes_the_remover(cluster: Cluster, mirrors: Release) -> None:
    """A node that keeps the start-up taint fails `status` and the doctor. The old revision's hostPort is protected."""
    cluster.helm("rollback", "rykte", "1", f"--namespace={NAMESPACE}")
    wait_until("all mirrors are ready and know each other", mirrors.stands, timeout_s=120)
    assert error_of(cluster, "rykte", "doctor") == ""
    cluster.run("kubectl", "taint", "node", "n2", f"{TAINT}:NoSchedule")
    wait_until("status fails", lambda: "blocked: n2" in error_of(cluster, "rykte", "status"), timeout_s=90)
    print(said := error_of(cluster, "rykte", "doctor"))
    assert "error: node-blocked: n2" in said
    cluster.run("kubectl", "taint", "node", "n2", f"{TAINT}-")
    with pytest.raises(CommandFailed, match=r"Rykte uses the ports \[7950\]"):
        apply_service(cluster, "new", REGISTRY_PORT, externalIPs=[cluster.nodes["n2"].namespace.address])


def test_a_tenant_cannot_take_the_port_on_loopback(cluster: Cluster, mirrors: Release) -> None:
    """No Service gets the mirror's hostPort as a nodePort. An older Service with the port can still be deleted."""
    port = PORT_IN_NODE_PORT_RANGE
    as_node_port = {"type": "NodePort", "ports": [{"port": FREE_PORT, "nodePort": port}]}
    as_health_check = {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": port}
    patch_older = partial(cluster.run, "kubectl", "--as=tenant", "patch", "service/older", "--type=merge", "--patch")
    apply_service(cluster, "older", port, type="LoadBalancer")
    mirrors.install_plain(access__hostPort=port, **AT_ONCE)

    for spec in (as_node_port, as_health_check):
        with pytest.raises(CommandFailed, match=rf"Rykte uses the ports \[{port}\]"):
            apply_service(cluster, "new", FREE_PORT, **spec)
    apply_service(cluster, "other", FREE_PORT, type="NodePort", ports=[{"port": port, "nodePort": port + 1}])

    patch_older(json.dumps({"metadata": {"labels": {"a": "b"}, "finalizers": ["a.test/b"]}}))
    cluster.run("kubectl", "delete", "service/older", "service/other", "--wait=false")
    patch_older(json.dumps({"metadata": {"finalizers": None}}))
    assert "NotFound" in error_of(cluster, "get", "service/older")
    mirrors.install_plain(**AT_ONCE)


def test_a_namespace_with_rules(cluster: Cluster, mirrors: Release) -> None:
    """A LimitRange accepts the mirrors. Under a ResourceQuota, the test passes and the uninstall restores all files."""
    minimum = {"metadata": {"name": "min"}, "spec": {"limits": [{"type": "Container", "min": {"cpu": "10m"}}]}}
    cluster.api.post(f"{CORE}/namespaces/{NAMESPACE}/limitranges", minimum)
    mirrors.kubectl("create", "quota", "all", "--hard=requests.cpu=4,requests.memory=8Gi,limits.memory=16Gi")
    mirrors.restart()
    mirrors.test()
    mirrors.uninstall()
    left = [file for node in cluster.nodes.values() for file in node.certs.glob("*/hosts.toml")]
    assert [file for file in left if str(REGISTRY_PORT) in file.read_text()] == []
    assert not cluster.run("kubectl", "get", "validatingadmissionpolicies", "--output=name")


def test_an_air_gap_stays_closed(cluster: Cluster, mirrors: Release) -> None:
    """No pull gets to the registry while the pods of an air gap are replaced, or while there are none."""
    mirrors.install_plain(containerd__hosts__upstream=False, **AT_ONCE)
    image, layer = push_data(cluster, "outside")
    puller = Puller(cluster.nodes["n2"].socket, [image])
    try:
        mirrors.turn_off()
        puller.wait_for_pulls(2)  # the second one has begun after the pod has gone
        mirrors.turn_on()
        outcomes = puller.finish()
    finally:
        puller.kill()
    assert [each for each in outcomes if each.ok] == []
    assert cluster.sent_bytes(layer) == 0


def test_the_namespace_is_deleted(cluster: Cluster, mirrors: Release, certs_before: dict[str, object]) -> None:
    """With the default values, no hook is needed to leave certs.d as it was, and no pull fails meanwhile."""
    mirrors.install_plain(**AT_ONCE)
    for node in cluster.nodes.values():
        wait_until("the registries of the node's images have their files", (node.certs / VENDOR).exists, timeout_s=30)

    puller = Puller(cluster.nodes["n2"].socket, [push_data(cluster, "meanwhile")[0]])
    try:
        cluster.run("kubectl", "delete", "namespace", NAMESPACE, "--wait=false")
        wait_until("all mirrors are gone", lambda: not mirrors.pods(), timeout_s=60)
        puller.wait_for_pulls(2)
        outcomes = puller.finish()
    finally:
        puller.kill()
    assert [each for each in outcomes if not each.ok] == []
    assert {name: files(node.certs) for name, node in cluster.nodes.items()} == {
        name: certs_before[name] for name in cluster.nodes
    }
