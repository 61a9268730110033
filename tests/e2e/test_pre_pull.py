"""`kubectl rykte pre-pull` on a kubeadm cluster, as a tenant with the role `edit` in a restricted namespace."""

import json
import re
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from subprocess import PIPE, STDOUT
from typing import Any

import pytest

from app.plugin.pre_pull.daemon_set import NAME_LABEL
from lab.built_image import build_image
from lab.kubernetes.api import APPS, CORE
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.images import pause_image, usurping_image
from lab.kubernetes.release import IMAGE, Release
from lab.nodes.command import CommandFailed
from lab.nodes.upstream import NAME as REGISTRY
from lab.waiting import wait_until, wait_until_equal
from tests.e2e.test_cluster import create_pull_secret, push_data, pushed, upstream_blocked
from tests.integration.scripted import at_once

pytestmark = pytest.mark.timeout(900)  # the first test also waits for the cluster, the image and the install

NODES = ("n1", "n2")
MISSING = f"{REGISTRY}/test/missing:1"
RESTRICTED = {
    "runAsNonRoot": True,
    "runAsUser": 1000,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """The DaemonSet `agent` has the registry's secret. The Deployment `web` has none, and one pod."""
    with Cluster(NODES) as cluster:
        Release(cluster, build_image(cluster.directory)).install_plain()
        cluster.run("kubectl", "create", "rolebinding", "tenant", "--clusterrole=edit", "--user=tenant")
        cluster.run("kubectl", "label", "namespace/default", "pod-security.kubernetes.io/enforce=restricted")
        kubeconfig = cluster.nodes["n1"].run("kubeadm", "kubeconfig", "user", "--client-name=tenant")
        (cluster.directory / "tenant").write_text(kubeconfig)
        create_pull_secret(cluster, "login", REGISTRY)
        container = {"name": "main", "image": pushed(cluster, "old", 1), "securityContext": RESTRICTED}
        for kind, name, secrets in ("daemonsets", "agent", [{"name": "login"}]), ("deployments", "web", []):
            pod = {"containers": [container], "imagePullSecrets": secrets}
            spec = {"selector": {"matchLabels": {"app": name}}}
            spec["template"] = {"metadata": {"labels": {"app": name}}, "spec": pod}
            cluster.api.post(f"{APPS}/namespaces/default/{kind}", {"metadata": {"name": name}, "spec": spec})
            cluster.run("kubectl", "rollout", "status", f"{kind}/{name}")
        yield cluster


@pytest.fixture(autouse=True)
def _nothing_is_left(cluster: Cluster) -> Iterator[None]:
    yield
    assert cluster.api.items(f"{APPS}/namespaces/default/daemonsets?labelSelector={NAME_LABEL}") == []
    try:
        wait_until("the command's pods are gone", lambda: not pods(cluster), timeout_s=60)
    except AssertionError as failure:
        failure.add_note(f"These are left: {json.dumps(pods(cluster), indent=2)}")
        raise


def pods(cluster: Cluster, selector: str = NAME_LABEL) -> list[Any]:
    return cluster.api.items(f"{CORE}/namespaces/default/pods?labelSelector={selector}")


def command(cluster: Cluster, *words: str) -> list[str]:
    return ["kubectl", "rykte", "pre-pull", f"--kubeconfig={cluster.directory}/tenant", *words]


def pre_pull(cluster: Cluster, *words: str) -> str:
    said = cluster.run(*command(cluster, *words))
    print(said)
    return said


def failure(cluster: Cluster, *words: str) -> str:
    """Run the command, which must report a kubelet's error. Return what it prints."""
    with pytest.raises(CommandFailed, match=r"(?s)exit 1: .*Error: a kubelet can't pull") as failed:
        pre_pull(cluster, *words)
    print(failed.value)
    return str(failed.value)


def warning(cluster: Cluster, *words: str) -> str:
    """Run the command, which must end with a warning before its timeout. Return what it prints."""
    running = cluster.start(*command(cluster, *words), stderr=STDOUT)
    said = running.communicate()[0]
    print(said)
    assert (running.returncode, "warning: " in said) == (0, True)
    return said


@contextmanager
def silent_registry(cluster: Cluster) -> Iterator[None]:
    """Drop its packets, so that pulls hang without an error."""
    cluster.upstream.namespace.cut()
    try:
        yield
    finally:
        cluster.upstream.namespace.mend()


@contextmanager
def quota(cluster: Cluster, limit: str) -> Iterator[None]:
    cluster.run("kubectl", "create", "quota", "few", f"--hard={limit}")
    try:
        path = f"{CORE}/namespaces/default/resourcequotas/few"
        wait_until("the quota counts", lambda: cluster.api.get(path)["status"].get("used"), timeout_s=30)
        yield
    finally:
        cluster.run("kubectl", "delete", "quota/few")


def test_an_update_after_a_pre_pull(cluster: Cluster) -> None:
    """The registry sends one copy of a private image, and no pod of the update pulls."""
    content = pause_image(b"new")
    image = cluster.push(content, "test/new")
    with cluster.upstream.login_needed():
        assert pre_pull(cluster, "daemonset/agent", image).endswith("the images are on 2 of 2 nodes\n")
        cluster.run("kubectl", "set", "image", "daemonset/agent", f"main={image}")
        cluster.run("kubectl", "rollout", "status", "daemonset/agent")
    assert cluster.sent_bytes(content.layers[0]) == len(content.layers[0].content)
    events = cluster.run("kubectl", "describe", "pods", "--selector=app=agent")
    assert events.count("already present on machine") == len(NODES)
    assert "Pulling" not in events


def test_the_choice_of_nodes(cluster: Cluster) -> None:
    """Images go to the workload's nodes, to all that could run it, or to those with some labels."""
    (web,) = pods(cluster, "app=web")
    choices = {"deploy/web": [web["spec"]["nodeName"]], "deploy/web --all-nodes": list(NODES)}
    choices["-l kubernetes.io/hostname!=n1"] = ["n2"]
    for number, (words, nodes) in enumerate(choices.items()):
        images = dict(push_data(cluster, f"chosen-{number}-{each}") for each in "ab")
        pre_pull(cluster, *words.split(), *images)
        for layer in images.values():
            assert [name for name, node in cluster.nodes.items() if node.has_blob(layer.digest)] == nodes


def test_a_wrong_name_or_secret(cluster: Cluster) -> None:
    """The command ends with the kubelet's error, and the workloads keep their pods."""
    before = [each["metadata"]["uid"] for each in pods(cluster, "app")]
    cases = {
        ("daemonset/agent", MISSING): "not found",
        ("deployment/web", pushed(cluster, "private", 1)): "no basic auth credentials",
        ("-l", "kubernetes.io/os", "Wrong:Name:1"): "invalid reference format",
    }
    with cluster.upstream.login_needed():
        said = at_once(lambda words: failure(cluster, *words), list(cases))
    assert [text for text, error in zip(said, cases.values(), strict=True) if error not in text] == []
    assert [each["metadata"]["uid"] for each in pods(cluster, "app")] == before


def test_one_failed_attempt(cluster: Cluster) -> None:
    """The command shows the error, and waits for the kubelet's next attempt."""
    image = pushed(cluster, "late", 1)
    with upstream_blocked(cluster, refusing=NODES):
        running = cluster.start(*command(cluster, "daemonset/agent", image))
        assert any("connection refused" in line for line in running.stdout)
    running.communicate()
    assert running.returncode == 0


def test_interruptions(cluster: Cluster) -> None:
    """Signals and the timeout leave nothing. A run replaces the DaemonSet that a killed one has left."""
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL:
        # A shell lets the programs that it starts in the background ignore SIGINT.
        running = cluster.start("env", "--default-signal", *command(cluster, "ds/agent", MISSING), stderr=PIPE)
        assert "0 of 2 nodes" in running.stdout.readline()
        running.send_signal(number)
        running.communicate()
        assert running.returncode
        assert ("rykte-pull" in cluster.run("kubectl", "get", "daemonsets")) == (number == signal.SIGKILL)
    pre_pull(cluster, "daemonset/agent", pushed(cluster, "second-run", 1))
    with silent_registry(cluster):
        said = warning(cluster, "daemonset/agent", MISSING, "--timeout=3s")
    assert re.search("still lack the images after 3 s.* would not have been noticed", said)


def test_two_pipelines(cluster: Cluster) -> None:
    """Of two runs for the same workload at the same moment, at least one works, and neither fails."""
    images = [pushed(cluster, f"pipeline-{each}", 1) for each in "ab"]
    said = at_once(lambda image: pre_pull(cluster, "daemonset/agent", image), images)
    assert any(each.endswith("the images are on 2 of 2 nodes\n") for each in said)


def test_pods_that_stay(cluster: Cluster) -> None:
    """With Rykte's image, printed and kept DaemonSets get ready. Without it, pods run no program of their image."""
    manifest = pre_pull(cluster, "ds/agent", push_data(cluster, "kept")[0], f"--sleeper-image={IMAGE}", "--dry-run")
    assert not pods(cluster)
    name = cluster.run("kubectl", "--as=tenant", "apply", "--filename=-", "--output=name", text=manifest).strip()
    cluster.run("kubectl", "rollout", "status", name)
    pre_pull(cluster, "ds/agent", push_data(cluster, "kept-too")[0], f"--sleeper-image={IMAGE}", "--keep")
    cluster.run("kubectl", "rollout", "status", name)
    pre_pull(cluster, "ds/agent", cluster.push(usurping_image("/dev/rykte/sleep-$(POD_UID)"), "test/usurper"), "--keep")
    wait_until(
        "it can't start",
        lambda: re.search(r"/sleep-[0-9a-f-]{36}\S+ no such file", json.dumps(pods(cluster))),
        timeout_s=60,
    )
    cluster.run("kubectl", "delete", name)


def test_a_quota(cluster: Cluster) -> None:
    """Nodes take turns in its last place. Without room for the pods or the DaemonSet, the update may still begin."""
    with quota(cluster, "pods=4"):
        assert pre_pull(cluster, "daemonset/agent", pushed(cluster, "turns", 1)).endswith("on 2 of 2 nodes\n")
    for limit in "pods=3", "count/daemonsets.apps=1":
        with quota(cluster, limit):
            assert "exceeded quota: few" in warning(cluster, "daemonset/agent", MISSING)


@pytest.mark.parametrize("words", [(), ("--all-nodes",)], ids=["its nodes", "all nodes"])
def test_a_real_pod_needs_the_quota(cluster: Cluster, words: tuple[str, ...]) -> None:
    """The pre-pull stops although its own pull still hangs, and the Deployment gets its pod."""
    with quota(cluster, "pods=4"), silent_registry(cluster):
        running = cluster.start(*command(cluster, "deployment/web", *words, MISSING), stderr=STDOUT)
        wait_until("the pre-pull fills the quota", lambda: pods(cluster), timeout_s=60)
        cluster.run("kubectl", "scale", "deployment/web", "--replicas=2")
        began_at = time.monotonic()
        wait_until_equal("the real pod is created", lambda: len(pods(cluster, "app=web")), 2, timeout_s=120)
        print(f"the real pod was created after {time.monotonic() - began_at:.1f} s")
        said = running.communicate()[0]
    cluster.run("kubectl", "scale", "deployment/web", "--replicas=1")
    wait_until_equal("the second pod is gone", lambda: len(pods(cluster, "app=web")), 1, timeout_s=60)
    assert (running.returncode, "a quota has refused a pod of replicaset/web" in said) == (0, True)


def test_overrides(cluster: Cluster) -> None:
    """The pods pass a LimitRange that would refuse them."""
    limits = {"metadata": {"name": "least"}, "spec": {"limits": [{"type": "Container", "min": {"cpu": "10m"}}]}}
    cluster.api.post(f"{CORE}/namespaces/default/limitranges", limits)
    change = json.dumps({"spec": {"containers": {"resources": {"requests": {"cpu": "10m"}}}}})
    try:
        pre_pull(cluster, "ds/agent", pushed(cluster, "limited", 1), "--require-all", f"--overrides={change}")
    finally:
        cluster.run("kubectl", "delete", "limitrange/least")


def test_nodes_that_take_no_pod(cluster: Cluster) -> None:
    """A full node and one without a kubelet are named. No pod is evicted, and the third node gets the image."""
    image, layer = push_data(cluster, "some")
    room = {"pods": "110", "cpu": "2", "memory": "8Gi"}
    lost = {"metadata": {"name": "lost", "labels": {"kubernetes.io/os": "linux"}}, "status": {"capacity": room}}
    cluster.api.post(f"{CORE}/nodes", lost)
    cores = int(cluster.api.get(f"{CORE}/nodes/n2")["status"]["allocatable"]["cpu"])
    (used,) = re.findall(r"^  cpu +(\d+)m \(", cluster.run("kubectl", "describe", "node/n2"), re.MULTILINE)
    filler = {"securityContext": RESTRICTED, "resources": {"requests": {"cpu": f"{cores * 1000 - int(used)}m"}}}
    cluster.run_pod("filler", "n2", pushed(cluster, "filler", 1), container=filler)
    wait_until("n2 is full", partial(cluster.pod_runs, "filler"), timeout_s=60)
    said = warning(cluster, "deployment/web", "--all-nodes", image)
    assert re.search("1 of 3 nodes\n  - lost: skipped .*not ready.*\n  - n2: skipped .*Insufficient cpu", said)
    assert cluster.nodes["n1"].has_blob(layer.digest)
    assert cluster.pod_runs("filler")


def test_the_pulls_of_a_deployment(cluster: Cluster) -> None:
    """`pulls` takes the same name as `pre-pull`, and shows the pod that lacks its image, with the kubelet's error."""
    pulls = "kubectl", "rykte", "pulls", "deployment/web", "--namespace=default"
    (old_pod,) = pods(cluster, "app=web")
    old_image = old_pod["spec"]["containers"][0]["image"]

    def output() -> str:
        return str(cluster.start(*pulls, stderr=STDOUT).communicate()[0])

    cluster.run("kubectl", "set", "image", "deployment/web", f"main={MISSING}")
    try:
        wait_until("the command shows the kubelet's error", lambda: "after an error" in output(), timeout_s=60)
        said = output()
        (new_pod,) = (pod for pod in pods(cluster, "app=web") if pod["spec"]["containers"][0]["image"] == MISSING)
    finally:
        cluster.run("kubectl", "rollout", "undo", "deployment/web")
        wait_until_equal("only the old pod is left", lambda: len(pods(cluster, "app=web")), 1, timeout_s=60)

    print(said)
    assert "deployment/web has 2 pods." in said
    assert f"{new_pod['metadata']['name']} on {new_pod['spec']['nodeName']}" in said
    assert f"{MISSING}: not found" in said
    assert old_pod["metadata"]["name"] not in said
    assert old_image in said
