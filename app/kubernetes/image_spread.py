"""Decides whether the nodes have the next mirror's image, and words why not. `rykte next-image` does the I/O.

In an air gap, a node gets images only through its own mirror. A DaemonSet stops the old pod before the kubelet pulls
the image of the new one, so a node that lacks this image is *locked out*: it has no mirror, and can't get one.

A hook of the chart therefore starts a *puller* on each node first, which is an idle pod with the next image. We compare
each node's puller with its mirror. The pods also show whether a node is down, so we need no right to read Nodes.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import NamedTuple

from app.kubernetes.daemon_sets import Document, current_status, owning_daemonset, target_node

#: The reasons for which a container waits if the kubelet could not get its image.
_PULL_ERRORS = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName")
#: A message quotes this much of what Kubernetes says about a pod.
_MAX_DETAIL_CHARACTERS = 800


class Operation(StrEnum):
    """What Helm is about to do."""

    UPGRADE = "upgrade"
    ROLLBACK = "rollback"
    #: Its hooks run the image of the latest revision, even if that is an upgrade which has failed.
    UNINSTALL = "uninstall"


class _ObstacleKind(Enum):
    """Why a node lacks the image. The user sees these values."""

    NODE_DOWN = "the node is down"
    MIRROR_NOT_READY = "the mirror is not ready, and only it can fetch the image"
    PULL_FAILED = "the pull has failed"
    POD_MISSING = "the hook's pod was not created: see the events of its DaemonSet"
    POD_REFUSED = "the node does not take the hook's pod"
    POD_STARTING = "the hook's pod is still starting or pulling"


class _Obstacle(NamedTuple):
    kind: _ObstacleKind
    #: What Kubernetes says about it, if anything.
    detail: str = ""


_ADVICE = {
    Operation.UPGRADE: (
        "Repair these nodes, or remove them with `kubectl delete node`, and upgrade again. To go on without them,"
        " repeat the command with --no-hooks: each of them can then pull nothing until you import the image on it."
        " The rollout stands still unless updateStrategy.maxUnavailable exceeds the number of these nodes."
    ),
    Operation.ROLLBACK: (
        "Repair these nodes, and roll back again. To go on without them, repeat the command with --no-hooks: each of"
        " them can then pull nothing until you import the image on it."
    ),
    # Here, --no-hooks would also skip the hook that restores the hosts.toml files.
    Operation.UNINSTALL: "Roll back to the revision whose image the mirrors run, and uninstall again.",
}


@dataclass(frozen=True, slots=True)
class ImageSpread:
    """How far the next image has got."""

    image: str
    operation: Operation
    #: The number of nodes that must have the image before Helm goes on.
    awaited_count: int
    #: Those of them that lack it, by their names.
    obstacles: Mapping[str, _Obstacle]
    #: If pulls fail and no node at all has the image, the kubelet's error for one of them. Otherwise empty.
    error_if_nowhere: str

    def describe_progress(self) -> str:
        if not self.awaited_count:
            return f"no node has to wait for {self.image}"
        return f"{self.awaited_count - len(self.obstacles)} of {self.awaited_count} nodes have {self.image}"

    def describe_failure(self) -> str:
        """Return the nodes that lack the image, why they do, and what the operator can do."""
        refusal = f"the {self.operation} has not begun, and no mirror was stopped"

        # We don't offer to go on here, since that would lock out each node that the rollout reaches.
        if self.error_if_nowhere:
            return (
                f"{refusal}: no node has the image {self.image}. Correct its name or tag, or import it on a node whose"
                f" mirror runs. The kubelet says: {self.error_if_nowhere}"
            )

        nodes_by_kind: defaultdict[_ObstacleKind, list[str]] = defaultdict(list)
        for node in sorted(self.obstacles):
            nodes_by_kind[self.obstacles[node].kind].append(node)

        lines = [f"{refusal}: these nodes lack the image {self.image}."]
        for kind, nodes in nodes_by_kind.items():
            detail = self.obstacles[nodes[0]].detail
            example = f" ({nodes[0]}: {detail})" if detail else ""
            lines.append(f"- {', '.join(nodes)}: {kind.value}{example}")
        return "\n".join([*lines, _ADVICE[self.operation]])


def assess_spread(
    image: str, operation: Operation, mirrors_name: str, pullers: Document, pods: Iterable[Document]
) -> ImageSpread:
    """Compare the mirrors' pods with those of the DaemonSet `pullers`, which is empty if it does not exist.

    `pods` may contain other pods too. We keep little of each, since those of 5,000 nodes would not fit into memory.
    """
    pullers_uid = pullers.get("metadata", {}).get("uid")
    is_mirror_ready: dict[str, bool] = {}  # only for the nodes whose mirror has another image
    puller_obstacles: dict[str, _Obstacle | None] = {}
    for pod in pods:
        owner = owning_daemonset(pod)
        if owner.get("name") == mirrors_name and _mirror_image(pod) != image:
            is_mirror_ready[target_node(pod)] = _is_ready(pod)
        # The pods of an earlier attempt may still exist, with another image. Their DaemonSet had the same name.
        elif owner and owner["uid"] == pullers_uid:
            puller_obstacles[target_node(pod)] = _find_obstacle(pod)

    # An upgrade can wait for a repair. A rollback often is the repair, so a broken node must not hold it up.
    awaited = {node for node, is_ready in is_mirror_ready.items() if is_ready or operation is Operation.UPGRADE}

    # Once all pullers exist, a node without one is outside the next `nodeSelector` or `affinity`, and gets no mirror.
    status = current_status(pullers)
    if status is not None and len(puller_obstacles) >= status.get("desiredNumberScheduled", 0):
        awaited &= puller_obstacles.keys()

    obstacles = {}
    for node in awaited:
        obstacle = puller_obstacles.get(node, _Obstacle(_ObstacleKind.POD_MISSING))
        if obstacle is not None:
            obstacles[node] = obstacle if is_mirror_ready[node] else _explain_by_broken_mirror(obstacle)

    is_nowhere = None not in puller_obstacles.values()
    pull_errors = [obstacle.detail for obstacle in obstacles.values() if obstacle.kind is _ObstacleKind.PULL_FAILED]
    error_if_nowhere = max(pull_errors, key=len, default="") if is_nowhere else ""  # a back-off may omit the cause
    return ImageSpread(image, operation, len(awaited), obstacles, error_if_nowhere)


def _mirror_image(pod: Document) -> str:
    """Return the image of the mirror's container. A webhook may have put another container before it."""
    return next((each["image"] for each in pod["spec"]["containers"] if each["name"] == "mirror"), "")


def _is_ready(pod: Document) -> bool:
    """Return whether the pod is ready and not stopping. Kubernetes marks the pods of a lost node as not ready."""
    return _condition(pod, "Ready").get("status") == "True" and "deletionTimestamp" not in pod["metadata"]


def _condition(pod: Document, condition_type: str) -> Document:
    conditions = pod.get("status", {}).get("conditions", ())
    return next((condition for condition in conditions if condition["type"] == condition_type), {})


def _find_obstacle(puller: Document) -> _Obstacle | None:
    """Return why the puller's node lacks the image, or None if it has the image."""
    status = puller.get("status", {})
    containers = status.get("containerStatuses", ())
    if containers and all(container.get("imageID") for container in containers):
        return None

    # The scheduler finds no room on the node, or the kubelet rejects the pod, as it does under disk pressure.
    scheduled = _condition(puller, "PodScheduled")
    if scheduled.get("status") == "False":
        return _Obstacle(_ObstacleKind.POD_REFUSED, _quote(scheduled))
    if status.get("phase") == "Failed":
        return _Obstacle(_ObstacleKind.POD_REFUSED, _quote(status))

    for container in containers:
        waiting = container["state"].get("waiting", {})
        if waiting.get("reason") in _PULL_ERRORS:
            return _Obstacle(_ObstacleKind.PULL_FAILED, _quote(waiting))

    # A running kubelet reports the containers of a new pod within seconds.
    return _Obstacle(_ObstacleKind.POD_STARTING if containers else _ObstacleKind.NODE_DOWN)


def _explain_by_broken_mirror(obstacle: _Obstacle) -> _Obstacle:
    """Return the obstacle of a node whose mirror is not ready. A failed pull there says nothing about the image."""
    return _Obstacle(_ObstacleKind.MIRROR_NOT_READY) if obstacle.kind is _ObstacleKind.PULL_FAILED else obstacle


def _quote(state: Document) -> str:
    return str(state.get("message") or state.get("reason", ""))[:_MAX_DETAIL_CHARACTERS]
