"""Reads the documents of DaemonSets and their pods, for the chart's hooks. It does no I/O."""

from collections.abc import Mapping
from typing import Any

#: A DaemonSet or a Pod, in the JSON of the API server.
Document = Mapping[str, Any]


def current_status(daemonset: Document) -> Document | None:
    """Return the DaemonSet's status, or None if Kubernetes' controller has not seen the DaemonSet yet.

    Until then, its counts are all 0, which would look as if no node were left to wait for.
    """
    status: Document = daemonset.get("status", {})
    generation = daemonset.get("metadata", {}).get("generation", 1)
    return status if status.get("observedGeneration", 0) >= generation else None


def owning_daemonset(pod: Document) -> Document:
    """Return the pod's reference to its DaemonSet, which has a `name` and a `uid`. It is empty for other pods."""
    owners = pod["metadata"].get("ownerReferences", ())
    return next((owner for owner in owners if owner["kind"] == "DaemonSet"), {})


def target_node(pod: Document) -> str:
    """Return the name of the node that a DaemonSet has made this pod for.

    `spec.nodeName` is empty until the pod is scheduled. But a DaemonSet pins each pod to its node by an affinity.
    """
    affinity = pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    name_requirement = affinity["nodeSelectorTerms"][0]["matchFields"][0]
    return str(name_requirement["values"][0])
