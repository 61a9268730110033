"""Decides when a node loses its start-up taint. Pure; `rykte untaint` watches the cluster and sends the requests.

Only tainted nodes and the names of ready mirrors are kept, so 5,000 nodes take a few MB.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

#: A Node or a Pod, in the JSON of the API server.
Document = Mapping[str, Any]

#: A node that does not get Ready loses the taint after this time. Its network plugin may not tolerate the taint, and
#: then the node, the mirror and the taint would wait for each other for ever.
NOT_READY_TIMEOUT_S = 300.0
#: Pauses between attempts for one node. Each is twice as long as the one before.
_MIN_RETRY_S = 1.0
_MAX_RETRY_S = 30.0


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
    """The tainted nodes and the ready mirrors. `timeout_s`: how long a Ready node waits for its mirror."""

    def __init__(self, key: str, timeout_s: float) -> None:
        self.key = key
        self.timeout_s = timeout_s
        self._nodes: dict[str, TaintedNode] = {}
        self._mirrors: dict[str, str] = {}  # the node of each ready pod

    def node_changed(self, node: Document, now: float) -> None:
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

    def node_deleted(self, name: str) -> None:
        self._nodes.pop(name, None)

    def pod_changed(self, pod: Document, _now: float) -> None:
        name = pod["metadata"]["name"]
        if _ready_condition(pod) is not None and not pod["metadata"].get("deletionTimestamp"):
            self._mirrors[name] = pod["spec"].get("nodeName", "")
        else:
            self.pod_deleted(name)

    def pod_deleted(self, name: str) -> None:
        self._mirrors.pop(name, None)

    def due(self, now: float) -> Iterator[tuple[TaintedNode, bool]]:
        """Yield the nodes whose taint is to be removed now, each with whether its mirror is ready."""
        mirrored = set(self._mirrors.values()) if self._nodes else set()
        for node in self._nodes.values():
            if now >= node.retry_at and (node.name in mirrored or now >= node.deadline):
                yield node, node.name in mirrored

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
