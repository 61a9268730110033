"""Lists the pods that workloads would start next.

The next pod is like the running ones, which show what a webhook has made of the template: it may rewrite the images'
names, and add containers and pull secrets. So the template counts only where no pod stands for it.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from app.plugin.kubectl import Kubectl
from app.plugin.kubernetes_objects import Pod, PodSpec, Workload
from app.plugin.workloads import ObjectName

#: As kubectl takes them. With its group, a name can't mean a custom resource.
_RESOURCES_BY_KIND = {
    "deployment": "deployments.apps",
    "statefulset": "statefulsets.apps",
    "daemonset": "daemonsets.apps",
    "cronjob": "cronjobs.batch",
    "job": "jobs.batch",
    "replicaset": "replicasets.apps",
    "replicationcontroller": "replicationcontrollers",
    "pod": "pods",
}
#: The kinds that stand between a workload and its pods.
_MIDDLE_KINDS = {"deployment": ["replicaset"], "cronjob": ["job"]}
_UNFINISHED_PODS = "--field-selector=status.phase!=Succeeded,status.phase!=Failed"


class SecretNames(NamedTuple):
    """Where a pod's pull secrets come from."""

    namespace: str
    names: tuple[str, ...]
    #: If the pod is made anew and this ServiceAccount has pull secrets, it gets those instead. Empty if it never does.
    account: str


class NextPod(NamedTuple):
    workload: ObjectName
    spec: PodSpec
    secrets: SecretNames


@dataclass(frozen=True, slots=True)
class PodListing:
    pods: list[NextPod]
    #: Why pods may be missing, or "".
    gap: str


def list_next_pods(kubectl: Kubectl) -> PodListing:
    """Return those of all workloads in the cluster. Raises `KubectlError`."""
    return _list(kubectl, list(_RESOURCES_BY_KIND), "--all-namespaces", where="all namespaces")


def list_next_pods_of(kubectl: Kubectl, subject: ObjectName) -> PodListing:
    """Return those of one workload or pod, whose name has its namespace. Raises `KubectlError`."""
    kinds = list(dict.fromkeys([subject.kind, *_MIDDLE_KINDS.get(subject.kind, ()), "pod"]))
    listing = _list(kubectl, kinds, f"--namespace={subject.namespace}", where=f"the namespace {subject.namespace}")
    return PodListing([pod for pod in listing.pods if pod.workload == subject], listing.gap)


def _list(kubectl: Kubectl, kinds: Sequence[str], scope_flag: str, *, where: str) -> PodListing:
    workloads: dict[ObjectName, Workload] = {}
    pods: list[Pod] = []
    forbidden = []
    for kind in kinds:
        resource = _RESOURCES_BY_KIND[kind]
        if not kubectl.may_list(resource, scope_flag):
            forbidden.append(resource)
        elif kind == "pod":
            pods = kubectl.list_objects(Pod, resource, scope_flag, _UNFINISHED_PODS)
        else:
            for workload in kubectl.list_objects(Workload, resource, scope_flag):
                workloads[ObjectName(kind, workload.namespace, workload.name)] = workload

    gap = f"you need `list` on {', '.join(forbidden)} in {where}" if forbidden else ""
    return PodListing(list(_find_next_pods(workloads, pods)), gap)


def _find_next_pods(workloads: Mapping[ObjectName, Workload], pods: Sequence[Pod]) -> Iterator[NextPod]:
    with_pods = set()
    for pod in pods:
        # A static pod belongs to its Node, and never starts on another one.
        if pod.deleted_at or pod.controller.kind == "Node":
            continue

        name = _topmost_owner(ObjectName("pod", pod.namespace, pod.name), pod, workloads)
        with_pods.add(name)
        account = _account_for_secrets(workloads[name].pod_spec) if name in workloads else ""
        yield NextPod(name, pod.spec, SecretNames(pod.namespace, pod.spec.secret_names, account))

    for name, workload in workloads.items():
        has_no_typical_pod = name not in with_pods or workload.holds_back_template
        if has_no_typical_pod and _owner_of(workload) not in workloads and _may_start_pods(name.kind, workload):
            spec = workload.pod_spec
            yield NextPod(name, spec, SecretNames(name.namespace, spec.secret_names, _account_for_secrets(spec)))


def _topmost_owner(name: ObjectName, pod: Pod, workloads: Mapping[ObjectName, Workload]) -> ObjectName:
    """Return the Deployment of a pod's ReplicaSet, for example. If no owner is listed, that is the pod itself."""
    # Anybody can write owner references that form a circle.
    seen = {name}
    owner = _owner_of(pod)
    while owner in workloads and owner not in seen:
        name = owner
        seen.add(name)
        owner = _owner_of(workloads[name])
    return name


def _owner_of(owned: Pod | Workload) -> ObjectName:
    return ObjectName(owned.controller.kind.lower(), owned.namespace, owned.controller.name)


def _account_for_secrets(template: PodSpec) -> str:
    # The API server copies a ServiceAccount's pull secrets only into a pod that names none.
    return "" if template.secret_names else template.service_account_name or "default"


def _may_start_pods(kind: str, workload: Workload) -> bool:
    # Other controllers than Deployments keep their old revisions as empty ReplicaSets too.
    if kind == "replicaset":
        return not workload.controller.kind or workload.spec.replicas != 0
    if kind == "job":
        return not workload.status.is_true("Complete") and not workload.status.is_true("Failed")

    # Clouds install DaemonSets for kinds of nodes that the cluster does not have.
    return workload.status.desired_number_scheduled != 0
