"""Explains a wait for peers that were still downloading the image themselves. Pure.

A peer can't send what it has not received yet. In a rollout, the bytes flow through a chain like this:

    registry ──► node-1 ──► node-2 ──► node-3

If the registry sends 2 MB/s, node-3 gets no more than that from node-2, although nothing is wrong with node-2. We call
the pulls on node-1 and node-2 the *suppliers* of node-3. node-1 is the *root*: the node that was chosen to download
from the registry for all others.

What limits the chain is its *inflow*: the bytes that the suppliers receive from outside the chain. Here they come from
the registry. They can also come from a peer that has the whole image, or there may be none for a while.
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
    inflow = [segment for segments in inflow_by_node.values() for segment in segments]
    if not inflow:
        return _explain_missing_inflow(context.pull, suppliers)

    entry_nodes = list(inflow_by_node)  # where the image entered the chain
    if any(segment.source == "peers" for segment in inflow):
        evidence = (
            f"{join_names(entry_nodes)} received {amount_text(inflow)} from {senders_text(context.pull, inflow)}."
        )
        return _waited_for_peers(evidence)

    # All inflow came from the registry, which gets the headline only if it was slower than usual.
    download = explain_registry_download(context, inflow, receivers=entry_nodes)
    if download.kind is CauseKind.SLOW_REGISTRY:
        return download
    headline = f"The pull waited for a shared download from the {context.pull.fallback_name}"
    return replace(download, kind=CauseKind.SHARED_DOWNLOAD, headline=headline)


def _explain_missing_inflow(pull: PullInfo, suppliers: list[PullInfo]) -> Cause:
    """Name the roots, since the other suppliers were waiting for their download. Without any, name all suppliers."""
    roots = {supplier.node for supplier in suppliers if _digests_as_root(supplier)}
    if roots and pull.has_fallback:
        return _waited_for_peers(f"Meanwhile, the {pull.fallback_name} sent no layer to {join_names(list(roots))}.")
    supplier_nodes = {supplier.node for supplier in suppliers}
    return _waited_for_peers(f"Meanwhile, no layer arrived on {join_names(list(supplier_nodes))}.")


def main_suppliers(context: PullContext, period: Period) -> list[PullInfo]:
    """Return the suppliers that were downloading for most of the period."""
    return _find_suppliers(context, period, min_overlap_s=_MIN_SUPPLIER_SHARE * period.seconds)


def all_suppliers(context: PullContext) -> list[PullInfo]:
    """Return the suppliers that were downloading at any time during our pull's download."""
    return _find_suppliers(context, download_period(context.pull), min_overlap_s=0)


def _find_suppliers(context: PullContext, period: Period, min_overlap_s: float) -> list[PullInfo]:
    """Walk up the chain from our pull: to its senders, to their senders, and so on.

    A pull counts only if it was downloading for more than `min_overlap_s` of the period. At any other, the walk ends.
    """
    pull = context.pull
    downloading_by_node: dict[str, list[PullInfo]] = {}
    for node, pulls in context.concurrent_pulls_by_node.items():
        downloading_by_node[node] = [other for other in pulls if overlap_s(pull, other, period) > min_overlap_s]

    # The root of a part that we need is a supplier even if it has sent nothing, since the others wait for it.
    nodes_to_visit = _layer_senders(pull) + _awaited_roots(pull, downloading_by_node)
    visited_nodes = set()
    suppliers = []
    while nodes_to_visit:
        node = nodes_to_visit.pop()
        if node in visited_nodes:
            continue
        visited_nodes.add(node)
        for supplier in downloading_by_node.get(node, []):
            suppliers.append(supplier)
            nodes_to_visit += _layer_senders(supplier)
    return suppliers


def _awaited_roots(pull: PullInfo, pulls_by_node: dict[str, list[PullInfo]]) -> list[str]:
    """Return those of the nodes that are the root of a part which this pull needs from others."""
    awaited = {part.digest for part in pull.parts if part.state != "present" and not _is_downloaded_as_root(part)}
    roots = []
    for node, pulls in pulls_by_node.items():
        if any(awaited & _digests_as_root(other) for other in pulls):
            roots.append(node)
    return roots


def _inflow_by_node(context: PullContext, suppliers: list[PullInfo], period: Period) -> dict[str, list[SegmentInfo]]:
    """Return what the suppliers were receiving during the period from outside: not from each other, and not from us."""
    chain = {context.pull.node, *(supplier.node for supplier in suppliers)}
    inflow_by_node = {}
    for supplier in suppliers:
        inflow = []
        for segment in context.segments_during(period, supplier, layer_segments(supplier)):
            outside_peers = sorted(set(segment.peers) - chain)
            if outside_peers or segment.source == "registry":
                inflow.append(replace(segment, peers=outside_peers))
        inflow_by_node[supplier.node] = inflow

    # A node that took over only at the end of the period does not explain it.
    longest_s = max(receiving_s(inflow) for inflow in inflow_by_node.values())
    return {node: inflow for node, inflow in inflow_by_node.items() if receiving_s(inflow) > longest_s / 2}


def _layer_senders(pull: PullInfo) -> list[str]:
    return [peer for segment in layer_segments(pull) for peer in segment.peers]


def _digests_as_root(pull: PullInfo) -> set[str]:
    return {part.digest for part in pull.parts if _is_downloaded_as_root(part)}


def _is_downloaded_as_root(part: PartInfo) -> bool:
    return part.fallback_reason == "first"  # see `FallbackReason.FIRST`


def _waited_for_peers(evidence: str) -> Cause:
    headline = "The pull waited for peers that were still downloading the image"
    return Cause(CauseKind.SHARED_DOWNLOAD, headline, [evidence])
