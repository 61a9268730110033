"""Sets of values for the chart, and parts of the objects that several tests expect.

The *matrix* has enough sets to turn on every part of the templates. Rules for all objects are checked with each set.
"""

from typing import Any

import yaml

from lab.kubernetes.helm import CHART

#: Kinds of custom resources. The schemas of Kubernetes don't contain them.
FOREIGN = {"PodMonitor", "PrometheusRule", "GrafanaDashboard"}
#: The prefixes of the kinds that have no namespace.
CLUSTER_WIDE = ("Cluster", "ValidatingAdmission")
#: The annotations that keep the webhooks of Istio, Linkerd, OpenTelemetry and CloudWatch away from a pod.
NO_INJECTION = {
    "sidecar.istio.io/inject": "false",
    "linkerd.io/inject": "disabled",
    **{f"instrumentation.opentelemetry.io/inject-{each}": "false" for each in ("dotnet", "java", "nodejs", "python")},
}
#: The key of an affinity's hard requirements.
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
#: The term of a node affinity that leaves out the nodes that can't run a mirror.
SUPPORTED_NODES = {
    "matchExpressions": [
        {"key": "eks.amazonaws.com/compute-type", "operator": "NotIn", "values": ["fargate", "auto"]},
        {"key": "type", "operator": "NotIn", "values": ["virtual-kubelet"]},
    ]
}

GKE = yaml.safe_load((CHART / "distributions/gke.yaml").read_text())
#: The content of helm/values-autoscaled.yaml.
AUTOSCALED = {"access.kind": "hostNetwork", "startupTaint.enabled": True}
SERF = {"gossip.engine": "serf", "gossip.serf.image.repository": "registry.example/serf"}
#: Two entries for the value `prePull`: one for all GPU nodes, and one for three nodes.
PRE_PULL = [
    {
        "images": ["vllm/vllm-openai:v0.23.0", "redis"],
        "nodeSelector": {"pool": "gpu"},
        "tolerations": [{"key": "nvidia.com/gpu", "operator": "Exists"}],
        "imagePullSecrets": [{"name": "hub"}],
    },
    {"images": [f"registry.example/vault@sha256:{'0' * 64}"], "copies": 3},
]
#: For each set's name: the oldest Kubernetes that supports it, and its values.
MATRIX: dict[str, tuple[str, dict[str, Any]]] = {
    "default": ("1.25", {}),
    "bare": (
        "1.25",
        {
            "networkPolicy.enabled": False,
            "uninstall.enabled": False,
            "containerd.hosts.write": False,
            "priorityClassName": "",
            "tolerations": [],
            "resources": {},
            "access.hostIP": "",
        },
    ),
    "everything": (
        "1.25",
        {
            "serviceMonitor.enabled": True,
            "prometheusRule.enabled": True,
            "grafanaDashboard.enabled": True,
            "grafanaDashboard.annotations": {"a": "b"},
            "commonLabels": {"team": "x"},
            "podAnnotations": {"a": "b"},
            "podLabels": {"tier": "node"},
            "daemonSetAnnotations": {"a": "b"},
            "imagePullSecrets": [{"name": "s"}],
            "image.digest": f"sha256:{'0' * 64}",
            "serviceAccount.annotations": {"a": "b"},
            "service.metricsAnnotations": {"a": "b"},
            "extraEnv": [{"name": "A", "value": "b"}],
            "extraVolumes": [{"name": "v", "emptyDir": {}}],
            "extraInitContainers": [{"name": "first", "image": "registry.example/first"}],
            "affinity": {"nodeAffinity": {}},
            "priorityQuota": True,
            "networkPolicy.metricsFrom": [{"namespaceSelector": {}}],
            "mirroredRegistries": ["docker.io", "https://reg.test:5000"],
            "prePull": [*PRE_PULL, {"images": ["[fd00::1]:5000/1", "true"]}, {"images": ["vault"], "copies": 1}],
            "registryFilters": ["a", "b.c"],
            "containerd.hosts.additionalMirrors": ["http://cache.test/v2/hub {skip_verify = true}"],
            "containerd.hosts.upstream": False,
            "containerd.hosts.headerSecret": "cache-login",
            "updateStrategy.maxUnavailable": 3,
        },
    ),
    "lease": ("1.25", {"bootstrap.kind": "lease"}),
    "nodes": ("1.25", {"topology.fromAPI": True, "startupTaint.enabled": True, "affinity": {"nodeAffinity": {}}}),
    "autoscaled": ("1.25", {**AUTOSCALED, "prePull": PRE_PULL}),
    "operator": (
        "1.25",
        {
            "grafanaDashboard.enabled": True,
            "grafanaDashboard.mode": "operator",
            "grafanaDashboard.operator.instanceSelector": {"a": "b"},
            "grafanaDashboard.operator.folder": "F",
        },
    ),
    "on delete": ("1.25", {"updateStrategy.type": "OnDelete"}),
    "serf": ("1.29", SERF),
}


def matrix_values(name: str) -> dict[str, Any]:
    _oldest_kubernetes, values = MATRIX[name]
    return values
