"""The whole cluster, which starts and stops as one. These hosts are on its switch:

- the nodes
- `upstream`: the registry of the workloads' images, which tests often block
- `system`: the registry of the images of Kubernetes and Rykte
- `operator`: an administrator's computer, which runs kubectl and Helm, and is also the nodes' DNS server
"""

import atexit
import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from gevent.pool import Group

from lab.docs.blocks import ROOT
from lab.images import TestBlob, TestImage, write_layout
from lab.kubernetes import disk, kubeadm, network_plugin
from lab.kubernetes.api import APPS, CORE, Api, has_ready_condition
from lab.kubernetes.disk import EKS, Settings
from lab.kubernetes.images import pause_image
from lab.kubernetes.node import Node
from lab.kubernetes.registry import SANDBOX_IMAGE, SYSTEM_REGISTRY, VENDOR_REGISTRY, SystemRegistry
from lab.nodes import leftovers
from lab.nodes.command import CommandFailed, run
from lab.nodes.network import Switch
from lab.nodes.process import Process, namespace_prefix
from lab.nodes.runname import RunName
from lab.nodes.upstream import REGISTRY, Upstream
from lab.programs import cache, program
from lab.waiting import wait_until

_SUBNET_PREFIX = "10.77.0"
_OPERATOR_ADDRESS = f"{_SUBNET_PREFIX}.240"
_UPSTREAM_ADDRESS = f"{_SUBNET_PREFIX}.250"
_SYSTEM_ADDRESS = f"{_SUBNET_PREFIX}.251"
_DNS_RECORDS = {
    REGISTRY.partition(":")[0]: _UPSTREAM_ADDRESS,
    SYSTEM_REGISTRY: _SYSTEM_ADDRESS,
    VENDOR_REGISTRY: _SYSTEM_ADDRESS,
}
#: Ends an operator's command that hangs. A whole shell script counts as one command.
_COMMAND_TIMEOUT_S = 300.0
#: The API's path for the namespace of the tests' own pods.
DEFAULT_NAMESPACE = f"{CORE}/namespaces/default"


class Cluster:
    """The cluster; use it as a context manager. A process can have only one lab or cluster at a time.

    At the end of the context, or at the latest when the process exits, nothing is left on the machine.
    """

    #: Exists when the control plane runs.
    api: Api

    def __init__(self, names: Sequence[str], settings: Settings = EKS) -> None:
        """`names` are the initial nodes, which have these `settings`. Without any, there is no control plane."""
        self.name = RunName.own()
        leftovers.sweep()
        leftovers.remove(self.name)
        atexit.register(self.close)

        self.directory = leftovers.directory_of(self.name)
        self.directory.mkdir(mode=0o700)
        self._kubeconfig = self.directory / "kubeconfig"
        #: The /etc/hosts of the operator's computer and the registries.
        self._hosts_file = self.directory / "hosts"
        records = "".join(f"{address} {name}\n" for name, address in _DNS_RECORDS.items())
        self._hosts_file.write_text(f"127.0.0.1 localhost\n{records}")

        self._switch = Switch.create(self.name)
        self.operator = self._switch.plug_in("operator", _OPERATOR_ADDRESS)
        upstream_namespace = self._switch.plug_in("upstream", _UPSTREAM_ADDRESS)
        self.upstream = Upstream(self.directory / "upstream", upstream_namespace, self._hosts_file)
        system_namespace = self._switch.plug_in("system", _SYSTEM_ADDRESS)
        self.system = SystemRegistry(self.directory / "system", system_namespace, self._hosts_file)
        self._dns_server = self._create_dns_server()

        self._initial_names = names
        self._initial_settings = settings
        self._unused_node_numbers = iter(network_plugin.NODE_NUMBERS)
        self.nodes: dict[str, Node] = {}

    def __enter__(self) -> Self:
        try:
            self._start_registries()
            if self._initial_names:
                self._start_kubernetes()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Remove everything. Can be called more than once."""
        atexit.unregister(self.close)
        leftovers.remove(self.name)

    def logs(self) -> dict[str, str]:
        """Return the last lines of all logs, by title."""
        logs = {"upstream": self.upstream.process.tail(15), "system's registry": self.system.process.tail(15)}
        for node in self.nodes.values():
            logs |= node.logs()
        return logs

    # --- Nodes

    def add(self, name: str, settings: Settings) -> Node:
        """Boot a new node that has no images. It does not join yet."""
        number = next(self._unused_node_numbers)
        namespace = self._switch.plug_in(f"node{number}", f"{_SUBNET_PREFIX}.{number}")
        root = self.directory / f"node{number}"
        disk.create_root(root, name, settings, dns_server=_OPERATOR_ADDRESS, authority=self.system.certificate)

        zone = "zone-a" if number % 2 == 0 else "zone-b"
        node = Node(name, zone, root, namespace)
        node.configure_kubelet("node", settings.kubelet)
        self.nodes[name] = node

        # The network plugin does not masquerade, so the other hosts need a route to the pods.
        route = network_plugin.route_to_pods(number, node_address=namespace.address)
        for host in (self.operator, self.upstream.namespace, self.system.namespace):
            run("ip", "-n", host.name, "route", "add", *route.split())

        node.start()
        return node

    def join(self, *names: str, taints: Sequence[str] = ()) -> None:
        """Run `kubeadm join` on these nodes at once, with these keys as taints. Returns before they are ready."""
        Group().map(lambda name: kubeadm.join(self.nodes[name], self._control_plane, taints), names)

    def wait_for_node(self, name: str) -> None:
        """Wait until a node that has joined is ready."""
        path = f"{CORE}/nodes/{name}"
        wait_until(f"{name} is ready", lambda: self.api.get(path), satisfies=has_ready_condition, timeout_s=90)

    def delete(self, name: str) -> None:
        """Switch a node off, and delete it with its pods, as an autoscaler does."""
        node = self.nodes.pop(name)
        if node.is_running():
            node.cut_power()
        self.api.delete(f"{CORE}/nodes/{name}")
        # Kubernetes would delete the pods only after a minute.
        self.kubectl("delete", "pods", "--all-namespaces", f"--field-selector=spec.nodeName={name}", "--force")
        shutil.rmtree(node.root, ignore_errors=True)

    # --- The operator's commands. The operator has `helm`, `kubectl`, `rykte` and all rights in the cluster.

    def run(self, *command: str, stdin: str = "") -> str:
        """Run a command, and return its standard output. Raises `CommandFailed`."""
        with self.start(*command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            try:
                output, errors = process.communicate(stdin, _COMMAND_TIMEOUT_S)
            finally:
                process.kill()

        if process.returncode != 0:
            raise CommandFailed(f"{' '.join(command)}: exit {process.returncode}: {errors}{output}")
        return output

    def start(self, *command: str, **popen_arguments: Any) -> subprocess.Popen[str]:
        """Start a command, with a pipe for its standard output."""
        home = self.directory / "home"
        program_directories = [program("helm").parent, program("kubectl").parent, Path(sys.executable).parent]
        environment = os.environ | {
            "PATH": ":".join([*map(str, program_directories), os.environ["PATH"]]),
            "HOME": str(home),
            "HELM_CACHE_HOME": str(home / "CACHE"),
            "HELM_CONFIG_HOME": str(home / "CONFIG"),
            "HELM_DATA_HOME": str(home / "DATA"),
            "KUBECONFIG": str(self._kubeconfig),
            "RYKTE_CACHE": str(cache()),
            "SSL_CERT_FILE": str(self.system.certificate),
        }
        full_command = [*namespace_prefix(self.operator, self._hosts_file), *command]
        return subprocess.Popen(full_command, stdout=subprocess.PIPE, text=True, env=environment, **popen_arguments)

    def helm(self, *arguments: str) -> str:
        return self.run("helm", *arguments)

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return self.run("kubectl", *arguments, stdin=stdin)

    def kubectl_error(self, *arguments: str) -> str:
        """Run kubectl. Return its exit code and all its output if it fails, and an empty text if it succeeds."""
        try:
            self.kubectl(*arguments)
        except CommandFailed as error:
            return str(error)
        return ""

    def run_shell(self, script: str, *, directory: Path = ROOT, helm: str = "helm") -> str:
        """Run a script, such as a block from the docs, and return all its output. Raises `CommandFailed`.

        `helm` names a version in `lab/setup/programs.sh`. In the script, `ssh root@NODE` enters the node. `apt-get` and
        `pipx` do nothing: they would change this machine, which has their programs already.
        """
        running_nodes = [node for node in self.nodes.values() if node.is_running()]
        ssh_cases = [f'root@{node.name}) {shlex.join(node.command_prefix())} "${{@:2}}" ;;' for node in running_nodes]
        prelude = [
            "exec 2>&1",
            f"cd {shlex.quote(str(directory))}",
            f"PATH={shlex.quote(str(program(helm, 'helm').parent))}:$PATH",
            f'ssh() {{ case "$1" in {" ".join(ssh_cases)} *) return 255 ;; esac; }}',
            "apt-get() { :; }",
            "pipx() { :; }",
        ]
        prelude_file = self.directory / "bashrc"
        prelude_file.write_text("\n".join(prelude))
        return self.run("bash", "-ec", f". {shlex.quote(str(prelude_file))}\n{script}")

    def write_kubeconfig(self, user: str) -> Path:
        """Write a kubeconfig for another user, who has only the rights that a test grants. Return its path."""
        kubeconfig = self.directory / f"{user}.kubeconfig"
        kubeconfig.write_text(self._control_plane.run("kubeadm", "kubeconfig", "user", f"--client-name={user}"))
        return kubeconfig

    # --- The workloads: their images, and pods in the namespace `default`

    def push(self, image: TestImage, repository: str) -> str:
        """Push an image to the workloads' registry with the tag `1`, and return its name for the nodes."""
        name = f"{REGISTRY}/{repository}:1"
        self._push_to(self.upstream, name, image)
        return name

    def sent_bytes(self, blob: TestBlob) -> int:
        """Return how many bytes of this blob the workloads' registry has sent."""
        return sum(request.sent_bytes for request in self.upstream.requests() if str(blob.digest) in request.path)

    def run_pod(
        self, name: str, node: str, image: str, *, container: Mapping[str, Any] | None = None, **spec_fields: Any
    ) -> None:
        """Create a pod for this node without waiting for it. `container` has further fields of its only container.

        The scheduler places the pod, so the pod waits while the node is missing or tainted.
        """
        spec = {
            "nodeSelector": {"kubernetes.io/hostname": node},
            "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "main", "image": image, **(container or {})}],
            **spec_fields,
        }
        self.api.post(f"{DEFAULT_NAMESPACE}/pods", {"metadata": {"name": name}, "spec": spec})

    def pod_status(self, name: str) -> dict[str, Any]:
        status: dict[str, Any] = self.api.get(f"{DEFAULT_NAMESPACE}/pods/{name}")["status"]
        return status

    def is_pod_running(self, name: str) -> bool:
        return _are_containers_ready(self.pod_status(name))

    def wait_for_pod(self, name: str, timeout_s: float = 60) -> None:
        """Wait until the pod runs."""
        wait_until(
            f"the pod {name} runs", lambda: self.pod_status(name), satisfies=_are_containers_ready, timeout_s=timeout_s
        )

    # --- The start

    @property
    def _control_plane(self) -> Node:
        return self.nodes[self._initial_names[0]]

    def _create_dns_server(self) -> Process:
        """Return a DNS server that knows the registries, and says that no other name exists."""
        records = [f"{name}. A {address}" for name, address in _DNS_RECORDS.items()]
        zone_file = self.directory / "zone"
        zone_file.write_text("\n".join(["$TTL 30", ". SOA test. test. 1 30 30 30 30", *records, ""]))

        corefile = self.directory / "Corefile"
        corefile.write_text(f".:53 {{\n  file {zone_file}\n}}\n")
        command = [program("coredns"), "-conf", corefile]
        return Process(command, self.operator, self._hosts_file, self.directory / "dns.log")

    def _start_registries(self) -> None:
        self._dns_server.start()
        self.upstream.process.start()
        self.system.start()
        wait_until("the upstream registry answers", self.upstream.is_responding, timeout_s=20)
        self._push_to(self.system, SANDBOX_IMAGE, pause_image())

    def _start_kubernetes(self) -> None:
        for name in self._initial_names:
            self.add(name, self._initial_settings)
        self._start_control_plane()
        self.join(*self._initial_names[1:])

        for name in self.nodes:
            self.wait_for_node(name)
        self.kubectl("--namespace=kube-system", "rollout", "status", "deployment/coredns")
        wait_until(
            "the default ServiceAccount exists, without which pods are refused",
            lambda: self.api.get(f"{DEFAULT_NAMESPACE}/serviceaccounts/default"),
            timeout_s=30,
        )

    def _start_control_plane(self) -> None:
        node = self._control_plane
        for name, image in kubeadm.build_system_images(node):
            self._push_to(self.system, name, image)
        shutil.copy(kubeadm.init(node), self._kubeconfig)
        self.api = Api(self.operator, node.namespace.address, self._kubeconfig)

        self.api.patch(f"{CORE}/namespaces/kube-system/configmaps/coredns", {"data": {"Corefile": kubeadm.COREFILE}})
        patch = json.dumps({"spec": kubeadm.COREDNS_PATCH})
        self.kubectl("--namespace=kube-system", "patch", "deployment/coredns", f"--patch={patch}")
        self.api.post(f"{APPS}/namespaces/kube-system/daemonsets", network_plugin.daemon_set())

    def _push_to(self, registry: Upstream, name: str, image: TestImage) -> None:
        _host, _, path = name.partition("/")
        repository, _, tag = path.partition(":")
        layout = self.directory / "layouts" / repository
        write_layout(layout, {tag: image})
        registry.push_layout(layout, repository, tag)
        shutil.rmtree(layout)


def _are_containers_ready(pod_status: dict[str, Any]) -> bool:
    containers = pod_status.get("containerStatuses", [])
    return bool(containers) and all(container["ready"] for container in containers)
