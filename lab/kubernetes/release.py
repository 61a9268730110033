"""Rykte's Helm release in a cluster: installed as users do it, and inspected through its mirrors.

Values are given by their paths, as with Helm's `--set`: `install({"access.kind": "hostNetwork"})`.

A cluster takes a minute to start, so the tests of a file share one. Each test begins with `ensure_installed` or
`ensure_uninstalled`, which say what it needs, and cost next to nothing if the release is in that state already.
"""

import json
import time
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self
from urllib.parse import urlsplit

from app import __version__
from app.hosts.schema import WRITTEN_BY_RYKTE
from app.oci.key import Digest
from lab.built_image import BuiltImage
from lab.docs.blocks import shell_blocks
from lab.kubernetes.api import APPS, CORE, has_ready_condition
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.helm import CHART, set_options
from lab.kubernetes.node import Node
from lab.kubernetes.registry import VENDOR_REGISTRY
from lab.nodes.command import CommandFailed, run
from lab.nodes.upstream import REGISTRY
from lab.waiting import wait_until, wait_until_equal

NAME = "rykte"
NAMESPACE = "rykte"
#: The API's path for the objects in that namespace.
NAMESPACE_PATH = f"{CORE}/namespaces/{NAMESPACE}"
_DAEMON_SETS_PATH = f"{APPS}/namespaces/{NAMESPACE}/daemonsets"
_DAEMON_SET_PATH = f"{_DAEMON_SETS_PATH}/{NAME}"

REPOSITORY = "rykte/rykte"
TAG = __version__
IMAGE = f"{VENDOR_REGISTRY}/{REPOSITORY}:{TAG}"

#: The values that each install in the lab needs. The nodes share the machine's disk, however full it is.
_LAB_VALUES = {"image.repository": f"{VENDOR_REGISTRY}/{REPOSITORY}", "image.tag": TAG, "containerd.minFreeDisk": 1}
#: The same for `shell_blocks`: replaces the placeholder in a `helm install` of the docs.
LAB_VALUES_FOR_DOCS = {
    "image.repository=registry.example/rykte": (
        f"image.repository={VENDOR_REGISTRY}/{REPOSITORY},containerd.minFreeDisk=1"
    )
}

#: The values file for autoscaled clusters. With it, the mirrors run in the host's network, and the Deployment
#: `rykte-untaint` removes the start-up taint `TAINT` from each new node.
AUTOSCALED = CHART / "values-autoscaled.yaml"
TAINT = "startup-taint.cluster-autoscaler.kubernetes.io/rykte"

_TURN_IT_OFF_PAGE = "docs/how-to/operate.md"
#: Prints a response of the mirror's JSON API, which serves only clients in the mirror's pod.
_API_CLIENT = """
import http.client, os, sys
connection = http.client.HTTPConnection(os.environ["RYKTE_API"].removeprefix("http://"))
connection.request("GET", sys.argv[1])
print(connection.getresponse().read().decode())
"""


@dataclass(frozen=True, slots=True)
class MirrorPod:
    """The pod of a mirror, as the API server knows it. A text is empty while Kubernetes has not yet assigned it."""

    name: str
    node: str
    address: str
    is_ready: bool
    #: containerd's id for the container `mirror`.
    container_id: str

    @classmethod
    def from_document(cls, document: dict[str, Any]) -> Self:
        containers = {container["name"]: container for container in document["status"].get("containerStatuses", ())}
        is_terminating = "deletionTimestamp" in document["metadata"]
        return cls(
            name=document["metadata"]["name"],
            node=document["spec"].get("nodeName", ""),
            address=document["status"].get("podIP", ""),
            is_ready=has_ready_condition(document) and not is_terminating,
            container_id=containers.get("mirror", {}).get("containerID", "").removeprefix("containerd://"),
        )


class Release:
    """The Helm release `rykte`. Creating the object does not install it. Commands that fail raise `CommandFailed`."""

    def __init__(self, cluster: Cluster, image: BuiltImage, *, push_image: bool = True) -> None:
        """`image` is Rykte's own, as `make image` builds it. With `push_image`, the nodes can pull it as `IMAGE`."""
        self._cluster = cluster
        self.first_layer_of_image = Digest.parse(image.manifest["layers"][0]["digest"])
        #: Helm's arguments in the last `install`, and the revisions that existed after it.
        self._last_arguments: list[str] = []
        self._last_revisions: set[str] = set()

        if push_image:
            self.push_image(image, TAG)

    def push_image(self, image: BuiltImage, tag: str) -> None:
        """Let the nodes pull this build of Rykte under a tag of `REPOSITORY`."""
        layout = self._cluster.directory / "layouts" / REPOSITORY / tag
        layout.mkdir(parents=True, exist_ok=True)
        run("tar", "-xf", str(image.archive), "-C", str(layout))
        self._cluster.system.push_layout(layout, REPOSITORY, tag)

    # --- What a test needs

    def ensure_installed(self, values: Mapping[str, Any] | None = None, *, file: Path | None = None) -> None:
        """Make sure that the release has just these values, and that all mirrors are ready and know each other."""
        has_these_values = _helm_arguments(values, file) == self._last_arguments
        # A test can also run Helm by itself, for example in a block of the docs.
        has_changed_since = self._read_revisions() != self._last_revisions

        if self._is_turned_off():
            self.turn_on()
        if has_these_values and not has_changed_since:
            self.wait_until_ready()
        else:
            self.install(values, file=file)

    def ensure_uninstalled(self) -> None:
        """Make sure that the release's namespace exists, but not the release."""
        self._ensure_namespace()
        if self._read_revisions():
            self.uninstall()

    # --- Helm and kubectl

    def install(self, values: Mapping[str, Any] | None = None, *, file: Path | None = None) -> None:
        """Install or upgrade the chart with just these values. Wait for the mirrors, unless they are turned off."""
        self._last_arguments = _helm_arguments(values, file)
        self.repeat_install()

    def repeat_install(self) -> None:
        """Upgrade to the values of the last `install`, which also restores objects that a test has deleted."""
        self._ensure_namespace()
        self._cluster.helm("upgrade", "--install", *self._last_arguments)
        self._last_revisions = self._read_revisions()
        if not self._is_turned_off():
            self.wait_until_ready()

    def start_upgrade(self, *options: str) -> None:
        """Run `helm upgrade` with only these options, and don't wait for the mirrors."""
        self._cluster.helm("upgrade", NAME, str(CHART), f"--namespace={NAMESPACE}", *options)

    def uninstall(self) -> None:
        """Uninstall the release. That fails if a node's hosts.toml files were not restored."""
        self._cluster.helm("uninstall", NAME, f"--namespace={NAMESPACE}", "--timeout=200s")

    def helm_template(self, *options: str) -> str:
        return self._cluster.helm("template", *_helm_arguments(values=None, file=None), *options)

    def helm_test(self, helm: str = "helm") -> str:
        """Run `helm test --logs` with this version of Helm, and return its output."""
        return self._cluster.run_shell(f"helm test {NAME} --namespace={NAMESPACE} --timeout=200s --logs", helm=helm)

    def notes(self) -> str:
        """Return the release's NOTES.txt."""
        return self._cluster.helm("get", "notes", NAME, f"--namespace={NAMESPACE}")

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        """Run kubectl in the release's namespace, and return its output."""
        return self._cluster.kubectl(f"--namespace={NAMESPACE}", *arguments, stdin=stdin)

    def read_gossip_keys(self) -> str:
        """Return the file of keys in the release's Secret, in base64."""
        return self.kubectl("get", "secret/rykte-gossip", "--output=jsonpath={.data.keys}")

    def _ensure_namespace(self) -> None:
        if not self._cluster.api.items(f"{CORE}/namespaces?fieldSelector=metadata.name={NAMESPACE}"):
            labels = {"pod-security.kubernetes.io/enforce": "privileged"}
            self._cluster.api.post(f"{CORE}/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})

    def _read_revisions(self) -> set[str]:
        """Return the UIDs of the Secrets in which Helm stores the revisions. Each upgrade or rollback adds one."""
        secrets = self._cluster.api.items(f"{NAMESPACE_PATH}/secrets?labelSelector=owner=helm,name={NAME}")
        return {secret["metadata"]["uid"] for secret in secrets}

    # --- Stopping and starting mirrors

    def turn_off(self) -> None:
        """Stop all mirrors with the command of the docs. Wait until they are gone, and containerd reaches none."""
        (block,) = shell_blocks(_TURN_IT_OFF_PAGE, "Stop all mirrors")
        started_at = time.monotonic()
        self._cluster.run_shell(block)

        def nodes_that_reach_a_mirror() -> list[str]:
            return [node.name for node in self._cluster.nodes.values() if _reaches_a_mirror(node)]

        wait_until_equal("the nodes whose containerd reaches a mirror", nodes_that_reach_a_mirror, [], timeout_s=60)
        print(f"containerd reaches no mirror after {time.monotonic() - started_at:.1f} s")
        self.wait_until_mirrors_are_gone()
        print(f"all mirrors are gone after {time.monotonic() - started_at:.1f} s")

    def turn_on(self) -> None:
        """Start the mirrors again with the commands of the docs, and wait until they know each other."""
        (block,) = shell_blocks(_TURN_IT_OFF_PAGE, "Turn it on again")
        self._cluster.run_shell(block)
        self.wait_until_ready()

    def _is_turned_off(self) -> bool:
        """Return whether the DaemonSet exists, and is bound to the made-up node of the docs' command."""
        daemon_sets = self._cluster.api.items(f"{_DAEMON_SETS_PATH}?fieldSelector=metadata.name={NAME}")
        return any("nodeName" in daemon_set["spec"]["template"]["spec"] for daemon_set in daemon_sets)

    def restart_mirrors(self) -> None:
        """Restart all mirrors, as `kubectl rollout restart` does, and wait until they are ready."""
        template = {"metadata": {"annotations": {"kubectl.kubernetes.io/restartedAt": str(time.time())}}}
        self._cluster.api.patch(_DAEMON_SET_PATH, {"spec": {"template": template}})
        self.wait_until_ready()

    @contextmanager
    def without_mirror_on(self, node: str) -> Iterator[None]:
        """Remove this node's mirror during the block. The other mirrors keep running."""
        original = self._cluster.api.get(_DAEMON_SET_PATH)

        def patch_daemon_set(update_strategy: dict[str, Any], affinity: dict[str, Any]) -> None:
            spec = {"updateStrategy": update_strategy, "template": {"spec": {"affinity": affinity}}}
            self._cluster.api.patch(_DAEMON_SET_PATH, {"spec": spec})

        # With `OnDelete`, the new affinity restarts no other mirror.
        patch_daemon_set({"type": "OnDelete"}, affinity_that_avoids(node))
        try:
            wait_until_equal(
                f"the mirrors on {node}",
                lambda: [pod for pod in self.mirror_pods() if pod.node == node],
                [],
                timeout_s=60,
            )
            yield
        finally:
            patch_daemon_set(original["spec"]["updateStrategy"], original["spec"]["template"]["spec"]["affinity"])
            # Give the fields back to Helm. Its server-side apply would otherwise refuse to change the affinity.
            field_owners = original["metadata"]["managedFields"]
            self._cluster.api.patch(_DAEMON_SET_PATH, {"metadata": {"managedFields": field_owners}})

    @contextmanager
    def with_mirror_killed_on(self, node: str) -> Iterator[None]:
        """Like `without_mirror_on`, but the pod can't clean up, so the node's hosts.toml files still name its port."""
        path = '{.status.containerStatuses[?(@.name=="watch-hosts")].containerID}'
        container = self.kubectl("get", "pod", self.ready_pod_on(node).name, f"--output=jsonpath={path}")

        # A stopped process can't handle SIGTERM, so the kubelet kills it at the end of the pod's grace period.
        self._cluster.nodes[node].ctr("tasks", "kill", "--all", "--signal=SIGSTOP", container.rpartition("/")[2])
        with self.without_mirror_on(node):
            yield

    # --- The mirrors

    def mirror_pods(self) -> list[MirrorPod]:
        """Return the pods of all mirrors, including those that start or stop."""
        documents = self._cluster.api.items(f"{NAMESPACE_PATH}/pods?labelSelector=app.kubernetes.io/component=mirror")
        return [MirrorPod.from_document(document) for document in documents]

    def mirror_pod_names(self) -> set[str]:
        return {pod.name for pod in self.mirror_pods()}

    def ready_pod_on(self, node: str) -> MirrorPod:
        """Return the pod of this node's mirror. Raises `LookupError` if none is ready."""
        for pod in self.mirror_pods():
            if pod.node == node and pod.is_ready:
                return pod
        raise LookupError(f"{node} has no ready mirror")

    def mirror_log(self, node: str) -> str:
        pod = self.ready_pod_on(node)
        files = self._cluster.nodes[node].pod_logs_dir.glob(f"{NAMESPACE}_{pod.name}_*/mirror/*.log")
        return "".join(file.read_text(errors="replace") for file in sorted(files))

    def run_in_mirror(self, node: str, *command: str) -> str:
        """Run a command in the container of this node's ready mirror, and return its output."""
        return self._cluster.nodes[node].run_in_container(self.ready_pod_on(node).container_id, *command)

    def ask_mirror(self, node: str, path: str) -> Any:
        """Return the response of this node's mirror for `/api/v1/<path>`."""
        return json.loads(self.run_in_mirror(node, "python3", "-c", _API_CLIENT, f"/api/v1/{path}"))

    def bytes_from_peers(self, node: str) -> int:
        """Return how many bytes this node's containerd has received from peers."""
        return int(self.ask_mirror(node, "status")["traffic"]["from_peers"])

    def members_seen_alive_by(self, node: str) -> dict[str, set[str]]:
        """Return the addresses of the live members, by their node. Empty if this node's mirror does not respond."""
        try:
            members = self.ask_mirror(node, "members")["members"]
        except CommandFailed, LookupError:
            return {}

        addresses: dict[str, set[str]] = {}
        for member in members:
            if member["state"] == "alive":
                addresses.setdefault(member["node"], set()).add(member["host"])
        return addresses

    # --- Waits

    def wait_until_holder_is_known(self, node: str, image: str) -> None:
        """Wait until this node's mirror knows a holder of the image: a node that confirms that it has the image."""
        wait_until(
            f"the mirror of {node} knows a holder of {image}",
            lambda: self.ask_mirror(node, f"explain?image={image}")["holders"],
            satisfies=lambda holders: any(holder["confirmed"] for holder in holders),
            timeout_s=60,
        )

    def wait_until_granted(self, node: str, image: str) -> None:
        """Wait until this node's mirror knows a holder of the image, and a grant that needs no pull secret.

        Call this before an outage. A holder earns that grant only after its pull, and may need the registry for it.
        """
        self.wait_until_holder_is_known(node, image)
        wait_until(
            f"each pod of {node} could pull {image} in an outage",
            lambda: self.ask_mirror(node, f"explain?image={image}")["outage"],
            satisfies=lambda outage: outage["pods"] in ("everybody", "pool"),
            timeout_s=60,
        )

    def wait_until_mirrors_are_gone(self) -> None:
        wait_until_equal("the pods of the mirrors", self.mirror_pods, [], timeout_s=60)

    def wait_until_ready(self) -> None:
        """Wait until each node has a ready mirror with the newest values, which sees all others and no former ones."""
        wait_until(
            "all mirrors are ready and know each other",
            self._find_reason_to_wait,
            satisfies=lambda reason: reason is None,
            timeout_s=120,
        )

    def _find_reason_to_wait(self) -> str | None:
        daemon_set = self._cluster.api.get(_DAEMON_SET_PATH)
        status = daemon_set["status"]
        if status.get("observedGeneration") != daemon_set["metadata"]["generation"]:
            return "the controller has not yet seen the DaemonSet's last change"

        node_count = len(self._cluster.nodes)
        for counter in ("updatedNumberScheduled", "numberReady", "numberAvailable"):
            if status.get(counter, 0) != node_count:
                return f"there are {node_count} nodes, but the DaemonSet's status is {status}"

        pods = self.mirror_pods()
        if len(pods) != node_count:
            return f"there are {node_count} nodes, but these mirrors: {pods}"

        all_members = {pod.node: {pod.address} for pod in pods}
        for node in all_members:
            seen_members = self.members_seen_alive_by(node)
            if seen_members != all_members:
                return f"{node} sees {seen_members} instead of {all_members}"
        return None


def affinity_that_avoids(node: str) -> dict[str, Any]:
    """Return a pod's affinity for all nodes but this one."""
    terms = [{"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": [node]}]}]
    return {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}


def _helm_arguments(values: Mapping[str, Any] | None, file: Path | None) -> list[str]:
    arguments = [NAME, str(CHART), f"--namespace={NAMESPACE}", *set_options({**_LAB_VALUES, **(values or {})})]
    if file is not None:
        arguments.append(f"--values={file}")
    return arguments


def _reaches_a_mirror(node: Node) -> bool:
    """Return whether the node's hosts.toml begins with a mirror that takes connections. Raises `TimeoutError`."""
    hosts = tomllib.loads((node.certs_dir / REGISTRY / "hosts.toml").read_text())["host"]
    first_url = next(iter(hosts))
    if WRITTEN_BY_RYKTE not in hosts[first_url]:
        return False

    # With some values, the mirror stays in hosts.toml when its pod is gone.
    mirror = urlsplit(first_url)
    try:
        node.namespace.connect(mirror.port, mirror.hostname, 1.0).close()
    except ConnectionRefusedError:
        return False
    return True
