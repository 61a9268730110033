"""Runs kubeadm on a node. Where its configuration differs from kubeadm's defaults, a comment gives the reason."""

import json
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from lab.images import TestImage
from lab.kubernetes import api, network_plugin
from lab.kubernetes.disk import CONTAINERD_SOCKET
from lab.kubernetes.images import network_image, pause_image, program_image
from lab.kubernetes.node import Node
from lab.kubernetes.registry import SYSTEM_REGISTRY
from lab.nodes.command import run
from lab.programs import program

_API_VERSION = "kubeadm.k8s.io/v1beta4"
_JOIN_TOKEN = "rykte0.0123456789abcdef"
#: Ends a kubeadm that hangs. It also replaces kubeadm's own timeouts, which are too short for a busy machine.
_TIMEOUT_S = 600
_TIMEOUTS = dict.fromkeys(
    ("controlPlaneComponentHealthCheck", "kubeletHealthCheck", "kubernetesAPICall", "tlsBootstrap"), f"{_TIMEOUT_S}s"
)
#: On a busy machine, the probes of the control plane fail, and the kubelet would restart programs that are only slow.
_NO_PROBES = {"livenessProbe": None, "readinessProbe": None, "startupProbe": None}
#: The tests need these features, which are on by default only since Kubernetes 1.35.
API_SERVER_FEATURE_GATES = "ImageVolume=true,PodTopologyLabelsAdmission=true"

KUBELET_CONFIGURATION = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    # The machine can have cgroups of version 1, and swap.
    "failCgroupV1": False,
    "failSwapOn": False,
    # The nodes share the machine's disk, which can be nearly full.
    "imageGCHighThresholdPercent": 100,
    "imageGCLowThresholdPercent": 99,
    "evictionHard": {"memory.available": "50Mi", "nodefs.available": "1%", "imagefs.available": "1%"},
    # The machine can be a container, in which no process may lower its OOM score.
    "oomScoreAdj": 0,
    "featureGates": {
        # With this gate, the kubelet goes on if such a container refuses a change of the kernel's settings.
        "KubeletInUserNamespace": True,
        # The tests need these features, which are on by default only since Kubernetes 1.35.
        "ImageVolume": True,
        "KubeletEnsureSecretPulledImages": True,
    },
    # By default, a changed Secret needs a minute to reach a pod.
    "syncFrequency": "5s",
}

_KUBE_PROXY_CONFIGURATION = {
    "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
    "kind": "KubeProxyConfiguration",
    # 0: don't change the kernel's settings, which apply to the whole machine.
    "conntrack": {"maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
}

#: Replaces kubeadm's Corefile, which has options that conda-forge's CoreDNS does not know. Like kubeadm's, this file
#: lets CoreDNS cache none of the cluster's names.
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


def build_system_images(node: Node) -> Iterator[tuple[str, TestImage]]:
    """Yield each name that a new cluster pulls, and an image for it with the programs of `lab/setup/programs.sh`."""
    yield network_plugin.IMAGE, network_image()

    for name in _run_kubeadm(node, "config images list", _cluster_configuration()).split():
        component, _, _tag = name.removeprefix(f"{SYSTEM_REGISTRY}/").partition(":")
        match component:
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
    for component in ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"):
        patch = {"spec": {"containers": [{"name": component, **_NO_PROBES}]}}
        (patches / f"{component}.json").write_text(json.dumps(patch))

    init_configuration = {
        "apiVersion": _API_VERSION,
        "kind": "InitConfiguration",
        "bootstrapTokens": [{"token": _JOIN_TOKEN}],
        "localAPIEndpoint": {"advertiseAddress": node.namespace.address},
        "nodeRegistration": _node_registration(node, taints=()),
        "patches": {"directory": "/etc/kubeadm-patches"},
        "timeouts": _TIMEOUTS,
    }
    _run_kubeadm(
        node, "init", init_configuration, _cluster_configuration(), KUBELET_CONFIGURATION, _KUBE_PROXY_CONFIGURATION
    )
    return node.root / "etc/kubernetes/admin.conf"


def join(node: Node, control_plane: Node, taints: Sequence[str]) -> None:
    """Let a node join, with these keys as `NoSchedule` taints. Returns before the node is ready."""
    endpoint = f"{control_plane.namespace.address}:{api.PORT}"
    join_configuration = {
        "apiVersion": _API_VERSION,
        "kind": "JoinConfiguration",
        "discovery": {
            "bootstrapToken": {"apiServerEndpoint": endpoint, "token": _JOIN_TOKEN, "unsafeSkipCAVerification": True}
        },
        "nodeRegistration": _node_registration(node, taints),
        "timeouts": _TIMEOUTS,
    }
    _run_kubeadm(node, "join", join_configuration)


def _cluster_configuration() -> dict[str, Any]:
    kubelet_banner = run(str(program("kubernetes-node", "kubelet")), "--version")
    kubernetes_version = re.findall(r"v[\d.]+", kubelet_banner)[0]

    etcd_banner = run(str(program("etcd")), "--version")
    etcd_version = re.findall(r"etcd Version: (\S+)", etcd_banner)[0]
    etcd = {
        "imageTag": f"{etcd_version}-0",  # kubeadm chooses etcd's options by this tag
        "extraArgs": _as_arguments({"unsafe-no-fsync": "true"}),  # the data need not survive a crash of the machine
    }

    # A leader that can't renew its lease in time exits, which happens on a busy machine.
    without_election = {"extraArgs": _as_arguments({"leader-elect": "false"})}
    return {
        "apiVersion": _API_VERSION,
        "kind": "ClusterConfiguration",
        "kubernetesVersion": kubernetes_version,
        "imageRepository": SYSTEM_REGISTRY,
        "encryptionAlgorithm": "ECDSA-P256",  # RSA keys take seconds to generate
        "networking": {"podSubnet": network_plugin.POD_SUBNET},
        "etcd": {"local": etcd},
        "apiServer": {"extraArgs": _as_arguments({"feature-gates": API_SERVER_FEATURE_GATES})},
        "controllerManager": without_election,
        "scheduler": without_election,
    }


def _node_registration(node: Node, taints: Sequence[str]) -> dict[str, Any]:
    return {
        "criSocket": f"unix://{CONTAINERD_SOCKET}",
        "taints": [{"key": key, "effect": "NoSchedule"} for key in taints],
        "kubeletExtraArgs": _as_arguments(
            {"node-ip": node.namespace.address, "node-labels": f"topology.kubernetes.io/zone={node.zone}"}
        ),
        # These checks are about the machine, and a node sees neither its kernel's configuration nor its modules.
        "ignorePreflightErrors": ["SystemVerification", "NumCPU", "Mem"],
    }


def _as_arguments(options: dict[str, str]) -> list[dict[str, str]]:
    """Return a program's options in the form that kubeadm's configuration wants."""
    return [{"name": name, "value": value} for name, value in options.items()]


def _run_kubeadm(node: Node, subcommand: str, *configurations: dict[str, Any]) -> str:
    (node.root / "etc/kubeadm.yaml").write_text("\n---\n".join(map(json.dumps, configurations)))
    return node.run("kubeadm", *subcommand.split(), "--config=/etc/kubeadm.yaml", timeout_s=_TIMEOUT_S)
