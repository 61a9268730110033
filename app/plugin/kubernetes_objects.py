"""The Kubernetes objects that the commands read, each with the JSONPaths by which kubectl prints its fields.

All fields are the texts that kubectl prints. A field is empty if the object does not have it, and spaces separate
several values. Times are in UTC, as in `2026-05-04T09:30:00Z`, so their texts sort in the order of time.
"""

from datetime import datetime
from typing import NamedTuple

from app.kubernetes.taints import KEY_SUFFIX, NOT_READY_TIMEOUT_S, READY_TIMEOUT_S

#: What the kubelet says about the containers of a pod that starts without an error.
_HARMLESS_REASONS = ("ContainerCreating", "PodInitializing", "Completed")
#: `rykte untaint` may be this late, since it repeats a failed request only after a pause.
_TAINT_REMOVAL_TIMEOUT_S = 30


class Pod(NamedTuple):
    """A pod that has the labels of a mirror."""

    namespace: str
    name: str
    #: The node that the scheduler has given it.
    bound_node: str
    chart: str
    release: str
    #: The `hostPath.type` of its volume `containerd-run`. Only whether it has one matters (see `discovery.py`).
    host_path_type: str
    metrics_port: str
    #: When the mirror's container has started. Empty while it does not run.
    running_since: str
    ready: str
    #: The end of its grace period, if it is being deleted.
    deleted_at: str
    created_at: str
    #: The nodes that its affinity names. A DaemonSet names the pod's node there, before the pod is scheduled.
    affinity_nodes: str
    phase: str
    #: Why the pod as a whole has failed, such as `Evicted`.
    reason: str
    scheduling_reason: str
    #: Why its init containers and its other containers wait or have ended.
    init_reasons: str
    container_reasons: str

    @property
    def node(self) -> str:
        """The node that the pod runs on or is meant for. If that is unknown, the pod's name stands in."""
        return self.bound_node or _first_word(self.affinity_nodes) or self.name

    @property
    def installation(self) -> str:
        return f"{self.namespace}/{self.release}"

    @property
    def is_ready(self) -> bool:
        return self.ready == "True" and not self.deleted_at

    @property
    def runs_without_error(self) -> bool:
        return bool(self.running_since) and not self.error

    @property
    def error(self) -> str:
        """Why a container does not run, in the words of `kubectl get pods`. Empty if Kubernetes reports no error."""
        if self.reason:
            return self.reason
        for reason in self.init_reasons.split():
            if reason not in _HARMLESS_REASONS:
                return f"Init:{reason}"
        for reason in self.container_reasons.split():
            if reason not in _HARMLESS_REASONS:
                return reason
        return ""

    @property
    def status(self) -> str:
        """The most specific description that we have, similar to the column STATUS of `kubectl get pods`."""
        if self.deleted_at:
            return "Terminating"
        if self.error:
            return self.error
        if self.running_since:
            return "Running" if self.is_ready else "Running, not ready"
        return self.scheduling_reason or _first_word(self.container_reasons) or self.phase


POD_PATHS = {
    "namespace": ".metadata.namespace",
    "name": ".metadata.name",
    "bound_node": ".spec.nodeName",
    "chart": r".metadata.labels.helm\.sh/chart",
    "release": r".metadata.labels.app\.kubernetes\.io/instance",
    "host_path_type": '.spec.volumes[?(@.name=="containerd-run")].hostPath.type',
    "metrics_port": '.spec.containers[?(@.name=="mirror")].ports[?(@.name=="metrics")].containerPort',
    "running_since": '.status.containerStatuses[?(@.name=="mirror")].state.running.startedAt',
    "ready": '.status.conditions[?(@.type=="Ready")].status',
    "deleted_at": ".metadata.deletionTimestamp",
    "created_at": ".metadata.creationTimestamp",
    "affinity_nodes": (
        ".spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[*]"
        '.matchFields[?(@.operator=="In")].values[*]'
    ),
    "phase": ".status.phase",
    "reason": ".status.reason",
    "scheduling_reason": '.status.conditions[?(@.type=="PodScheduled")].reason',
    "init_reasons": ".status.initContainerStatuses[*].state.*.reason",
    "container_reasons": ".status.containerStatuses[*].state.*.reason",
}


class DaemonSet(NamedTuple):
    """A DaemonSet that has the labels of a mirror. `chart` and `host_path_type` mean the same as in `Pod`."""

    namespace: str
    name: str
    chart: str
    host_path_type: str
    #: The `nodeName` of its pods. An operator turns Rykte off by setting it to a node that does not exist.
    pinned_node: str


DAEMON_SET_PATHS = {
    "namespace": ".metadata.namespace",
    "name": ".metadata.name",
    "chart": r".metadata.labels.helm\.sh/chart",
    "host_path_type": '.spec.template.spec.volumes[?(@.name=="containerd-run")].hostPath.type',
    "pinned_node": ".spec.template.spec.nodeName",
}


class KubernetesNode(NamedTuple):
    """A Node object. What the mirrors report about a node is a `NodeInfo`."""

    name: str
    created_at: str
    ready: str
    ready_changed_at: str
    taint_keys: str

    def overdue_taint(self, now_at: float) -> str:
        """Return the key of the start-up taint if `rykte untaint` should have removed it by now, else ""."""
        # Even without a mirror, the taint is removed after a timeout, which depends on whether the node is Ready.
        waits_since = datetime.fromisoformat(max(self.created_at, self.ready_changed_at)).timestamp()
        timeout_s = READY_TIMEOUT_S if self.ready == "True" else NOT_READY_TIMEOUT_S
        if now_at < waits_since + timeout_s + _TAINT_REMOVAL_TIMEOUT_S:
            return ""

        for key in self.taint_keys.split():
            if key.endswith(KEY_SUFFIX):
                return key
        return ""


NODE_PATHS = {
    "name": ".metadata.name",
    "created_at": ".metadata.creationTimestamp",
    "ready": '.status.conditions[?(@.type=="Ready")].status',
    "ready_changed_at": '.status.conditions[?(@.type=="Ready")].lastTransitionTime',
    "taint_keys": ".spec.taints[*].key",
}


def _first_word(text: str) -> str:
    return text.partition(" ")[0]
