"""Builds the DaemonSet that makes kubelets pull images, and the patches for it. It does no I/O.

A kubelet pulls an image only for a container that it is going to start. But the images are a real application, which
must not run. So each container gets a command that is not in its image: a program that only sleeps, the *sleeper*.

With `--sleeper-image`, an init container copies the sleeper from Rykte's image into a shared volume, and the pods get
ready. Without it, the program does not exist, so each container fails to start after its pull. That is good enough for
pods that we delete at once.

While the command runs, it *releases* each node that it is finished with: a patch takes the node out of the DaemonSet,
so that its pod no longer counts against the namespace's quota.

The pods have the same safety settings as those of the chart's `prePull` (helm/templates/prepull.yaml).
"""

import hashlib
import json
import re
from collections.abc import Collection, Sequence
from typing import Any

#: An object of Kubernetes, or a part of one.
Spec = dict[str, Any]

NAME_PREFIX = "rykte-pull-"
#: Has the DaemonSet's name, which is the same in each run for a workload.
NAME_LABEL = "rykte/pre-pull"
#: Tells the objects of one run from those of another run for the same workload.
RUN_LABEL = "rykte/pre-pull-run"
#: The names that we give to containers. A webhook may add others to our pods.
OWN_CONTAINER_NAME = re.compile(r"image-[0-9]+|init-sleeper")

#: With the prefix and the hash, the DaemonSet's name must fit into the 63 characters of a label.
_MAX_SUBJECT_CHARACTERS = 38
_SLEEPER_DIRECTORY = "/dev/rykte"
#: An image can mount its own files over any directory that it can name, and so replace the sleeper. So the file's name
#: includes the pod's random UID, which the image's author can't know.
_SLEEPER_PROGRAM = f"{_SLEEPER_DIRECTORY}/sleep-$(POD_UID)"
#: Our pods copy these fields from the workload, so that the kubelet pulls as it will for the workload's own pods.
_INHERITED_FIELDS = ("imagePullSecrets", "serviceAccountName", "runtimeClassName")
#: The pods must not keep an autoscaler from removing a node, and need no sidecars.
_POD_ANNOTATIONS = {
    "cluster-autoscaler.kubernetes.io/safe-to-evict": "true",
    "sidecar.istio.io/inject": "false",
    "linkerd.io/inject": "disabled",
    "instrumentation.opentelemetry.io/inject-dotnet": "false",
    "instrumentation.opentelemetry.io/inject-java": "false",
    "instrumentation.opentelemetry.io/inject-nodejs": "false",
    "instrumentation.opentelemetry.io/inject-python": "false",
}
_LOST_NODE_TAINTS = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")
_REQUIRED_AFFINITY = "requiredDuringSchedulingIgnoredDuringExecution"
#: The DaemonSet's annotation with the number of nodes that `release_patch` has taken out of it.
_RELEASED_ANNOTATION = "rykte/released-nodes"

#: `--overrides` may not set these. The first three decide what runs in the pods, and the others name the nodes.
_RESERVED_POD_FIELDS = {"initContainers", "ephemeralContainers", "volumes", "affinity", "nodeName"}
#: It may change only these in a container. A command, a probe, a hook or a mount could run the image's code.
_OVERRIDABLE_CONTAINER_FIELDS = {"resources", "securityContext", "imagePullPolicy"}


def build_daemon_set(
    subject: str,
    workload_spec: Spec,
    images: Sequence[str],
    nodes: Collection[str],
    sleeper_image: str | None,
    overrides: Spec,
) -> Spec:
    """Return the DaemonSet that pulls the images as a pod with `workload_spec` would.

    Its name is made from `subject`. It runs on `nodes`, or if these are empty, wherever such a pod could run.
    """
    pod_spec = _pod_spec(workload_spec, images)

    # The merge of `overrides` below does not reach init containers, so ours gets the containers' overrides here.
    if sleeper_image:
        container_overrides = overrides.get("spec", {}).get("containers", {})
        pod_spec["initContainers"] = [_merge_patch(_init_container(sleeper_image), container_overrides)]

    # Named nodes need no further terms, since the workload's own terms have put its pods there.
    terms = _terms_for_nodes(nodes) if nodes else _affinity_terms(workload_spec)
    if terms:
        pod_spec["affinity"] = node_affinity(terms)

    # Our label is applied after the overrides, so that they can't take it away.
    name = _daemon_set_name(subject)
    labels = {NAME_LABEL: name}
    template = {"metadata": {"annotations": _POD_ANNOTATIONS}, "spec": pod_spec}
    template = _merge_patch(template, overrides)
    template = _merge_patch(template, {"metadata": {"labels": labels}})

    return {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": name, "labels": labels},
        "spec": {
            "selector": {"matchLabels": labels},
            # By default, an update replaces one pod at a time, and would stop at one that never gets ready because it
            # lacks an image.
            "updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": "100%"}},
            "template": template,
        },
    }


def pulling_always(overrides: Spec) -> Spec:
    """Return the overrides with `imagePullPolicy: Always`, unless they have a policy of their own."""
    return dict(_merge_patch({"spec": {"containers": {"imagePullPolicy": "Always"}}}, overrides))


def _daemon_set_name(subject: str) -> str:
    """Return a name such as `rykte-pull-daemonset-agent-…`. A hash keeps long and similar subjects apart."""
    words = re.findall("[a-z0-9]+", subject.lower())
    readable_part = "-".join(words)[:_MAX_SUBJECT_CHARACTERS].rstrip("-")
    subject_hash = hashlib.sha256(subject.encode()).hexdigest()[:6]
    return f"{NAME_PREFIX}{readable_part}-{subject_hash}"


def _pod_spec(workload_spec: Spec, images: Sequence[str]) -> Spec:
    containers = [_sleeping_container(f"image-{number}", image) for number, image in enumerate(images, start=1)]

    # If the workload follows a tag that moves, an older image under that tag must not count as pulled.
    if any(container.get("imagePullPolicy") == "Always" for container in workload_spec.get("containers", ())):
        for container in containers:
            container["imagePullPolicy"] = "Always"

    # Without these, a node that is not ready would get no pod, and nobody would learn that it lacks the images.
    # These let the pod be created. During a run, `adapt_for_run` adds others that have it evicted again.
    lost_node_tolerations = [{"key": taint, "operator": "Exists"} for taint in _LOST_NODE_TAINTS]

    inherited = {name: workload_spec[name] for name in _INHERITED_FIELDS if name in workload_spec}
    return {
        **inherited,
        "nodeSelector": {"kubernetes.io/os": "linux", **workload_spec.get("nodeSelector", {})},
        "tolerations": [*workload_spec.get("tolerations", ()), *lost_node_tolerations],
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        # An image can name a stop signal that the sleeper ignores.
        "terminationGracePeriodSeconds": 1,
        "securityContext": {"seccompProfile": {"type": "RuntimeDefault"}},
        "containers": containers,
        # The volume is in memory, because some nodes forbid programs on the kubelet's disk.
        "volumes": [{"name": "sleeper", "emptyDir": {"medium": "Memory", "sizeLimit": "4Mi"}}],
    }


def _sleeping_container(name: str, image: str) -> Spec:
    return {
        "name": name,
        "image": image,
        "command": [_SLEEPER_PROGRAM, "-P"],  # the sleeper is catatonit, a tiny init program that -P pauses
        "workingDir": "/",
        "env": [
            {"name": "POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}},
            # CUDA images would ask NVIDIA's runtime for all GPUs of the node.
            {"name": "NVIDIA_VISIBLE_DEVICES", "value": "void"},
        ],
        # A namespace's quota may demand all four values.
        "resources": {"requests": {"cpu": "1m", "memory": "4Mi"}, "limits": {"cpu": "20m", "memory": "64Mi"}},
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": 65532,
            "runAsGroup": 65532,
            "readOnlyRootFilesystem": True,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": [{"name": "sleeper", "mountPath": _SLEEPER_DIRECTORY, "readOnly": True}],
    }


def _init_container(sleeper_image: str) -> Spec:
    """Return the container that copies the sleeper into the volume."""
    container = _sleeping_container("init-sleeper", sleeper_image)
    container["command"] = ["rykte", "init-sleeper", f"--program={_SLEEPER_PROGRAM}"]
    container["resources"]["limits"]["cpu"] = "100m"  # for the start of Python
    container["volumeMounts"] = [{"name": "sleeper", "mountPath": _SLEEPER_DIRECTORY}]
    return container


def parse_overrides(text: str) -> Spec:
    """Parse `--overrides`, a patch for the pod template. Raises `ValueError`, also if it could run an image's code."""
    overrides = json.loads(text)
    is_template = isinstance(overrides, dict) and overrides.keys() <= {"metadata", "spec"}
    if not is_template or not all(isinstance(part, dict) for part in overrides.values()):
        raise ValueError('give the parts of a pod\'s template, such as {"metadata": {"labels": {"team": "shop"}}}')

    pod_overrides = overrides.get("spec", {})
    for name in pod_overrides:
        if name in _RESERVED_POD_FIELDS:
            raise ValueError(f"the command must choose `{name}` itself: leave it out")

    container_overrides = pod_overrides.get("containers", {})
    if not isinstance(container_overrides, dict) or container_overrides.keys() - _OVERRIDABLE_CONTAINER_FIELDS:
        allowed = ", ".join(sorted(_OVERRIDABLE_CONTAINER_FIELDS))
        raise ValueError(f"`containers` must be one object, with only {allowed}")
    return dict(overrides)


def _merge_patch(original: Any, patch: Any) -> Any:
    """Return the result of a JSON merge patch (RFC 7396): objects are merged, and null removes a key."""
    if not isinstance(patch, dict):
        return patch

    # Here we depart from the RFC, in which the object would replace the list. So one override reaches all containers.
    if isinstance(original, list):
        return [_merge_patch(item, patch) for item in original]

    merged = dict(original) if isinstance(original, dict) else {}
    for key, change in patch.items():
        merged[key] = _merge_patch(merged.get(key), change)
    return {key: value for key, value in merged.items() if value is not None}


# -- Changes while the command runs --


def adapt_for_run(manifest: Spec, run_id: str) -> Spec:
    """Return the DaemonSet with the settings that it needs only while the command follows it."""
    # The user may not be allowed to list Nodes, and a pod that pulls is not ready anyway. So only a pod's eviction
    # tells us that its node is lost. These tolerations expire at once, and so cause that eviction. They must precede
    # those of `_pod_spec` for the same taints, because the first one that matches counts. They use `Equal`, because the
    # DaemonSet's controller would overwrite them if they used `Exists`.
    evict_if_lost = [
        {"key": taint, "operator": "Equal", "effect": "NoExecute", "tolerationSeconds": 0}
        for taint in _LOST_NODE_TAINTS
    ]
    tolerations = [*evict_if_lost, *manifest["spec"]["template"]["spec"].get("tolerations", ())]

    run_metadata = {"labels": {RUN_LABEL: run_id}}
    patch = {
        "metadata": run_metadata,
        "spec": {
            # Each `release_patch` changes the template. That must not restart the pods that are still pulling.
            "updateStrategy": {"type": "OnDelete", "rollingUpdate": None},
            "revisionHistoryLimit": 0,
            "template": {"metadata": run_metadata, "spec": {"tolerations": tolerations}},
        },
    }
    return dict(_merge_patch(manifest, patch))


def release_patch(daemon_set: Spec, *, named_nodes: Collection[str], released_nodes: Collection[str]) -> Spec:
    """Return the patch that takes `released_nodes` out of a running DaemonSet, so that their pods are deleted.

    `named_nodes` are the `nodes` that the DaemonSet was built with.
    """
    metadata = daemon_set["metadata"]
    annotations = {
        _RELEASED_ANNOTATION: str(len(released_nodes)),
        # This makes the patch a change even if it releases no further node. A change makes the controller retry
        # refused pods at once.
        "rykte/patched-from": metadata["resourceVersion"],
    }
    # With the UID, the patch fails if another run has replaced our DaemonSet by one of the same name.
    patch: Spec = {"metadata": {"uid": metadata["uid"], "annotations": annotations}}

    # With no node to exclude, a DaemonSet without an affinity would get an empty term, and that matches no node.
    if not released_nodes:
        return patch

    if named_nodes:
        terms = _terms_for_nodes(set(named_nodes) - set(released_nodes))
        if not terms:  # an affinity without terms is invalid, so here we do want an empty term
            terms = [{}]
    else:
        # A node needs to match only one term, so each term must exclude all released nodes.
        current_terms = _affinity_terms(daemon_set["spec"]["template"]["spec"]) or [{}]
        terms = [_term_without_nodes(term, released_nodes) for term in current_terms]

    patch["spec"] = {"template": {"spec": {"affinity": node_affinity(terms)}}}
    return patch


def count_released_nodes(daemon_set: Spec) -> int:
    annotations = daemon_set["metadata"].get("annotations", {})
    return int(annotations.get(_RELEASED_ANNOTATION, 0))


# -- Node affinity --


def node_affinity(terms: list[Spec]) -> Spec:
    """Return a pod's `affinity` for the nodes that match any of these terms."""
    return {"nodeAffinity": {_REQUIRED_AFFINITY: {"nodeSelectorTerms": terms}}}


def _affinity_terms(pod_spec: Spec) -> list[Spec]:
    required = pod_spec.get("affinity", {}).get("nodeAffinity", {}).get(_REQUIRED_AFFINITY, {})
    return list(required.get("nodeSelectorTerms") or ())


def _terms_for_nodes(nodes: Collection[str]) -> list[Spec]:
    # Kubernetes allows only one name in a requirement, so each node needs its own term.
    return [{"matchFields": [_name_requirement("In", node)]} for node in sorted(nodes)]


def _term_without_nodes(term: Spec, nodes: Collection[str]) -> Spec:
    """Return the term with one `NotIn` for each of these nodes, also if an earlier patch has added some of them.

    For the nodes a and b, the `matchFields` [NotIn a] become [NotIn a, NotIn b].
    """
    exclusions = {node: _name_requirement("NotIn", node) for node in nodes}

    other_requirements = []
    for requirement in term.get("matchFields", ()):
        node = requirement["values"][0]
        if requirement != exclusions.get(node):
            other_requirements.append(requirement)
    return {**term, "matchFields": [*other_requirements, *exclusions.values()]}


def _name_requirement(operator: str, node: str) -> Spec:
    return {"key": "metadata.name", "operator": operator, "values": [node]}
