"""The chart on a kubeadm cluster with three nodes, from `helm install` to `helm uninstall`.

A typical test lets n1 pull an image, makes the registry refuse all nodes, and starts a pod on n2. If that pod runs, its
image can only have come from n1.

containerd has the settings of EKS, so it discards a layer once it has unpacked it, unless a mirror keeps the layer.

The tests share one cluster and one Helm release, the fixture `rykte`. Each begins by asking for the values of the chart
that it needs. `shell_blocks(PAGE, HEADING)` returns commands from the docs, so a failure can also mean that a page is
wrong.
"""

import base64
import json
import random
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import pytest
import yaml

from app.commands.keygen import new_key
from app.doctor.diagnosis import FAULTS
from app.hosts.check_file import CHECKS_DIRECTORY
from app.hosts.registry_directory import MADE_BY_RYKTE
from app.node.node import MAX_DIAGNOSIS_AGE_S
from lab.built_image import build_image
from lab.docs.blocks import shell_blocks
from lab.images import TestBlob
from lab.kubernetes.api import CORE
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.disk import PLAIN_HTTP_HOSTS_TOML
from lab.kubernetes.helm import rendered
from lab.kubernetes.images import hijacking_image, pause_image, program_image
from lab.kubernetes.node import Node
from lab.kubernetes.private_registry import PRIVATE_REGISTRY, PrivateRegistry
from lab.kubernetes.registry import VENDOR_REGISTRY
from lab.kubernetes.release import (
    IMAGE,
    LAB_VALUES_FOR_DOCS,
    NAMESPACE,
    NAMESPACE_PATH,
    REPOSITORY,
    TAG,
    Release,
    affinity_that_avoids,
)
from lab.nodes import leftovers
from lab.nodes.command import CommandFailed
from lab.nodes.http import ask
from lab.nodes.rykte import REGISTRY_PORT as MIRROR_PORT
from lab.nodes.upstream import REGISTRY
from lab.programs import program
from lab.waiting import wait_until, wait_until_equal
from tests.e2e.certs_dirs import (
    CertsDirs,
    assert_uninstall_left_nothing,
    read_certs_dirs,
    read_restored_certs_dir,
    read_restored_certs_dirs,
    wait_for_hosts_toml,
)
from tests.e2e.cross_pulls import CrossPulls
from tests.e2e.workloads import (
    ALWAYS_PULL,
    NO_CREDENTIALS,
    create_pull_secret,
    is_waiting_for_image,
    nodes_with_layer,
    pull,
    push_data_image,
    push_runnable_image,
    registry_refusing,
    wait_for_pull_error,
    wait_until_pod_lacks_image,
)

pytestmark = pytest.mark.timeout(900)  # the first test also waits for the cluster, the image and the install

NODES = ("n1", "n2", "n3")
START_PAGE = "docs/start/kubernetes.md"
OLDEST_HELM = "helm-3.14"
#: Matches the lines of `rykte status` for the three nodes.
ALL_NODES_HEALTHY = r"(n[123] +healthy .*\n){3}"

DEFAULT_VALUES: dict[str, Any] = {}
#: Only the two registries of the tests are mirrored. One of them has an `http://` address, so the mirror stays in
#: hosts.toml when its pod stops. With the default values, a pod that stops restores the files.
LISTED_REGISTRIES: dict[str, Any] = {
    "mirroredRegistries": [f"http://{REGISTRY}", f"https://{VENDOR_REGISTRY}"],
    "log.level": "debug",
}
#: An upgrade that adds this value changes nothing but replaces all mirrors.
NEW_POD_ANNOTATION = {"podAnnotations": {"round": "2"}}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """A cluster whose nodes have different files in certs.d, so that an uninstall must restore each node's own."""
    with Cluster(NODES) as cluster:
        for comment_count, node in enumerate(cluster.nodes.values()):
            comments = f"# of {node.name}\n" * comment_count
            (node.certs_dir / REGISTRY / "hosts.toml").write_text(comments + PLAIN_HTTP_HOSTS_TOML)

        only_for_root = cluster.nodes["n3"].certs_dir / "private.test"
        only_for_root.mkdir(mode=0o700)
        (only_for_root / "hosts.toml").write_text('server = "https://private.test"\n')
        (only_for_root / "hosts.toml").chmod(0o600)
        yield cluster
    assert leftovers.remains(cluster.name) == {}


@pytest.fixture(scope="module")
def rykte(cluster: Cluster, original_certs_dirs: CertsDirs) -> Release:
    """The release, which is not installed yet. Its image was built and pushed with the commands of the docs."""
    # This first build downloads the packages, since the operator's computer has no internet.
    image = build_image(cluster.directory)

    placeholders = {"registry.example/rykte": f"{VENDOR_REGISTRY}/{REPOSITORY}"}
    _with_docker, build_and_push = shell_blocks("docs/start/kubernetes.md", "Build the image", placeholders)
    cluster.run_shell(build_and_push)
    return Release(cluster, image, push_image=False)


def start_pods_from_the_copy_of_n1(cluster: Cluster, rykte: Release, repository: str) -> None:
    """Start a pod with a new image on n1, and then one on each other node while the registry refuses all nodes."""
    image = push_runnable_image(cluster, repository).name
    cluster.run_pod(f"{repository}-n1", "n1", image)
    cluster.wait_for_pod(f"{repository}-n1")
    rykte.wait_until_granted("n2", image)

    with registry_refusing(cluster, NODES):
        for node in ("n2", "n3"):
            cluster.run_pod(f"{repository}-{node}", node, image)
        for node in ("n2", "n3"):
            cluster.wait_for_pod(f"{repository}-{node}")


def assert_doctor_passes_in_each_pod(rykte: Release) -> None:
    for node in NODES:
        rykte.run_in_mirror(node, "rykte", "doctor", "--json")  # raises if the doctor finds a fault


def nodes_of_pre_pull_pods(rykte: Release, entry_name: str) -> list[str]:
    """Return the nodes of the running pods of an entry in the value `prePull`."""
    selectors = (f"--selector=rykte/pre-pull={entry_name}", "--field-selector=status.phase=Running")
    return sorted(rykte.kubectl("get", "pods", *selectors, "--output=jsonpath={.items[*].spec.nodeName}").split())


# --- The start page, and the chart's notes
#
# A new user follows `START_PAGE`, and then the notes that Helm prints after the install. Their commands must work as
# they stand. Two of them, `helm test` and `kubectl rykte doctor`, inspect each node for faults.


def test_the_start_pages_install_gives_each_node_a_working_mirror(cluster: Cluster, rykte: Release) -> None:
    # The page's commands create the namespace.
    if cluster.api.items(f"{CORE}/namespaces?fieldSelector=metadata.name={NAMESPACE}"):
        rykte.ensure_uninstalled()
        cluster.kubectl("delete", "namespace", NAMESPACE)
    *_build, install = shell_blocks(START_PAGE, "Install", LAB_VALUES_FOR_DOCS)

    cluster.run_shell(install)

    rykte.wait_until_ready()
    assert {pod.node for pod in rykte.mirror_pods()} == set(NODES)

    # The mirrors refuse strangers.
    for pod in rykte.mirror_pods():
        assert ask(cluster.operator, MIRROR_PORT, "GET", "/v2/", host=pod.address).status == 401

    # containerd asks the mirror before the registry.
    for node in cluster.nodes.values():
        hosts_toml = (node.certs_dir / REGISTRY / "hosts.toml").read_text()
        assert hosts_toml.index("https://127.0.0.1:7950") < hosts_toml.index(f'[host."http://{REGISTRY}"]')

    # The mirrors know each other's zones.
    zones = {member["node"]: member["zone"] for member in rykte.ask_mirror("n1", "members")["members"]}
    assert zones["n2"] == cluster.nodes["n2"].zone


def test_the_start_pages_checks_pass_and_show_a_pull_from_a_peer(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(DEFAULT_VALUES)
    placeholders = {"NODE1 NODE2": "n1 n2", "nginx:1.27": push_runnable_image(cluster, "web").name}
    helm_test_and_doctor, trial = shell_blocks(START_PAGE, "Check that it works", placeholders)

    reports = cluster.run_shell(helm_test_and_doctor)
    assert reports.count("\n3 nodes inspected") == 2, reports  # once for each of the two commands

    # The mirror polls containerd, so it can see the end of a pull after the pod has started. A human types slowly
    # enough for that, but we have to pause in the middle of the block.
    start_pods, list_pulls, delete_pods = trial.partition("kubectl rykte pulls")
    cluster.run_shell(start_pods)
    wait_until(
        "the mirror of n2 has seen the end of the pull",
        lambda: [finished["image"] for finished in rykte.ask_mirror("n2", "pulls")["finished"]],
        satisfies=lambda images: any(image.endswith("/test/web:1") for image in images),
    )
    pulls = cluster.run_shell(list_pulls + delete_pods)
    assert re.search(r" n2 +\S+/test/web:1 +done .* 100% ", pulls), pulls


def test_pods_start_from_another_nodes_copy_while_the_registry_is_down(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(DEFAULT_VALUES)
    # The nodes do discard layers: they lack those of Rykte's image, which they pulled before their mirror ran.
    assert not any(node.has_blob(rykte.first_layer_of_image) for node in cluster.nodes.values())

    start_pods_from_the_copy_of_n1(cluster, rykte, "workload")

    assert rykte.bytes_from_peers("n2") > 0
    assert rykte.bytes_from_peers("n3") > 0


def test_each_command_in_the_charts_notes_succeeds(cluster: Cluster, rykte: Release) -> None:
    # With `prePull`, the notes also have a command that waits for the images.
    rykte.ensure_installed({"prePull": [{"images": [push_data_image(cluster, "noted").name], "copies": 2}]})
    commands = re.findall(r"^ +((?:kubectl|helm) .*)", rykte.notes(), re.MULTILINE)

    output = ""
    for command in commands:
        output += cluster.run("sh", "-c", f"{command} 2>&1")

    assert 'daemon set "rykte" successfully rolled out' in output
    assert re.search(r"rykte-test\n(.*\n)*Phase: +Succeeded", output), output
    assert re.search(ALL_NODES_HEALTHY, output), output
    assert "running in the cluster" in output
    assert 'deployment "rykte-pull-noted" successfully rolled out' in output

    # The two copies are spread over both zones.
    zones_of_copies = [cluster.nodes[node].zone for node in nodes_of_pre_pull_pods(rykte, "noted")]
    assert sorted(zones_of_copies) == ["zone-a", "zone-b"]
    assert "read the key file" in rykte.kubectl("logs", "daemonset/rykte", "--container=mirror")


# --- The value `prePull`
#
# For each entry of `prePull`, the chart runs pods that pull the entry's images and then sleep. The kubelet deletes only
# unused images, so these pods also keep the images on their nodes.


def let_kubelet_delete(node: Node, layer: TestBlob) -> None:
    """Let the kubelet delete all unused images, and wait until this layer is gone."""
    with node.kubelet_deleting_unused_images():
        wait_until(f"{node.name} has deleted {layer.digest}", lambda: not node.has_blob(layer.digest), timeout_s=30)


def test_matching_nodes_keep_a_pre_pulled_image_while_the_values_list_it(cluster: Cluster, rykte: Release) -> None:
    # The defaults come first: other settings would restart the mirrors, and a pull meanwhile goes to the registry.
    rykte.ensure_installed(DEFAULT_VALUES)
    model = push_data_image(cluster, "model")
    n3 = cluster.nodes["n3"]

    # The image reaches the nodes that match.
    cluster.kubectl("label", "nodes", "n1", "n2", "pool=gpu")
    rykte.install({"prePull": [{"images": [model.name], "nodeSelector": {"pool": "gpu"}}]})
    rykte.kubectl("rollout", "status", "daemonset/rykte-pull-model")
    assert nodes_with_layer(cluster, model.layer) == ["n1", "n2"]

    # It also reaches a node on which the pre-pull starts before the mirror, as on a new node.
    with rykte.without_mirror_on("n3"):
        cluster.kubectl("label", "node", "n3", "pool=gpu")
        wait_until(
            "the pre-pull on n3 has begun to wait for the mirror",
            lambda: list(n3.pod_logs_dir.glob("*-pull-model-*/wait-for-mirror/*.log")),
            timeout_s=60,
        )
    rykte.kubectl("rollout", "status", "daemonset/rykte-pull-model")
    assert nodes_of_pre_pull_pods(rykte, "model") == list(NODES)

    # The kubelet's garbage collection deletes another image, but not this one.
    unused = push_data_image(cluster, "unused")
    pull(n3, unused.name)
    assert n3.has_blob(unused.layer.digest)
    let_kubelet_delete(n3, unused.layer)
    assert n3.has_blob(model.layer.digest)

    # Without the entry, the kubelet deletes this image too.
    rykte.install(DEFAULT_VALUES)
    wait_until_equal("the pre-pull's containers", lambda: n3.container_ids("rykte-pull-model"), [], timeout_s=60)
    let_kubelet_delete(n3, model.layer)


def test_a_missing_image_holds_back_the_rollout_but_no_other_image(cluster: Cluster, rykte: Release) -> None:
    existing = push_data_image(cluster, "second")

    rykte.ensure_installed({"prePull": [{"images": [f"{REGISTRY}/test/missing:1", existing.name]}]})

    wait_until_equal(
        "the nodes with the second image", lambda: nodes_with_layer(cluster, existing.layer), list(NODES), timeout_s=60
    )
    with pytest.raises(CommandFailed, match=r"timed out|deadline exceeded"):
        rykte.kubectl("rollout", "status", "daemonset/rykte-pull-missing", "--timeout=1s")


def path_of_the_pre_pulls_program() -> str:
    """Return where the chart mounts the sleeping program that keeps a pre-pulled image in use."""
    objects = filter(None, yaml.safe_load_all(rendered({"prePull": [{"images": ["a"]}]})))
    (daemon_set,) = (item for item in objects if item["metadata"]["name"] == "rykte-pull-a")
    return str(daemon_set["spec"]["template"]["spec"]["containers"][0]["command"][0])


def test_a_pre_pulled_image_runs_no_code(cluster: Cluster, rykte: Release) -> None:
    """An attacker who has read the chart can hide its program, but can't replace it: its name has the pod's UID."""
    image = cluster.push(hijacking_image(path_of_the_pre_pulls_program()), "test/hijacker")

    rykte.ensure_installed({"prePull": [{"images": [image], "nodeSelector": {"kubernetes.io/hostname": "n1"}}]})

    get_pods = ("get", "pods", "--selector=rykte/pre-pull=hijacker")
    wait_until(
        "the container finds no program to start",
        lambda: rykte.kubectl(*get_pods, "--output=jsonpath={..containerStatuses}"),
        satisfies=lambda statuses: re.search(r"/sleep-[0-9a-f-]{36}.*no such file", statuses),
        timeout_s=60,
    )


# --- Pulls that fail, and outages
#
# A mirror must not hide why a pull has failed. And if a registry fails only behind its login, a pod that the login
# refuses must not get the image from a peer.


class FailingPod(NamedTuple):
    name: str
    node: str
    image: str
    cause_pattern: str


def assert_events_name_the_causes(cluster: Cluster, pods: list[FailingPod]) -> None:
    # All pods start at once, since a pull by digest shows its error only at the kubelet's second attempt.
    for pod in pods:
        cluster.run_pod(pod.name, pod.node, pod.image)
    try:
        for pod in pods:
            wait_for_pull_error(cluster, pod.name, pod.cause_pattern)
    finally:
        cluster.kubectl("delete", "pods", *(pod.name for pod in pods), "--wait=false")


def test_a_pods_events_tell_a_missing_secret_from_an_outage(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(DEFAULT_VALUES)
    image = pause_image(b"events")
    by_tag = cluster.push(image, "test/events")
    by_digest = f"{REGISTRY}/test/events@{image.target.digest}"
    needs_login = f"({NO_CREDENTIALS}|without a login got 401 Unauthorized)"  # the second text is for a digest
    pods = [
        FailingPod("no-secret-tag", "n1", by_tag, needs_login),
        FailingPod("no-secret-digest", "n1", by_digest, needs_login),
        # Without a login, the registry does not say whether an image exists.
        FailingPod("wrong-private-tag", "n2", f"{by_tag}-typo", needs_login),
        FailingPod("wrong-private-digest", "n2", f"{REGISTRY}/test/events@sha256:{'1' * 64}", needs_login),
        FailingPod("outage-tag", "n3", by_tag, "connection refused"),
        FailingPod("outage-digest", "n3", by_digest, "connection refused"),
    ]

    with cluster.upstream.requiring_login(), registry_refusing(cluster, ["n3"]):
        assert_events_name_the_causes(cluster, pods)


def test_a_pods_events_say_that_a_public_image_does_not_exist(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(DEFAULT_VALUES)
    by_tag = cluster.push(pause_image(b"events"), "test/events")
    pods = [
        FailingPod("wrong-public-tag", "n2", f"{by_tag}-typo", ": not found\n"),
        FailingPod("wrong-public-digest", "n2", f"{REGISTRY}/test/events@sha256:{'1' * 64}", ": not found\n"),
    ]

    assert_events_name_the_causes(cluster, pods)


def assert_commands_show_the_private_registrys_outage(cluster: Cluster, rykte: Release) -> None:
    expected_by_command = {
        "status": f"outage: {PRIVATE_REGISTRY} is down for 1 node",
        "status --node n2": f"{PRIVATE_REGISTRY} is down (500 Internal Server Error)",
        "doctor": f"n2: {PRIVATE_REGISTRY} (500 Internal Server Error)",
        "pulls pod/stranger -n default": NO_CREDENTIALS,
    }
    for command, expected in expected_by_command.items():
        if command == "doctor":  # it fails, since the pod without a secret was refused
            output = cluster.kubectl_error("rykte", command)
        else:
            output = cluster.run_shell(f"kubectl rykte {command}")  # with stderr, which has the kubelet's message
        print(output)
        in_one_line = " ".join(output.split())
        assert expected in in_one_line, output

    assert "notice: registry-down: n2" in rykte.helm_test()


def test_in_an_outage_behind_a_login_only_pods_with_the_secret_start(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(DEFAULT_VALUES)
    registry = PrivateRegistry(pause_image(b"behind a login"))
    image = f"{PRIVATE_REGISTRY}/test/behind-login:1"
    secrets = create_pull_secret(cluster, "private", PRIVATE_REGISTRY)

    with registry.serving(cluster.system):
        cluster.run_pod("holder", "n1", image, imagePullSecrets=secrets)
        cluster.wait_for_pod("holder")
        rykte.wait_until_holder_is_known("n2", image)

        # A node's first pull from a registry costs one more attempt. So n2 makes one now, which fails without a login.
        assert not cluster.nodes["n2"].pull(image).outcome().ok
        wait_for_hosts_toml(cluster.nodes["n2"], PRIVATE_REGISTRY)

        # In the outage, a pod with the secret starts.
        registry.is_down = True
        outage_began_at = time.monotonic()
        cluster.run_pod("entitled", "n2", image, imagePullSecrets=secrets)
        cluster.wait_for_pod("entitled")
        print(f"the pod with the secret runs after {time.monotonic() - outage_began_at:.1f} s")

        # The mirror of n2 has just proven the outage, but that proof must not count for a pod without the secret.
        cluster.run_pod("stranger", "n2", image, container=ALWAYS_PULL)
        wait_for_pull_error(cluster, "stranger", NO_CREDENTIALS)
        wait_until_pod_lacks_image(cluster, "stranger")
        assert "Failed to pull image" not in cluster.kubectl("describe", "pod", "entitled")

        assert_commands_show_the_private_registrys_outage(cluster, rykte)
        assert is_waiting_for_image(cluster.pod_status("stranger"))
        cluster.kubectl("delete", "pods", "holder", "entitled", "stranger", "--wait=false")

        # The next pull that works ends the outage.
        registry.is_down = False
        cluster.run_pod("after", "n2", image, imagePullSecrets=secrets, container=ALWAYS_PULL)
        cluster.wait_for_pod("after")
        wait_until_equal(
            "the registry's state on n2",
            lambda: rykte.ask_mirror("n2", "status")["registries"][PRIVATE_REGISTRY],
            "up",
            timeout_s=30,
        )
        cluster.kubectl("delete", "pod", "after", "--wait=false")


def test_the_runbook_overrides_a_refusing_registry_until_the_rollback(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(DEFAULT_VALUES)
    image = cluster.push(pause_image(b"runbook"), "test/runbook")
    pull(cluster.nodes["n1"], image)
    (let_cluster_resolve_tags,) = shell_blocks("docs/how-to/runbooks.md", "Start pods without the registry")

    # The pods have no secret, so the registry refuses them. The runbook lets the mirrors resolve tags without it.
    with cluster.upstream.requiring_login():
        cluster.run_shell(let_cluster_resolve_tags)
        rykte.wait_until_holder_is_known("n2", image)
        cluster.run_pod("switched", "n2", image)
        cluster.wait_for_pod("switched")

        # After the rollback, the registry decides again.
        cluster.helm("rollback", "rykte", f"--namespace={NAMESPACE}")
        rykte.kubectl("rollout", "status", "daemonset/rykte")
        rykte.wait_until_holder_is_known("n3", image)
        cluster.run_pod("rolled-back", "n3", image)
        wait_for_pull_error(cluster, "rolled-back", NO_CREDENTIALS)
        cluster.kubectl("delete", "pods", "switched", "rolled-back", "--wait=false")


# --- The commands, from outside the cluster
#
# `kubectl rykte` is a plugin of kubectl. It looks for a mirror's pod, and talks to it through a port-forward.


def test_the_commands_find_a_real_mirror_with_only_a_kubeconfig(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(LISTED_REGISTRIES)
    # A tenant's pod has the labels and a volume of a mirror. The commands must not take it for one.
    image = push_runnable_image(cluster, "impostor").name
    cluster.run_pod("impostor", "n2", image, volumes=[{"name": "containerd-run", "emptyDir": {}}])
    cluster.kubectl("label", "pod/impostor", "app.kubernetes.io/component=mirror", "helm.sh/chart=rykte-0.1.0")
    cluster.wait_for_pod("impostor")

    pattern_by_command = {
        "kubectl rykte status": ALL_NODES_HEALTHY,
        f"kubectl rykte -n {NAMESPACE} status --node n2": r"^node +n2\n",
        "rykte pulls": "running in the cluster",
        "kubectl rykte pulls pod/impostor -n default": r"running on n2\b[\s\S]*/test/impostor:",
        "kubectl rykte pulls test/impostor": r" n2 +\S+/test/impostor:",
        "rykte images --context kubernetes-admin@kubernetes": f"{REPOSITORY}:{TAG} ",
        f"kubectl rykte explain {IMAGE}": r"digest +sha256:",
        "kubectl rykte doctor": "3 nodes inspected",
        "kubectl rykte version": r"mirrors +\S+ on 3 nodes",
    }
    for command, pattern in pattern_by_command.items():
        output = cluster.run(*command.split())
        assert re.search(pattern, output), f"{command}:\n{output}"

    cluster.kubectl("delete", "pod/impostor", "--wait=false")


def test_the_plugin_serves_the_web_ui_on_the_operators_computer(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(LISTED_REGISTRIES)

    with cluster.start("kubectl", "rykte", "ui", "--no-browser") as plugin:
        try:
            assert plugin.stdout is not None
            port = re.findall(r"http://127.0.0.1:(\d+)/", plugin.stdout.readline())[0]
            response = ask(cluster.operator, int(port), "GET", "/")
        finally:
            plugin.terminate()

    assert b"<title>" in response.body


def test_the_plugin_names_the_permission_that_a_user_lacks(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(LISTED_REGISTRIES)
    rykte.kubectl("create", "role", "viewer", "--verb=get,list", "--resource=pods")
    rykte.kubectl("create", "rolebinding", "viewer", "--role=viewer", "--user=viewer")
    kubeconfig = cluster.write_kubeconfig("viewer")

    with pytest.raises(CommandFailed, match=f"you need `create` on `pods/portforward` .* namespace {NAMESPACE}"):
        cluster.kubectl("rykte", "status", f"--kubeconfig={kubeconfig}", "-n", NAMESPACE)


def test_the_doctor_finds_no_fault_on_a_healthy_node(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(LISTED_REGISTRIES)

    assert_doctor_passes_in_each_pod(rykte)


@contextmanager
def containerd_bypassing_its_mirror(node: Node) -> Iterator[None]:
    """Make all of the node's hosts.toml files invalid, so that containerd ignores them and never asks the mirror.

    The container `watch-hosts`, which adds the mirror to these files, does not repair an invalid file.
    """
    original_contents = {file: file.read_bytes() for file in node.certs_dir.glob("*/hosts.toml")}
    directories_made_by_rykte = [marker.parent for marker in node.certs_dir.glob(f"*/{MADE_BY_RYKTE}")]
    original_paths = [*original_contents, *node.certs_dir.glob(f"{CHECKS_DIRECTORY}/*")]
    try:
        for file in original_contents:
            file.write_text("server = ")
        yield
    finally:
        # `watch-hosts` now takes the edited files for the operator's, so an uninstall would leave their directories.
        # We delete the directories that it had created, and it creates them again.
        for file, content in original_contents.items():
            if file.parent in directories_made_by_rykte:
                shutil.rmtree(file.parent)
            else:
                file.write_bytes(content)
        wait_until_equal(
            "the files that watch-hosts has not yet restored",
            lambda: [path for path in original_paths if not path.exists()],
            [],
            timeout_s=90,
        )


def assert_helm_test_reports_a_bypassed_mirror(cluster: Cluster, rykte: Release, helm: str) -> None:
    """Let the containerd of n2 bypass its mirror. `helm test --logs` must fail, and show the report once, as lines."""
    with containerd_bypassing_its_mirror(cluster.nodes["n2"]):
        time.sleep(MAX_DIAGNOSIS_AGE_S)  # for this long, a node reuses its last result
        with pytest.raises(CommandFailed, match="\nerror: mirror-not-asked: n2\n") as failure:
            rykte.helm_test(helm)

    output = str(failure.value)
    print(output)
    assert f"Fix: {FAULTS['mirror-not-asked'].fix}" in output
    assert output.count("mirror-not-asked: n2") == 1, output
    assert "unable to get" not in output, output  # how Helm reports a missing log


def test_helm_test_fails_as_long_as_a_containerd_bypasses_its_mirror(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(LISTED_REGISTRIES)

    assert_helm_test_reports_a_bypassed_mirror(cluster, rykte, helm="helm")

    rykte.helm_test()  # passes again, since the files are restored


# --- What peers deliver
#
# A holder must also serve its images after a crash of its containerd, or of the whole node.


def test_an_image_volume_comes_from_a_peer_too(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(LISTED_REGISTRIES)
    volume_image = push_runnable_image(cluster, "content").name
    container_image = push_runnable_image(cluster, "reader").name
    pull(cluster.nodes["n1"], volume_image)
    pull(cluster.nodes["n2"], container_image)
    rykte.wait_until_granted("n2", volume_image)

    with registry_refusing(cluster, NODES):
        cluster.run_pod(
            "reader",
            "n2",
            container_image,
            container={"volumeMounts": [{"name": "content", "mountPath": "/content"}]},
            volumes=[{"name": "content", "image": {"reference": volume_image}}],
        )
        cluster.wait_for_pod("reader")


def test_a_mirror_outlives_its_containerd_and_serves_the_images_pulled_later(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(LISTED_REGISTRIES)
    original_containers = {pod.container_id for pod in rykte.mirror_pods()}
    image = push_runnable_image(cluster, "after-the-restart").name
    n1 = cluster.nodes["n1"]

    n1.crash_containerd()
    wait_until("n1 pulls again", lambda: n1.pull(image).outcome(), satisfies=lambda outcome: outcome.ok, timeout_s=60)

    rykte.wait_until_granted("n2", image)
    with registry_refusing(cluster, NODES):
        pull(cluster.nodes["n2"], image)
    rykte.wait_until_ready()
    assert {pod.container_id for pod in rykte.mirror_pods()} == original_containers  # no mirror has restarted


def test_after_a_power_failure_a_mirror_serves_its_images_from_a_new_address(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(LISTED_REGISTRIES)
    n3 = cluster.nodes["n3"]
    needed_later = push_runnable_image(cluster, "held-by-n3").name
    needed_meanwhile = push_runnable_image(cluster, "also-held-by-n3").name
    pull(n3, needed_later)
    pull(n3, needed_meanwhile)
    old_address = rykte.ready_pod_on("n3").address

    n3.cut_power()
    pull(cluster.nodes["n1"], needed_meanwhile)  # its only holder is gone, so it must come from the registry
    wait_until_equal(
        "the members that n1 sees alive", lambda: set(rykte.members_seen_alive_by("n1")), {"n1", "n2"}, timeout_s=60
    )
    n3.start()

    rykte.wait_until_ready()
    assert rykte.ready_pod_on("n3").address != old_address
    rykte.wait_until_granted("n2", needed_later)
    with registry_refusing(cluster, NODES):
        pull(cluster.nodes["n2"], needed_later)


# --- Keys and pull secrets
#
# The mirrors trust each other because they share a key, which the chart keeps in a Secret. They tell each other which
# images they have by *gossip*, so a mirror with another key is no longer a member of their cluster.

GOSSIP_SECRET = f"{NAMESPACE_PATH}/secrets/rykte-gossip"


def read_gossip_secret(cluster: Cluster) -> dict[str, str]:
    return {name: base64.b64decode(value).decode() for name, value in cluster.api.get(GOSSIP_SECRET)["data"].items()}


def write_key_file(cluster: Cluster, rykte: Release, lines: list[str]) -> None:
    """Write these lines into the release's Secret, and wait until each mirror has read them."""

    def count_key_changes() -> dict[str, int]:
        return {node: rykte.mirror_log(node).count("the keys have changed") for node in NODES}

    counts_before = count_key_changes()
    cluster.api.patch(GOSSIP_SECRET, {"data": {"keys": base64.b64encode("\n".join(lines).encode()).decode()}})
    wait_until(
        f"each mirror has logged more changes of the keys than {counts_before}",
        count_key_changes,
        satisfies=lambda counts: all(counts[node] > counts_before[node] for node in NODES),
        timeout_s=100,
    )


def test_a_change_of_the_key_fails_no_pull_and_outlasts_an_upgrade(cluster: Cluster, rykte: Release) -> None:
    """The steps are those of docs/how-to/operate.md#change-the-key."""
    rykte.ensure_installed(LISTED_REGISTRIES)
    old = read_gossip_secret(cluster)["keys"].strip()
    new = base64.b64encode(random.Random("key").randbytes(32)).decode()
    remark = "# a remark of more than twenty-two letters"  # long enough to be mistaken for a key

    # The first key of the file is the one in use. So: add the new key, move it to the front, and drop the old key.
    with CrossPulls(cluster, "key").running_without_failure():
        write_key_file(cluster, rykte, [old, new])
        write_key_file(cluster, rykte, [new, old])
        rykte.restart_mirrors()
        write_key_file(cluster, rykte, [remark, new])
    assert_doctor_passes_in_each_pod(rykte)

    rykte.repeat_install()
    assert read_gossip_secret(cluster) == {"keys": f"{remark}\n{new}"}


def kubelet_may_read_secret(cluster: Cluster, node: str, secret: str) -> bool:
    request = {"verb": "get", "resource": "secrets", "namespace": NAMESPACE, "name": secret}
    review = {"spec": {"user": f"system:node:{node}", "groups": ["system:nodes"], "resourceAttributes": request}}
    return bool(cluster.api.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", review)["status"]["allowed"])


def test_a_locked_out_node_may_never_read_the_new_key(cluster: Cluster, rykte: Release) -> None:
    """The steps are those of docs/how-to/operate.md. A kubelet may read only the Secrets of its node's pods."""
    rykte.ensure_installed(LISTED_REGISTRIES)
    old_pods = rykte.mirror_pod_names()
    cluster.api.post(f"{NAMESPACE_PATH}/secrets", {"metadata": {"name": "keys-2"}, "stringData": {"keys": new_key()}})

    rykte.start_upgrade(
        "--reset-then-reuse-values",
        f"--set-json=affinity={json.dumps(affinity_that_avoids('n3'))}",
        "--set=gossip.key=,gossip.existingSecret=keys-2,updateStrategy.maxUnavailable=100%",
    )

    def observe_upgrade() -> dict[str, set[str]]:
        assert not kubelet_may_read_secret(cluster, "n3", "keys-2")  # not even for a moment
        return {"old pods": old_pods & rykte.mirror_pod_names(), "members": set(rykte.members_seen_alive_by("n1"))}

    wait_until_equal(
        "the end of the upgrade", observe_upgrade, {"old pods": set(), "members": {"n1", "n2"}}, timeout_s=120
    )
    assert kubelet_may_read_secret(cluster, "n1", "keys-2")

    # Return to the chart's own key. Mirrors with different keys don't see each other, so all restart at once.
    rykte.install(LISTED_REGISTRIES | {"updateStrategy.maxUnavailable": "100%"})
    rykte.kubectl("delete", "secret/keys-2")


def test_a_strict_registrys_image_needs_the_secret_even_on_its_holder(cluster: Cluster, rykte: Release) -> None:
    """For a registry in `strictRegistries`, the mirrors never resolve an image's name, so each pod has to log in."""
    rykte.ensure_installed(LISTED_REGISTRIES | {"strictRegistries": [REGISTRY], "immutableTags": "."})
    image = pause_image(b"private")
    by_tag = cluster.push(image, "test/private")
    by_digest = f"{REGISTRY}/test/private@{image.target.digest}"
    secrets = create_pull_secret(cluster, "login", REGISTRY)

    with cluster.upstream.requiring_login():
        cluster.run_pod("with-secret", "n1", by_tag, imagePullSecrets=secrets)
        cluster.wait_for_pod("with-secret")

        # The tag is immutable, but that does not count in a strict registry.
        for pod, name in {"by-tag": by_tag, "by-digest": by_digest}.items():
            cluster.run_pod(pod, "n1", name)
            wait_until_pod_lacks_image(cluster, pod)
            wait_for_pull_error(cluster, pod, r"the cause is unknown \(maybe login")


# --- Upgrades, and turning the mirrors off
#
# An upgrade restarts each mirror, but no pull may fail because of that. `CrossPulls` keeps each node pulling the images
# of the other nodes meanwhile.


def test_a_rolling_upgrade_fails_no_pull(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(LISTED_REGISTRIES)
    old_pods = rykte.mirror_pod_names()

    with CrossPulls(cluster, "rolled").running_without_failure():
        rykte.install(LISTED_REGISTRIES | NEW_POD_ANNOTATION)

    assert rykte.mirror_pod_names().isdisjoint(old_pods)


def test_mirrors_that_are_turned_off_stay_off_through_an_upgrade(cluster: Cluster, rykte: Release) -> None:
    rykte.ensure_installed(LISTED_REGISTRIES | NEW_POD_ANNOTATION)  # the annotation saves a restart after the last test
    image = push_data_image(cluster, "off")

    # Without mirrors, each node downloads the layer from the registry.
    rykte.turn_off()
    for node in cluster.nodes.values():
        pull(node, image.name)
    assert cluster.sent_bytes(image.layer) == len(NODES) * len(image.layer.content)

    # `turn_off` has bound the DaemonSet to a node that does not exist, and the upgrade must not undo that.
    rykte.install(LISTED_REGISTRIES)
    assert rykte.kubectl("get", "daemonset/rykte", "--output=jsonpath={.spec.template.spec.nodeName}") == "turned-off"
    assert rykte.mirror_pods() == []

    rykte.turn_on()


def test_pulls_and_the_uninstall_need_no_running_mirror(
    cluster: Cluster, rykte: Release, original_certs_dirs: CertsDirs
) -> None:
    rykte.ensure_installed(LISTED_REGISTRIES)

    # With these values, the mirror stays in hosts.toml while it is off.
    rykte.turn_off()
    pull(cluster.nodes["n2"], push_runnable_image(cluster, "off-with-blocks").name)
    for name, certs_dir in read_restored_certs_dirs(cluster).items():
        assert certs_dir != original_certs_dirs[name]

    rykte.uninstall()
    assert_uninstall_left_nothing(cluster, original_certs_dirs)


# --- Other ways to install
#
# Whichever tool installs the chart, an uninstall must restore each node's certs.d, the directory of its hosts.toml
# files.


def test_the_oldest_helm_can_install_test_and_uninstall_the_chart(
    cluster: Cluster, rykte: Release, original_certs_dirs: CertsDirs
) -> None:
    rykte.ensure_uninstalled()
    (install,) = shell_blocks(START_PAGE, "Start with a few nodes", {"NODE1 NODE2": "n1 n2", **LAB_VALUES_FOR_DOCS})

    cluster.run_shell(install, helm=OLDEST_HELM)
    rykte.kubectl("rollout", "status", "daemonset/rykte")

    report = rykte.helm_test(OLDEST_HELM)
    print(report)
    assert "\n2 nodes inspected" in report
    assert read_restored_certs_dir(cluster.nodes["n3"]) == original_certs_dirs["n3"]

    assert_helm_test_reports_a_bypassed_mirror(cluster, rykte, helm=OLDEST_HELM)

    # The uninstall also removes the pod of the failed `helm test`.
    cluster.run_shell(f"helm uninstall rykte --namespace {NAMESPACE}", helm=OLDEST_HELM)
    assert_uninstall_left_nothing(cluster, original_certs_dirs)


def test_the_chart_works_with_serf_agents_from_install_to_uninstall(
    cluster: Cluster, rykte: Release, original_certs_dirs: CertsDirs
) -> None:
    """As an option, HashiCorp's Serf does the gossip between the mirrors, in place of Rykte's own code."""
    rykte.ensure_uninstalled()
    agent_repository, _, agent_tag = cluster.push(program_image(program("serf")), "test/serf").rpartition(":")
    values = LISTED_REGISTRIES | {
        "gossip.engine": "serf",
        "gossip.serf.image.repository": agent_repository,
        "gossip.serf.image.tag": agent_tag,
    }

    rykte.install(values)
    start_pods_from_the_copy_of_n1(cluster, rykte, "by-serf")

    old_pods = rykte.mirror_pod_names()
    rykte.install(values | NEW_POD_ANNOTATION)
    assert rykte.mirror_pod_names().isdisjoint(old_pods)

    rykte.uninstall()
    assert read_restored_certs_dirs(cluster) == original_certs_dirs


def run_uninstall_hook_again(rykte: Release) -> None:
    rykte.kubectl("rollout", "restart", "daemonset/rykte-uninstall")
    rykte.kubectl("rollout", "status", "daemonset/rykte-uninstall")


def test_the_rendered_chart_works_although_kubectl_applies_its_hooks_too(
    cluster: Cluster, rykte: Release, original_certs_dirs: CertsDirs
) -> None:
    """`helm template | kubectl apply` creates the Job for the key and the uninstall hook along with the mirrors."""
    rykte.ensure_uninstalled()

    # The order of the objects must not matter, so we reverse it. Only the pod of `helm test` has to wait for the
    # upgrade, since the API server refuses a pod before its account exists.
    documents = rykte.helm_template("--skip-tests").split("\n---\n")
    rykte.kubectl("apply", "--filename=-", stdin="\n---\n".join(reversed(documents)))
    rykte.wait_until_ready()
    for node in cluster.nodes.values():
        wait_for_hosts_toml(node, VENDOR_REGISTRY)
    assert_doctor_passes_in_each_pod(rykte)
    first_keys = rykte.read_gossip_keys()
    certs_dirs_with_mirror = read_certs_dirs(cluster)
    assert read_restored_certs_dirs(cluster) != original_certs_dirs

    # In an upgrade, both hooks run again. They change neither the key nor hosts.toml.
    rykte.kubectl("delete", "jobs", "--selector=app.kubernetes.io/component=key")
    upgraded_manifests = rykte.helm_template("--set=uninstall.timeout=3m")
    rykte.kubectl("apply", "--filename=-", stdin=upgraded_manifests)
    run_uninstall_hook_again(rykte)
    rykte.kubectl("wait", "jobs", "--all", "--for=condition=Complete", "--timeout=200s")
    assert rykte.read_gossip_keys() == first_keys
    assert read_certs_dirs(cluster) == certs_dirs_with_mirror
    assert_doctor_passes_in_each_pod(rykte)

    # The steps of docs/start/kubernetes.md#flux-and-argo-cd remove such a release.
    rykte.kubectl("delete", "daemonset/rykte", "--cascade=foreground")
    assert read_restored_certs_dirs(cluster) == original_certs_dirs
    run_uninstall_hook_again(rykte)
    assert read_restored_certs_dirs(cluster) == original_certs_dirs
    rykte.kubectl("delete", "--filename=-", "--ignore-not-found", "--wait=false", stdin=upgraded_manifests)
