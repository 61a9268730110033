"""Documents of the mirrors' pods, and of the *pullers*: the pods with which a hook brings the next image to nodes."""

from typing import Any

Document = dict[str, Any]

OLD_IMAGE = "site.test/rykte:1"
NEXT_IMAGE = "site.test/rykte:2"
# The names of the two DaemonSets.
MIRRORS_NAME = "rykte"
PULLERS_NAME = "rykte-next-image"


def _waiting(reason: str, message: str = "") -> Document:
    container = {"imageID": "", "state": {"waiting": {"reason": reason, "message": message}}}
    return {"phase": "Pending", "containerStatuses": [container]}


# The statuses of a puller.
HAS_IMAGE = {"phase": "Running", "containerStatuses": [{"imageID": "sha256:2", "state": {"running": {}}}]}
PULLING = _waiting("ContainerCreating")
PULL_FAILED = _waiting("ErrImagePull", "424 rykte: no node has delivered this tag")
BACKING_OFF = _waiting("ImagePullBackOff", "Back-off pulling image")
NODE_DOWN = {"phase": "Pending", "conditions": [{"type": "PodScheduled", "status": "True"}]}
NODE_FULL = {
    "phase": "Pending",
    "conditions": [{"type": "PodScheduled", "status": "False", "message": "Too many pods"}],
}
REJECTED = {"phase": "Failed", "reason": "Evicted", "message": "DiskPressure"}


def daemon_set_pod(node: str, owner: str, uid: str = "current") -> Document:
    """Return a pod that a DaemonSet has made for this node. Until it is scheduled, only its affinity names the node."""
    term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node]}]}
    node_affinity = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}
    reference = {"kind": "DaemonSet", "name": owner, "uid": f"{owner}-{uid}"}
    metadata = {"name": f"{owner}-{node}", "ownerReferences": [reference]}
    return {"metadata": metadata, "spec": {"affinity": {"nodeAffinity": node_affinity}}}


def mirror(node: str, image: str = OLD_IMAGE, *, is_ready: bool = True, owner: str = MIRRORS_NAME) -> Document:
    pod = daemon_set_pod(node, owner)
    pod["spec"]["containers"] = [{"name": "injected", "image": "mesh"}, {"name": "mirror", "image": image}]
    return pod | {"status": {"conditions": [{"type": "Ready", "status": str(is_ready)}]}}


def puller(node: str, status: Document, uid: str = "current") -> Document:
    return daemon_set_pod(node, PULLERS_NAME, uid) | {"status": status}


def pullers_daemon_set(node_count: int, observed_generation: int = 1) -> Document:
    status = {"observedGeneration": observed_generation, "desiredNumberScheduled": node_count}
    return {"metadata": {"uid": f"{PULLERS_NAME}-current", "generation": 1}, "status": status}
