"""Finds the failover that has cost a pull the most time. Pure.

In a *failover*, a mirror gives up a peer and looks for another source. To name one is to point the operator at that
peer, but the peer is often innocent. A transfer also stalls if the peer is waiting for the same layer itself, or if the
receiving mirror lacks CPU time. So we check each failover against the records of both nodes before we name it.

A failover can also delay nodes that had none: if node-2 loses its peer, node-3 waits too while it copies from node-2.
So for a pull without a failover, we look at its *suppliers*, the running pulls from which its bytes came.
"""

from math import inf
from typing import NamedTuple

from app.admin.analysis.causes.busy_mirror import was_starved
from app.admin.analysis.causes.context import PullContext
from app.admin.analysis.causes.evidence import printable, senders_text, with_evidence
from app.admin.analysis.causes.suppliers import all_suppliers
from app.admin.analysis.causes.timeline import (
    MIN_MEASURABLE_S,
    Period,
    bytes_of,
    comparable_speed,
    is_complete,
    is_much_slower,
    receiving_s,
    request_period,
    segments_from,
)
from app.admin.documents import Cause, CauseKind, Failover, PartInfo, PullInfo
from app.admin.units import duration, size

#: The evidence for a failover, by its reason.
_FAILOVER_TEXTS = {
    "closed": "The transfer from {peer} to {node} broke off after {time}.",
    "corrupt": "{node} received wrong bytes from {peer} after {time}.",
    "denied": "{node} and {peer} could not authenticate each other after {time}.",
    "refused": "{node} could not connect to {peer} after {time}.",
    "replaced": "After {time}, {node} stopped waiting for the download from the registry to {peer}.",
    "stalled": "The transfer from {peer} to {node} stalled after {time}.",
    "timeout": "{node} received no response from {peer} after {time}.",
}
_OTHER_FAILOVER_TEXT = "The request from {node} to {peer} failed after {time}."


class WorstFailover(NamedTuple):
    cause: Cause
    cost_s: float  # how much time it may have cost the pull. 0 if it was another node's, since we can't tell


class _PartFailover(NamedTuple):
    part: PartInfo
    failover: Failover
    cost_s: float


class _SupplierFailover(NamedTuple):
    supplier: PullInfo
    failover: Failover
    at_s: float  # counted from the beginning of the pull that we explain


def worst_failover(context: PullContext) -> WorstFailover | None:
    """Return the pull's worst failover. Without any, return the first one of a pull that it depended on, or None."""
    pull = context.pull
    failovers = _unexcused_failovers(context, pull)
    if not failovers:
        return _first_supplier_failover(context)

    # The costliest failover decides which peer we name, and gives the cost.
    costliest = max(failovers, key=lambda each: (each.cost_s, each.failover.node))

    # But the text describes the first failover from that peer, since the later ones only follow from it. If several
    # layers failed within the same tenth of a second, we take the one that lost the most time.
    from_same_peer = [each for each in failovers if each.failover.node == costliest.failover.node]
    first = min(from_same_peer, key=lambda each: (round(each.failover.at_s, 1), -each.cost_s))
    cause = _failover_cause(pull, first.failover, first.failover.at_s)
    cause = with_evidence(cause, after=_recovery_evidence(first.part, first.failover))
    return WorstFailover(cause, costliest.cost_s)


def _first_supplier_failover(context: PullContext) -> WorstFailover | None:
    """Return the first failover during our download among the pulls that ours depended on, or None."""
    pull = context.pull
    failovers = []
    for supplier in all_suppliers(context):
        for each in _unexcused_failovers(context, supplier):
            at_s = supplier.began_at + each.failover.at_s - pull.began_at
            if 0 <= at_s <= pull.seconds:
                failovers.append(_SupplierFailover(supplier, each.failover, at_s))
    if not failovers:
        return None

    first = min(failovers, key=lambda each: (each.at_s, each.supplier.node))
    cause = _failover_cause(first.supplier, first.failover, first.at_s)
    cause = with_evidence(cause, after=[f"This pull depended on {printable(first.supplier.node)}."])
    return WorstFailover(cause, cost_s=0.0)


# -- whether the peer may be at fault --


def _unexcused_failovers(context: PullContext, pull: PullInfo) -> list[_PartFailover]:
    """Return the failovers that may be the peer's fault. The pull is ours, or that of a supplier."""
    if was_starved(pull):
        return []

    failovers = []
    for part in pull.parts:
        for failover in part.latest_failovers:
            if not _is_peer_excused(context, failover, part, at=pull.began_at + failover.at_s):
                failovers.append(_PartFailover(part, failover, _cost_s(pull, part, failover)))
    return failovers


def _is_peer_excused(context: PullContext, failover: Failover, part: PartInfo, at: float) -> bool:
    """Return whether the peer's own pull explains why it was given up at the Unix time `at`."""
    # A supplier may have given up our own node.
    if failover.node == context.pull.node:
        pulls_of_peer = [context.pull]
    else:
        pulls_of_peer = context.concurrent_pulls_by_node.get(failover.node, [])

    # A peer can't send what it has not received yet.
    if failover.reason in ("stalled", "closed"):
        return any(_was_lacking(pull, part.digest, at) for pull in pulls_of_peer)

    # The peer was a root, which downloads from the registry for all nodes, and that took too long.
    if failover.reason == "replaced":
        return _was_root_held_up_by_registry(context, pulls_of_peer, at)

    return False


def _was_root_held_up_by_registry(context: PullContext, pulls_of_root: list[PullInfo], at: float) -> bool:
    # Its download was running, so it could only pass on what the registry sent.
    if any(_was_receiving_from_registry(pull, at) for pull in pulls_of_root):
        return True

    # It was waiting for the registry. That excuses it unless the registry then sent the image at its usual speed.
    was_waiting = any(_was_awaiting_registry(pull, at) for pull in pulls_of_root)
    return was_waiting and not _has_registry_worked_since(context, at)


def _was_lacking(pull: PullInfo, digest: str, at: float) -> bool:
    """Return whether the pull was running at this time, and did not have the whole part yet."""
    if pull.took_s is None:  # its mirror has missed the beginning
        return False
    at_s = at - pull.began_at
    return any(0 < at_s < request_period(pull, part).ended_s for part in pull.parts if part.digest == digest)


def _was_receiving_from_registry(pull: PullInfo, at: float) -> bool:
    at_s = at - pull.began_at
    return any(segment.began_s < at_s < segment.ended_s for segment in segments_from("registry", pull))


def _was_awaiting_registry(pull: PullInfo, at: float) -> bool:
    """Return whether a part had fallen back to the registry before this time, and was still incomplete then."""
    at_s = at - pull.began_at
    for part in pull.parts:
        had_fallen_back = part.fell_back_s is not None and part.fell_back_s < at_s
        was_complete = is_complete(part) and request_period(pull, part).ended_s <= at_s
        if had_fallen_back and not was_complete:
            return True
    return False


def _has_registry_worked_since(context: PullContext, at: float) -> bool:
    """Return whether the registry has sent the image to any node at about its usual speed since this time."""
    segments_by_node = context.registry_segments_during(Period(at - context.pull.began_at, inf))
    speeds = [comparable_speed(segments) for segments in segments_by_node.values()]
    return any(not is_much_slower(speed, than=context.usual_registry_speed) for speed in speeds)


# -- cost and evidence --


def _cost_s(pull: PullInfo, part: PartInfo, failover: Failover) -> float:
    """Return how much time a failover may have cost the part."""
    request = request_period(pull, part)
    segments_before = [segment for segment in part.segments if segment.ended_s <= failover.at_s]

    # If no byte had arrived yet, only the wait was lost. Otherwise we count all of the part's time since the last byte.
    if not segments_before:
        return failover.at_s - request.began_s
    return request.ended_s - segments_before[-1].ended_s


def _failover_cause(pull: PullInfo, failover: Failover, at_s: float) -> Cause:
    node = printable(pull.node)
    peer = printable(failover.node)
    template = _FAILOVER_TEXTS.get(failover.reason, _OTHER_FAILOVER_TEXT)
    evidence = template.format(node=node, peer=peer, time=duration(at_s))
    return Cause(CauseKind.FAILOVER, f"{node} had to fail over from {peer}", [evidence])


def _recovery_evidence(part: PartInfo, failover: Failover) -> list[str]:
    """Return evidence of who has sent the rest of the part after a failover."""
    rest = [segment for segment in part.segments if segment.ended_s > failover.at_s]
    if not rest:
        return []

    # We name no speed. The mirror sees the first bytes after a pause in one piece, so the speed would be too high.
    rest_s = rest[-1].ended_s - failover.at_s
    evidence = [f"Then {senders_text(rest)} sent {size(bytes_of(rest))} of that {part.kind} in {duration(rest_s)}."]

    pause_s = rest_s - receiving_s(rest)
    if pause_s >= MIN_MEASURABLE_S:
        evidence.append(f"For {duration(pause_s)} of that time, no data arrived.")
    return evidence
