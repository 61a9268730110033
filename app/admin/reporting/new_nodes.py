"""Finds out whether the first pods of new nodes pull their images before the mirror runs. Pure.

The mirror can't have seen such a pull, but containerd knows when it has created each pod and stored each blob. Each
node reports its `Arrival`, and `early_nodes` merges those.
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
    """A new node. `joined_at` is when it created its first pod.

    `has_pulled_early`: it pulled a workload's image before the mirror started.
    """

    joined_at: Amount
    has_pulled_early: bool


def arrival_of(pods: Sequence[Sandbox], contents: Mapping[Digest, ContentInfo], started_at: float) -> Arrival | None:
    """Return the arrival of a node whose mirror has started at this time, or None if the node was not new then."""
    joined_at = min((each.created_at for each in pods), default=0)
    if not started_at - NEW_NODE_TTL_S < joined_at < started_at:
        return None
    # An image that is older than the first pod came with the machine's disk, or from before a reboot.
    images = (image for pod in pods if pod.is_workload for image in pod.images if image in contents)
    return Arrival(joined_at, any(joined_at < (contents[each].committed_at or 0) < started_at for each in images))


def early_nodes(arrivals: Mapping[str, Arrival], installed_at: float) -> list[str]:
    """Return the latest new nodes that have pulled before their mirror ran, if that keeps happening.

    `installed_at` is the earliest known start of any mirror. A node from before then had no mirror to wait for.
    """
    new = sorted((each.joined_at, node) for node, each in arrivals.items() if each.joined_at > installed_at)
    early = [node for _, node in new[-_LATEST_NODES:] if arrivals[node].has_pulled_early]
    return sorted(early) if len(early) >= _MIN_EARLY_NODES else []
