"""Reaches a mirror of a Kubernetes cluster from outside. It runs `kubectl`, so every cloud's login works."""

import re
import shlex
import subprocess
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import SystemRandom
from tempfile import TemporaryDirectory

import click

from app.doctor.diagnosis import join_names
from app.plugin.kubectl import KubectlError, kubectl_command
from app.plugin.kubernetes_objects import KubernetesNode, Pod
from app.plugin.terminal import printable

#: The chart's value `nameOverride` changes the label with the name, but not these two.
_SELECTOR = "app.kubernetes.io/component=mirror,helm.sh/chart"
#: One line for each pod, with the fields of `Pod`. Kubernetes allows no comma and no line break in any of them.
_POD_FIELDS = (
    ".metadata.namespace",
    ".metadata.name",
    ".spec.nodeName",
    r".metadata.labels.helm\.sh/chart",
    r".metadata.labels.app\.kubernetes\.io/instance",
    '.spec.volumes[?(@.name=="containerd-run")].hostPath.type',
    '.spec.containers[?(@.name=="mirror")].ports[?(@.name=="metrics")].containerPort',
    '.status.containerStatuses[?(@.name=="mirror")].state.running.startedAt',
    '.status.conditions[?(@.type=="Ready")].status',
    ".metadata.deletionTimestamp",
    ".metadata.creationTimestamp",
    ".spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[*]"
    '.matchFields[?(@.operator=="In")].values[*]',
    ".status.phase",
    ".status.reason",
    '.status.conditions[?(@.type=="PodScheduled")].reason',
    ".status.initContainerStatuses[*].state.*.reason",
    ".status.containerStatuses[*].state.*.reason",
)
#: The same for `KubernetesNode`.
_NODE_FIELDS = (
    ".metadata.name",
    ".metadata.creationTimestamp",
    '.status.conditions[?(@.type=="Ready")].status',
    '.status.conditions[?(@.type=="Ready")].lastTransitionTime',
    ".spec.taints[*].key",
)
_DAEMONSET_FIELDS = (
    ".metadata.namespace",
    ".metadata.name",
    r".metadata.labels.helm\.sh/chart",
    '.spec.template.spec.volumes[?(@.name=="containerd-run")].hostPath.type',
    ".spec.template.spec.nodeName",
)
#: Undoes the patch of docs/how-to/turn-it-off.md.
_TURN_ON = '{"spec": {"template": {"spec": {"nodeName": null}}}}'
#: The node of a pod, a comma, and all its images.
_IMAGES_TEMPLATE = "{.spec.nodeName}," + " ".join(
    f"{{.spec.{each}}}"
    for each in (
        "initContainers[*].image",
        "containers[*].image",
        "ephemeralContainers[*].image",
        "volumes[*].image.reference",
    )
)
#: Further lines, with the kubelet's messages about the containers that wait.
_MESSAGES_TEMPLATE = "".join(
    r'{"\n"}' + f"{{.status.{each}Statuses[*].state.waiting.message}}"
    for each in ("initContainer", "container", "ephemeralContainer")
)
#: The namespace of the installation guide. It is tried if the user may not search all namespaces.
_USUAL_NAMESPACE = "rykte"
#: Number of pods to try. The pod of a node that has just died still counts as ready.
_ATTEMPTS = 3
_TUNNEL_POLL_INTERVAL_S = 0.02


class _NotPermitted(KubectlError):
    """The user lacks a permission, so another pod would not help."""


@dataclass(kw_only=True)
class Tunnel:
    """A local port that leads to the metrics port of a mirror. Call `close` at the end.

    Without `namespace`, all namespaces are searched. Without `node`, any mirror is used. `port` 0 is a free one.
    After `url`, `pods` has the pods of that mirror's installation, on all nodes.
    """

    kubeconfig: str | None = None
    context: str | None = None
    namespace: str | None = None
    node: str | None = None
    timeout_s: float
    port: int = 0
    pods: list[Pod] = field(default_factory=list, init=False)
    _process: "subprocess.Popen[bytes] | None" = field(default=None, init=False)
    _cleanup: ExitStack = field(default_factory=ExitStack, init=False)

    def has_context(self) -> bool:
        """Return whether kubectl is installed, and knows a cluster."""
        with suppress(KubectlError):
            asked = self._command("config", "current-context")
            return subprocess.run(asked, capture_output=True, check=False).returncode == 0  # noqa: S603 - no shell
        return False

    def url(self) -> str:
        """Return the local address. If its pod is gone, the same port leads to another one. Raises `KubectlError`."""
        if self._process is None or self._process.poll() is not None:
            *first, last = self._candidates()[:_ATTEMPTS]
            for pod in first:
                try:
                    return self._forward(pod)
                except _NotPermitted:
                    raise
                except KubectlError as error:
                    click.echo(f"warning: {error}. Trying another mirror", err=True)
            return self._forward(last)
        return f"http://127.0.0.1:{self.port}"

    def exec_command(self) -> str:
        """Return the beginning of a shell command that runs `rykte` in a mirror's pod. Raises `KubectlError`."""
        pod = self._candidates()[0]
        return self._shell_command("exec", f"--namespace={pod.namespace}", pod.name, "--container=mirror") + " -- rykte"

    def select_pod(self, pod: str) -> list[str]:
        """Choose the mirror on the node of `[NAMESPACE/]NAME`, and return that pod's images. Raises `KubectlError`.

        Without NAMESPACE, `namespace` is taken as that of the pod, as kubectl's users expect.

        It also prints why the pod's containers wait, since no mirror lists a pull that fails before its first download.
        """
        namespace, _, name = pod.rpartition("/")
        if not namespace:
            namespace, self.namespace = self.namespace or "", None
        flags = [f"--namespace={namespace}"] if namespace else []
        output = f"--output=jsonpath={_IMAGES_TEMPLATE}{_MESSAGES_TEMPLATE}"
        spec, *messages = self._output("get", f"pod/{name}", *flags, "--ignore-not-found", output).split("\n")
        node, _, images = spec.partition(",")
        if not images.split():
            place = f"the namespace {namespace}" if namespace else "the context's namespace"
            raise KubectlError(f"{place} has no pod {name!r}: give the pod's namespace by -n")
        if not node:
            raise KubectlError(f"the pod {name!r} has no node yet, so it pulls nothing: see `kubectl describe pod`")
        for message in filter(None, messages):
            click.echo(f"The pod's status says: {printable(message)}", err=True)
        self.node = node
        return images.split()

    def nodes(self) -> list[KubernetesNode]:
        """Return the cluster's Nodes, or warn and return none if the user may not list them. Raises `KubectlError`."""
        if self._may_list("nodes", ["--all-namespaces"]):
            return [KubernetesNode(*row) for row in self._list("nodes", _NODE_FIELDS)]
        click.echo("warning: the start-up taint was not checked: you need `list` on `nodes`", err=True)
        return []

    def close(self) -> None:
        """End kubectl. May be called twice."""
        self._cleanup.close()

    def _candidates(self) -> list[Pod]:
        """Return the running mirrors, the ready ones first. One that is not ready can still tell why."""
        pods = self._pods()
        if len(releases := {each.installation for each in pods}) > 1:
            raise KubectlError(f"Rykte is installed more than once ({join_names(list(releases))}): give -n or --node")
        running = [each for each in pods if each.running_since]
        if not running:
            where = f"kubectl -n {pods[0].namespace} describe pod {pods[0].name}"
            raise KubectlError(f"no mirror is running on {pods[0].node} ({pods[0].status}): `{where}` shows why")
        if unready := {each.node or each.name for each in pods} - {each.node for each in pods if each.is_ready}:
            click.echo(f"warning: the mirror's pod is not ready on {join_names(list(unready))}", err=True)
        SystemRandom().shuffle(running)
        return sorted(running, key=lambda each: not each.is_ready)

    def _pods(self) -> list[Pod]:
        """Return the pods of the mirrors, from the first place that the user may search and that has one."""
        name = self.namespace or _USUAL_NAMESPACE
        places = {} if self.namespace else {"the cluster": ["--all-namespaces"], "the context's namespace": []}
        places[f"the namespace {name}"] = [f"--namespace={name}"]
        problem = "you may not look for the mirrors: you need `list` on `pods` in their namespace (-n)"
        for place, flags in places.items():
            if not self._may_list("pods", flags):
                continue
            if found := self._pods_in(flags):
                return found
            self._raise_if_turned_off(flags)
            on_node = f" on the node {self.node!r}" if self.node else ""
            problem = f"{place} has no mirror{on_node}: check --context and -n, or give an address by --api"
            if flags == ["--all-namespaces"]:
                break
        raise KubectlError(problem)

    def _raise_if_turned_off(self, flags: list[str]) -> None:
        if not self._may_list("daemonsets", flags):
            return
        daemonsets = self._list("daemonsets", _DAEMONSET_FIELDS, *flags, f"--selector={_SELECTOR}")
        for namespace, name, chart, host_mount, node in daemonsets:
            if chart.startswith("rykte-") and host_mount and node:
                turn_on = self._shell_command("patch", f"daemonset/{name}", "-n", namespace, "--patch", _TURN_ON)
                raise KubectlError(f"Rykte is turned off (docs/how-to/turn-it-off.md). To turn it on, run: {turn_on}")

    def _pods_in(self, flags: list[str]) -> list[Pod]:
        """Return the pods of the mirrors in one place. Names their installation if other pods look like mirrors."""
        pods = (Pod(*row) for row in self._list("pods", _POD_FIELDS, *flags, f"--selector={_SELECTOR}"))
        labelled = [each for each in pods if each.chart.startswith("rykte-")]
        found = [each for each in labelled if each.host_mount and (not self.node or each.node == self.node)]
        used = {each.installation for each in found}
        if len(used) == 1 and (others := {each.installation for each in labelled} - used):
            click.echo(f"warning: using the installation {min(used)}, not {join_names(list(others))}", err=True)
        self.pods = [each for each in labelled if each.host_mount and each.installation in used]
        return found

    def _forward(self, pod: Pod) -> str:
        """Start `kubectl port-forward`, and return the local address when it listens."""
        self.close()
        # kubectl prints a line for each connection. A file, unlike a pipe, needs no reader.
        log = Path(self._cleanup.enter_context(TemporaryDirectory(ignore_cleanup_errors=True)), "kubectl.log")
        words = f"--namespace={pod.namespace}", "--address=127.0.0.1", pod.name, f"{self.port or ''}:{pod.port}"
        with log.open("wb") as file:
            process = subprocess.Popen(self._command("port-forward", *words), stdout=file, stderr=file)  # noqa: S603
        self._process = self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        deadline = time.monotonic() + self.timeout_s
        while True:
            is_over = process.poll() is not None or time.monotonic() > deadline
            said = log.read_text(errors="replace")
            if listening := re.search(r"Forwarding from 127\.0\.0\.1:(\d+) ", said):
                self.port = int(listening[1])
                return f"http://127.0.0.1:{self.port}"
            if is_over:
                self.close()
                raise _failure(pod, printable(" ".join(said.split())) or f"no response in {self.timeout_s:g} s")
            time.sleep(_TUNNEL_POLL_INTERVAL_S)

    def _may_list(self, kind: str, flags: list[str]) -> bool:
        return self._output("auth", "can-i", "list", kind, *flags).startswith("yes")

    def _list(self, kind: str, fields: tuple[str, ...], *flags: str) -> list[list[str]]:
        """Return these fields of each object."""
        template = "{range .items[*]}" + ",".join(f"{{{each}}}" for each in fields) + r'{"\n"}{end}'
        listed = self._output("get", kind, *flags, f"--output=jsonpath={template}")
        return [line.split(",", len(fields) - 1) for line in listed.splitlines()]

    def _shell_command(self, *words: str) -> str:
        """Return a command for the user to copy."""
        return shlex.join(["kubectl", *self._command(*words)[1:]])

    def _output(self, *words: str) -> str:
        """Run kubectl, and return what it prints. The user sees its errors, and the questions of a login."""
        done = subprocess.run(self._command(*words), stdout=subprocess.PIPE, text=True, check=False)  # noqa: S603
        if done.returncode and not done.stdout.startswith("no"):
            raise KubectlError("kubectl has failed, see above. Check --context, or give a mirror's address by --api")
        return done.stdout

    def _command(self, *words: str) -> list[str]:
        return kubectl_command(*words, kubeconfig=self.kubeconfig, context=self.context)


def _failure(pod: Pod, said: str) -> KubectlError:
    if "forbidden" in said.lower():
        return _NotPermitted(
            f"you may not forward a port: you need `create` on `pods/portforward` and `get` on `pods` in the namespace"
            f" {pod.namespace}. kubectl says: {said}"
        )
    return KubectlError(f"kubectl can't forward a port to the mirror on {pod.node} ({said})")
