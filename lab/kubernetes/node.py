"""One node of the cluster, as seen from the machine that runs the tests.

A node is a root directory (`disk.py`), a network namespace, and the processes below its systemd (`boot.py`). Tests read
and write its files directly. To run a command on the node, they enter the namespaces of its first process.
"""

import json
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

from app.oci.key import Digest
from lab.kubernetes.disk import CERTS_DIRECTORY, CONTAINERD_SOCKET, KUBELET_DROP_IN_DIRECTORY
from lab.nodes.command import CommandFailed, run
from lab.nodes.containerd import LTS as CONTAINERD_LTS
from lab.nodes.cri import Call
from lab.nodes.network import Namespace
from lab.nodes.process import Process
from lab.programs import program
from lab.waiting import wait_until

_BOOT_SCRIPT = Path(__file__).with_name("boot.py")
#: The programs in a node's /usr/local/bin, by their package in `lab/setup/programs.sh`.
_PROGRAMS = {
    CONTAINERD_LTS: ("containerd", "containerd-shim-runc-v2", "ctr"),
    "kubernetes-node": ("kubeadm", "kubelet"),
}
_LOG_TAIL_LINES = 40


class Node:
    """A node. Creating the object does not start it."""

    def __init__(self, name: str, zone: str, root: Path, namespace: Namespace) -> None:
        """`root` is the node's root directory, which `disk.create_root` has created."""
        self.name = name
        self.zone = zone
        self.root = root
        self.namespace = namespace
        #: `unshare`, whose child is the node's first process. Each `start` sets its command.
        self._unshare = Process([], namespace, root / "etc/hosts", root / "var/log/boot.log")

        # We reach the node's programs and its socket through the root directory of its first process. But while the
        # node boots, that is still the machine's root, and after the node's end, another process may get the PID. A
        # command would then run on the machine as root, or reach Docker's containerd. So the node gets a link to its
        # root with a name that exists nowhere else. A path that begins with this link fails outside the node.
        self._root_link = f"/{namespace.name}"
        (root / namespace.name).symlink_to(".")

    @property
    def certs_dir(self) -> Path:
        """containerd's certs.d, which has a directory with a hosts.toml for each registry."""
        return self.root / CERTS_DIRECTORY

    @property
    def pod_logs_dir(self) -> Path:
        """The logs of the pods, in the kubelet's structure: NAMESPACE_POD_UID/CONTAINER/NUMBER.log."""
        return self.root / "var/log/pods"

    @property
    def socket(self) -> Path:
        """containerd's socket as seen from the machine. Raises `CommandFailed` if the node does not run."""
        return Path(f"/proc/{self._first_pid()}/root{self._root_link}{CONTAINERD_SOCKET}")

    def logs(self) -> dict[str, str]:
        """Return the last lines of the logs of the node's programs and pods, by title."""
        logs = {}
        for file in sorted([*self.root.glob("var/log/*.log"), *self.pod_logs_dir.glob("*/*/*.log")]):
            lines = file.read_text(errors="replace").splitlines()
            logs[f"{self.name}: {file.relative_to(self.root / 'var/log')}"] = "\n".join(lines[-_LOG_TAIL_LINES:])
        return logs

    # --- Power

    def is_running(self) -> bool:
        return self._unshare.is_running()

    def start(self) -> None:
        """Boot the node, and wait until its containerd runs. Its disk is kept, but its firewall rules are deleted."""
        self.namespace.forget_rules()

        # Each boot has new cgroups, because those of the last boot keep their settings.
        cgroup = f"{self.namespace.name}-{uuid4().hex[:8]}"
        programs = [str(program(package, name)) for package, names in _PROGRAMS.items() for name in names]
        self._unshare.command = [sys.executable, str(_BOOT_SCRIPT), str(self.root), cgroup, *programs]
        self._unshare.start("unshare", "--pid", "--uts", "--ipc", "--fork", "--kill-child")

        def ask_containerd_for_version() -> str:
            assert self._unshare.is_running(), f"{self.name} can't boot: {self.logs()}"
            self.socket.stat()  # raises at once, whereas `ctr` would wait for the socket
            return self.ctr("version")

        wait_until(f"the containerd of {self.name} runs", ask_containerd_for_version, timeout_s=60)

    def cut_power(self) -> None:
        """Stop everything at once, without a notice to anybody. Connections are not refused, but time out."""
        first_process = Path(f"/proc/{self._first_pid()}/root")
        self.namespace.cut()
        self._unshare.kill()
        wait_until(f"the first process of {self.name} has ended", lambda: not first_process.exists(), timeout_s=30)

    # --- Commands

    def run(self, *command: str, timeout_s: float = 120.0) -> str:
        """Run a command on the node, and return its output. Raises `CommandFailed`."""
        return run(*self.command_prefix(), *command, timeout_s=timeout_s)

    def command_prefix(self) -> list[str]:
        """Return a prefix that runs a command on the node, or fails if the node does not run."""
        enter_namespaces = ["nsenter", "--all", "--target", str(self._first_pid()), "--"]
        reset_environment = [f"{self._root_link}/usr/bin/env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin"]
        return [*enter_namespaces, *reset_environment]

    def ctr(self, *arguments: str) -> str:
        """Run containerd's client for the images and containers of Kubernetes, and return its output."""
        return self.run("ctr", "--namespace=k8s.io", *arguments)

    # --- containerd

    def pull(self, image: str, timeout_s: float = 60.0) -> Call:
        """Begin to pull an image, as the kubelet does. The call's `outcome` waits for the end."""
        return Call(self.socket, "PullImage", image, timeout_s)

    def image_names(self) -> set[str]:
        return set(self.ctr("images", "list", "--quiet").split())

    def has_blob(self, digest: Digest) -> bool:
        return (self.root / "var/lib/containerd/io.containerd.content.v1.content/blobs/sha256" / digest.hex).exists()

    def container_ids(self, pod_name_part: str) -> list[str]:
        """Return the containers, also ended ones, of the pods whose name contains this text."""
        return self.ctr("containers", "list", "--quiet", f'labels."io.kubernetes.pod.name"~={pod_name_part}').split()

    def run_in_container(self, container_id: str, *command: str) -> str:
        """Run a command in a container, and return its output. Raises `CommandFailed`."""
        # An exec id can't be used again if `ctr` was killed, as after a timeout.
        return self.ctr("tasks", "exec", "--exec-id", f"tests-{uuid4().hex}", container_id, *command)

    @contextmanager
    def container_frozen(self, container_id: str) -> Iterator[None]:
        """Stop all processes of a container during the block. Its connections stay open."""
        self.ctr("tasks", "pause", container_id)
        try:
            yield
        finally:
            self.ctr("tasks", "resume", container_id)

    def crash_containerd(self) -> None:
        """Kill containerd. systemd restarts it after a moment."""
        self.run("systemctl", "kill", "--kill-whom=main", "--signal=KILL", "containerd")

    # --- The kubelet

    def configure_kubelet(self, file_stem: str, settings: Mapping[str, object]) -> Path:
        """Write settings for the kubelet's next start into a file of their own, and return its path."""
        configuration = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", **settings}
        file = self.root / KUBELET_DROP_IN_DIRECTORY / f"{file_stem}.conf"
        file.write_text(json.dumps(configuration))
        return file

    @contextmanager
    def kubelet_deleting_unused_images(self) -> Iterator[None]:
        """Let the kubelet's garbage collection delete all unused images. The block must wait for the result."""
        file = self.configure_kubelet("collect", {"imageMinimumGCAge": "1ns", "imageMaximumGCAge": "2ns"})
        try:
            # The kubelet collects when it starts, and after that only every five minutes.
            self.run("systemctl", "restart", "kubelet")
            yield
        finally:
            file.unlink()
            self.run("systemctl", "restart", "kubelet")

    def _first_pid(self) -> int:
        """Return the PID of the node's first process, as seen from the machine.

        Raises `CommandFailed` if there is none, as is also the case in the first moments of `start`.
        """
        pid = self._unshare.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        if not children:
            raise CommandFailed(f"{self.name} does not run: {self._unshare.tail()}")
        return int(children[0])
