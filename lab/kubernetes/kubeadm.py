"""kubeadm's configuration and the add-ons. Each difference from kubeadm's defaults has its reason beside it."""

import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from lab.images import TestImage
from lab.kubernetes.api import PORT
from lab.kubernetes.disk import SOCKET
from lab.kubernetes.images import network_image, pause_image, program_image
from lab.kubernetes.node import Node
from lab.kubernetes.registry import SYSTEM
from lab.nodes.command import run
from lab.nodes.network import CUBIC
from lab.programs import program

#: The last byte of a node's address is the third byte of its pods' addresses.
PODS = "10.214"
#: The last bytes of the addresses that nodes can have.
NODE_NUMBERS = range(11, 41)
_API = "kubeadm.k8s.io/v1beta4"
_TOKEN = "rykte0.0123456789abcdef"
_NETWORK_IMAGE = f"{SYSTEM}/network:1"
#: Ends a kubeadm that hangs. Its own timeouts are too short for a busy machine.
_TIMEOUT_S = 600
_TIMEOUTS = dict.fromkeys(
    ("controlPlaneComponentHealthCheck", "kubeletHealthCheck", "kubernetesAPICall", "tlsBootstrap"), f"{_TIMEOUT_S}s"
)
#: On a busy machine, the probes of the control plane fail, and the kubelet would restart programs that are only slow.
_NO_PROBES = dict.fromkeys(("livenessProbe", "readinessProbe", "startupProbe"))

KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    # The machine can have cgroups of version 1, swap and a nearly full disk, and can be a container.
    "failCgroupV1": False,
    "failSwapOn": False,
    "imageGCHighThresholdPercent": 100,
    "imageGCLowThresholdPercent": 99,
    "evictionHard": {"memory.available": "50Mi", "nodefs.available": "1%", "imagefs.available": "1%"},
    "oomScoreAdj": 0,
    # The last two are on by default since 1.35.
    "featureGates": dict.fromkeys(("KubeletInUserNamespace", "ImageVolume", "KubeletEnsureSecretPulledImages"), True),
    # Otherwise a changed Secret needs a minute to reach a pod.
    "syncFrequency": "5s",
}

_PROXY = {
    "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
    "kind": "KubeProxyConfiguration",
    # 0: don't change the kernel's settings, which apply to the whole machine.
    "conntrack": {"maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
}

#: kubeadm's Corefile has options that conda-forge's CoreDNS does not know. Neither file caches the cluster's names.
COREFILE = """\
.:53 {
  errors
  ready
  kubernetes cluster.local in-addr.arpa {
    ttl 30
  }
  forward . /etc/resolv.conf
  loadbalance
}
"""
#: One CoreDNS is enough. It runs beside the control plane, since tests cut the power of other nodes.
COREDNS_PATCH = {
    "replicas": 1,
    "template": {
        "spec": {
            "nodeSelector": {"node-role.kubernetes.io/control-plane": ""},
            "containers": [{"name": "coredns", **_NO_PROBES}],
        }
    },
}

_NETWORK_SCRIPT = """\
own=${{HOST_IP##*.}}
for number in {numbers}; do
  [ $number = $own ] || echo route replace {pods}.$number.0/24 via ${{HOST_IP%.*}}.$number {cubic}
done | ip -batch -
echo '{config}' >/etc/cni/net.d/10-test.conflist
exec sleep infinity
"""


def images(node: Node) -> Iterator[tuple[str, TestImage]]:
    """Yield the names that a cluster pulls, and images for them with the programs of `lab/setup/programs.sh`."""
    yield _NETWORK_IMAGE, network_image()
    for name in _run(node, "config images list", _cluster()).split():
        match component := name.removeprefix(f"{SYSTEM}/").partition(":")[0]:
            case "pause":
                yield name, pause_image()
            case "kube-proxy":
                yield name, network_image(program("kubernetes-node", component))
            case "etcd" | "coredns":
                yield name, program_image(program(component))
            case _:
                yield name, program_image(program("kubernetes-server", component))


def init(node: Node) -> Path:
    """Start the control plane on this node, which also runs other pods. Return the administrator's kubeconfig."""
    patches = node.root / "etc/kubeadm-patches"
    patches.mkdir()
    for name in ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"):
        (patches / f"{name}.json").write_text(json.dumps({"spec": {"containers": [{"name": name, **_NO_PROBES}]}}))
    own = {
        "apiVersion": _API,
        "kind": "InitConfiguration",
        "bootstrapTokens": [{"token": _TOKEN}],
        "localAPIEndpoint": {"advertiseAddress": node.namespace.address},
        "nodeRegistration": _registration(node, ()),
        "patches": {"directory": "/etc/kubeadm-patches"},
        "timeouts": _TIMEOUTS,
    }
    _run(node, "init", own, _cluster(), KUBELET, _PROXY)
    return node.root / "etc/kubernetes/admin.conf"


def join(node: Node, control_plane: Node, taints: Sequence[str]) -> None:
    """Let a node join, with these keys as `NoSchedule` taints. Returns before the node is ready."""
    endpoint = f"{control_plane.namespace.address}:{PORT}"
    own = {
        "apiVersion": _API,
        "kind": "JoinConfiguration",
        "discovery": {
            "bootstrapToken": {"apiServerEndpoint": endpoint, "token": _TOKEN, "unsafeSkipCAVerification": True}
        },
        "nodeRegistration": _registration(node, taints),
        "timeouts": _TIMEOUTS,
    }
    _run(node, "join", own)


def network_plugin() -> dict[str, Any]:
    """Return the DaemonSet of a network plugin that adds a route to each other node's pods, like flannel's host-gw."""
    addresses = {"type": "host-local", "subnet": f"{PODS}.'$own'.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
    plugins = [{"type": "ptp", "ipam": addresses}, {"type": "portmap", "capabilities": {"portMappings": True}}]
    config = json.dumps({"cniVersion": "1.0.0", "name": "test", "plugins": plugins})
    script = _NETWORK_SCRIPT.format(numbers=" ".join(map(str, NODE_NUMBERS)), pods=PODS, cubic=CUBIC, config=config)
    container = {
        "name": "network",
        "image": _NETWORK_IMAGE,
        "command": ["sh", "-ec", script],
        "env": [{"name": "HOST_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}}],
        "securityContext": {"capabilities": {"add": ["NET_ADMIN"]}},
        "volumeMounts": [{"name": "config", "mountPath": "/etc/cni/net.d"}],
    }
    pod = {
        "hostNetwork": True,
        "priorityClassName": "system-node-critical",
        "tolerations": [{"operator": "Exists"}],
        "containers": [container],
        "volumes": [{"name": "config", "hostPath": {"path": "/etc/cni/net.d", "type": "DirectoryOrCreate"}}],
    }
    labels = {"app": "network"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    return {"metadata": {"name": "network"}, "spec": spec}


def _cluster() -> dict[str, Any]:
    # kubeadm chooses etcd's options by its tag.
    etcd = re.findall(r"etcd Version: (\S+)", run(str(program("etcd")), "--version"))[0]
    kubernetes = re.findall(r"v[\d.]+", run(str(program("kubernetes-node", "kubelet")), "--version"))[0]
    # A leader that can't renew its lease in time exits, which happens on a busy machine.
    alone = {"extraArgs": _arguments({"leader-elect": "false"})}
    return {
        "apiVersion": _API,
        "kind": "ClusterConfiguration",
        "kubernetesVersion": kubernetes,
        "imageRepository": SYSTEM,
        "encryptionAlgorithm": "ECDSA-P256",  # RSA keys take seconds to generate
        "networking": {"podSubnet": f"{PODS}.0.0/16"},
        "etcd": {"local": {"imageTag": f"{etcd}-0", "extraArgs": _arguments({"unsafe-no-fsync": "true"})}},
        # Both are on by default since 1.35.
        "apiServer": {"extraArgs": _arguments({"feature-gates": "ImageVolume=true,PodTopologyLabelsAdmission=true"})},
        "controllerManager": alone,
        "scheduler": alone,
    }


def _registration(node: Node, taints: Sequence[str]) -> dict[str, Any]:
    return {
        "criSocket": f"unix://{SOCKET}",
        "taints": [{"key": key, "effect": "NoSchedule"} for key in taints],
        "kubeletExtraArgs": _arguments(
            {"node-ip": node.namespace.address, "node-labels": f"topology.kubernetes.io/zone={node.zone}"}
        ),
        # These checks are about the machine, and a node sees neither its kernel's configuration nor its modules.
        "ignorePreflightErrors": ["SystemVerification", "NumCPU", "Mem"],
    }


def _arguments(values: dict[str, str]) -> list[dict[str, str]]:
    return [{"name": name, "value": value} for name, value in values.items()]


def _run(node: Node, command: str, *documents: dict[str, Any]) -> str:
    (node.root / "etc/kubeadm.yaml").write_text("\n---\n".join(map(json.dumps, documents)))
    return node.run("kubeadm", *command.split(), "--config=/etc/kubeadm.yaml", timeout_s=_TIMEOUT_S)
