"""Decides when a node loses its start-up taint. Pure; `rykte untaint` watches the cluster and sends the requests.

It keeps only tainted nodes, and a few fields of the mirrors' pods and failed pulls. So 5,000 nodes take a few MB.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import Enum, auto
from typing import Any, NamedTuple

#: A Node, a Pod or an Event, in the JSON of the API server.
Document = Mapping[str, Any]

#: The chart allows only keys with this end. So the doctor knows the taint, also after a rollback to other values.
KEY_SUFFIX = "/rykte"
#: How long a Ready node waits for its mirror.
READY_TIMEOUT_S = 60
#: A node that does not get Ready loses the taint after this time. Its network plugin may not tolerate the taint, and
#: then the node, the mirror and the taint would wait for each other for ever.
NOT_READY_TIMEOUT_S = 300.0
#: Pauses between attempts for one node. Each is twice as long as the one before.
_MIN_RETRY_S = 1.0
_MAX_RETRY_S = 30.0
#: A node stops waiting when the mirror's image could not be pulled this often. One failure is common while a node's
#: network starts, and the kubelet repeats the pull after 10 s. Its later pauses are longer.
MAX_FAILED_PULLS = 2
#: How the kubelet's Event about a failed pull begins. Its reason, `Failed`, is that of other errors too.
_FAILED_PULL = "Failed to pull image"


class RemovalReason(Enum):
    MIRROR_READY = auto()
    PULL_FAILED = auto()
    TIMEOUT = auto()


class _MirrorPod(NamedTuple):
    uid: str
    node: str
    is_ready: bool


@dataclass(slots=True)
class TaintedNode:
    """A node with the taint. `positions` are the indexes in its list of taints. Times are seconds since the epoch."""

    name: str
    uid: str
    positions: list[int]
    is_ready: bool
    deadline: float
    attempts: int = 0
    retry_at: float = 0.0


class StartupTaints:
    """The tainted nodes and the mirrors' pods. `timeout_s`: how long a Ready node waits for its mirror."""

    def __init__(self, key: str, timeout_s: float) -> None:
        self.key = key
        self.timeout_s = timeout_s
        self._nodes: dict[str, TaintedNode] = {}
        self._mirrors: dict[str, _MirrorPod] = {}
        self._failed_pulls: dict[str, tuple[str, int]] = {}  # name of an Event -> the pod's UID, and the Event's count

    def update_node(self, node: Document, now: float) -> None:
        name, uid = node["metadata"]["name"], node["metadata"]["uid"]
        before = self._nodes.pop(name, None)
        taints = node.get("spec", {}).get("taints") or ()
        positions = [index for index, taint in enumerate(taints) if taint["key"] == self.key]
        if not positions:
            return
        ready = _ready_condition(node)
        if ready is None:
            deadline = now + NOT_READY_TIMEOUT_S
        else:
            # The node's own time counts, so that a restart of this process does not start the wait again. But its
            # clock may be wrong: it was not Ready before it existed, and it is Ready now.
            times = node["metadata"]["creationTimestamp"], ready.get("lastTransitionTime")
            since = max(datetime.fromisoformat(each).timestamp() for each in times if each)
            deadline = min(since, now) + self.timeout_s
        is_ready = ready is not None
        if before is not None and (before.uid, before.is_ready) == (uid, is_ready):
            deadline = min(deadline, before.deadline)
        self._nodes[name] = TaintedNode(name, uid, positions, is_ready, deadline)

    def forget_node(self, name: str) -> None:
        self._nodes.pop(name, None)

    def update_pod(self, pod: Document, _now: float) -> None:
        metadata = pod["metadata"]
        is_ready = _ready_condition(pod) is not None and not metadata.get("deletionTimestamp")
        self._mirrors[metadata["name"]] = _MirrorPod(metadata["uid"], pod["spec"].get("nodeName", ""), is_ready)

    def forget_pod(self, name: str) -> None:
        self._mirrors.pop(name, None)

    def update_event(self, event: Document, _now: float) -> None:
        """Count a pod's failed pulls. Its status does not: that looks the same after each failure, and lags by one."""
        if event.get("message", "").startswith(_FAILED_PULL):
            self._failed_pulls[event["metadata"]["name"]] = event["involvedObject"].get("uid"), event.get("count", 1)

    def forget_event(self, name: str) -> None:
        self._failed_pulls.pop(name, None)

    def due(self, now: float) -> Iterator[tuple[TaintedNode, RemovalReason]]:
        """Yield the nodes whose taint is to be removed now."""
        nodes = [each for each in self._nodes.values() if now >= each.retry_at]
        reasons = self._reasons_of_pods() if nodes else {}
        for node in nodes:
            if node.name in reasons or now >= node.deadline:
                yield node, reasons.get(node.name, RemovalReason.TIMEOUT)

    def _reasons_of_pods(self) -> dict[str, RemovalReason]:
        """Return the nodes that need not wait for their deadline."""
        failures: Counter[str] = Counter()
        for uid, count in self._failed_pulls.values():
            failures[uid] += count
        pods = self._mirrors.values()
        failed = {each.node: RemovalReason.PULL_FAILED for each in pods if failures[each.uid] >= MAX_FAILED_PULLS}
        return failed | {each.node: RemovalReason.MIRROR_READY for each in pods if each.is_ready}

    def attempt(self, node: TaintedNode, now: float) -> list[dict[str, Any]]:
        """Record an attempt, and return the JSON patch that removes the node's taint.

        The node stays in the table until the API server reports it without the taint. If a success removed it, a taint
        that has returned meanwhile would be forgotten.

        The API server refuses the patch if the taints have moved, as they have if another replica was faster. So no
        other taint is ever removed, and the replicas need no leader.
        """
        node.retry_at = now + min(_MIN_RETRY_S * 2 ** min(node.attempts, 16), _MAX_RETRY_S)
        node.attempts += 1
        patch = [{"op": "test", "path": "/metadata/uid", "value": node.uid}]
        for index in reversed(node.positions):
            path = f"/spec/taints/{index}"
            patch += [{"op": "test", "path": f"{path}/key", "value": self.key}, {"op": "remove", "path": path}]
        return patch


def _ready_condition(document: Document) -> Document | None:
    """Return the condition Ready of a Node or a Pod, if it is true."""
    conditions = document.get("status", {}).get("conditions") or ()
    return next((each for each in conditions if (each["type"], each["status"]) == ("Ready", "True")), None)
