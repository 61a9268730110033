"""The DaemonSet of `kubectl rykte pre-pull`, and what its pods say about their images. Pure.

The pods have the safety settings of the chart's `prePull`, which `helm/templates/prepull.yaml` explains.
"""

import hashlib
import json
import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from math import inf
from typing import Any, NamedTuple, TypeAlias

#: An object of Kubernetes, or a part of one.
Spec: TypeAlias = dict[str, Any]

LABEL = "rykte/pre-pull"
#: Tells the objects of one run from those of another run for the same workload.
RUN_LABEL = "rykte/pre-pull-run"
#: A node is skipped if something has blocked its pod for this long. It may be full only for a moment.
BLOCKED_TIMEOUT_S = 30.0
#: A node has failed after this many failed pulls of an image. In an outage, it can take the third attempt to get one.
MAX_FAILED_PULLS = 3
#: The events that tell what the objects' status does not.
EVENT_REASONS = ("FailedCreate", "FailedCreatePodSandBox", "Pulling")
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
_OWN_CONTAINER = re.compile(r"image-[0-9]+|init-sleeper")
_REQUIREMENT = re.compile(r"(!?)([\w./-]+)(?:\s*(==?|!=)\s*([\w.-]*)|\s+(in|notin)\s*\(([\w.,\s-]*)\))?")
_PULL_ERRORS = ("ErrImagePull", "ImageInspectError", "RegistryUnavailable", "SignatureValidationFailed")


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


class Stage(StrEnum):
    """Where a node stands that lacks an image. The last two are final."""

    WAITING = "waiting"  # nothing is known to be wrong, so it may only be late
    PULLING = "pulling"
    BLOCKED = "blocked"
    SKIPPED = "skipped"
    FAILED = "failed"  # its kubelet can't pull an image


class Lack(NamedTuple):
    """Why a node lacks an image. While it is pulling, `reason` is the error of its previous attempt."""

    stage: Stage
    reason: str = ""


@dataclass(frozen=True)
class PrePullState:
    """What one poll has shown. `lacks` has the nodes that lack an image, as far as their names are known."""

    total: int | None = None  # None until the DaemonSet's controller has counted its nodes
    done: int = 0
    lacks: dict[str, Lack] = field(default_factory=dict)
    refusal: str = ""  # why the API server refuses further pods
    ending: str = ""  # why the run ends before all nodes have the images
    must_go: bool = False  # the DaemonSet must not be kept

    @property
    def is_complete(self) -> bool:
        return bool(self.total) and self.done == self.total

    @property
    def has_pull_error(self) -> bool:
        """Whether a kubelet can't pull an image. An error that it may still overcome counts until a node succeeds."""
        has_error = any(each.stage is Stage.PULLING and each.reason for each in self.lacks.values())
        return (has_error and not self.done) or any(each.stage is Stage.FAILED for each in self.lacks.values())


@dataclass
class Sleepers:
    """Follows one run from poll to poll. `nodes` are empty if the DaemonSet chooses them by labels."""

    nodes: Collection[str]
    #: The versions of the events that have existed before the run.
    old_events: Collection[str]
    _state: PrePullState = field(default_factory=PrePullState)
    _total: int | None = None
    #: The last word on each node, since its pod goes. None means that it has all images.
    _results: dict[str, Lack | None] = field(default_factory=dict)
    _blocked_since: dict[str, float] = field(default_factory=dict)
    #: Since when further pods have been refused, although none of ours had work to do.
    _refused_since: float = inf
    #: By pod and container: how often a pull has failed, and the latest reason for which the container has waited.
    _failures: Counter[tuple[str, str]] = field(default_factory=Counter)
    _reasons: dict[tuple[str, str], str] = field(default_factory=dict)
    #: The kubelet's latest error. Before Kubernetes 1.32, the message of a back-off does not repeat it.
    _errors: dict[tuple[str, str], str] = field(default_factory=dict)

    def record(self, own: Spec | None, pods: Sequence[Spec], events: Sequence[Spec], now: float) -> PrePullState:
        """Return the state, given the run's DaemonSet and pods, and the namespace's events with `EVENT_REASONS`."""
        if own is None:
            return replace(self._state, ending="the DaemonSet was deleted, or another run replaced it", must_go=True)
        status = own["status"]
        is_current = status.get("observedGeneration") == own["metadata"]["generation"]
        if is_current or (self._total is None and status.get("desiredNumberScheduled")):
            self._total = status["desiredNumberScheduled"] + _released(own)
        by_object: dict[str, list[Spec]] = {}
        for event in events:
            by_object.setdefault(event["involvedObject"].get("uid", ""), []).append(event)
        found = {_node_of(pod["spec"]): self._judge(pod, by_object.get(pod["metadata"]["uid"], [])) for pod in pods}
        for node in found.keys() - self._results.keys():
            self._settle(node, found[node], now)
        if self._total is not None:
            refusals = [each["message"] for each in by_object.get(own["metadata"]["uid"], ())]
            self._state = self._sum_up(self._total, found | self._results, refusals[0] if refusals else "", now)
        if (starved := self._starved(events)) and not self._state.is_complete:
            return replace(self._state, ending=f"stopped, because a quota has refused a pod of {starved}", must_go=True)
        return self._state

    def release(self, own: Spec) -> Spec | None:
        """Return the patch that takes all nodes with a result out of the DaemonSet, which frees their quota.

        While pods are refused, there is always one. Any change makes the controller try again at once, whereas its own
        back-off soon reaches minutes, and the next node would not get the free place.
        """
        if _released(own) == len(self._results) and not self._state.refusal:
            return None
        affinity = own["spec"]["template"]["spec"].get("affinity", {})
        terms = affinity.get("nodeAffinity", {}).get(_REQUIRED, {}).get("nodeSelectorTerms", [{}])
        if self.nodes:  # an empty term matches no node, and no term at all is invalid
            terms = _terms_for(set(self.nodes) - self._results.keys()) or [{}]
        else:  # any one term lets a node in, so each needs all names
            names = {name: {"key": "metadata.name", "operator": "NotIn", "values": [name]} for name in self._results}
            for each in terms:
                kept = [it for it in each.get("matchFields", ()) if it != names.get(it["values"][0])]
                each["matchFields"] = [*kept, *names.values()]
        pod = {"affinity": {"nodeAffinity": {_REQUIRED: {"nodeSelectorTerms": terms}}}}
        annotations = {_RELEASED: str(len(self._results)), "rykte/patched-from": own["metadata"]["resourceVersion"]}
        metadata = {"uid": own["metadata"]["uid"], "annotations": annotations}
        return {"metadata": metadata, "spec": {"template": {"spec": pod}}}

    def _settle(self, node: str, lack: Lack | None, now: float) -> None:
        if lack is None or lack.stage is Stage.FAILED:
            self._results[node] = lack
        elif lack.stage is Stage.PULLING:
            self._blocked_since.pop(node, None)
        elif lack.stage is Stage.BLOCKED and now - self._blocked_since.setdefault(node, now) > BLOCKED_TIMEOUT_S:
            self._results[node] = Lack(Stage.SKIPPED, lack.reason)

    def _sum_up(self, total: int, found: dict[str, Lack | None], refusal: str, now: float) -> PrePullState:
        lacks_pods = len(found) < total
        is_at_work = len(found) > len(self._results)
        self._refused_since = min(self._refused_since, now) if refusal and not is_at_work else inf
        no_pod = Lack(Stage.SKIPPED, "it gets no pod: it is gone, or its labels or taints no longer suit the workload")
        found = dict.fromkeys(self.nodes, Lack(Stage.WAITING, "it has no pod yet") if lacks_pods else no_pod) | found
        lacks = {node: lack for node, lack in sorted(found.items()) if lack}
        state = PrePullState(max(total, len(found)), len(found) - len(lacks), lacks, refusal if lacks_pods else "")
        is_over = now - self._refused_since > BLOCKED_TIMEOUT_S if lacks_pods else not is_at_work
        # Under a quota, the nodes take turns. A wrong name must not go through all of them.
        is_hopeless = not state.done and any(each.stage is Stage.FAILED for each in lacks.values())
        if not state.total:
            return replace(state, ending="no node matches the labels, the affinity and the tolerations")
        if (is_over or is_hopeless) and not state.is_complete:
            return replace(state, ending="some nodes did not get the images, for the reasons above")
        return state

    def _starved(self, events: Sequence[Spec]) -> str:
        """Return a workload whose pod a quota has refused during this run, or ""."""
        for event in events:
            about = event["involvedObject"]
            is_new = event["metadata"]["resourceVersion"] not in self.old_events
            if is_new and "exceeded quota" in event["message"] and not about["name"].startswith(_NAME_PREFIX):
                return f"{about['kind'].lower()}/{about['name']}"
        return ""

    def _judge(self, pod: Spec, events: Sequence[Spec]) -> Lack | None:
        """Return what a pod's node lacks. Containers that a webhook has added don't count."""
        status = pod["status"]
        containers = *status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())
        own = [each for each in containers if _OWN_CONTAINER.fullmatch(each["name"])]
        lacks = [lack for each in own if (lack := self._judge_container(pod["metadata"]["name"], each))]
        worst = max(lacks, key=lambda each: (each.stage is Stage.FAILED, len(each.reason)), default=None)
        if own and (worst is None or worst.stage is Stage.FAILED):
            return worst
        # The status is the same before and during a pull. A pull also shows that a later sandbox has worked.
        paths = [each["involvedObject"].get("fieldPath", "") for each in events if each["reason"] == "Pulling"]
        if obstacle := _obstacle(pod, () if paths else events):
            return Lack(Stage.BLOCKED, obstacle)
        if worst and (worst.reason or any(map(_OWN_CONTAINER.search, paths))):
            return worst
        return Lack(Stage.WAITING, "its pod has not come to the pull yet")

    def _judge_container(self, pod: str, status: Spec) -> Lack | None:
        key = pod, status["name"]
        waiting = status["state"].get("waiting", {})
        reason = waiting.get("reason", "")
        if status.get("imageID") or reason.startswith("CreateContainer"):  # the kubelet does that after the pull
            return None
        if reason in ("InvalidImageName", "ErrImageNeverPull"):
            return Lack(Stage.FAILED, waiting.get("message", reason))
        # Count the attempts, and not the time: the status keeps an old error while the next attempt downloads.
        if reason in _PULL_ERRORS and self._reasons.get(key) != reason:
            self._failures[key] += 1
            self._errors[key] = waiting.get("message", reason)
        self._reasons[key] = reason
        stage = Stage.FAILED if self._failures[key] >= MAX_FAILED_PULLS else Stage.PULLING
        return Lack(stage, self._errors.get(key, ""))


def _obstacle(pod: Spec, events: Sequence[Spec]) -> str:
    """Return what Kubernetes says to keep this pod from its pull, or ""."""
    status = pod["status"]
    conditions = {(each["type"], each["status"]): each for each in status.get("conditions", ())}
    if conditions.get(("DisruptionTarget", "True"), {}).get("reason") == "DeletionByTaintManager":
        return "the node is not ready, or has a new taint"
    if unscheduled := conditions.get(("PodScheduled", "False")):
        return f"the pod is not scheduled: {unscheduled.get('message', '').partition('. ')[0]}".strip(": ")
    if status.get("phase") == "Failed":
        return str(status.get("message", "the pod has failed"))
    for each in () if ("Initialized", "True") in conditions else status.get("initContainerStatuses", ()):
        is_own = _OWN_CONTAINER.fullmatch(each["name"])
        is_stuck = not is_own and each["state"].get("waiting", {}).get("reason", "PodInitializing") != "PodInitializing"
        if is_stuck or (each.get("restartCount") and not each.get("ready")):
            origin = "from --sleeper-image" if is_own else "which a webhook has added"
            return f"the init container {each['name']}, {origin}, fails"
    failures = [each["message"] for each in events if each["reason"] == "FailedCreatePodSandBox"]
    if failures and not status.get("podIP"):
        return f"the pod can't start: {re.split(': (?=failed )', failures[-1])[-1]}"  # the innermost error
    return ""


def _released(own: Spec) -> int:
    return int(own["metadata"].get("annotations", {}).get(_RELEASED, 0))


def _node_of(spec: Spec) -> str:
    """Return the node of a DaemonSet's pod, which the controller names in the affinity."""
    term = spec["affinity"]["nodeAffinity"][_REQUIRED]["nodeSelectorTerms"][0]
    return str(term["matchFields"][0]["values"][0])
