"""Recognizes a node that is itself the reason for its slow pull. Pure.

One slow transfer does not tell which of its ends is at fault. But suppose that node-1 gets 1 MB/s from node-2 and then
1 MB/s from node-3, while another node gets the same image from peers at 10 MB/s. What the slow transfers have in common
is node-1. So we name a node if it had several senders, and it was slow with each of them. One fast sender clears it.
"""

from collections import defaultdict
from collections.abc import Sequence

from app.admin.analysis.causes.context import PullContext
from app.admin.analysis.causes.evidence import amount_text, printable_name, senders_text
from app.admin.analysis.causes.suppliers import main_suppliers
from app.admin.analysis.causes.timeline import (
    MIN_MEASURABLE_S,
    NodeSpeed,
    comparable_speed,
    download_period,
    is_much_slower,
    layer_segments,
    period_of,
    receiving_s,
    segments_from,
    segments_of,
    speed_during,
    stalled_s,
)
from app.admin.documents import Cause, CauseKind, PullInfo, SegmentInfo
from app.admin.units import format_rate


def explain_slow_node(context: PullContext) -> Cause | None:
    """Return a cause if the pull had several senders, and was much slower with each than another node was."""
    pull = context.pull
    segments = layer_segments(pull)
    transfers = _transfers_by_sender(pull, segments)
    if len(transfers) < 2:
        return None

    # A stall lowers the speed of a node that is not slow. So do peers that are still downloading the image themselves.
    if stalled_s(segments) or main_suppliers(context, download_period(pull)):
        return None

    compared_pulls = _pulls_to_compare(context)
    if not compared_pulls:
        return None

    # Senders that run at the same time share the node's link. So we count all that the node received during a transfer,
    # and compare it with the best speed from the same kind of source: peers, or the registry.
    for transfer in transfers:
        source = transfer[0].source
        best_speed = max(comparable_speed(segments_from(source, other)) for other in compared_pulls)
        own_speed = speed_during(period_of(transfer), segments)
        if not is_much_slower(own_speed, than=best_speed):
            return None

    node = printable_name(pull.node)
    fastest = max(NodeSpeed(comparable_speed(segments_of(other)), other.node) for other in compared_pulls)
    evidence = [
        f"{node} received {amount_text(segments)} from {senders_text(pull, segments)}.",
        f"{printable_name(fastest.node)} received the same image at {format_rate(fastest.bytes_per_s)}.",
    ]
    hint = f"Check the network and the load of {node}."
    return Cause(CauseKind.SLOW_NODE, f"All senders were slow for {node}", evidence, hint)


def _transfers_by_sender(pull: PullInfo, segments: Sequence[SegmentInfo]) -> list[list[SegmentInfo]]:
    """Return the segments of each sender that has sent for long enough to be judged. The registry is a sender too."""
    segments_by_sender: defaultdict[str, list[SegmentInfo]] = defaultdict(list)
    for segment in segments:
        has_one_sender = segment.source == "registry" or len(segment.peers) == 1
        if has_one_sender:
            segments_by_sender[senders_text(pull, [segment])].append(segment)
    return [transfer for transfer in segments_by_sender.values() if receiving_s(transfer) >= MIN_MEASURABLE_S]


def _pulls_to_compare(context: PullContext) -> list[PullInfo]:
    """Return the pulls of other nodes whose speeds show what the senders can deliver."""
    pull = context.pull
    concurrent_pulls = context.concurrent_pulls()

    # A pull from another time is weaker evidence, since the peers may have been idle then and overloaded now. We use
    # such pulls only if there is no concurrent one, and if ours has fallen back to the registry. The registry does not
    # suffer from overloaded peers, so if it was slow too, the fault is likely this node's.
    if concurrent_pulls or not pull.fell_back:
        return concurrent_pulls
    same_image = [other for other in context.all_pulls if other.digest == pull.digest and other.node != pull.node]
    return [context.with_corrected_times(other) for other in same_image]
