"""Reads from a workload's pods which images they use, and which of them wait for one. It does no I/O.

A pod's status names a pull only after that has failed. During a pull it says `ContainerCreating` or `PodInitializing`,
but it says the same while the pod waits for a volume or for its network. So we only say that such a pod may wait.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, TypeAlias

from app.doctor.diagnosis import join_names
from app.plugin.wording import counted
from app.plugin.workloads import ObjectName, is_pull_error

#: An object of Kubernetes, or a part of one, as kubectl prints it in JSON.
_Json: TypeAlias = dict[str, Any]

_STARTING_REASONS = ("ContainerCreating", "PodInitializing")
#: An error may have a node's address in it, so each of thousands of pods may have its own.
_MAX_ERRORS_SHOWN = 5


def is_current_pod_of(workload: ObjectName, pod: _Json) -> bool:
    """Return whether the workload owns the pod, and still wants it to run."""
    metadata = pod["metadata"]
    if "deletionTimestamp" in metadata or pod["status"].get("phase") in ("Failed", "Succeeded"):
        return False

    # A selector may also match the pods of others, such as those of a canary or a Job, so we look at the owner.
    owner = workload.kind, workload.name
    if workload.kind == "deployment":
        owner = "replicaset", f"{workload.name}-{metadata['labels'].get('pod-template-hash')}"
    return any((found["kind"].lower(), found["name"]) == owner for found in metadata.get("ownerReferences", ()))


def list_pod_images(pod_spec: _Json) -> list[str]:
    """Return the images of the containers and of the image volumes."""
    containers = [*pod_spec.get("initContainers", ()), *pod_spec["containers"]]
    images = [container.get("image") for container in containers]
    images += [volume.get("image", {}).get("reference") for volume in pod_spec.get("volumes", ())]
    return [image for image in images if image]


def describe_waiting_pods(workload: ObjectName, pods: Sequence[_Json]) -> Iterator[str]:
    """Yield lines that say which pods wait for an image, with the kubelets' errors. A line may be unprintable."""
    failing = [pod for pod in pods if _pull_errors(pod)]
    starting = [pod for pod in pods if _is_starting(pod) and not _pull_errors(pod)]
    unscheduled = [pod for pod in pods if not pod["spec"].get("nodeName")]

    headline = f"{workload} has {counted(len(pods), 'pod')}."
    if pods and not (failing or starting or unscheduled):
        headline += " No pod waits for an image."
    yield headline

    if failing:
        yield f"Waiting for an image after an error ({len(failing):,}):"
        yield from _describe_errors(failing)
    if starting:
        yield f"Starting, and perhaps waiting for an image ({len(starting):,}):"
        yield f"  {_name_pods(starting)}"
    if unscheduled:
        yield f"Without a node, and so not pulling yet ({len(unscheduled):,}):"
        yield f"  {_name_pods(unscheduled)}"


def _describe_errors(pods: Sequence[_Json]) -> Iterator[str]:
    """Yield each error once, below the pods that have it. The most frequent one comes first."""
    pods_by_error: defaultdict[str, list[_Json]] = defaultdict(list)
    for pod in pods:
        for error in _pull_errors(pod):
            pods_by_error[error].append(pod)

    errors = sorted(pods_by_error, key=lambda error: (-len(pods_by_error[error]), error))
    for error in errors[:_MAX_ERRORS_SHOWN]:
        yield f"  {_name_pods(pods_by_error[error])}"
        yield f"    {error}"
    if len(errors) > _MAX_ERRORS_SHOWN:
        yield f"  and {counted(len(errors) - _MAX_ERRORS_SHOWN, 'other error')}: see `kubectl get pods`"


def _pull_errors(pod: _Json) -> set[str]:
    errors = set()
    for container in (*pod["status"].get("initContainerStatuses", ()), *pod["status"].get("containerStatuses", ())):
        waiting = container["state"].get("waiting", {})
        reason = waiting.get("reason", "")
        message = waiting.get("message", "the kubelet gives no message")
        if is_pull_error(reason):
            errors.add(message if message == reason else f"{reason}: {message}")
    return errors


def _is_starting(pod: _Json) -> bool:
    """Return whether the kubelet has yet to create the container whose turn it is."""
    # All later containers say `PodInitializing` while an init container runs, but they wait for it and not for a pull.
    unfinished_inits = [status for status in pod["status"].get("initContainerStatuses", ()) if not status.get("ready")]
    containers = unfinished_inits[:1] or pod["status"].get("containerStatuses", ())

    # A pod has no such statuses until the kubelet of its node has seen it.
    if not containers:
        return bool(pod["spec"].get("nodeName"))
    return any(container["state"].get("waiting", {}).get("reason") in _STARTING_REASONS for container in containers)


def _name_pods(pods: Sequence[_Json]) -> str:
    names = []
    for pod in pods:
        name = pod["metadata"]["name"]
        node = pod["spec"].get("nodeName")
        names.append(f"{name} on {node}" if node else name)
    return join_names(names)
