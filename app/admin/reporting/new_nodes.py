"""Finds out whether the first pods of new nodes pull their images before the mirror runs. Pure.

Such a pull goes to the registry, and the mirror can't have seen it. But containerd knows when it has created each pod
and stored each blob. So each node reports its `Arrival`, and `early_nodes` decides whether to tell the operator.
"""

from collections.abc import Mapping, Sequence

from app.admin.documents import Amount, Document
from app.content.values import ContentInfo, Sandbox
from app.oci.key import Digest

#: A node is new if its mirror starts within this time after its first pod. A later start is an install or an upgrade.
NEW_NODE_TTL_S = 600
#: Only this many nodes count, those that have joined last. So the notice ends soon after the operator has acted.
_LATEST_NODES = 5
#: The notice needs this many early nodes. Fewer may be chance, such as one slow pull of the mirror's own image.
_MIN_EARLY_NODES = 3


class Arrival(Document, frozen=True):
    """How a new node has started."""

    joined_at: Amount  # when it created its first pod
    has_pulled_early: bool  # it pulled a workload's image before the mirror started


def arrival_of(pods: Sequence[Sandbox], contents: Mapping[Digest, ContentInfo], started_at: float) -> Arrival | None:
    """Return the arrival of a node whose mirror has started at this time, or None if the node was not new then."""
    joined_at = min((pod.created_at for pod in pods), default=0)
    if not started_at - NEW_NODE_TTL_S < joined_at < started_at:
        return None

    # An image that is older than the first pod came with the machine's disk, or from before a reboot.
    workload_images = [image for pod in pods if pod.is_workload for image in pod.images]
    commit_times = [contents[image].committed_at or 0 for image in workload_images if image in contents]
    return Arrival(joined_at, has_pulled_early=any(joined_at < at < started_at for at in commit_times))


def early_nodes(arrivals: Mapping[str, Arrival], installed_at: float) -> list[str]:
    """Return the latest new nodes that have pulled before their mirror ran, if that keeps happening.

    `installed_at` is the earliest known start of any mirror. A node from before then had no mirror to wait for.
    """
    new_nodes = [node for node, arrival in arrivals.items() if arrival.joined_at > installed_at]
    new_nodes.sort(key=lambda node: (arrivals[node].joined_at, node))
    early = [node for node in new_nodes[-_LATEST_NODES:] if arrivals[node].has_pulled_early]
    return sorted(early) if len(early) >= _MIN_EARLY_NODES else []
