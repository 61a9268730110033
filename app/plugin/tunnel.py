"""Reaches a mirror from outside its cluster, by `kubectl port-forward`.

kubectl forwards to one pod, and ends when it notices that this pod is gone. But `rykte ui` and `rykte pulls --watch`
may run for hours, also through an update of the mirrors. So each request first calls `Tunnel.open`, which forwards the
same local port to another mirror if kubectl has ended. A browser that shows the web UI can then keep its address.
"""

import re
import subprocess
import time
from collections.abc import Collection
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from app.doctor.diagnosis import join_names
from app.plugin.discovery import FoundMirrors, choose_candidates, find_mirrors
from app.plugin.kubectl import Kubectl, KubectlError
from app.plugin.kubernetes_objects import Pod
from app.plugin.terminal import printable
from app.plugin.workloads import ObjectName

#: We try several pods, because the pod of a node that has just died still counts as ready.
_MAX_PODS_TRIED = 3
_LOG_POLL_INTERVAL_S = 0.02
#: kubectl prints this when it listens.
_LISTENING_LINE = re.compile(r"Forwarding from 127\.0\.0\.1:(?P<port>\d+) ")


class _NotPermitted(KubectlError):
    """The user may not forward a port, so another pod would not help."""


@dataclass(kw_only=True)
class Tunnel:
    """A local port that leads to the metrics port of a mirror. Call `close` at the end."""

    kubectl: Kubectl = field(default_factory=Kubectl)
    #: The mirrors' namespace, or None to search for it.
    namespace: str | None = None
    #: The node whose mirror we want, or None for any mirror.
    node: str | None = None
    #: How long kubectl may take to listen.
    timeout_s: float
    #: 0 lets kubectl choose a free port, which we then keep.
    local_port: int = 0
    #: The mirrors to choose from, or None to search for them each time.
    known_mirrors: FoundMirrors | None = None
    #: After `open`, even if that has reached no mirror: the pods of the installation, on all nodes.
    mirror_pods: list[Pod] = field(default_factory=list, init=False)
    _process: subprocess.Popen[bytes] | None = field(default=None, init=False)
    _cleanup: ExitStack = field(default_factory=ExitStack, init=False)

    def open(self) -> str:
        """Start kubectl unless it is running, and return the local URL. Raises `KubectlError`."""
        is_running = self._process is not None and self._process.poll() is None
        if not is_running:
            self._forward_to_any_mirror()
        return f"http://127.0.0.1:{self.local_port}"

    def close(self) -> None:
        """End kubectl. May be called twice."""
        self._cleanup.close()

    def to_one_of(self, nodes: Collection[str]) -> Tunnel:
        """Return another tunnel, to a mirror on one of these nodes. Call `open` first. Raises `KubectlError`."""
        names = set(nodes)
        pods = [pod for pod in self.mirror_pods if pod.node in names and pod.is_ready]
        if not pods:
            raise KubectlError(f"no mirror's pod is ready on {join_names(list(names))}")
        return Tunnel(kubectl=self.kubectl, timeout_s=self.timeout_s, known_mirrors=FoundMirrors(pods, pods))

    def give_namespace_to(self, subject: ObjectName) -> ObjectName:
        """Return the pod or workload with the namespace of `-n`, unless it has one. Call this before `open`."""
        if subject.namespace:
            return subject

        # kubectl's users expect `-n` to name the pod's namespace. It then says nothing about that of the mirrors.
        subject = subject._replace(namespace=self.namespace or "")
        self.namespace = None
        return subject

    def exec_command(self) -> str:
        """Return the beginning of a shell command that runs `rykte` in a mirror's pod. Raises `KubectlError`."""
        command = self.kubectl.command_to_copy(*self._exec_arguments())
        return f"{command} -- rykte"

    def run_in_mirror(self, *arguments: str) -> bytes:
        """Return the output of `rykte` with these arguments in a mirror's pod. Raises `KubectlError`."""
        return self.kubectl.run(*self._exec_arguments(), "--", "rykte", *arguments)

    def _exec_arguments(self) -> list[str]:
        pod = choose_candidates(self._find_mirrors().matching_pods)[0]
        return ["exec", f"--namespace={pod.namespace}", pod.name, "--container=mirror"]

    def _find_mirrors(self) -> FoundMirrors:
        return self.known_mirrors or find_mirrors(self.kubectl, namespace=self.namespace, node=self.node)

    def _forward_to_any_mirror(self) -> None:
        mirrors = self._find_mirrors()
        self.mirror_pods = mirrors.installation_pods

        # The failures of the earlier pods are warnings. That of the last one is the command's error.
        *earlier_pods, last_pod = choose_candidates(mirrors.matching_pods)[:_MAX_PODS_TRIED]
        for pod in earlier_pods:
            try:
                self._forward_to(pod)
                return
            except _NotPermitted:
                raise
            except KubectlError as error:
                click.echo(f"warning: {error}. Trying another mirror", err=True)
        self._forward_to(last_pod)

    def _forward_to(self, pod: Pod) -> None:
        """Start `kubectl port-forward` in place of an earlier one, and wait until it listens."""
        self.close()
        ports = f"{self.local_port or ''}:{pod.metrics_port}"
        command = self.kubectl.command(
            "port-forward", f"--namespace={pod.namespace}", "--address=127.0.0.1", pod.name, ports
        )

        # kubectl prints a line for each connection. A pipe would fill up unless we kept reading it, so it gets a file.
        log_directory = self._cleanup.enter_context(TemporaryDirectory(ignore_cleanup_errors=True))
        log_path = Path(log_directory, "kubectl.log")
        with log_path.open("wb") as log_file:
            process = subprocess.Popen(command, stdout=log_file, stderr=log_file)  # noqa: S603 - no shell
        self._process = self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)

        self.local_port = self._wait_for_port(process, log_path, pod)

    def _wait_for_port(self, process: subprocess.Popen[bytes], log_path: Path, pod: Pod) -> int:
        """Return the local port as soon as kubectl's log names it."""
        deadline = time.monotonic() + self.timeout_s
        while True:
            # We check for the end before we read, or we could miss kubectl's last lines.
            is_last_read = process.poll() is not None or time.monotonic() > deadline
            log = log_path.read_text(errors="replace")

            listening = _LISTENING_LINE.search(log)
            if listening:
                return int(listening["port"])

            if is_last_read:
                self.close()
                log_on_one_line = printable(" ".join(log.split()))
                raise _forwarding_error(pod, log_on_one_line or f"no response in {self.timeout_s:g} s")
            time.sleep(_LOG_POLL_INTERVAL_S)


def _forwarding_error(pod: Pod, reason: str) -> KubectlError:
    if "forbidden" in reason.lower():
        return _NotPermitted(
            f"you may not forward a port: you need `create` on `pods/portforward` and `get` on `pods` in the namespace"
            f" {pod.namespace}. kubectl says: {reason}"
        )
    return KubectlError(f"kubectl can't forward a port to the mirror on {pod.node} ({reason})")
