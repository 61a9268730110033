"""The whole cluster: control plane, registry and nodes on one network switch, which start and stop together."""

import atexit
import os
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from app.oci.key import PROBE_REGISTRY
from tests.images import TestImage, write_archive, write_layout
from tests.kubernetes.api import CORE, Api
from tests.kubernetes.configuration import PODS, SANDBOX_IMAGE
from tests.kubernetes.images import pause_image
from tests.kubernetes.node import Node
from tests.kubernetes.programs import ADMIN, ControlPlane
from tests.real.lab import leftovers
from tests.real.lab.command import CommandFailed, run
from tests.real.lab.network import Switch
from tests.real.lab.process import Process, inside
from tests.real.lab.runname import RunName
from tests.real.lab.upstream import NAME as REGISTRY
from tests.real.lab.upstream import Upstream
from tests.real.lab.waiting import eventually
from tests.real.programs import program

_SUBNET = "10.77.0"
_CONTROL = f"{_SUBNET}.240"
_SERVICES = "10.215.0.0/24"
_PROXY, _NAMES = "system:kube-proxy", "dns system:masters"
#: How long a node can be silent before it counts as not ready: three times the interval of its status updates.
_GRACE = "12s"
#: Ends an operator's command that hangs.
_COMMAND_S = 300.0


class Cluster:
    """The cluster; use it as a context manager. At its end, or at the latest when the process exits, nothing is left on
    the machine.

    A process can have only one lab or cluster at a time.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self.name = RunName.own()
        leftovers.sweep()
        leftovers.remove(self.name)
        atexit.register(self.close)
        self.directory = leftovers.directory_of(self.name)
        self.directory.mkdir(mode=0o700)
        hosts = self.directory / "hosts"
        hosts.write_text(
            f"127.0.0.1 localhost\n{_SUBNET}.250 {REGISTRY.partition(':')[0]}\n127.0.0.2 {PROBE_REGISTRY}\n"
        )
        self._hosts = hosts
        self._switch = Switch.create(self.name)
        self.upstream = Upstream(self.directory / "upstream", self._switch.plug_in("upstream", f"{_SUBNET}.250"), hosts)
        self.control = self._switch.plug_in("control", _CONTROL)
        self._control_plane = ControlPlane(self._folder("control"), _CONTROL)
        self._control_plane.prepare(
            *("system:kube-controller-manager", "system:kube-scheduler", _PROXY, _NAMES),
            *(f"system:node:{name} system:nodes" for name in names),
        )
        self._admin = self._control_plane.kubeconfig(ADMIN)
        self.api = Api(self.control, self._control_plane.certificate)
        self._processes = self._control_processes()
        sandbox = self.directory / "sandbox.tar"
        sandbox.write_bytes(write_archive({SANDBOX_IMAGE: pause_image()}))
        self.nodes = {name: self._node(number, name, sandbox) for number, name in enumerate(names, 1)}
        self._connect_pods()

    def __enter__(self) -> Self:
        try:
            self._start()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, problem: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Remove everything. Can be called more than once."""
        atexit.unregister(self.close)
        leftovers.remove(self.name)

    def helm(self, *words: str) -> str:
        """Run Helm with all rights in the cluster, and return its output. Raises `CommandFailed`."""
        return self.run("helm", *words)

    def run(self, *words: str, text: str = "") -> str:
        """Run a command of an operator who has `helm`, `kubectl`, `rykte` and all rights. `text` is its input.

        Returns its output. Raises `CommandFailed`.
        """
        done = self.start(*words, stdin=subprocess.PIPE, stderr=subprocess.PIPE)
        with done:
            try:
                output, errors = done.communicate(text, _COMMAND_S)
            finally:
                done.kill()
        if done.returncode:
            raise CommandFailed(f"{' '.join(words)}: exit {done.returncode}: {errors}{output}")
        return output

    def start(self, *words: str, **more: Any) -> "subprocess.Popen[str]":
        """Start a command like `run`. `more` are arguments of `Popen`."""
        home = self.directory / "operator"
        places = {f"HELM_{kind}_HOME": str(home / kind) for kind in ("CACHE", "CONFIG", "DATA")}
        folders = program("helm").parent, program("kubectl").parent, Path(sys.executable).parent
        path = ":".join([*map(str, folders), os.environ["PATH"]])
        environment = {**os.environ, **places, "HOME": str(home), "PATH": path, "KUBECONFIG": str(self._admin)}
        command = [*inside(self.control, self._hosts), *words]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment, **more)

    def push(self, image: TestImage, repository: str) -> str:
        """Push an image to the registry with the tag `1`, and return its name for the nodes."""
        layout = self.directory / "layouts" / repository
        write_layout(layout, {"1": image})
        self.upstream.push_layout(layout, repository, "1")
        return f"{REGISTRY}/{repository}:1"

    def run_pod(self, name: str, node: str, image: str, **more: Any) -> None:
        """Create a pod on this node without waiting for it. `more` are additional fields of its spec."""
        container = {"name": "main", "image": image, **more.pop("container", {})}
        spec = {"nodeName": node, "terminationGracePeriodSeconds": 0, "containers": [container], **more}
        self.api.post(f"{CORE}/namespaces/default/pods", {"metadata": {"name": name}, "spec": spec})

    def pod_runs(self, name: str) -> bool:
        """Return whether this pod in the namespace `default` runs."""
        statuses = self.api.get(f"{CORE}/namespaces/default/pods/{name}")["status"].get("containerStatuses", [])
        return bool(statuses) and all(status["ready"] for status in statuses)

    def pod_lacks_image(self, name: str) -> bool:
        """Return whether the pod waits for an image that its kubelet could not pull."""
        statuses = self.api.get(f"{CORE}/namespaces/default/pods/{name}")["status"].get("containerStatuses", [])
        waiting = [status["state"].get("waiting", {}).get("reason") for status in statuses]
        return bool(waiting) and set(waiting) <= {"ErrImagePull", "ImagePullBackOff"}

    def node_is_ready(self, name: str) -> bool:
        conditions = self.api.get(f"{CORE}/nodes/{name}")["status"].get("conditions", [])
        return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)

    def logs(self) -> dict[str, str]:
        """Return the last lines of all logs, by title."""
        found = {f"control: {process.log.name}": process.tail(25) for process in self._processes}
        found["upstream"] = self.upstream.process.tail(15)
        for node in self.nodes.values():
            found |= node.logs()
        return found

    def _start(self) -> None:
        etcd, api_server, *others = self._processes
        for process in (etcd, api_server, self.upstream.process):
            process.start()
        for node in self.nodes.values():
            node.start()  # the kubelet retries until the API server responds
        eventually(self.api.is_ready, 60, "the API server is ready")
        for process in others:
            process.start()
        eventually(self.upstream.answers, 20, "the upstream registry answers")
        for name in self.nodes:
            eventually(partial(self._is_up, name), 90, f"{name} is ready")
        eventually(self._has_accounts, 30, "pods have their service account")

    def _is_up(self, name: str) -> bool:
        known = {each["metadata"]["name"] for each in self.api.items(f"{CORE}/nodes")}
        return name in known and self.node_is_ready(name)

    def _has_accounts(self) -> bool:
        accounts = self.api.items(f"{CORE}/namespaces/default/serviceaccounts")
        return any(each["metadata"]["name"] == "default" for each in accounts)

    def _control_processes(self) -> list[Process]:
        plane = self._control_plane
        commands = {
            "etcd": plane.etcd(),
            "kube-apiserver": plane.api_server(
                "--authorization-mode=Node,RBAC",
                "--allow-privileged=true",
                "--kubelet-preferred-address-types=InternalIP",  # the nodes' names are not in DNS
            ),
            "kube-controller-manager": plane.controllers(f"--node-monitor-grace-period={_GRACE}"),
            "kube-scheduler": plane.scheduler(),
            "coredns": plane.names(),
        }
        return [
            Process(words, self.control, self._hosts, plane.home / f"{name}.log") for name, words in commands.items()
        ]

    def _node(self, number: int, name: str, sandbox: Path) -> Node:
        namespace = self._switch.plug_in(name, f"{_SUBNET}.{10 + number}")
        kubeconfigs = (
            self._control_plane.kubeconfig(f"system:node:{name}"),
            self._control_plane.kubeconfig(_PROXY),
        )
        return Node(self.name, name, number, self._folder(name), namespace, self._hosts, kubeconfigs, _CONTROL, sandbox)

    def _connect_pods(self) -> None:
        """Add routes from every host to the pods of all other nodes, like a network plugin."""
        hosts = [self.control, self.upstream.namespace, *(node.namespace for node in self.nodes.values())]
        for number, node in enumerate(self.nodes.values(), 1):
            for host in hosts:
                if host is not node.namespace:
                    route = (f"{PODS}.{number}.0/24", "via", node.namespace.address)
                    run("ip", "-n", host.name, "route", "add", *route)

    def _folder(self, name: str) -> Path:
        folder = self.directory / name
        folder.mkdir()
        return folder
