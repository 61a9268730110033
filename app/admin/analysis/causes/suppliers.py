"""Explains a wait for peers that were still downloading the image themselves. Pure.

A peer can't send what it has not received yet. In a rollout, the bytes flow through a chain like this:

    registry ──► node-1 ──► node-2 ──► node-3

If the registry sends 2 MB/s, node-3 gets no more than that from node-2, although nothing is wrong with node-2. We call
the pulls on node-1 and node-2 the *suppliers* of node-3, and report how the image entered that group. node-1 is the
*root*: the node that was chosen to download from the registry for all others.
"""

from msgspec.structs import replace

from app.admin.analysis.causes.busy_mirror import explain_busy_mirror
from app.admin.analysis.causes.context import PullContext
from app.admin.analysis.causes.evidence import amount_text, senders_text
from app.admin.analysis.causes.registry import explain_registry_download
from app.admin.analysis.causes.timeline import Period, download_period, layer_segments, overlap_s, receiving_s
from app.admin.documents import Cause, CauseKind, PartInfo, PullInfo, SegmentInfo
from app.doctor.diagnosis import join_names

#: A supplier explains a period only if it was downloading for more than this share of it.
_MIN_SUPPLIER_SHARE = 0.5


def explain_suppliers(context: PullContext, period: Period) -> Cause | None:
    """Return how the image reached the suppliers that were downloading for most of the period. None without any."""
    suppliers = main_suppliers(context, period)
    if not suppliers:
        return None

    # A mirror that lacks CPU time holds up all nodes behind it, however fast its own source is.
    for supplier in suppliers:
        busy_mirror = explain_busy_mirror(supplier)
        if busy_mirror:
            return busy_mirror

    inflow_by_node = _inflow_by_node(context, suppliers, period)
    receivers = list(inflow_by_node)
    inflow = [segment for segments in inflow_by_node.values() for segment in segments]

    # Nothing entered the group. If it has a root, the others were waiting for that node's download.
    if not inflow:
        roots = {supplier.node for supplier in suppliers if any(map(_is_downloaded_as_root, supplier.parts))}
        if roots:
            return _waited_for_peers(f"Meanwhile, the registry sent no layer to {join_names(list(roots))}.")
        supplier_nodes = {supplier.node for supplier in suppliers}
        return _waited_for_peers(f"Meanwhile, no layer arrived on {join_names(list(supplier_nodes))}.")

    if any(segment.source == "peers" for segment in inflow):
        return _waited_for_peers(f"{join_names(receivers)} received {amount_text(inflow)} from {senders_text(inflow)}.")

    # It all came from the registry. That gets the headline only if it was slower than usual.
    download = explain_registry_download(context, inflow, receivers)
    if download.kind is CauseKind.SLOW_REGISTRY:
        return download
    headline = "The pull waited for a shared download from the registry"
    return replace(download, kind=CauseKind.SHARED_DOWNLOAD, headline=headline)


def main_suppliers(context: PullContext, period: Period) -> list[PullInfo]:
    """Return the suppliers that were downloading for most of the period."""
    return _find_suppliers(context, period, min_overlap_s=_MIN_SUPPLIER_SHARE * period.seconds)


def all_suppliers(context: PullContext) -> list[PullInfo]:
    """Return the suppliers that were downloading at any time during our pull's download."""
    return _find_suppliers(context, download_period(context.pull), min_overlap_s=0)


def _find_suppliers(context: PullContext, period: Period, min_overlap_s: float) -> list[PullInfo]:
    """Follow our pull's senders and their senders, as far as they ran for more than `min_overlap_s` of the period."""
    pull = context.pull
    unvisited: dict[str, list[PullInfo]] = {}
    for node, pulls in context.herd.items():
        unvisited[node] = [other for other in pulls if overlap_s(pull, other, period) > min_overlap_s]

    # The root of a part that we need is a supplier even if it has sent nothing, since the others wait for it.
    nodes_to_visit = _layer_senders(pull)
    awaited = {part.digest for part in pull.parts if part.state != "present" and not _is_downloaded_as_root(part)}
    for node, pulls in unvisited.items():
        parts = [part for other in pulls for part in other.parts]
        if any(_is_downloaded_as_root(part) and part.digest in awaited for part in parts):
            nodes_to_visit.append(node)

    suppliers = []
    while nodes_to_visit:
        node = nodes_to_visit.pop()
        for supplier in unvisited.pop(node, []):
            suppliers.append(supplier)
            nodes_to_visit += _layer_senders(supplier)
    return suppliers


def _inflow_by_node(context: PullContext, suppliers: list[PullInfo], period: Period) -> dict[str, list[SegmentInfo]]:
    """Return what the suppliers were receiving during the period from outside: not from each other, and not from us."""
    group = {context.pull.node, *(supplier.node for supplier in suppliers)}
    inflow_by_node = {}
    for supplier in suppliers:
        inflow = []
        for segment in context.segments_during(period, supplier, layer_segments(supplier)):
            outside_peers = sorted(set(segment.peers) - group)
            if outside_peers or segment.source == "registry":
                inflow.append(replace(segment, peers=outside_peers))
        inflow_by_node[supplier.node] = inflow

    # A node that took over only at the end of the period does not explain it.
    longest_s = max(receiving_s(inflow) for inflow in inflow_by_node.values())
    return {node: inflow for node, inflow in inflow_by_node.items() if receiving_s(inflow) > longest_s / 2}


def _layer_senders(pull: PullInfo) -> list[str]:
    return [peer for segment in layer_segments(pull) for peer in segment.peers]


def _is_downloaded_as_root(part: PartInfo) -> bool:
    return part.fallback_reason == "first"  # see `FallbackReason.FIRST`


def _waited_for_peers(evidence: str) -> Cause:
    headline = "The pull waited for peers that were still downloading the image"
    return Cause(CauseKind.SHARED_DOWNLOAD, headline, [evidence])
