"""The chart on a kubeadm cluster with three nodes, from `helm install` to `helm uninstall`.

containerd has the settings of EKS, so it discards layers. The first tests follow the start page. A test that
needs certain values of the chart upgrades the release to them. All others use the installed release.
"""

import base64
import json
import random
import re
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest
import yaml

from app.commands.keygen import new_key
from app.doctor.diagnosis import FAULTS
from app.hosts.check_file import CHECKS_DIRECTORY
from app.hosts.files import LOCK_FILE
from app.hosts.registry_directory import MADE_BY_RYKTE
from app.node.node import MAX_DIAGNOSIS_AGE_S
from lab.built_image import build_image
from lab.docs.blocks import shell_blocks
from lab.images import TestBlob
from lab.kubernetes.api import CORE
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import PLAIN_HTTP
from lab.kubernetes.helm import CHART, rendered
from lab.kubernetes.images import data_image, pause_image, program_image, usurping_image
from lab.kubernetes.node import Node
from lab.kubernetes.private_registry import PRIVATE, PrivateRegistry
from lab.kubernetes.registry import VENDOR
from lab.kubernetes.release import IMAGE, NAMESPACE, OWN_IMAGE, REPOSITORY, TAG, Release
from lab.nodes import leftovers
from lab.nodes.command import CommandFailed
from lab.nodes.cri import Outcome
from lab.nodes.http import ask
from lab.nodes.image import MEBIBYTE
from lab.nodes.puller import Puller
from lab.nodes.rykte import REGISTRY_PORT
from lab.nodes.upstream import LOGIN
from lab.nodes.upstream import NAME as REGISTRY
from lab.nodes.upstream import PORT as UPSTREAM_PORT
from lab.programs import program
from lab.waiting import wait_until, wait_until_equal

pytestmark = pytest.mark.timeout(900)  # the first test also waits for the cluster, the image and the install

NODES = ("n1", "n2", "n3")
CLOSED_PORT = 9
START_PAGE = "docs/start/kubernetes.md"
OLDEST_HELM = "helm-3.14"
NODE_PORT = {"access__kind": "nodePort", "networkPolicy__nodeCIDRs": ["10.77.0.0/24"], "updateStrategy__maxSurge": 1}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A cluster whose nodes already have hosts.toml files, different ones on each node. They lead to the registry."""
    with Cluster(NODES) as cluster:
        for number, node in enumerate(cluster.nodes.values()):
            (node.certs / REGISTRY / "hosts.toml").write_text(f"# of {node.name}\n" * number + PLAIN_HTTP)
        private = cluster.nodes["n3"].certs / "private.test"
        private.mkdir(mode=0o700)
        (private / "hosts.toml").write_text('server = "https://private.test"\n')
        (private / "hosts.toml").chmod(0o600)
        yield cluster
    assert leftovers.remains(cluster.name) == {}


@pytest.fixture(scope="module")
def certs_before(cluster: Cluster) -> dict[str, dict[str, tuple[int, bytes]]]:
    """The hosts.toml files of each node before the chart was installed."""
    return {name: files(node.certs) for name, node in cluster.nodes.items()}


@pytest.fixture(scope="module")
def mirrors(cluster: Cluster, certs_before: object) -> Release:
    """The project's image, built and pushed as the docs say, and the chart, which is not installed yet."""
    image = build_image(cluster.directory)  # downloads the packages, since the operator's computer has no internet
    placeholders = {"registry.example/rykte": f"{VENDOR}/{REPOSITORY}"}
    _with_docker, build = shell_blocks("docs/how-to/build-image.md", "Build the image", placeholders)
    cluster.paste(build)
    return Release(cluster, image, is_pushed=True)


def files(folder: Path) -> dict[str, tuple[int, bytes]]:
    """Return all files below the directory, with mode and content.

    While `watch-hosts` runs its command, a lock file comes and goes. So this waits for its end, and fails if it stays.
    """

    def read_unless_locked() -> list[dict[str, tuple[int, bytes]]]:
        found = {
            str(path.relative_to(folder)): (path.stat().st_mode, path.read_bytes() if path.is_file() else b"")
            for path in sorted(folder.rglob("*"))
        }
        return [] if LOCK_FILE in found else [found]  # in a list, since an empty directory is a result too

    (snapshot,) = wait_until(f"no command is changing {folder}", read_unless_locked)
    return snapshot


@contextmanager
def upstream_blocked(cluster: Cluster, *, refusing: Sequence[str]) -> Iterator[None]:
    """Let the registry refuse the connections of these nodes."""
    for node in refusing:
        cluster.upstream.namespace.redirect(UPSTREAM_PORT, CLOSED_PORT, cluster.nodes[node].namespace.address)
    try:
        yield
    finally:
        cluster.upstream.namespace.mend()


@contextmanager
def without_mirror(node: Node) -> Iterator[None]:
    """Write invalid TOML into the node's hosts.toml files. containerd ignores such files, and the chart keeps them.

    That makes them the operator's files, whose directories an uninstall would leave. So the directories that
    `watch-hosts` had created are deleted at the end, and it creates them again.
    """
    written = {it: it.read_bytes() for it in node.certs.glob("*/hosts.toml")}
    made = [mark.parent for mark in node.certs.glob(f"*/{MADE_BY_RYKTE}")]
    expected = [*written, *node.certs.glob(f"{CHECKS_DIRECTORY}/*")]
    try:
        for file in written:
            file.write_text("server = ")
        yield
    finally:
        for file, content in written.items():
            if file.parent in made:
                shutil.rmtree(file.parent)
            else:
                file.write_bytes(content)
        wait_until("watch-hosts has run", lambda: all(path.exists() for path in expected), timeout_s=90)


def pushed(cluster: Cluster, name: str, size: int = 6 * MEBIBYTE) -> str:
    """Push a new image to the registry, and return its name for the nodes."""
    return cluster.push(pause_image(random.Random(name).randbytes(size)), f"test/{name}")


def push_data(cluster: Cluster, name: str) -> tuple[str, TestBlob]:
    """Push a new image that can't run. Return its name and its layer."""
    image = data_image(random.Random(name).randbytes(6 * MEBIBYTE))
    return cluster.push(image, f"test/{name}"), image.layers[0]


def pre_pull_nodes(mirrors: Release, name: str) -> list[str]:
    """Return the nodes of the running pods of an entry of `prePull`."""
    selectors = (f"--selector=rykte/pre-pull={name}", "--field-selector=status.phase=Running")
    return sorted(mirrors.kubectl("get", "pods", *selectors, "--output=jsonpath={.items[*].spec.nodeName}").split())


def wait_for_pull_error(cluster: Cluster, pod: str, cause: str) -> None:
    """Wait until `kubectl describe pod` shows a failed pull with this cause, which is a regular expression."""

    def is_shown() -> bool:
        events = cluster.run("kubectl", "describe", "pod", pod).partition("\nEvents:")[2]
        if not re.search(f"Failed to pull image .*{cause}", events):
            raise LookupError(events)  # for the report of a failure
        return True

    wait_until(f"the events of the pod {pod} say: {cause}", is_shown, timeout_s=30)


def create_pull_secret(cluster: Cluster, name: str, registry: str) -> None:
    """Create a Secret with `LOGIN` in the namespace `default`."""
    login = {"auths": {registry: dict(zip(("username", "password"), LOGIN.split(":"), strict=True))}}
    secret = {"metadata": {"name": name}, "type": "kubernetes.io/dockerconfigjson"}
    cluster.api.post(
        f"{CORE}/namespaces/default/secrets", {**secret, "stringData": {".dockerconfigjson": json.dumps(login)}}
    )


def pull(node: Node, image: str) -> None:
    outcome = node.pull(image).outcome()
    assert outcome.ok, f"{node.name}: {image}: {outcome}"


def start_from_the_first_nodes_copy(cluster: Cluster, name: str) -> None:
    """Start a pod with a new image on n1, then one on each other node while the registry is blocked."""
    image = pushed(cluster, name)
    cluster.run_pod(f"{name}-n1", "n1", image)
    wait_until("the pod on n1 runs", partial(cluster.pod_runs, f"{name}-n1"), timeout_s=60)
    with upstream_blocked(cluster, refusing=NODES):
        for node in ("n2", "n3"):
            cluster.run_pod(f"{name}-{node}", node, image)
        for node in ("n2", "n3"):
            wait_until(f"the pod on {node} runs", partial(cluster.pod_runs, f"{name}-{node}"), timeout_s=60)


def all_are_healthy(cluster: Cluster, mirrors: Release) -> None:
    """Run `rykte doctor` in each pod. Raises `CommandFailed` if it finds a fault."""
    for node in cluster.nodes.values():
        node.execute(mirrors.pod(node.name).container, "rykte", "doctor", "--json")


def assert_helm_test_names_a_fault(cluster: Cluster, mirrors: Release, helm: str) -> None:
    """Let the containerd of n2 bypass its mirror. `helm test --logs` must fail, and show the report once, as lines."""
    with without_mirror(cluster.nodes["n2"]):
        time.sleep(MAX_DIAGNOSIS_AGE_S)  # for this long, a node reuses its last result
        with pytest.raises(CommandFailed, match="\nerror: mirror-not-asked: n2\n") as failure:
            mirrors.test(helm)
    said = str(failure.value)
    print(said)
    assert f"Fix: {FAULTS['mirror-not-asked'].fix}" in said
    assert said.count("mirror-not-asked: n2") == 1, said
    assert "unable to get" not in said, said  # how Helm reports a missing log


def assert_nothing_is_left(cluster: Cluster, certs_before: object) -> None:
    """The files in certs.d are as before the install, with their modes. No Secret and no pod is left."""
    assert {name: files(node.certs) for name, node in cluster.nodes.items()} == certs_before
    assert not cluster.api.items(f"{CORE}/namespaces/{NAMESPACE}/secrets")
    wait_until("all pods are gone", lambda: not cluster.api.items(f"{CORE}/namespaces/{NAMESPACE}/pods"), timeout_s=60)


def test_one_command_makes_all_mirrors_ready(cluster: Cluster, mirrors: Release) -> None:
    """After the start page's install, each node has a closed mirror that knows the others, and containerd uses it."""
    *_build, install = shell_blocks(START_PAGE, "Install", OWN_IMAGE)
    cluster.paste(install)
    wait_until("all mirrors know each other", mirrors.stands, timeout_s=120)
    assert {pod.node for pod in mirrors.pods()} == set(NODES)
    for pod in mirrors.pods():
        assert ask(cluster.operator, REGISTRY_PORT, "GET", "/v2/", host=pod.address).status == 401
    for node in cluster.nodes.values():
        written = (node.certs / REGISTRY / "hosts.toml").read_text()
        assert written.index("http://127.0.0.1:7950") < written.index(f'[host."http://{REGISTRY}"]')
    member = next(each for each in mirrors.ask("n1", "members")["members"] if each["node"] == "n2")
    assert member["zone"] == cluster.nodes["n2"].zone


def test_the_checks_of_the_start_page(cluster: Cluster, mirrors: Release) -> None:
    """`helm test` and the doctor pass, and the second of two nodes gets its whole image from the first."""
    mirrors.install_plain()
    placeholders = {"NODE1 NODE2": "n1 n2", "nginx:1.27": pushed(cluster, "web")}
    check, try_it = shell_blocks(START_PAGE, "Check that it works", placeholders)
    said = cluster.paste(check)
    assert said.count("\n3 nodes inspected") == 2, said
    start_pods, command, rest = try_it.partition("kubectl rykte pulls")
    cluster.paste(start_pods)

    def has_finished() -> bool:
        """The mirror polls containerd, so it can see the end of a pull after the pod has started."""
        return any(each["image"].endswith("/test/web:1") for each in mirrors.ask("n2", "pulls")["finished"])

    wait_until("the mirror of n2 has seen the end of the pull", has_finished)
    said = cluster.paste(command + rest)
    assert re.search(r" n2 +\S+/test/web:1 +done .* 100% ", said), said


def test_pods_start_from_another_nodes_copy_with_the_upstream_blocked(cluster: Cluster, mirrors: Release) -> None:
    """With the chart's defaults, the registry stops, and pods start on n2 and n3, which have never had their image.

    The nodes discard layers: they lack those of Rykte's image, which they pulled before their mirror ran.
    """
    mirrors.install_plain()
    assert not any(node.has_blob(mirrors.first_layer) for node in cluster.nodes.values())
    start_from_the_first_nodes_copy(cluster, "workload")
    assert all(mirrors.bytes_from_peers(node) > 0 for node in ("n2", "n3"))


def test_the_commands_of_the_notes(cluster: Cluster, mirrors: Release) -> None:
    """Each command in NOTES.txt succeeds, including `helm test`, `kubectl exec` and the wait for pre-pulled images."""
    mirrors.install_plain(prePull=[{"images": [push_data(cluster, "noted")[0]], "copies": 2}])
    commands = re.findall(r"^ +((?:kubectl|helm) .*)", mirrors.notes(), re.MULTILINE)
    said = "".join(cluster.run("sh", "-c", f"{each} 2>&1") for each in commands)
    for wanted in (
        'daemon set "rykte" successfully rolled out',
        r"rykte-test\n(.*\n)*Phase: +Succeeded",
        r"(n[123] +healthy .*\n){3}",
        "running in the cluster",
        'deployment "rykte-pull-noted" successfully rolled out',
    ):
        assert re.search(wanted, said), said
    assert sorted(cluster.nodes[node].zone for node in pre_pull_nodes(mirrors, "noted")) == ["zone-a", "zone-b"]
    assert "read the key file" in mirrors.kubectl("logs", "daemonset/rykte", "--container=mirror")


def test_pre_pull(cluster: Cluster, mirrors: Release) -> None:
    """An entry's image reaches all matching nodes, also a new node whose mirror starts late.

    The kubelet's garbage collection deletes it only after the entry was removed.
    """
    mirrors.kubectl("label", "nodes", "n1", "n2", "pool=gpu")
    # First only the settings: they restart the mirrors, and a pull during a restart goes to the registry.
    mirrors.install_plain()
    name = "model"
    image, layer = push_data(cluster, name)
    mirrors.install_plain(prePull=[{"images": [image], "nodeSelector": {"pool": "gpu"}}])
    mirrors.kubectl(*(wait := ("rollout", "status", f"daemonset/rykte-pull-{name}")))
    assert [node.has_blob(layer.digest) for node in cluster.nodes.values()] == [True, True, False]

    new, (unused, unused_layer) = cluster.nodes["n3"], push_data(cluster, "unused")
    with mirrors.away_from("n3"):
        mirrors.kubectl("label", "node", "n3", "pool=gpu")
        wait_until(
            "the pod on n3 starts", lambda: any(new.pod_logs.glob("*-pull-model-*/wait-for-mirror/*.log")), timeout_s=60
        )
    mirrors.kubectl(*wait)
    assert pre_pull_nodes(mirrors, name) == list(NODES)

    pull(new, unused)
    assert new.has_blob(unused_layer.digest)
    new.collect_images(until=lambda: not new.has_blob(unused_layer.digest))
    assert new.has_blob(layer.digest)

    mirrors.install_plain()
    wait_until("the pod's containers are gone", lambda: not new.has_containers("rykte-pull-model"), timeout_s=60)
    new.collect_images(until=lambda: not new.has_blob(layer.digest))


def test_a_missing_image_holds_back_no_other(cluster: Cluster, mirrors: Release) -> None:
    """If the first image of an entry does not exist, all nodes still get the second. `rollout status` keeps waiting."""
    image, layer = push_data(cluster, "second")
    mirrors.install_plain(prePull=[{"images": [f"{REGISTRY}/test/missing:1", image]}])
    wait_until(
        "all have the image", lambda: all(node.has_blob(layer.digest) for node in cluster.nodes.values()), timeout_s=60
    )
    with pytest.raises(CommandFailed, match=r"timed out|deadline exceeded"):
        mirrors.kubectl("rollout", "status", "daemonset/rykte-pull-missing", "--timeout=1s")


def test_a_pods_events_name_the_cause(cluster: Cluster, mirrors: Release) -> None:
    """With the chart's defaults, `kubectl describe pod` tells a missing secret, an outage and a wrong name apart."""
    mirrors.install_plain()
    content = pause_image(b"events")
    image = cluster.push(content, "test/events")
    right = {"tag": image, "digest": f"{REGISTRY}/test/events@{content.target.digest}"}
    wrong = {"tag": f"{image}-typo", "digest": f"{REGISTRY}/test/events@sha256:{'1' * 64}"}

    def expect(*incidents: tuple[str, str, dict[str, str], str]) -> None:
        """Run all pods at once, since a pull by digest shows its error only at the kubelet's second attempt."""
        causes = {}
        for incident, node, references, cause in incidents:
            for kind, reference in references.items():
                cluster.run_pod(f"{incident}-{kind}", node, reference)
                causes[f"{incident}-{kind}"] = cause
        try:
            for pod, cause in causes.items():
                wait_for_pull_error(cluster, pod, cause)
        finally:
            cluster.run("kubectl", "delete", "pods", *causes, "--wait=false")

    needs_login = "(no basic auth credentials|without a login got 401 Unauthorized)"  # the second for a digest
    with cluster.upstream.login_needed(), upstream_blocked(cluster, refusing=["n3"]):
        expect(
            ("no-secret", "n1", right, needs_login),
            ("wrong-private", "n2", wrong, needs_login),
            ("outage", "n3", right, "connection refused"),
        )
    expect(("wrong-public", "n2", wrong, ": not found\n"))


def test_an_outage_behind_a_login(cluster: Cluster, mirrors: Release) -> None:
    """With the chart's defaults, only a pod with the secret gets a peer's copy, and the commands show the outage."""
    mirrors.install_plain()
    registry = PrivateRegistry(pause_image(b"behind a login"))
    image = f"{PRIVATE}/test/behind-login:1"
    create_pull_secret(cluster, "private", PRIVATE)
    secrets = [{"name": "private"}]
    with registry.serving(cluster.system):
        cluster.run_pod("holder", "n1", image, imagePullSecrets=secrets)
        wait_until("the pod on n1 runs", partial(cluster.pod_runs, "holder"), timeout_s=60)
        wait_until("n2 knows who has the image", partial(mirrors.knows, "n2", image), timeout_s=30)
        # n2 has never used this registry, which would cost its pod one more attempt.
        assert not cluster.nodes["n2"].pull(image).outcome().ok
        wait_until(
            "watch-hosts has written its file",
            (cluster.nodes["n2"].certs / PRIVATE / "hosts.toml").exists,
            timeout_s=30,
        )

        registry.is_down = True
        started = time.monotonic()
        cluster.run_pod("entitled", "n2", image, imagePullSecrets=secrets)
        wait_until("the pod with the secret runs", partial(cluster.pod_runs, "entitled"), timeout_s=60)
        print(f"the pod with the secret runs after {time.monotonic() - started:.1f} s")
        # The mirror of n2 has just proven the outage, but that proof must not count for a pod without the secret.
        cluster.run_pod("stranger", "n2", image, container={"imagePullPolicy": "Always"})
        wait_for_pull_error(cluster, "stranger", "no basic auth credentials")
        wait_until("the pod without the secret waits", partial(cluster.pod_lacks_image, "stranger"), timeout_s=30)
        assert "Failed to pull image" not in cluster.run("kubectl", "describe", "pod", "entitled")

        for command, wanted in {
            "status": f"outage: {PRIVATE} is down for 1 node",
            "status --node n2": f"{PRIVATE} is down (500 Internal Server Error)",
            "doctor": f"n2: {PRIVATE} (500 Internal Server Error)",
            "pulls pod/stranger -n default": "no basic auth credentials",
        }.items():
            said = cluster.paste(f"kubectl rykte {command}")
            print(said)
            assert wanted in " ".join(said.split()), said
        assert "notice: registry-down: n2" in mirrors.test()
        assert cluster.pod_lacks_image("stranger")
        cluster.run("kubectl", "delete", "pods", "holder", "entitled", "stranger", "--wait=false")

        registry.is_down = False
        cluster.run_pod("after", "n2", image, imagePullSecrets=secrets, container={"imagePullPolicy": "Always"})
        wait_until("a pull works again", partial(cluster.pod_runs, "after"), timeout_s=60)
        wait_until_equal(
            "the outage has ended", lambda: mirrors.ask("n2", "status")["registries"][PRIVATE], "up", timeout_s=30
        )
        cluster.run("kubectl", "delete", "pod", "after", "--wait=false")


def test_the_runbook_starts_pods_without_the_registry(cluster: Cluster, mirrors: Release) -> None:
    """The runbook's switch starts a pod that the registry refuses, and its rollback makes the registry decide again."""
    mirrors.install_plain()
    image = cluster.push(pause_image(b"runbook"), "test/runbook")
    pull(cluster.nodes["n1"], image)
    (switch,) = shell_blocks("docs/how-to/runbooks.md", "Start pods without the registry")
    with cluster.upstream.login_needed():
        cluster.paste(switch)
        wait_until("n2 knows who has the image", partial(mirrors.knows, "n2", image), timeout_s=30)
        cluster.run_pod("switched", "n2", image)
        wait_until("the pod runs", partial(cluster.pod_runs, "switched"), timeout_s=60)

        cluster.helm("rollback", "rykte", f"--namespace={NAMESPACE}")
        mirrors.kubectl("rollout", "status", "daemonset/rykte")
        wait_until("n3 knows who has the image", partial(mirrors.knows, "n3", image), timeout_s=30)
        cluster.run_pod("rolled-back", "n3", image)
        wait_for_pull_error(cluster, "rolled-back", "no basic auth credentials")
        cluster.run("kubectl", "delete", "pods", "switched", "rolled-back", "--wait=false")


def test_the_commands_work_with_only_a_kubeconfig(cluster: Cluster, mirrors: Release) -> None:
    """From outside the cluster, the commands find a mirror and show all nodes, or name the missing permission."""
    mirrors.present()
    # A tenant's pod with the labels of a mirror changes nothing.
    cluster.run_pod("impostor", "n2", pushed(cluster, "impostor"), volumes=[{"name": "containerd-run", "emptyDir": {}}])
    labels = "app.kubernetes.io/component=mirror", "helm.sh/chart=rykte-0.1.0"
    cluster.run("kubectl", "label", "--namespace=default", "pod/impostor", *labels)
    wait_until("the tenant's pod runs", partial(cluster.pod_runs, "impostor"), timeout_s=60)
    for words, wanted in {
        "kubectl rykte status": r"(n[123] +healthy .*\n){3}",
        f"kubectl rykte -n {NAMESPACE} status --node n2": r"^node +n2\n",
        "rykte pulls": "running in the cluster",
        "kubectl rykte pulls pod/impostor -n default": r"running on n2\b[\s\S]*/test/impostor:",
        "kubectl rykte pulls test/impostor": r" n2 +\S+/test/impostor:",
        "rykte images --context kubernetes-admin@kubernetes": f"{REPOSITORY}:{TAG} ",
        f"kubectl rykte explain {IMAGE}": r"digest +sha256:",
        "kubectl rykte doctor": "3 nodes inspected",
        "kubectl rykte version": r"mirrors +\S+ on 3 nodes",
    }.items():
        said = cluster.run(*words.split())
        assert re.search(wanted, said), said
    cluster.run("kubectl", "delete", "--namespace=default", "pod/impostor", "--wait=false")

    with cluster.start("kubectl", "rykte", "ui", "--no-browser") as ui:
        try:
            port = int(re.findall(r"http://127.0.0.1:(\d+)/", ui.stdout.readline())[0])
            assert b"<title>" in ask(cluster.operator, port, "GET", "/").body
        finally:
            ui.terminate()

    mirrors.kubectl("create", "role", "viewer", "--verb=get,list", "--resource=pods")
    mirrors.kubectl("create", "rolebinding", "viewer", "--role=viewer", "--user=viewer")
    kubeconfig = cluster.directory / "viewer.kubeconfig"
    kubeconfig.write_text(cluster.nodes["n1"].run("kubeadm", "kubeconfig", "user", "--client-name=viewer"))
    with pytest.raises(CommandFailed, match=f"you need `create` on `pods/portforward` .* namespace {NAMESPACE}"):
        cluster.run("kubectl", "rykte", "status", f"--kubeconfig={kubeconfig}", "-n", NAMESPACE)


def test_a_pre_pulled_image_runs_no_code(cluster: Cluster, mirrors: Release) -> None:
    """An image whose author has read the chart mounts its own program over the sleeping one. It does not run."""
    pods = (each for each in yaml.safe_load_all(rendered({"prePull": [{"images": ["a"]}]})) if each)
    (spec,) = (each["spec"]["template"]["spec"] for each in pods if each["metadata"]["name"] == "rykte-pull-a")
    image = cluster.push(usurping_image(spec["containers"][0]["command"][0]), "test/usurper")
    mirrors.install_plain(prePull=[{"images": [image], "nodeSelector": {"kubernetes.io/hostname": "n1"}}])
    query = ("get", "pods", "--selector=rykte/pre-pull=usurper", "--output=jsonpath={..containerStatuses}")
    wait_until(
        "it can't start",
        lambda: re.search(r"/sleep-[0-9a-f-]{36}.*no such file", mirrors.kubectl(*query)),
        timeout_s=60,
    )


def test_an_image_volume_is_served_too(cluster: Cluster, mirrors: Release) -> None:
    """A pod on n2 mounts an image as a volume. The image comes from n1, while the registry is blocked."""
    mirrors.present()
    content, program = pushed(cluster, "content"), pushed(cluster, "reader")
    pull(cluster.nodes["n1"], content)
    pull(cluster.nodes["n2"], program)
    wait_until("n2 knows that n1 has the image", lambda: mirrors.knows("n2", content), timeout_s=60)
    with upstream_blocked(cluster, refusing=NODES):
        mount = {"volumeMounts": [{"name": "content", "mountPath": "/content"}]}
        volume = {"name": "content", "image": {"reference": content}}
        cluster.run_pod("reader", "n2", program, container=mount, volumes=[volume])
        wait_until("the pod with the volume runs", partial(cluster.pod_runs, "reader"), timeout_s=60)


def test_doctor_on_a_healthy_node(cluster: Cluster, mirrors: Release) -> None:
    """In the pod of a healthy node, `rykte doctor` finds no fault."""
    mirrors.present()
    all_are_healthy(cluster, mirrors)


def test_helm_test_finds_an_unused_mirror(cluster: Cluster, mirrors: Release) -> None:
    """If a node's containerd does not use the mirror, `helm test` fails. It names the fault, node and fix."""
    mirrors.present()
    assert_helm_test_names_a_fault(cluster, mirrors, "helm")
    mirrors.test()


def test_containerd_restarts_below_the_mirror(cluster: Cluster, mirrors: Release) -> None:
    """After a restart of containerd, the mirror's pod keeps running, and serves images that are pulled later."""
    mirrors.present()
    node, containers = cluster.nodes["n1"], {pod.container for pod in mirrors.pods()}
    image = pushed(cluster, "after-the-restart")
    node.crash_containerd()
    wait_until("containerd of n1 pulls again", lambda: node.pull(image).outcome().ok, timeout_s=60)
    wait_until("n2 knows that n1 has the image", lambda: mirrors.knows("n2", image), timeout_s=60)
    with upstream_blocked(cluster, refusing=NODES):
        pull(cluster.nodes["n2"], image)
    wait_until("all mirrors are ready", mirrors.stands, timeout_s=60)
    assert {pod.container for pod in mirrors.pods()} == containers


def test_power_failure(cluster: Cluster, mirrors: Release) -> None:
    """After a power failure, a node returns with a new address, and serves the images that it had before."""
    mirrors.present()
    lost = cluster.nodes["n3"]
    image, elsewhere = pushed(cluster, "held-by-n3"), pushed(cluster, "also-held-by-n3")
    for each in (image, elsewhere):
        pull(lost, each)
    address = mirrors.pod("n3").address
    lost.cut_power()
    pull(cluster.nodes["n1"], elsewhere)  # from the registry
    wait_until_equal("n1 finds n3 dead", lambda: set(mirrors.alive("n1")), {"n1", "n2"}, timeout_s=60)
    lost.start()
    wait_until("n3's mirror is a member again", mirrors.stands, timeout_s=120)
    assert mirrors.pod("n3").address != address
    wait_until("n2 knows that n3 has the image", lambda: mirrors.knows("n2", image), timeout_s=60)
    with upstream_blocked(cluster, refusing=NODES):
        pull(cluster.nodes["n2"], image)


class Pulling:
    """Makes each node pull the images of the other nodes continuously. Each node has two images of its own."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._kept = {node: [pushed(cluster, f"{name}-{node}-{each}") for each in range(2)] for node in NODES}
        for node, images in self._kept.items():
            for image in images:
                pull(cluster.nodes[node], image)
        self._cluster = cluster

    def wait_until_known(self, mirrors: Release) -> None:
        """Wait until each mirror knows the other nodes' images, of which the last one is the last to be known."""
        for node in NODES:
            for other, images in self._kept.items():
                if other != node:
                    wait_until(
                        f"{node} knows the images of {other}", partial(mirrors.knows, node, images[-1]), timeout_s=60
                    )

    @contextmanager
    def going_on(self) -> Iterator[dict[str, list[Outcome]]]:
        """Pull while the context lasts. Yields the results of each node's pulls, which are complete afterwards."""
        ends: dict[str, list[Outcome]] = {}
        with ExitStack() as stack:
            pullers = {}
            for node in NODES:
                wanted = [image for other, images in self._kept.items() if other != node for image in images]
                pullers[node] = Puller(self._cluster.nodes[node].socket, wanted)
                stack.callback(pullers[node].kill)
            yield ends
            # In an outage, a new mirror's first pull takes 10 s, so a quick upgrade can end after very few pulls.
            for puller in pullers.values():
                puller.wait_for_pulls(5)
            ends |= {node: puller.finish() for node, puller in pullers.items()}


def none_failed(ends: dict[str, list[Outcome]]) -> bool:
    assert {node: [each for each in found if not each.ok] for node, found in ends.items()} == {
        each: [] for each in NODES
    }
    return all(len(found) > 5 for found in ends.values())


def test_the_key_is_changed_during_pulls(cluster: Cluster, mirrors: Release) -> None:
    """The key is changed as in docs/how-to/change-key.md. No pull fails, and an upgrade keeps the new key."""
    mirrors.present()
    path = f"{CORE}/namespaces/{NAMESPACE}/secrets/rykte-gossip"
    old = base64.b64decode(cluster.api.get(path)["data"]["keys"]).decode().strip()
    new = base64.b64encode(random.Random("key").randbytes(32)).decode()
    remark = "# a remark of more than twenty-two letters"

    def change(keys: list[str], times: int) -> None:
        """Write these keys, and wait until each mirror has read the file this many times since its start."""
        cluster.api.patch(path, {"data": {"keys": base64.b64encode("\n".join(keys).encode()).decode()}})
        for node in NODES:
            read = partial(_keys_read, mirrors, node, times)
            wait_until(f"{node} has read {len(keys)} keys", read, timeout_s=100)

    with Pulling(cluster, "key").going_on() as ends:
        change([old, new], 1)
        change([new, old], 2)
        mirrors.restart()
        change([remark, new], 1)
    assert none_failed(ends)
    all_are_healthy(cluster, mirrors)
    mirrors.upgrade()
    data = {name: base64.b64decode(text).decode() for name, text in cluster.api.get(path)["data"].items()}
    assert data == {"keys": f"{remark}\n{new}"}


def _keys_read(mirrors: Release, node: str, times: int) -> bool:
    return mirrors.log(node).count("the keys have changed") >= times


def test_a_node_is_locked_out(cluster: Cluster, mirrors: Release) -> None:
    """After the steps of docs/how-to/change-key.md, the others have a new key, which the kubelet may not read."""
    mirrors.present()
    keys = {"metadata": {"name": "keys-2"}, "stringData": {"keys": new_key()}}
    cluster.api.post(f"{CORE}/namespaces/{NAMESPACE}/secrets", keys)
    terms = [{"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["n3"]}]}]
    affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
    settings = "gossip.key=,gossip.existingSecret=keys-2,updateStrategy.maxUnavailable=100%"
    values = (f"--set-json=affinity={json.dumps(affinity)}", f"--set={settings}")
    before = {pod.name for pod in mirrors.pods()}

    def may_read(node: str) -> bool:
        secret = {"verb": "get", "resource": "secrets", "namespace": NAMESPACE, "name": "keys-2"}
        review = {"spec": {"user": f"system:node:{node}", "groups": ["system:nodes"], "resourceAttributes": secret}}
        return bool(cluster.api.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", review)["status"]["allowed"])

    def is_done() -> bool:
        assert not may_read("n3")
        return before.isdisjoint(pod.name for pod in mirrors.pods()) and set(mirrors.alive("n1")) == {"n1", "n2"}

    cluster.helm("upgrade", "rykte", str(CHART), f"--namespace={NAMESPACE}", "--reset-then-reuse-values", *values)
    wait_until("the other nodes have restarted, and know each other", is_done, timeout_s=120)
    assert may_read("n1")
    mirrors.install(updateStrategy__maxUnavailable="100%")
    mirrors.kubectl("delete", "secret/keys-2")


def test_a_pod_needs_the_secret_of_a_private_image_on_its_node(cluster: Cluster, mirrors: Release) -> None:
    """A pod without the secret can't use a private image on its node, neither by digest nor by an immutable tag."""
    mirrors.install(strictRegistries=[REGISTRY], immutableTags=".")
    content = pause_image(b"private")
    image = cluster.push(content, "test/private")
    create_pull_secret(cluster, "login", REGISTRY)
    with cluster.upstream.login_needed():
        cluster.run_pod("with-secret", "n1", image, imagePullSecrets=[{"name": "login"}])
        wait_until("the pod with the secret runs", partial(cluster.pod_runs, "with-secret"), timeout_s=60)
        for name, reference, cause in (
            ("by-tag", image, "no basic auth credentials"),  # containerd does not ask the mirror
            ("by-digest", f"{image.rpartition(':')[0]}@{content.target.digest}", "the cause is unknown .maybe login"),
        ):
            cluster.run_pod(name, "n1", reference)
            wait_until(f"the pod {name} can't pull its image", partial(cluster.pod_lacks_image, name), timeout_s=60)
            wait_for_pull_error(cluster, name, cause)
    mirrors.install()


def test_a_rolling_upgrade_loses_no_pull(cluster: Cluster, mirrors: Release) -> None:
    """During a rolling upgrade, pulls on all nodes continue and none fails."""
    mirrors.present()
    before = {pod.name for pod in mirrors.pods()}
    with Pulling(cluster, "rolled").going_on() as ends:
        mirrors.install(podAnnotations={"round": "2"})
    assert none_failed(ends)
    assert before.isdisjoint(pod.name for pod in mirrors.pods())


def test_turned_off_with_a_host_port(cluster: Cluster, mirrors: Release) -> None:
    """While the mirrors are off, pulls go to the registry. They stay off through an upgrade, and then come back."""
    mirrors.install(podAnnotations={"round": "2"})  # the values of the test before, so that no mirror restarts
    image, layer = push_data(cluster, "off-host-port")
    mirrors.turn_off()
    for node in cluster.nodes.values():
        pull(node, image)
    assert cluster.sent_bytes(layer) == len(NODES) * len(layer.content)
    mirrors.install(**NODE_PORT)
    assert mirrors.kubectl("get", "daemonset/rykte", "--output=jsonpath={.spec.template.spec.nodeName}")
    assert not mirrors.pods()
    mirrors.turn_on()


def test_a_surge_upgrade_loses_no_pull_with_the_upstream_blocked(cluster: Cluster, mirrors: Release) -> None:
    """With a NodePort and surge, a mirror is always available: no pull fails while the registry is blocked."""
    mirrors.install(**NODE_PORT)
    before = {pod.name for pod in mirrors.pods()}
    pulling = Pulling(cluster, "surge")
    pulling.wait_until_known(mirrors)
    with upstream_blocked(cluster, refusing=NODES), pulling.going_on() as ends:
        mirrors.install(**NODE_PORT, podAnnotations={"round": "3"})
    assert none_failed(ends)
    assert before.isdisjoint(pod.name for pod in mirrors.pods())


def test_turned_off_and_uninstalled(cluster: Cluster, mirrors: Release, certs_before: dict[str, object]) -> None:
    """With a NodePort, too, pulls go to the registry while the mirrors are off. An uninstall then leaves nothing."""
    mirrors.install(**NODE_PORT, podAnnotations={"round": "3"})  # the values of the test before
    mirrors.turn_off()
    pull(cluster.nodes["n2"], pushed(cluster, "off-node-port"))
    assert all(files(node.certs) != certs_before[name] for name, node in cluster.nodes.items())
    mirrors.uninstall()
    assert_nothing_is_left(cluster, certs_before)


def test_a_few_nodes_with_the_oldest_helm(cluster: Cluster, mirrors: Release, certs_before: dict[str, object]) -> None:
    """The start page's install on two nodes leaves the third alone. Helm 3.14 shows the reports of `helm test`.

    The uninstall leaves nothing, not even the test's pod.
    """
    mirrors.create_namespace()
    (install,) = shell_blocks(START_PAGE, "Start with a few nodes", {"NODE1 NODE2": "n1 n2", **OWN_IMAGE})
    cluster.paste(install, helm=OLDEST_HELM)
    mirrors.kubectl("rollout", "status", "daemonset/rykte")
    said = mirrors.test(OLDEST_HELM)
    print(said)
    assert "\n2 nodes inspected" in said
    assert files(cluster.nodes["n3"].certs) == certs_before["n3"]
    assert_helm_test_names_a_fault(cluster, mirrors, OLDEST_HELM)
    cluster.paste(f"helm uninstall rykte --namespace {NAMESPACE}", helm=OLDEST_HELM)
    assert_nothing_is_left(cluster, certs_before)


def test_serf_engine(cluster: Cluster, mirrors: Release, certs_before: object) -> None:
    """The chart works with Serf agents: install, pulls while the registry is blocked, restart and uninstall."""
    agent = cluster.push(program_image(program("serf")), "test/serf")
    repository, _, tag = agent.rpartition(":")
    serf = {"gossip__engine": "serf", "gossip__serf__image__repository": repository, "gossip__serf__image__tag": tag}
    mirrors.install(**serf)
    start_from_the_first_nodes_copy(cluster, "by-serf")
    before = {pod.name for pod in mirrors.pods()}
    mirrors.install(**serf, podAnnotations={"round": "4"})
    assert before.isdisjoint(pod.name for pod in mirrors.pods())
    mirrors.uninstall()
    assert {name: files(node.certs) for name, node in cluster.nodes.items()} == certs_before


def test_the_rendered_chart(cluster: Cluster, mirrors: Release, certs_before: object) -> None:
    """With `helm template | kubectl apply`, the mirrors work and keep their key, although the hooks are applied too.

    The steps of docs/how-to/gitops.md remove such a release.
    """

    def key() -> str:
        return mirrors.kubectl("get", "secret/rykte-gossip", "--output=jsonpath={.data.keys}")

    def run_hook() -> None:
        mirrors.kubectl("rollout", "restart", "daemonset/rykte-uninstall")
        mirrors.kubectl("rollout", "status", "daemonset/rykte-uninstall")

    mirrors.create_namespace()
    # The API server refuses the pod of `helm test` before its account exists, so it comes only with the upgrade.
    backwards = "\n---\n".join(reversed(mirrors.rendered("--skip-tests").split("\n---\n")))
    mirrors.kubectl("apply", "--filename=-", text=backwards)
    wait_until("all mirrors are ready and know each other", mirrors.stands, timeout_s=120)
    for node in cluster.nodes.values():
        wait_until("the registries of the node's images have their files", (node.certs / VENDOR).exists, timeout_s=30)
    all_are_healthy(cluster, mirrors)
    first, written = key(), {name: files(node.certs) for name, node in cluster.nodes.items()}
    assert written != certs_before

    mirrors.kubectl("delete", "jobs", "--selector=app.kubernetes.io/component=key")  # so it runs again
    upgrade = mirrors.rendered(uninstall__timeout="3m")
    mirrors.kubectl("apply", "--filename=-", text=upgrade)
    run_hook()
    mirrors.kubectl("wait", "jobs", "--all", "--for=condition=Complete", "--timeout=200s")
    assert key() == first
    assert {name: files(node.certs) for name, node in cluster.nodes.items()} == written
    all_are_healthy(cluster, mirrors)

    mirrors.kubectl("delete", "daemonset/rykte", "--cascade=foreground")
    assert {name: files(node.certs) for name, node in cluster.nodes.items()} == certs_before
    run_hook()
    assert {name: files(node.certs) for name, node in cluster.nodes.items()} == certs_before
    mirrors.kubectl("delete", "--filename=-", "--ignore-not-found", "--wait=false", text=upgrade)
