"""The DaemonSet of a pre-pull. Pure."""

import hashlib
import json
import re
from collections.abc import Collection, Sequence
from typing import Any, TypeAlias

#: An object of Kubernetes, or a part of one.
Spec: TypeAlias = dict[str, Any]

LABEL = "rykte/pre-pull"
#: Tells the objects of one run from those of another run for the same workload.
RUN_LABEL = "rykte/pre-pull-run"
_NAME_PREFIX = "rykte-pull-"
_PROGRAM = "/dev/rykte/sleep-$(POD_UID)"
_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
_ANNOTATIONS = {
    "cluster-autoscaler.kubernetes.io/safe-to-evict": "true",
    "sidecar.istio.io/inject": "false",
    "linkerd.io/inject": "disabled",
    **{f"instrumentation.opentelemetry.io/inject-{each}": "false" for each in ("dotnet", "java", "nodejs", "python")},
}
#: Without these, a node that is not ready would get no pod, and nobody would learn that it lacks the images.
_TOLERATIONS = [{"key": f"node.kubernetes.io/{each}", "operator": "Exists"} for each in ("not-ready", "unreachable")]
#: A pod that pulls is not ready anyway, so only its eviction tells a tenant that its node is lost. The first toleration
#: that matches counts, and the controller would overwrite one with `Exists`.
_EVICT_IF_LOST = [each | {"operator": "Equal", "effect": "NoExecute", "tolerationSeconds": 0} for each in _TOLERATIONS]
#: The DaemonSet's annotation with the number of nodes that have left it, and that its status no longer counts.
_RELEASED = "rykte/released-nodes"
#: What `--overrides` may change in a container. A command, a probe, a hook or a mount could run the image's code.
_CONTAINER_OVERRIDES = {"resources", "securityContext", "imagePullPolicy"}


def daemon_set(
    subject: str, source: Spec, images: Sequence[str], nodes: Collection[str], sleeper: str | None, overrides: Spec
) -> Spec:
    """Return the DaemonSet that pulls the images as a pod with the spec `source` would.

    `subject` gives it its name. With `nodes`, it runs only on those. `sleeper` is Rykte's image, which has the program
    that sleeps. Without it, each container fails to start after its pull.
    """
    words = "-".join(re.findall("[a-z0-9]+", subject.lower()))[:38].rstrip("-")
    name = f"{_NAME_PREFIX}{words}-{hashlib.sha256(subject.encode()).hexdigest()[:6]}"
    inherited = "imagePullSecrets", "serviceAccountName", "runtimeClassName"
    pod: Spec = {key: source[key] for key in inherited if key in source}
    pod |= {
        "nodeSelector": {"kubernetes.io/os": "linux", **source.get("nodeSelector", {})},
        "tolerations": [*source.get("tolerations", ()), *_TOLERATIONS],
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": 1,
        "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [_container(f"image-{number}", image) for number, image in enumerate(images, 1)],
        "volumes": [{"name": "sleeper", "emptyDir": {"medium": "Memory", "sizeLimit": "4Mi"}}],
    }
    # If the workload follows a tag that moves, an older image under that tag must not count as pulled.
    if any(each.get("imagePullPolicy") == "Always" for each in source.get("containers", ())):
        pod["containers"] = [each | {"imagePullPolicy": "Always"} for each in pod["containers"]]
    if sleeper:
        init = _container("init-sleeper", sleeper)
        init["command"] = ["rykte", "init-sleeper", f"--program={_PROGRAM}"]
        init["resources"]["limits"]["cpu"] = "100m"  # for the start of Python
        del init["volumeMounts"][0]["readOnly"]
        pod["initContainers"] = [_merged(init, overrides.get("spec", {}).get("containers", {}))]
    terms = source.get("affinity", {}).get("nodeAffinity", {}).get(_REQUIRED, {}).get("nodeSelectorTerms")
    if nodes:  # the workload's own terms have chosen these nodes
        terms = _terms_for(nodes)
    if terms:
        pod["affinity"] = {"nodeAffinity": {_REQUIRED: {"nodeSelectorTerms": terms}}}
    labels = {LABEL: name}
    template = _merged({"metadata": {"annotations": _ANNOTATIONS}, "spec": pod}, overrides)
    spec = {
        "selector": {"matchLabels": labels},
        "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": "100%"}},
        "template": _merged(template, {"metadata": {"labels": labels}}),
    }
    return {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": name, "labels": labels}, "spec": spec}


def _terms_for(nodes: Collection[str]) -> list[Spec]:
    """Return the terms of an affinity for these nodes. Kubernetes allows only one name in a term."""
    return [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [each]}]} for each in sorted(nodes)]


def parse_overrides(text: str) -> Spec:
    """Parse a change of the pods' template. Raises `ValueError`, also if it could make them run the image's code."""
    template = json.loads(text)
    is_known = isinstance(template, dict) and template.keys() <= {"metadata", "spec"}
    if not is_known or not all(isinstance(each, dict) for each in template.values()):
        raise ValueError('give the parts of a pod\'s template, such as {"metadata": {"labels": {"team": "shop"}}}')
    pod = template.get("spec", {})
    for name in pod.keys() & {"initContainers", "ephemeralContainers", "volumes", "affinity", "nodeName"}:
        raise ValueError(f"the command must choose `{name}` itself: leave it out")
    container = pod.get("containers", {})
    if not isinstance(container, dict) or not container.keys() <= _CONTAINER_OVERRIDES:
        raise ValueError(f"`containers` must be one object, with only {', '.join(sorted(_CONTAINER_OVERRIDES))}")
    return dict(template)


def for_run(manifest: Spec, run: str) -> Spec:
    """Return the DaemonSet as the command itself creates it. A change of its nodes must restart no pod."""
    metadata = {"labels": {RUN_LABEL: run}}
    tolerations = [*_EVICT_IF_LOST, *manifest["spec"]["template"]["spec"].get("tolerations", ())]
    spec = {"updateStrategy": {"type": "OnDelete", "rollingUpdate": None}, "revisionHistoryLimit": 0}
    spec["template"] = {"metadata": metadata, "spec": {"tolerations": tolerations}}
    return dict(_merged(manifest, {"metadata": metadata, "spec": spec}))


def _merged(value: Any, change: Any) -> Any:
    """Apply a JSON merge patch (RFC 7396). Unlike there, an object in place of a list applies to each item."""
    if not isinstance(change, dict):
        return change
    if isinstance(value, list):
        return [_merged(each, change) for each in value]
    old = value if isinstance(value, dict) else {}
    new = old | {key: _merged(old.get(key), each) for key, each in change.items()}
    return {key: each for key, each in new.items() if each is not None}


def _container(name: str, image: str) -> Spec:
    return {
        "name": name,
        "image": image,
        "command": [_PROGRAM, "-P"],
        "workingDir": "/",
        "env": [
            {"name": "POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}},
            {"name": "NVIDIA_VISIBLE_DEVICES", "value": "void"},
        ],
        # A tenant's quota may demand all four.
        "resources": {"requests": {"cpu": "1m", "memory": "4Mi"}, "limits": {"cpu": "20m", "memory": "64Mi"}},
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 65532,
            "runAsGroup": 65532,
            "readOnlyRootFilesystem": True,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": [{"name": "sleeper", "mountPath": _PROGRAM.rpartition("/")[0], "readOnly": True}],
    }


def _released(own: Spec) -> int:
    return int(own["metadata"].get("annotations", {}).get(_RELEASED, 0))


def _node_of(spec: Spec) -> str:
    """Return the node of a DaemonSet's pod, which the controller names in the affinity."""
    term = spec["affinity"]["nodeAffinity"][_REQUIRED]["nodeSelectorTerms"][0]
    return str(term["matchFields"][0]["values"][0])
