"""Finds the failover that has cost an image pull the most time. It does no I/O.

A mirror gets each *part* of an image (such as a layer) from a peer. In a *failover*, it gives up that peer and looks
for another source. To name a failover is to point the operator at the peer, which is often innocent: a transfer also
stalls if the peer is waiting for the same layer itself, or if the receiving mirror lacks CPU time. Such a failover is
*excused*, and we ignore it.

A failover can also delay other nodes: if node-2 loses its peer, node-3 waits too while it copies from node-2. So if our
pull has no unexcused failover, we look at its *suppliers*, the running pulls from which its bytes came.

"Our pull" is `context.pull`, the one to explain. Each pull counts its times (`…_s`) from its own beginning, so we
compare different pulls by Unix times (`…_at`).
"""

from math import inf
from typing import NamedTuple

from app.admin.analysis.causes.busy_mirror import was_starved
from app.admin.analysis.causes.context import PullContext
from app.admin.analysis.causes.evidence import printable_name, senders_text, with_evidence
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
from app.admin.units import format_duration, format_size

#: The evidence for a failover, by its reason.
_FAILOVER_TEXTS = {
    "closed": "The transfer from {peer} to {node} broke off after {time}.",
    "corrupt": "{node} received wrong bytes from {peer} after {time}.",
    "denied": "{node} and {peer} could not authenticate each other after {time}.",
    "refused": "{node} could not connect to {peer} after {time}.",
    "replaced": "After {time}, {node} stopped waiting for the download from the {fallback} to {peer}.",
    "stalled": "The transfer from {peer} to {node} stalled after {time}.",
    "timeout": "{node} received no response from {peer} after {time}.",
}
_OTHER_FAILOVER_TEXT = "The request from {node} to {peer} failed after {time}."


class WorstFailover(NamedTuple):
    cause: Cause
    cost_s: float  # how much time it may have cost our pull; 0 for a supplier's failover, since we can't tell


class _Incident(NamedTuple):
    """A failover, with the pull and the part in which it happened."""

    pull: PullInfo
    part: PartInfo
    failover: Failover

    @property
    def peer(self) -> str:
        return self.failover.node

    @property
    def happened_at(self) -> float:
        return self.pull.began_at + self.failover.at_s

    @property
    def cost_s(self) -> float:
        """How much time the failover may have cost the part. A *segment* is a stretch of it from one source."""
        request = request_period(self.pull, self.part)
        segments_before = [segment for segment in self.part.segments if segment.ended_s <= self.failover.at_s]

        # If no byte had arrived yet, only the wait was lost.
        if not segments_before:
            return self.failover.at_s - request.began_s

        # We don't know when the peer would have finished, so we take an upper bound: all the time after its last byte.
        return request.ended_s - segments_before[-1].ended_s


def worst_failover(context: PullContext) -> WorstFailover | None:
    """Return our pull's worst unexcused failover, or else the first one of a supplier, or else None."""
    incidents = _unexcused_incidents(context, context.pull)
    if incidents:
        return _worst_own_failover(incidents)
    return _first_supplier_failover(context)


def _worst_own_failover(incidents: list[_Incident]) -> WorstFailover:
    """Blame the peer of the costliest failover, but describe our first failover from it, since the others follow.

    For example, node-1 dies. A small layer fails over at 2 s and loses 1 s, a large one at 3 s and loses 20 s. The
    cost is then 20 s, and the text says that the transfer from node-1 broke off after 2 s.
    """
    costliest = max(incidents, key=lambda each: (each.cost_s, each.peer))

    # If several layers failed within the same tenth of a second, we describe the one that lost the most time.
    from_same_peer = [each for each in incidents if each.peer == costliest.peer]
    first = min(from_same_peer, key=lambda each: (round(each.failover.at_s, 1), -each.cost_s))

    cause = _failover_cause(first, shown_s=first.failover.at_s)
    cause = with_evidence(cause, after=_recovery_evidence(first.pull, first.part, first.failover))
    return WorstFailover(cause, costliest.cost_s)


def _first_supplier_failover(context: PullContext) -> WorstFailover | None:
    """Return the first unexcused failover that a supplier had during our download, or None."""
    our_pull = context.pull
    incidents = []
    for supplier in all_suppliers(context):
        for incident in _unexcused_incidents(context, supplier):
            if 0 <= incident.happened_at - our_pull.began_at <= our_pull.seconds:
                incidents.append(incident)
    if not incidents:
        return None

    first = min(incidents, key=lambda each: (each.happened_at, each.pull.node))
    cause = _failover_cause(first, shown_s=first.happened_at - our_pull.began_at)
    cause = with_evidence(cause, after=[f"This pull depended on {printable_name(first.pull.node)}."])
    return WorstFailover(cause, cost_s=0.0)


# -- whether the peer may be at fault --


def _unexcused_incidents(context: PullContext, receiving_pull: PullInfo) -> list[_Incident]:
    """Return the failovers of our pull, or of a supplier, that may be the peer's fault."""
    # A mirror that lacks CPU time sees every peer as slow.
    if was_starved(receiving_pull):
        return []

    incidents = []
    for part in receiving_pull.parts:
        incidents += [_Incident(receiving_pull, part, failover) for failover in part.latest_failovers]
    return [incident for incident in incidents if not _is_peer_excused(context, incident)]


def _is_peer_excused(context: PullContext, incident: _Incident) -> bool:
    """Return whether the peer's own pull of the image explains why it was given up."""
    # The peer that a supplier has given up may be our own node.
    if incident.peer == context.pull.node:
        peer_pulls = [context.pull]
    else:
        peer_pulls = context.concurrent_pulls_by_node.get(incident.peer, [])

    # A peer can't send what it has not received yet.
    if incident.failover.reason in ("stalled", "closed"):
        return any(_was_lacking(peer_pull, incident.part.digest, incident.happened_at) for peer_pull in peer_pulls)

    # The peer was chosen to download from the registry for all nodes, and was replaced because that took too long.
    if incident.failover.reason == "replaced":
        return _was_held_up_by_registry(context, peer_pulls, incident.happened_at)

    return False


def _was_held_up_by_registry(context: PullContext, peer_pulls: list[PullInfo], failover_at: float) -> bool:
    # The peer's download was running, so it could only pass on what the registry sent.
    if any(_was_receiving_from_registry(peer_pull, failover_at) for peer_pull in peer_pulls):
        return True

    # The peer was waiting for the registry. If the registry then served a node well, the fault may still be the peer's.
    if any(_was_awaiting_registry(peer_pull, failover_at) for peer_pull in peer_pulls):
        return _has_registry_stayed_slow(context, failover_at)

    return False


def _was_lacking(peer_pull: PullInfo, digest: str, failover_at: float) -> bool:
    """Return whether the peer's pull was running, and did not have the whole part yet."""
    if peer_pull.took_s is None:  # its mirror has missed the beginning, so we can't tell
        return False
    failover_s = failover_at - peer_pull.began_at
    same_parts = [part for part in peer_pull.parts if part.digest == digest]
    return any(0 < failover_s < request_period(peer_pull, part).ended_s for part in same_parts)


def _was_receiving_from_registry(peer_pull: PullInfo, failover_at: float) -> bool:
    failover_s = failover_at - peer_pull.began_at
    return any(segment.began_s < failover_s < segment.ended_s for segment in segments_from("registry", peer_pull))


def _was_awaiting_registry(peer_pull: PullInfo, failover_at: float) -> bool:
    """Return whether the peer had turned to the registry for a part, and that part was still incomplete."""
    failover_s = failover_at - peer_pull.began_at
    for part in peer_pull.parts:
        had_fallen_back = part.fell_back_s is not None and part.fell_back_s < failover_s
        was_complete = is_complete(part) and request_period(peer_pull, part).ended_s <= failover_s
        if had_fallen_back and not was_complete:
            return True
    return False


def _has_registry_stayed_slow(context: PullContext, failover_at: float) -> bool:
    """Return whether each node that has got bytes from the registry since then got them much slower than usual."""
    since_failover = Period(failover_at - context.pull.began_at, inf)
    segments_by_node = context.registry_segments_during(since_failover)
    speeds = [comparable_speed(segments) for segments in segments_by_node.values()]
    return all(is_much_slower(speed, than=context.usual_registry_speed) for speed in speeds)


# -- texts --


def _failover_cause(incident: _Incident, *, shown_s: float) -> Cause:
    """Describe a failover. `shown_s` is its time, counted from the beginning of our pull."""
    node = printable_name(incident.pull.node)
    peer = printable_name(incident.peer)
    template = _FAILOVER_TEXTS.get(incident.failover.reason, _OTHER_FAILOVER_TEXT)
    if incident.failover.reason == "replaced" and not incident.pull.has_fallback:  # the peer had nobody to ask
        template = "After {time}, {node} stopped waiting for {peer}."
    evidence = template.format(
        node=node, peer=peer, time=format_duration(shown_s), fallback=incident.pull.fallback_name
    )
    return Cause(CauseKind.FAILOVER, f"{node} had to fail over from {peer}", [evidence])


def _recovery_evidence(pull: PullInfo, part: PartInfo, failover: Failover) -> list[str]:
    """Return evidence of who has sent the rest of the part after a failover."""
    rest = [segment for segment in part.segments if segment.ended_s > failover.at_s]
    if not rest:
        return []

    # We name no speed. The mirror sees the first bytes after a pause in one piece, so the speed would be too high.
    rest_s = rest[-1].ended_s - failover.at_s
    rest_size = format_size(bytes_of(rest))
    evidence = [f"Then {senders_text(pull, rest)} sent {rest_size} of that {part.kind} in {format_duration(rest_s)}."]

    pause_s = rest_s - receiving_s(rest)
    if pause_s >= MIN_MEASURABLE_S:
        evidence.append(f"For {format_duration(pause_s)} of that time, no data arrived.")
    return evidence
