"""Compares the mirrors with the pods of their DaemonSet, and with the cluster's Nodes. Pure.

The mirrors know only each other. Only Kubernetes knows a node whose mirror has never started, a node's taints, and
whether a silent node was deleted.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import NamedTuple

from msgspec.structs import replace

from app.admin.documents import NodeInfo, NodeList, NodeState
from app.kubernetes.taints import KEY_SUFFIX, NOT_READY_TIMEOUT_S, READY_TIMEOUT_S

#: A pod may take this long to start, or be this late to end. On a new node it waits for the network plugin, and its
#: image may wait for other images. An error that Kubernetes reports counts at once.
_TRANSITION_TIMEOUT_S = 180
#: What the kubelet says about the containers of a pod that starts without an error.
_USUAL_REASONS = ("ContainerCreating", "PodInitializing", "Completed")
#: The remover of the start-up taint may be this late, since it repeats a failed request only after a pause.
_REMOVAL_TIMEOUT_S = 30
_SILENT_STATES = (NodeState.FAILED, NodeState.UNREACHABLE)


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


def with_kubernetes(nodes: NodeList, pods: Sequence[Pod], machines: Sequence[KubernetesNode]) -> NodeList:
    """Return the list as Kubernetes corrects it. `machines` is empty if the Nodes are unknown.

    It gains all nodes that have a pod or are blocked. Where the mirrors' own report is not enough, the pod decides.
    """
    # A drain does not stop the pod of a DaemonSet. So after each scale-down, the gossip lists a failed member for ten
    # minutes, and Kubernetes keeps its pod for one.
    existing = {each.name for each in machines} or {each.node for each in pods}
    members = [each for each in nodes.nodes if each.node in existing or each.state not in _SILENT_STATES]
    listed = {each.node: each for each in members}
    by_pod = _judge(_latest(each for each in pods if each.node in existing), listed, nodes)
    changed = {each.node: each for each in (*by_pod, *_blocked(machines, listed, nodes.now_at))}
    merged = [*(each for each in members if each.node not in changed), *changed.values()]
    ranks = {state: rank for rank, state in enumerate(NodeState)}
    return replace(nodes, nodes=sorted(merged, key=lambda each: (ranks[each.state], each.node)))


def _blocked(machines: Iterable[KubernetesNode], listed: dict[str, NodeInfo], now_at: float) -> Iterator[NodeInfo]:
    """Yield the nodes that keep the start-up taint, for whatever reason."""
    for machine in machines:
        if key := machine.overdue_taint(now_at):
            known = listed.get(machine.name) or NodeInfo(machine.name, "", "", NodeState.BLOCKED)
            problem = f"The taint {key} keeps new pods off the node. See docs/how-to/runbooks.md#ryktenodeblocked."
            yield replace(known, state=NodeState.BLOCKED, problem=problem)


def _latest(pods: Iterable[Pod]) -> Iterable[Pod]:
    """Return the latest pod of each node. A surge update runs two, and it is stuck if the new one does not start."""
    return {each.node: each for each in sorted(pods, key=lambda each: (not each.deleted_at, each.created_at))}.values()


def _judge(pods: Iterable[Pod], listed: dict[str, NodeInfo], nodes: NodeList) -> Iterator[NodeInfo]:
    """Yield the nodes whose state follows from their pod."""
    for pod in pods:
        known = listed.get(pod.node)
        state = _state(pod, nodes.now_at)
        problem = f"The status of the mirror's pod is {pod.status}."
        if known is not None and _is_report_enough(known, pod, state):
            continue
        if state is NodeState.MISSING and pod.running_since and not pod.error:
            problem += f" But the mirror on {nodes.node} does not see it in the cluster."
        if state is NodeState.MISSING:
            problem += f" See `kubectl -n {pod.namespace} get pods -o wide`."
        yield replace(known or NodeInfo(pod.node, "", "", state), state=state, problem=problem)


def _state(pod: Pod, now_at: float) -> NodeState:
    """Return the state of a node that has this pod, and no working mirror."""
    age_s = now_at - datetime.fromisoformat(pod.deleted_at or pod.created_at).timestamp()
    if age_s > _TRANSITION_TIMEOUT_S:
        return NodeState.MISSING
    if pod.deleted_at:
        return NodeState.STOPPING
    return NodeState.MISSING if pod.error else NodeState.STARTING


def _is_report_enough(known: NodeInfo, pod: Pod, state: NodeState) -> bool:
    """Return whether the mirrors know more about a node than its pod's `state` says."""
    if state is NodeState.MISSING:
        return bool(pod.running_since) and not pod.error
    # A mirror that starts or stops may be silent or not ready. That must not hide what a doctor has found.
    return pod.is_ready or known.state is NodeState.HEALTHY or any(it.severity != "notice" for it in known.findings)
