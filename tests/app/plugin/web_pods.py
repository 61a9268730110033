"""Pods of an application, the Deployment `web`, as `kubectl get pods -o json` gives them."""

from collections.abc import Sequence
from typing import Any

#: The status of a container that runs.
RUNNING = {"state": {"running": {}}, "ready": True}
#: The kubelet gives this text as the reason for waiting, where it usually gives one word.
MALFORMED_SECRET = "unable to parse auth field, must be formatted as base64(username:password)"


def waiting(reason: str, message: str = "") -> dict[str, Any]:
    """Return the status of a container that waits."""
    return {"state": {"waiting": {"reason": reason, "message": message}}, "ready": False}


def web_pod(name: str, *statuses: dict[str, Any], init: Sequence[object] = (), image: str = "web") -> dict[str, Any]:
    """Return a pod on the node n1, with these statuses of its containers, and those of `init` containers."""
    owner = {"kind": "ReplicaSet", "name": "web-7d4b9"}
    return {
        "metadata": {"name": name, "labels": {"pod-template-hash": "7d4b9"}, "ownerReferences": [owner]},
        "spec": {"nodeName": "n1", "containers": [{"image": image}]},
        "status": {"phase": "Pending", "containerStatuses": statuses, "initContainerStatuses": init},
    }
