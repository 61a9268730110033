"""Pods and Nodes as kubectl lists them. Pure."""

from datetime import datetime
from typing import NamedTuple

from app.kubernetes.taints import KEY_SUFFIX, NOT_READY_TIMEOUT_S, READY_TIMEOUT_S

#: What the kubelet says about the containers of a pod that starts without an error.
_USUAL_REASONS = ("ContainerCreating", "PodInitializing", "Completed")
#: The remover of the start-up taint may be this late, since it repeats a failed request only after a pause.
_REMOVAL_TIMEOUT_S = 30


class KubernetesNode(NamedTuple):
    """A Node, in the same form as `Pod`. `ready` and `changed_at` are those of its condition Ready."""

    name: str
    created_at: str
    ready: str
    changed_at: str
    taints: str

    def overdue_taint(self, now_at: float) -> str:
        """Return the key of the start-up taint if its remover should have removed it by now, else an empty text."""
        since_at = datetime.fromisoformat(max(self.created_at, self.changed_at)).timestamp()
        timeout_s = READY_TIMEOUT_S if self.ready == "True" else NOT_READY_TIMEOUT_S
        if now_at < since_at + timeout_s + _REMOVAL_TIMEOUT_S:
            return ""
        return next((key for key in self.taints.split() if key.endswith(KEY_SUFFIX)), "")


class Pod(NamedTuple):
    """The pod of a mirror. A field is empty if the pod does not have it. Spaces separate several values."""

    namespace: str
    name: str
    bound_node: str
    chart: str
    release: str
    #: Any pod can have the labels. But a tenant can't mount a directory of the node, as a mirror does.
    host_mount: str
    port: str
    running_since: str
    ready: str
    #: The end of its grace period.
    deleted_at: str
    created_at: str
    #: The node that the DaemonSet has made it for.
    wanted_nodes: str
    phase: str
    reason: str
    scheduling_reason: str
    init_reasons: str
    container_reasons: str

    @property
    def node(self) -> str:
        return self.bound_node or self.wanted_nodes.partition(" ")[0] or self.name

    @property
    def installation(self) -> str:
        return f"{self.namespace}/{self.release}"

    @property
    def is_ready(self) -> bool:
        return self.ready == "True" and not self.deleted_at

    @property
    def error(self) -> str:
        """Why a container does not run, in the words of `kubectl get pods`. Empty if Kubernetes reports no error."""
        init = [f"Init:{each}" for each in self.init_reasons.split() if each not in _USUAL_REASONS]
        others = [each for each in self.container_reasons.split() if each not in _USUAL_REASONS]
        return self.reason or next(iter(init + others), "")

    @property
    def status(self) -> str:
        if self.deleted_at:
            return "Terminating"
        if self.running_since and not self.error:
            return "Running" if self.is_ready else "Running, not ready"
        return self.error or self.scheduling_reason or self.container_reasons.partition(" ")[0] or self.phase
