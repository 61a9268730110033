"""Decides when a node loses its start-up taint. `rykte untaint` does the I/O: the watches and the patches.

If a new node's pods start before its mirror, they pull their images from the registry instead of from other nodes. So
the operator may give new nodes a taint, which keeps those pods away until we remove it. But a broken mirror must not
block its node for ever. The taint is therefore *due* for removal at the first of these moments:

- The mirror's pod on the node is ready.
- The kubelet has failed `MAX_FAILED_PULLS` times to pull the mirror's image.
- The node reaches its deadline: it has been Ready for `ready_timeout_s`, or this process has seen it as not Ready for
  `NOT_READY_TIMEOUT_S`. Only the first of these waits survives a restart of the process.

We keep only the tainted nodes, and a few fields of the mirrors' pods and failed pulls. So 5,000 nodes take a few MB.
Points in time are Unix times, because we compare them with the timestamps of Kubernetes.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import Enum, auto
from typing import Any, NamedTuple

#: A Node, a Pod or an Event, in the JSON of the API server.
Document = Mapping[str, Any]

#: The chart allows only taints whose key ends like this. So `rykte doctor` recognises our taint without the chart's
#: values, which a rollback may have changed.
KEY_SUFFIX = "/rykte"
#: How long a Ready node waits for its mirror by default.
READY_TIMEOUT_S = 60
#: A node that does not get Ready loses the taint after this time. Its network plugin may not tolerate the taint, and
#: then the node, the mirror and the taint would wait for each other for ever.
NOT_READY_TIMEOUT_S = 300.0
#: A node stops waiting when the mirror's image could not be pulled this often. One failure is common while a node's
#: network starts, and the kubelet repeats the pull after 10 s. Its later pauses are longer.
MAX_FAILED_PULLS = 2
#: The pause between two attempts to remove one node's taint. It doubles with each attempt, until the node changes.
_MIN_RETRY_DELAY_S = 1.0
_MAX_RETRY_DELAY_S = 30.0
#: Limits the exponent of that doubling, which would overflow a float for a node whose patches keep failing.
_MAX_DOUBLINGS = 16
#: How the kubelet's Event about a failed pull begins. Its reason, `Failed`, is that of other errors too.
_FAILED_PULL_PREFIX = "Failed to pull image"


class RemovalReason(Enum):
    MIRROR_READY = auto()
    PULL_FAILED = auto()
    TIMEOUT = auto()


@dataclass(slots=True)
class TaintedNode:
    """A node that has our taint. Each update of the Node makes a new `TaintedNode`, whose `attempts` begin at 0."""

    name: str
    uid: str
    #: Where our taint is in `spec.taints`. A node may have the same key several times, with different effects.
    taint_indexes: list[int]
    is_ready: bool
    #: When the taint is due even without a ready mirror.
    deadline: float
    #: How often we have tried to remove the taint, and when we may try again.
    attempts: int = 0
    retry_at: float = 0.0


class DueRemoval(NamedTuple):
    node: TaintedNode
    reason: RemovalReason


class _MirrorPod(NamedTuple):
    uid: str
    node_name: str  # empty until the pod is scheduled
    is_ready: bool


class _FailedPullEvent(NamedTuple):
    pod_uid: str
    failures: int  # the kubelet counts repetitions of the same error in one Event


class StartupTaints:
    """Knows the tainted nodes, the mirrors' pods and their failed pulls, and says which taints are due."""

    def __init__(self, key: str, ready_timeout_s: float) -> None:
        self.key = key
        self.ready_timeout_s = ready_timeout_s
        # Each of these is indexed by the name of the Kubernetes object.
        self._nodes: dict[str, TaintedNode] = {}
        self._mirror_pods: dict[str, _MirrorPod] = {}
        self._failed_pull_events: dict[str, _FailedPullEvent] = {}

    # -- what the API server reports --

    def update_node(self, node: Document, now: float) -> None:
        """Remember a node that has our taint, or forget one that has lost it."""
        name = node["metadata"]["name"]
        uid = node["metadata"]["uid"]
        previous = self._nodes.pop(name, None)

        taints = node.get("spec", {}).get("taints") or ()
        taint_indexes = [index for index, taint in enumerate(taints) if taint["key"] == self.key]
        if not taint_indexes:
            return

        ready_condition = _true_ready_condition(node)
        is_ready = ready_condition is not None
        if ready_condition is None:
            deadline = now + NOT_READY_TIMEOUT_S
        else:
            deadline = _ready_since(node, ready_condition, now) + self.ready_timeout_s

        # A further update must not put the deadline off. The wait begins again only if the node's readiness has
        # changed, or if this is a new node with an old name.
        if previous is not None and previous.uid == uid and previous.is_ready == is_ready:
            deadline = min(deadline, previous.deadline)

        self._nodes[name] = TaintedNode(name, uid, taint_indexes, is_ready, deadline)

    def forget_node(self, name: str) -> None:
        self._nodes.pop(name, None)

    def update_pod(self, pod: Document) -> None:
        """Remember a mirror's pod. One that is being deleted does not count as ready."""
        metadata = pod["metadata"]
        is_ready = _true_ready_condition(pod) is not None and not metadata.get("deletionTimestamp")
        node_name = pod["spec"].get("nodeName", "")
        self._mirror_pods[metadata["name"]] = _MirrorPod(metadata["uid"], node_name, is_ready)

    def forget_pod(self, name: str) -> None:
        self._mirror_pods.pop(name, None)

    def update_event(self, event: Document) -> None:
        """Remember an Event if it is about a failed pull.

        We can't count failed pulls by the pod's status, which looks the same after each, and lags by one failure.
        """
        if event.get("message", "").startswith(_FAILED_PULL_PREFIX):
            failed_pull = _FailedPullEvent(pod_uid=event["involvedObject"].get("uid"), failures=event.get("count", 1))
            self._failed_pull_events[event["metadata"]["name"]] = failed_pull

    def forget_event(self, name: str) -> None:
        self._failed_pull_events.pop(name, None)

    # -- what to do --

    def due_removals(self, now: float) -> list[DueRemoval]:
        """Return the nodes whose taint should be removed now, except for those that wait for their next attempt."""
        nodes = [node for node in self._nodes.values() if now >= node.retry_at]
        if not nodes:  # this is the usual case, and saves a pass over all pods
            return []

        nodes_with_ready_mirror = {pod.node_name for pod in self._mirror_pods.values() if pod.is_ready}
        nodes_with_failed_pulls = self._nodes_with_failed_pulls()
        removals = []
        for node in nodes:
            if node.name in nodes_with_ready_mirror:
                removals.append(DueRemoval(node, RemovalReason.MIRROR_READY))
            elif node.name in nodes_with_failed_pulls:
                removals.append(DueRemoval(node, RemovalReason.PULL_FAILED))
            elif now >= node.deadline:
                removals.append(DueRemoval(node, RemovalReason.TIMEOUT))
        return removals

    def _nodes_with_failed_pulls(self) -> set[str]:
        """Return the names of the nodes on which the mirror's pod has reached `MAX_FAILED_PULLS`."""
        # Failures with different errors are in different Events.
        failures_by_pod: Counter[str] = Counter()
        for event in self._failed_pull_events.values():
            failures_by_pod[event.pod_uid] += event.failures
        return {pod.node_name for pod in self._mirror_pods.values() if failures_by_pod[pod.uid] >= MAX_FAILED_PULLS}

    def record_attempt(self, node: TaintedNode, now: float) -> None:
        """Record that we are sending the `removal_patch`, so that the node is not due again until after a pause.

        Even if the patch succeeds, we keep the node until the API server reports it without the taint. Otherwise we
        could forget a taint that has returned meanwhile.
        """
        delay_s = _MIN_RETRY_DELAY_S * 2 ** min(node.attempts, _MAX_DOUBLINGS)
        node.retry_at = now + min(delay_s, _MAX_RETRY_DELAY_S)
        node.attempts += 1

    def removal_patch(self, node: TaintedNode) -> list[dict[str, Any]]:
        """Return the JSON patch (RFC 6902) that removes our taint from the node.

        A patch can name a taint only by its index, and the taints may have moved, for example because another replica
        of `rykte untaint` was faster. The `test` operations then make the API server refuse the whole patch. So we
        never remove another taint, and the replicas need no leader.
        """
        patch = [{"op": "test", "path": "/metadata/uid", "value": node.uid}]
        for index in reversed(node.taint_indexes):  # a removal moves the taints behind it
            path = f"/spec/taints/{index}"
            patch.append({"op": "test", "path": f"{path}/key", "value": self.key})
            patch.append({"op": "remove", "path": path})
        return patch


def _true_ready_condition(document: Document) -> Document | None:
    """Return the condition Ready of a Node or a Pod, or None unless it is true."""
    conditions: list[Document] = document.get("status", {}).get("conditions") or []
    for condition in conditions:
        if condition["type"] == "Ready" and condition["status"] == "True":
            return condition
    return None


def _ready_since(node: Document, ready_condition: Document, now: float) -> float:
    """Return when a node got Ready.

    We use the time in the node's status, so that a restart of this process does not begin the wait again. But the
    node's clock may be wrong, so we keep that time between the node's creation and now.
    """
    created_at = datetime.fromisoformat(node["metadata"]["creationTimestamp"]).timestamp()
    transition_time = ready_condition.get("lastTransitionTime")
    ready_at = datetime.fromisoformat(transition_time).timestamp() if transition_time else created_at
    return min(max(created_at, ready_at), now)
