"""One node of the cluster."""

import json
import os
import shutil
import signal
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from uuid import uuid4

from app.oci.key import Digest
from tests.kubernetes import configuration
from tests.kubernetes.cgroups import Hierarchy
from tests.kubernetes.machine import Machine
from tests.real.lab.command import CommandFailed, run
from tests.real.lab.containerd import snapshotter_for
from tests.real.lab.cri import Call
from tests.real.lab.network import Namespace
from tests.real.lab.process import Process
from tests.real.lab.runname import RunName
from tests.real.lab.waiting import eventually
from tests.real.programs import directory

_MACHINE = Path(__file__).with_name("machine.py")
_ALL_UNUSED = {"imageMinimumGCAge": "1ns", "imageMaximumGCAge": "2ns"}


class Node:
    """A node. Creating the object does not start it."""

    def __init__(
        self,
        run_name: RunName,
        name: str,
        number: int,
        folder: Path,
        namespace: Namespace,
        hosts: Path,
        kubeconfigs: tuple[Path, Path],
        dns: str,
        sandbox_image: Path,
    ) -> None:
        """`kubeconfigs` are for the kubelet and kube-proxy. `sandbox_image` is an archive that containerd imports."""
        self.name = name
        self.namespace = namespace
        self.zone = f"zone-{'ab'[number % 2]}"
        self._folder = folder
        self._make_disk(number, hosts, dns, kubeconfigs[1])
        programs = directory("containerd-2")  # the PATH needs containerd's shim
        self._ctr = [str(programs / "ctr"), "--address", configuration.SOCKET, "--namespace", "k8s.io"]
        machine = Machine(
            name=name,
            folder=str(folder),
            group=f"{run_name}-{name}",
            path=f"{programs}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            services=configuration.services(name, namespace.address, self.zone, kubeconfigs[0]),
            once_up=[[*self._ctr, "images", "import", str(sandbox_image)]],
            socket=configuration.SOCKET,
            hierarchies=Hierarchy.all(),
        )
        plan = folder / "machine.json"
        machine.write(plan)
        command: list[str | Path] = [sys.executable, _MACHINE, "enter", plan]
        self._process = Process(command, namespace, hosts, folder / "machine.log")

    @property
    def certs(self) -> Path:
        """The directory of hosts.toml files."""
        return self._folder / configuration.CERTS

    @property
    def content(self) -> Path:
        """containerd's content directory."""
        return self._folder / "var/lib/containerd/io.containerd.content.v1.content"

    @property
    def pod_logs(self) -> Path:
        """The logs of the pods, in the kubelet's structure: NAMESPACE_POD_UID/CONTAINER/NUMBER.log."""
        return self._folder / "var/log/pods"

    @property
    def socket(self) -> Path:
        """containerd's socket as seen from the machine. Raises `CommandFailed` if the node does not run."""
        return Path(f"/proc/{self._first_pid()}/root{configuration.SOCKET}")

    def start(self) -> None:
        """Start the node. As after a reboot, its disk is kept, but its firewall rules are deleted."""
        self.namespace.forget_rules()
        self._process.start()

    def cut_power(self) -> None:
        """Stop everything at once, without a notice to anybody. Connections are not refused, but time out."""
        self.namespace.cut()
        self._process.kill()

    def crash_containerd(self) -> None:
        """Kill containerd. The node restarts it after a moment."""
        self._crash("containerd")

    def collect_images(self, until: Callable[[], bool], settings: Mapping[str, object] = _ALL_UNUSED) -> None:
        """Let the kubelet's garbage collection run with these settings, and wait for this condition."""
        file = self._folder / "etc/kubelet.json"
        usual = file.read_text()
        # The kubelet collects when it starts, and after that only every five minutes.
        file.write_text(json.dumps(json.loads(usual) | dict(settings)))
        try:
            self._crash("kubelet")
            eventually(until, 30, f"the kubelet of {self.name} has deleted unused images")
        finally:
            file.write_text(usual)
            self._crash("kubelet")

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

    def has_containers(self, pod: str) -> bool:
        """Return whether containerd has containers, also ended ones, of a pod whose name contains this text."""
        return bool(self._run_ctr("containers", "list", "--quiet", f'labels."io.kubernetes.pod.name"~={pod}').strip())

    def logs(self) -> dict[str, str]:
        """Return the last lines of the logs of its programs and pods, by title."""
        files = [*self._folder.glob("*.log"), *self.pod_logs.glob("*/*/*.log")]
        return {f"{self.name}: {'/'.join(file.parts[-3:])}": _tail(file) for file in sorted(files)}

    def _make_disk(self, number: int, hosts: Path, dns: str, proxy_kubeconfig: Path) -> None:
        for place in ("var/lib", "var/log"):
            (self._folder / place).mkdir(parents=True)
        etc = self._folder / "etc"
        run("cp", "--archive", "/etc", str(etc))
        for own in ("containerd", "cni"):
            shutil.rmtree(etc / own, ignore_errors=True)
        for file in ("hosts", "resolv.conf", "hostname"):
            (etc / file).unlink(missing_ok=True)
        shutil.copy(hosts, etc / "hosts")
        configuration.write(etc, number, self.name, dns, proxy_kubeconfig, snapshotter_for(self._folder))

    def _run_ctr(self, *words: str) -> str:
        entered = ["nsenter", "--all", "--target", str(self._first_pid()), "--wd=/", "--"]
        return run(*entered, *self._ctr, *words, timeout_s=120)

    def _crash(self, program: str) -> None:
        os.kill(eventually(partial(self._pid, program), 10, f"{self.name} has a {program}"), signal.SIGKILL)

    def _pid(self, program: str) -> int:
        """Return a program's PID. Raises an error if it does not run, or if another program ends at this moment."""
        children = _children(self._first_pid())
        return next(pid for pid in children if Path(f"/proc/{pid}/comm").read_text() == f"{program}\n")

    def _first_pid(self) -> int:
        """Return the PID of the node's first process (the child of `unshare`), as seen from outside the node.

        Raises `CommandFailed` if there is none. That is also so for a moment after `start`.
        """
        children = _children(self._process.pid)
        if not children:
            raise CommandFailed(f"{self.name} does not run: {self._process.tail()}")
        return children[0]


def _children(pid: int) -> list[int]:
    return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def _tail(file: Path, lines: int = 40) -> str:
    return "\n".join(file.read_text(errors="replace").splitlines()[-lines:])
