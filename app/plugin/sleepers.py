"""The DaemonSet of `kubectl rykte pre-pull`, and what its pods say about their images. Pure.

The pods have the safety settings of the chart's `prePull`, which `helm/templates/prepull.yaml` explains.
"""

import hashlib
import re
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

#: An object of Kubernetes, or a part of one.
Spec: TypeAlias = dict[str, Any]

LABEL = "rykte/pre-pull"
#: A node has failed after this many failed pulls of an image. In an outage, it can take the third attempt to get one.
MAX_FAILED_PULLS = 3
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
_REQUIREMENT = re.compile(r"(!?)([\w./-]+)(?:\s*(==?|!=)\s*([\w.-]*)|\s+(in|notin)\s*\(([\w.,\s-]*)\))?")
_PULL_ERRORS = ("ErrImagePull", "RegistryUnavailable", "SignatureValidationFailed")


def spec_for_selector(selector: str) -> Spec:
    """Return the spec of a pod that runs on the nodes with these labels, also on tainted ones. Raises `ValueError`."""
    expressions = []
    for text in re.split(r",(?![^(]*\))", selector):
        found = _REQUIREMENT.fullmatch(text.strip())
        if found is None or (found[1] and (found[3] or found[5])):
            raise ValueError(f"{text!r} is no label selector: write one such as pool=gpu, or 'zone in (a,b)'")
        expression: Spec = {"key": found[2], "operator": "DoesNotExist" if found[1] else "Exists"}
        if operator := found[3] or found[5]:
            expression["operator"] = "NotIn" if operator in ("!=", "notin") else "In"
            expression["values"] = [each.strip() for each in (found[4] or found[6] or "").split(",")]
        expressions.append(expression)
    affinity = {"nodeAffinity": {_REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": expressions}]}}}
    return {"affinity": affinity, "tolerations": [{"operator": "Exists", "effect": "NoSchedule"}]}


def selector_text(selector: Spec) -> str:
    """Return a workload's `spec.selector` as kubectl takes it."""
    forms = {"In": "{} in ({})", "NotIn": "{} notin ({})", "Exists": "{}", "DoesNotExist": "!{}"}
    texts = [f"{key}={value}" for key, value in selector.get("matchLabels", {}).items()]
    for each in selector.get("matchExpressions", ()):
        texts.append(forms[each["operator"]].format(each["key"], ",".join(each.get("values", ()))))
    return ",".join(texts)


def daemon_set(subject: str, source: Spec, images: Sequence[str], nodes: Collection[str], sleeper: str | None) -> Spec:
    """Return the DaemonSet that pulls the images as a pod with the spec `source` would.

    `subject` gives it its name. With `nodes`, it runs only on those. `sleeper` is Rykte's image, which has the program
    that sleeps. Without it, each container fails to start after its pull.
    """
    words = "-".join(re.findall("[a-z0-9]+", subject.lower()))[:38].rstrip("-")
    name = f"rykte-pull-{words}-{hashlib.sha256(subject.encode()).hexdigest()[:6]}"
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
        del init["volumeMounts"][0]["readOnly"]
        pod["initContainers"] = [init]
    terms = source.get("affinity", {}).get("nodeAffinity", {}).get(_REQUIRED, {}).get("nodeSelectorTerms")
    if nodes:  # the workload's own terms have chosen these nodes. Kubernetes allows only one name in a term
        terms = [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [it]}]} for it in sorted(nodes)]
    if terms:
        pod["affinity"] = {"nodeAffinity": {_REQUIRED: {"nodeSelectorTerms": terms}}}
    labels = {LABEL: name}
    spec = {
        "selector": {"matchLabels": labels},
        "updateStrategy": {"rollingUpdate": {"maxUnavailable": "100%"}},
        "template": {"metadata": {"labels": labels, "annotations": _ANNOTATIONS}, "spec": pod},
    }
    return {"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": name, "labels": labels}, "spec": spec}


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
        "resources": {"requests": {"cpu": "1m", "memory": "4Mi"}, "limits": {"cpu": "100m", "memory": "64Mi"}},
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


class Lack(NamedTuple):
    """Why a node lacks an image."""

    reason: str
    is_pulling: bool = False  # the kubelet is at work, so it is worth waiting
    is_final: bool = False  # the kubelet has failed for good


@dataclass
class Sleepers:
    """Follows the DaemonSet's pods from poll to poll."""

    #: By pod and container: how often a pull has failed, and the latest reason for which the container has waited.
    _failures: Counter[tuple[str, str]] = field(default_factory=Counter)
    _reasons: dict[tuple[str, str], str] = field(default_factory=dict)
    #: The kubelet's latest error. Before Kubernetes 1.32, the message of a back-off does not repeat it.
    _errors: dict[tuple[str, str], str] = field(default_factory=dict)

    def record(self, pods: Iterable[Spec]) -> dict[str, Lack | None]:
        """Return what each pod's node lacks. None means that it has all images."""
        return {_node_of(pod["spec"]): self._record_pod(pod) for pod in pods}

    def _record_pod(self, pod: Spec) -> Lack | None:
        status = pod["status"]
        if "nodeName" not in pod["spec"]:
            said = " ".join(each.get("message", "") for each in status.get("conditions", ()))
            return Lack(f"the pod is not scheduled: {said.partition('. ')[0]}".strip(": "))
        if status.get("phase") == "Failed":
            return Lack(status.get("message", "the pod has failed"))
        if "containerStatuses" not in status:
            return Lack("the kubelet has not started the pod, so the node may not be ready")
        containers = *status.get("initContainerStatuses", ()), *status["containerStatuses"]
        lacks = [lack for each in containers if (lack := self._record_container(pod["metadata"]["name"], each))]
        return max(lacks, key=lambda each: (each.is_final, len(each.reason)), default=None)

    def _record_container(self, pod: str, status: Spec) -> Lack | None:
        key = pod, status["name"]
        waiting = status["state"].get("waiting", {})
        reason = waiting.get("reason", "")
        if status["name"] == "init-sleeper" and reason == "CrashLoopBackOff":
            return Lack(f"{status['image']} can't run `rykte init-sleeper`: check --sleeper-image", is_final=True)
        if status.get("imageID") or reason == "CreateContainerError":  # the kubelet creates a container after its pull
            return None
        if reason == "InvalidImageName":
            return Lack(waiting.get("message", reason), is_final=True)
        # Count the attempts, and not the time: the status keeps an old error while the next attempt downloads.
        if reason in _PULL_ERRORS and self._reasons.get(key) != reason:
            self._failures[key] += 1
            self._errors[key] = waiting.get("message", reason)
        self._reasons[key] = reason
        is_final = self._failures[key] >= MAX_FAILED_PULLS
        return Lack(self._errors.get(key, ""), is_pulling=not is_final, is_final=is_final)


def _node_of(spec: Spec) -> str:
    """Return the node of a DaemonSet's pod, which the controller names in the affinity."""
    term = spec["affinity"]["nodeAffinity"][_REQUIRED]["nodeSelectorTerms"][0]
    return str(term["matchFields"][0]["values"][0])
