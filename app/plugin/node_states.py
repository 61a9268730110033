"""Compares the mirrors with the pods of their DaemonSet, and with the cluster's Nodes. Pure.

The mirrors know only each other. Only Kubernetes knows a node whose mirror has never started, a node's taints, and
whether a silent node was deleted.
"""

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

from msgspec.structs import replace

from app.admin.documents import NodeInfo, NodeList, NodeState
from app.plugin.kubernetes_objects import KubernetesNode, Pod

#: A pod may take this long to start, or be this late to end. On a new node it waits for the network plugin, and its
#: image may wait for other images. An error that Kubernetes reports counts at once.
_TRANSITION_TIMEOUT_S = 180
_SILENT_STATES = (NodeState.FAILED, NodeState.UNREACHABLE)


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
