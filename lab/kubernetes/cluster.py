"""The whole cluster: nodes, registries, DNS and an operator's computer on one switch, which start and stop together."""

import atexit
import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from gevent.pool import Group

from lab.docs.blocks import ROOT
from lab.images import TestBlob, TestImage, write_layout
from lab.kubernetes import disk, kubeadm
from lab.kubernetes.api import APPS, CORE, Api
from lab.kubernetes.disk import EKS, Settings
from lab.kubernetes.images import pause_image
from lab.kubernetes.node import Node
from lab.kubernetes.registry import SANDBOX_IMAGE, SYSTEM, VENDOR, SystemRegistry
from lab.nodes import leftovers
from lab.nodes.command import CommandFailed, run
from lab.nodes.network import CUBIC, Switch
from lab.nodes.process import Process, inside
from lab.nodes.runname import RunName
from lab.nodes.upstream import NAME as REGISTRY
from lab.nodes.upstream import Upstream
from lab.programs import cache, program
from lab.waiting import wait_until

_SUBNET = "10.77.0"
_OPERATOR, _UPSTREAM, _SYSTEM = f"{_SUBNET}.240", f"{_SUBNET}.250", f"{_SUBNET}.251"
_NAMES = {REGISTRY.partition(":")[0]: _UPSTREAM, SYSTEM: _SYSTEM, VENDOR: _SYSTEM}
#: Ends an operator's command that hangs. A block from the docs counts as one.
_COMMAND_S = 300.0


class Cluster:
    """The cluster; use it as a context manager. At its end, or at the latest when the process exits, nothing is left on
    the machine.

    A process can have only one lab or cluster at a time.
    """

    #: Exists when the control plane runs.
    api: Api

    def __init__(self, names: Sequence[str], settings: Settings = EKS) -> None:
        """`names` are the first nodes, which have these `settings`. Without any, there is no control plane."""
        self.name = RunName.own()
        leftovers.sweep()
        leftovers.remove(self.name)
        atexit.register(self.close)
        self.directory = leftovers.directory_of(self.name)
        self.directory.mkdir(mode=0o700)
        self._hosts = self.directory / "hosts"
        self._hosts.write_text("127.0.0.1 localhost\n" + "".join(f"{it} {name}\n" for name, it in _NAMES.items()))
        self._switch = Switch.create(self.name)
        #: The operator's computer. It is also the DNS server of the nodes.
        self.operator = self._switch.plug_in("operator", _OPERATOR)
        #: The registry of the workloads.
        self.upstream = Upstream(self.directory / "upstream", self._switch.plug_in("upstream", _UPSTREAM), self._hosts)
        self.system = SystemRegistry(self.directory / "system", self._switch.plug_in("system", _SYSTEM), self._hosts)
        self._dns = self._dns_server()
        self._kubeconfig = self.directory / "kubeconfig"
        self._first_names = names
        self._first_settings = settings
        self._numbers = iter(kubeadm.NODE_NUMBERS)
        self.nodes: dict[str, Node] = {}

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

    def add(self, name: str, settings: Settings) -> Node:
        """Boot a new node that has no images. It does not join yet."""
        number = next(self._numbers)
        namespace = self._switch.plug_in(f"node{number}", f"{_SUBNET}.{number}")
        root = self.directory / f"node{number}"
        disk.install(root, name, settings, _OPERATOR, self.system.certificate)
        node = self.nodes[name] = Node(name, f"zone-{'ab'[number % 2]}", root, namespace)
        node.configure_kubelet("node", settings.kubelet)
        # The network plugin does not masquerade, so the other hosts need a route to the pods.
        route = f"route add {kubeadm.PODS}.{number}.0/24 via {namespace.address} {CUBIC}"
        for host in (self.operator, self.upstream.namespace, self.system.namespace):
            run("ip", "-n", host.name, *route.split())
        node.start()
        return node

    def join(self, *names: str, taints: Sequence[str] = ()) -> None:
        """Run `kubeadm join` on these nodes at once, with these keys as taints. Returns before they are ready."""
        control_plane = self.nodes[self._first_names[0]]
        Group().map(lambda name: kubeadm.join(self.nodes[name], control_plane, taints), names)

    def delete(self, name: str) -> None:
        """Switch a node off, and delete it with its pods, as an autoscaler does."""
        node = self.nodes.pop(name)
        node.cut_power()
        self.api.delete(f"{CORE}/nodes/{name}")
        # Kubernetes would delete them only after a minute.
        self.run("kubectl", "delete", "pods", "--all-namespaces", f"--field-selector=spec.nodeName={name}", "--force")
        shutil.rmtree(node.root, ignore_errors=True)

    def helm(self, *words: str) -> str:
        """Run Helm with all rights in the cluster, and return its output. Raises `CommandFailed`."""
        return self.run("helm", *words)

    def paste(self, block: str, *, directory: Path = ROOT, helm: str = "helm") -> str:
        """Run a shell block of the docs as an operator does, and return all output. Raises `CommandFailed`.

        `helm` names the version in `lab/setup/programs.sh`. `ssh root@NODE` enters the node. `apt-get` and `pipx` do
        nothing: they would change this machine, which has their programs already.
        """
        logins = "".join(f'root@{name}) {shlex.join(it.login())} "${{@:2}}" ;; ' for name, it in self.nodes.items())
        lines = [
            "exec 2>&1",
            f"cd {shlex.quote(str(directory))}",
            f"PATH={shlex.quote(str(program(helm, 'helm').parent))}:$PATH",
            f'ssh() {{ case "$1" in {logins} *) return 255 ;; esac; }}',
            "apt-get() { :; }",
            "pipx() { :; }",
        ]
        prelude = self.directory / "bashrc"
        prelude.write_text("\n".join(lines))
        return self.run("bash", "-ec", f". {shlex.quote(str(prelude))}\n{block}")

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
        home = self.directory / "home"
        places = {f"HELM_{kind}_HOME": str(home / kind) for kind in ("CACHE", "CONFIG", "DATA")}
        folders = program("helm").parent, program("kubectl").parent, Path(sys.executable).parent
        path = ":".join([*map(str, folders), os.environ["PATH"]])
        environment = {**os.environ, **places, "HOME": str(home), "PATH": path, "KUBECONFIG": str(self._kubeconfig)}
        environment |= {"RYKTE_CACHE": str(cache()), "SSL_CERT_FILE": str(self.system.certificate)}
        command = [*inside(self.operator, self._hosts), *words]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment, **more)

    def push(self, image: TestImage, repository: str) -> str:
        """Push an image to the workloads' registry with the tag `1`, and return its name for the nodes."""
        name = f"{REGISTRY}/{repository}:1"
        self._push(self.upstream, name, image)
        return name

    def sent_bytes(self, blob: TestBlob) -> int:
        """Return how many bytes of this blob the workloads' registry has sent."""
        return sum(each.sent_bytes for each in self.upstream.requests() if str(blob.digest) in each.path)

    def run_pod(self, name: str, node: str, image: str, **more: Any) -> None:
        """Create a pod for this node without waiting for it. `more` are additional fields of its spec.

        The scheduler places it, so it waits while the node is missing or tainted.
        """
        container = {"name": "main", "image": image, **more.pop("container", {})}
        selector = {"kubernetes.io/hostname": node}
        spec = {"nodeSelector": selector, "terminationGracePeriodSeconds": 0, "containers": [container], **more}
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
        found = {"upstream": self.upstream.process.tail(15), "system's registry": self.system.process.tail(15)}
        for node in self.nodes.values():
            found |= node.logs()
        return found

    def _start(self) -> None:
        self._dns.start()
        self.upstream.process.start()
        self.system.start()
        wait_until("the upstream registry answers", self.upstream.answers, timeout_s=20)
        self._push(self.system, SANDBOX_IMAGE, pause_image())
        if not self._first_names:
            return
        first, *others = (self.add(name, self._first_settings) for name in self._first_names)
        self._start_control_plane(first)
        self.join(*(node.name for node in others))
        for name in self.nodes:
            wait_until(f"{name} is ready", partial(self.node_is_ready, name), timeout_s=90)
        self.run("kubectl", "--namespace=kube-system", "rollout", "status", "deployment/coredns")
        wait_until(
            "pods can start", partial(self.api.get, f"{CORE}/namespaces/default/serviceaccounts/default"), timeout_s=30
        )

    def _start_control_plane(self, node: Node) -> None:
        for name, image in kubeadm.images(node):
            self._push(self.system, name, image)
        shutil.copy(kubeadm.init(node), self._kubeconfig)
        self.api = Api(self.operator, node.namespace.address, self._kubeconfig)
        self.api.patch(f"{CORE}/namespaces/kube-system/configmaps/coredns", {"data": {"Corefile": kubeadm.COREFILE}})
        patch = json.dumps({"spec": kubeadm.COREDNS_PATCH})
        self.run("kubectl", "--namespace=kube-system", "patch", "deployment/coredns", f"--patch={patch}")
        self.api.post(f"{APPS}/namespaces/kube-system/daemonsets", kubeadm.network_plugin())

    def _push(self, registry: Upstream, name: str, image: TestImage) -> None:
        repository, _, tag = name.partition("/")[2].partition(":")
        layout = self.directory / "layouts" / repository
        write_layout(layout, {tag: image})
        registry.push_layout(layout, repository, tag)
        shutil.rmtree(layout)

    def _dns_server(self) -> Process:
        """Return a DNS server that knows the registries, and says that no other name exists."""
        zone = self.directory / "zone"
        records = [". SOA test. test. 1 30 30 30 30", *(f"{name}. A {address}" for name, address in _NAMES.items())]
        zone.write_text("\n".join(["$TTL 30", *records, ""]))
        corefile = self.directory / "Corefile"
        corefile.write_text(f".:53 {{\n  file {zone}\n}}\n")
        return Process([program("coredns"), "-conf", corefile], self.operator, self._hosts, self.directory / "dns.log")
