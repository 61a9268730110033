"""The chart, installed in the cluster as users do it, and its mirrors."""

import json
import time
import tomllib
from collections.abc import Iterator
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
from lab.kubernetes.api import APPS, CORE
from lab.kubernetes.cluster import Cluster
from lab.kubernetes.helm import CHART
from lab.kubernetes.registry import VENDOR
from lab.nodes.command import CommandFailed, run
from lab.nodes.upstream import NAME as REGISTRY
from lab.waiting import wait_until

NAMESPACE, NAME = "rykte", "rykte"
REPOSITORY, TAG = "rykte/rykte", __version__
IMAGE = f"{VENDOR}/{REPOSITORY}:{TAG}"
#: Replaces the placeholder in the docs' `helm install`. `_arguments` says why there is a second value.
OWN_IMAGE = {
    "image.repository=registry.example/rykte": f"image.repository={VENDOR}/{REPOSITORY},containerd.minFreeDisk=1"
}
#: The values for autoscaled clusters, and the key of the start-up taint that they remove.
AUTOSCALED = CHART / "values-autoscaled.yaml"
TAINT = "startup-taint.cluster-autoscaler.kubernetes.io/rykte"
#: Prints a response of the JSON API, which serves only clients in the mirror's pod.
_GET = (
    "import http.client, os, sys; api = http.client.HTTPConnection(os.environ['RYKTE_API'].removeprefix('http://'));"
    "api.request('GET', sys.argv[1]); print(api.getresponse().read().decode())"
)
_TURN_IT_OFF = "docs/how-to/turn-it-off.md"
_PODS = f"{CORE}/namespaces/{NAMESPACE}/pods"
#: Because of the `http://` registry, the blocks stay in hosts.toml when a pod stops. With `install_plain`, they go.
_FOR_TESTS = {
    "mirroredRegistries": [f"http://{REGISTRY}", f"https://{VENDOR}"],
    "log__level": "debug",
}


@dataclass(frozen=True, slots=True)
class Pod:
    """The pod of a mirror, as the API server knows it."""

    name: str
    node: str
    address: str
    is_ready: bool
    #: The id of the mirror's container in containerd. Empty before it exists.
    container: str

    @classmethod
    def of(cls, document: dict[str, Any]) -> Self:
        status = document["status"]
        ready = any(each["type"] == "Ready" and each["status"] == "True" for each in status.get("conditions", ()))
        spec, metadata = document["spec"], document["metadata"]
        ends = "deletionTimestamp" in metadata
        ids = [each.get("containerID", "") for each in status.get("containerStatuses", ()) if each["name"] == "mirror"]
        container = "".join(ids).removeprefix("containerd://")
        return cls(metadata["name"], spec.get("nodeName", ""), status.get("podIP", ""), ready and not ends, container)


class Release:
    """The chart's Helm release in a cluster."""

    def __init__(self, cluster: Cluster, image: BuiltImage, *, is_pushed: bool = False) -> None:
        """`image` is the image that `make image` has built. Unless `is_pushed`, it goes to the system's registry."""
        self._cluster = cluster
        self.first_layer = Digest.parse(image.manifest["layers"][0]["digest"])
        if not is_pushed:
            layout = cluster.directory / "layouts" / REPOSITORY
            layout.mkdir(parents=True, exist_ok=True)
            # Debian's Python 3.11.2 has no safe `extractall`.
            run("tar", "-xf", str(image.archive), "-C", str(layout))
            cluster.system.push_layout(layout, REPOSITORY, TAG)
        self._is_off = False
        self._values: dict[str, Any] = {}
        self._files: tuple[Path, ...] = ()

    def install(self, **values: Any) -> None:
        """Like `install_plain`, with the values that most tests need."""
        self.install_plain(**_FOR_TESTS | values)

    def install_plain(self, *files: Path, **values: Any) -> None:
        """Install the chart or upgrade it, with only the image, these files of values, and these values.

        Waits until it is ready. `__` means a dot in a name.
        """
        self._files = files
        self._values = values
        self.upgrade()

    def upgrade(self) -> None:
        """Install or upgrade the chart with the values of the last `install`, and wait until it is ready or off."""
        self.create_namespace()
        files = [f"--values={file}" for file in self._files]
        self._cluster.helm("upgrade", "--install", *_arguments(self._values), *files)
        if not self._is_off:
            wait_until("all mirrors are ready and know each other", self.stands, timeout_s=120)

    def create_namespace(self) -> None:
        """Create the release's namespace, unless it exists."""
        if not self._cluster.api.items(f"{CORE}/namespaces?fieldSelector=metadata.name={NAMESPACE}"):
            labels = {"pod-security.kubernetes.io/enforce": "privileged"}
            self._cluster.api.post(f"{CORE}/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})

    def turn_off(self) -> None:
        """Stop all mirrors with the command of the docs. Wait until they are gone, and containerd reaches none."""
        (block,) = shell_blocks(_TURN_IT_OFF, "Stop all mirrors")
        started = time.monotonic()
        self._cluster.paste(block)
        self._is_off = True
        wait_until(
            "containerd reaches no mirror", lambda: all(map(self._is_bypassed, self._cluster.nodes)), timeout_s=60
        )
        print(f"containerd reaches no mirror after {time.monotonic() - started:.1f} s")
        wait_until("all mirrors are gone", lambda: not self.pods(), timeout_s=60)
        print(f"all mirrors are gone after {time.monotonic() - started:.1f} s")

    def turn_on(self) -> None:
        """Start the mirrors again with the commands of the docs, and wait until they know each other."""
        (block,) = shell_blocks(_TURN_IT_OFF, "Turn it on again")
        self._cluster.paste(block)
        self._is_off = False
        wait_until("all mirrors are ready and know each other", self.stands, timeout_s=120)

    def _is_bypassed(self, name: str) -> bool:
        """Return whether the node's hosts.toml names no mirror that takes connections. Raises `TimeoutError`."""
        node = self._cluster.nodes[name]
        hosts = tomllib.loads((node.certs / REGISTRY / "hosts.toml").read_text())["host"]
        first_host = next(iter(hosts))
        if WRITTEN_BY_RYKTE not in hosts[first_host]:
            return True

        # With some values, the blocks stay without the pod.
        mirror = urlsplit(first_host)
        try:
            node.namespace.connect(mirror.port, mirror.hostname, 1.0).close()
        except ConnectionRefusedError:
            return True
        return False

    def rendered(self, *options: str, **values: Any) -> str:
        """Return the output of `helm template` with these options and values."""
        return self._cluster.helm("template", *options, *_arguments(values))

    def kubectl(self, *words: str, text: str = "") -> str:
        """Run kubectl in the release's namespace, and return its output. Raises `CommandFailed`."""
        return self._cluster.run("kubectl", f"--namespace={NAMESPACE}", *words, text=text)

    def restart(self) -> None:
        """Restart all mirrors, as `kubectl rollout restart` does, and wait until they are ready."""
        template = {"metadata": {"annotations": {"kubectl.kubernetes.io/restartedAt": str(time.time())}}}
        path = f"{APPS}/namespaces/{NAMESPACE}/daemonsets/{NAME}"
        self._cluster.api.patch(path, {"spec": {"template": template}})
        wait_until("all mirrors are ready and know each other", self.stands, timeout_s=120)

    @contextmanager
    def away_from(self, node: str) -> Iterator[None]:
        """Remove this node's mirror, and start it again afterwards. The other mirrors keep running."""
        path = f"{APPS}/namespaces/{NAMESPACE}/daemonsets/{NAME}"
        daemon_set = self._cluster.api.get(path)
        before = daemon_set["spec"]
        terms = [{"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": [node]}]}]
        affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
        away = {"updateStrategy": {"type": "OnDelete"}, "template": {"spec": {"affinity": affinity}}}
        self._cluster.api.patch(path, {"spec": away})
        try:
            wait_until(f"{node} has no mirror", lambda: all(pod.node != node for pod in self.pods()), timeout_s=60)
            yield
        finally:
            affinity = before["template"]["spec"]["affinity"]
            back = {"updateStrategy": before["updateStrategy"], "template": {"spec": {"affinity": affinity}}}
            self._cluster.api.patch(path, {"spec": back})
            # Give the fields back to Helm. Its server-side apply would otherwise refuse to change the affinity.
            self._cluster.api.patch(path, {"metadata": {"managedFields": daemon_set["metadata"]["managedFields"]}})

    def present(self) -> None:
        """Call `install`, unless the release comes from an earlier such call. Wait until it is ready."""
        if not _FOR_TESTS.keys() <= self._values.keys():
            self.install()
        wait_until("all mirrors are ready and know each other", self.stands, timeout_s=120)

    def notes(self) -> str:
        """Return the release's NOTES.txt."""
        return self._cluster.helm("get", "notes", NAME, f"--namespace={NAMESPACE}")

    def test(self, helm: str = "helm") -> str:
        """Run `helm test --logs` with this version of Helm, and return its output. Raises `CommandFailed`."""
        return self._cluster.paste(f"helm test {NAME} --namespace={NAMESPACE} --timeout=200s --logs", helm=helm)

    def uninstall(self) -> None:
        """Uninstall the release. Raises `CommandFailed`, also if a node's hosts.toml files were not restored."""
        self._values = {}
        self._is_off = False
        self._cluster.helm("uninstall", NAME, f"--namespace={NAMESPACE}", "--timeout=200s")

    def pods(self) -> list[Pod]:
        """Return the pods of all mirrors, including those that start or stop."""
        selector = "app.kubernetes.io/component=mirror"
        return [Pod.of(each) for each in self._cluster.api.items(f"{_PODS}?labelSelector={selector}")]

    def pod(self, node: str) -> Pod:
        """Return the ready pod on this node. Raises `StopIteration` if there is none."""
        return next(pod for pod in self.pods() if pod.node == node and pod.is_ready)

    def log(self, node: str) -> str:
        """Return the log of this node's ready mirror."""
        folders = self._cluster.nodes[node].pod_logs.glob(f"{NAMESPACE}_{self.pod(node).name}_*/mirror/*.log")
        return "".join(file.read_text(errors="replace") for file in sorted(folders))

    def rolled_out(self) -> bool:
        """Return whether every node has a ready mirror with the newest values, and no older mirror is left."""
        daemon_set = self._cluster.api.get(f"{APPS}/namespaces/{NAMESPACE}/daemonsets/{NAME}")
        status, count = daemon_set["status"], len(self._cluster.nodes)
        numbers = [status.get(each, 0) for each in ("updatedNumberScheduled", "numberReady", "numberAvailable")]
        is_seen = status.get("observedGeneration") == daemon_set["metadata"]["generation"]
        return is_seen and numbers == [count] * 3 and len(self.pods()) == count

    def stands(self) -> bool:
        """Return whether the release is rolled out, and each mirror sees all others and no former ones."""
        if not self.rolled_out():
            return False
        everybody = {pod.node: {pod.address} for pod in self.pods()}
        return all(self.alive(node) == everybody for node in everybody)

    def alive(self, node: str) -> dict[str, set[str]]:
        """Return the addresses of the nodes that this node's mirror sees alive. Empty if it does not respond."""
        try:
            members = self.ask(node, "members")["members"]
        except (CommandFailed, StopIteration):
            return {}
        found: dict[str, set[str]] = {}
        for member in members:
            if member["state"] == "alive":
                found.setdefault(member["node"], set()).add(member["host"])
        return found

    def knows(self, node: str, image: str) -> bool:
        """Return whether this node's mirror knows a node that has the image, and confirms that."""
        try:
            return any(each["confirmed"] for each in self.ask(node, f"explain?image={image}")["holders"])
        except CommandFailed:
            return False

    def ask(self, node: str, path: str) -> Any:
        """Return the response of this node's mirror for `/api/v1/<path>`. Raises `CommandFailed`."""
        container = self.pod(node).container
        return json.loads(self._cluster.nodes[node].execute(container, "python3", "-c", _GET, f"/api/v1/{path}"))

    def bytes_from_peers(self, node: str) -> int:
        """Return how many bytes this node's containerd has got from peers."""
        return int(self.ask(node, "status")["traffic"]["from_peers"])


def _arguments(values: dict[str, Any]) -> list[str]:
    """Return Helm's arguments for the release with its image and these values."""
    # The nodes share the machine's disk, however full it is. So the kubelets' limits are low too.
    values = {"image__repository": f"{VENDOR}/{REPOSITORY}", "image__tag": TAG, "containerd__minFreeDisk": 1} | values
    settings = [f"--set-json={name.replace('__', '.')}={json.dumps(value)}" for name, value in values.items()]
    return [NAME, str(CHART), f"--namespace={NAMESPACE}", *settings]
