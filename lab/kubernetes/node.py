"""One node of the cluster."""

import json
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

from app.oci.key import Digest
from lab.kubernetes.disk import CERTS, KUBELET_SETTINGS, SOCKET
from lab.nodes.command import CommandFailed, run
from lab.nodes.containerd import LTS
from lab.nodes.cri import Call
from lab.nodes.network import Namespace
from lab.nodes.process import Process
from lab.programs import program
from lab.waiting import wait_until

_MACHINE = Path(__file__).with_name("machine.py")
_PROGRAMS = {
    LTS: ("containerd", "containerd-shim-runc-v2", "ctr"),
    "kubernetes-node": ("kubeadm", "kubelet"),
}
_ALL_UNUSED = {"imageMinimumGCAge": "1ns", "imageMaximumGCAge": "2ns"}


class Node:
    """A node. Creating the object does not start it."""

    def __init__(self, name: str, zone: str, root: Path, namespace: Namespace) -> None:
        """`root` is the node's root directory, which `disk.install` has created."""
        self.name = name
        self.zone = zone
        self.root = root
        self.namespace = namespace
        self._process = Process([], namespace, root / "etc/hosts", root / "var/log/machine.log")
        # Commands and the socket are reached through the node's first process. While the node boots, that process still
        # has the machine's files, and after its end, another process may get its PID. A command would then run on the
        # machine as root, or reach Docker's containerd. So these paths go through a link that only this node has.
        self._own_root = f"/{namespace.name}"
        (root / namespace.name).symlink_to(".")

    @property
    def certs(self) -> Path:
        """The directory of hosts.toml files."""
        return self.root / CERTS

    @property
    def content(self) -> Path:
        """containerd's content directory."""
        return self.root / "var/lib/containerd/io.containerd.content.v1.content"

    @property
    def pod_logs(self) -> Path:
        """The logs of the pods, in the kubelet's structure: NAMESPACE_POD_UID/CONTAINER/NUMBER.log."""
        return self.root / "var/log/pods"

    @property
    def socket(self) -> Path:
        """containerd's socket as seen from the machine. Raises `CommandFailed` if the node does not run."""
        return Path(f"/proc/{self._first_pid()}/root{self._own_root}{SOCKET}")

    def start(self) -> None:
        """Boot the node, and wait until its containerd runs. Its disk is kept, but its firewall rules are deleted."""
        self.namespace.forget_rules()
        # Each boot has new cgroups, because those of the last one keep their settings.
        group = f"{self.namespace.name}-{uuid4().hex[:8]}"
        programs = [str(program(package, name)) for package, names in _PROGRAMS.items() for name in names]
        self._process.command = [sys.executable, str(_MACHINE), str(self.root), group, *programs]
        self._process.start("unshare", "--pid", "--uts", "--ipc", "--fork", "--kill-child")

        def has_booted() -> bool:
            assert self._process.is_running(), f"{self.name} can't boot: {self.logs()}"
            return self.socket.exists() and bool(self._run_ctr("version"))

        wait_until(f"the containerd of {self.name} runs", has_booted, timeout_s=60)

    def cut_power(self) -> None:
        """Stop everything at once, without a notice to anybody. Connections are not refused, but time out."""
        first = Path(f"/proc/{self._first_pid()}/root")
        self.namespace.cut()
        self._process.kill()
        wait_until(f"{self.name} is off", lambda: not first.exists(), timeout_s=30)

    def run(self, *words: str, timeout_s: float = 120.0) -> str:
        """Run a command on the node and return its output. Raises `CommandFailed`."""
        return run(*self.login(), *words, timeout_s=timeout_s)

    def login(self) -> list[str]:
        """Return a command prefix that runs a program on the node, or fails if the node does not run."""
        entered = ["nsenter", "--all", "--target", str(self._first_pid()), "--"]
        return [*entered, f"{self._own_root}/usr/bin/env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin"]

    def crash_containerd(self) -> None:
        """Kill containerd. systemd restarts it after a moment."""
        self.run("systemctl", "kill", "--kill-whom=main", "--signal=KILL", "containerd")

    def configure_kubelet(self, name: str, settings: Mapping[str, object]) -> Path:
        """Write settings for the kubelet's next start into a file with this name, and return its path."""
        file = self.root / KUBELET_SETTINGS / f"{name}.conf"
        file.write_text(
            json.dumps({"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", **settings})
        )
        return file

    def collect_images(self, until: Callable[[], bool]) -> None:
        """Let the kubelet's garbage collection delete all unused images, and wait for this condition."""
        file = self.configure_kubelet("collect", _ALL_UNUSED)
        try:
            # The kubelet collects when it starts, and after that only every five minutes.
            self.run("systemctl", "restart", "kubelet")
            wait_until(f"the kubelet of {self.name} has deleted unused images", until, timeout_s=30)
        finally:
            file.unlink()
            self.run("systemctl", "restart", "kubelet")

    def has_blob(self, digest: Digest) -> bool:
        return (self.content / "blobs/sha256" / digest.hex).exists()

    def pull(self, image: str, timeout_s: float = 60.0) -> Call:
        """Pull an image with the node's containerd, like the kubelet."""
        return Call(self.socket, "PullImage", image, timeout_s)

    def remove(self, image: str) -> Call:
        return Call(self.socket, "RemoveImage", image, 30.0)

    def execute(self, container: str, *words: str) -> str:
        """Run a command in a container and return its output. Raises `CommandFailed`."""
        # An id can't be used again if `ctr` was killed, as after a timeout.
        return self._run_ctr("tasks", "exec", "--exec-id", f"tests-{uuid4().hex}", container, *words)

    @contextmanager
    def frozen(self, container: str) -> Iterator[None]:
        """Stop all processes of a container for a while. Its connections stay open."""
        self._run_ctr("tasks", "pause", container)
        try:
            yield
        finally:
            self._run_ctr("tasks", "resume", container)

    def has_containers(self, pod: str) -> bool:
        """Return whether containerd has containers, also ended ones, of a pod whose name contains this text."""
        return bool(self._run_ctr("containers", "list", "--quiet", f'labels."io.kubernetes.pod.name"~={pod}').strip())

    def logs(self) -> dict[str, str]:
        """Return the last lines of the logs of its programs and pods, by title."""
        files = [*self.root.glob("var/log/*.log"), *self.pod_logs.glob("*/*/*.log")]
        return {f"{self.name}: {'/'.join(file.parts[-3:])}": _tail(file) for file in sorted(files)}

    def _run_ctr(self, *words: str) -> str:
        return self.run("ctr", "--namespace=k8s.io", *words)

    def _first_pid(self) -> int:
        """Return the PID of the node's first process (the child of `unshare`), as seen from outside the node.

        Raises `CommandFailed` if there is none. That is also so for a moment after `start`.
        """
        pid = self._process.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        if not children:
            raise CommandFailed(f"{self.name} does not run: {self._process.tail()}")
        return int(children[0])


def _tail(file: Path, lines: int = 40) -> str:
    return "\n".join(file.read_text(errors="replace").splitlines()[-lines:])
