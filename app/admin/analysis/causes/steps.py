"""Divides the time of a pull into steps, and explains the longest one. Pure.

This is the cause of a pull in which nothing special has gone wrong. Before the download, containerd resolves the tag,
and after it, containerd unpacks the layers. The download itself is divided by what was happening at each moment:

| Step | What was happening |
| --- | --- |
| approval | containerd was getting the manifests from the registry |
| pauses | containerd had no open request |
| waiting | Requests were open, but no part was arriving |
| registry | A part was arriving from the registry |
| unread | The mirror had bytes for containerd, which did not read them |
| peers | Parts were arriving, but only from peers, and containerd was reading them |

Each `_explain_…` function of a step gets its `time` as a text for the evidence, such as "9.0s of 13.0s".
"""

from collections import Counter
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from app.admin.analysis.causes.context import PullContext
from app.admin.analysis.causes.evidence import (
    EITHER_END_HINT,
    amount_text,
    fallback_evidence,
    printable_name,
    senders_text,
    with_evidence,
)
from app.admin.analysis.causes.registry import explain_registry_download
from app.admin.analysis.causes.suppliers import explain_suppliers
from app.admin.analysis.causes.timeline import (
    MIN_CAUSE_SHARE,
    MIN_MEASURABLE_S,
    Period,
    comparable_speed,
    covered_s,
    download_period,
    is_much_slower,
    layer_segments,
    period_of,
    receiving_s,
    request_period,
    segments_from,
    segments_of,
    shareable_parts,
    speed_of,
    stalled_s,
)
from app.admin.documents import Cause, CauseKind, PartInfo, SegmentInfo
from app.admin.units import format_duration
from app.doctor.diagnosis import join_names
from app.limits import DOWNLOAD_SLOTS

#: The second longest step is explained too if it took this share of the longest.
_MIN_SECOND_STEP_SHARE = 0.5
#: A peer is the main sender if it accounts for this share of the time that all peers spent sending.
_MIN_MAIN_SENDER_SHARE = 0.6


class _TimedStep(NamedTuple):
    seconds: float
    explain: Callable[[PullContext, str], Cause]


def explain_longest_step(context: PullContext) -> Cause:
    """Return the step that took the most time, with the evidence of the next one if that took long too."""
    pull = context.pull
    approval_s = covered_s(request_period(pull, part) for part in pull.parts if part.is_approval)
    open_s = covered_s(request_period(pull, part) for part in shareable_parts(pull) if part.requested_s is not None)
    arriving_s = receiving_s(segments_of(pull))
    registry_s = receiving_s(segments_from("registry", pull))
    steps = [
        _TimedStep(pull.resolving_s, _explain_tag),
        _TimedStep(pull.unpacking_s or 0.0, _explain_unpacking),
        _TimedStep(approval_s, _explain_approval),
        _TimedStep(pull.seconds - approval_s - max(open_s, arriving_s), _explain_pauses),
        _TimedStep(open_s - arriving_s, _explain_waiting),
        _TimedStep(registry_s, _explain_registry),
        _TimedStep(arriving_s - registry_s - pull.unread_s, _explain_peers),
        _TimedStep(pull.unread_s, _explain_unread),
    ]
    longest, second, *_ = sorted(steps, key=lambda step: step.seconds, reverse=True)

    total = format_duration(pull.took_s or 0)
    cause = longest.explain(context, f"{format_duration(longest.seconds)} of {total}")
    if second.seconds < max(MIN_MEASURABLE_S, _MIN_SECOND_STEP_SHARE * longest.seconds):
        return cause
    second_cause = second.explain(context, f"{format_duration(second.seconds)} of {total}")
    return with_evidence(cause, after=second_cause.evidence)


# -- steps in which containerd asks the mirror for nothing, or reads nothing --


def _explain_tag(context: PullContext, time: str) -> Cause:
    pull = context.pull

    # This step lasts until containerd requests the manifest, which needs a download slot. The mirror can't see a wait
    # for one, and would blame the registry for it.
    busy_slots = _explain_busy_slots(context, Period(-pull.resolving_s, 0))
    if busy_slots:
        return with_evidence(busy_slots, before=[f"{time} passed before containerd requested the manifest."])

    noun = pull.reference_noun
    hint = None
    if pull.resolver == "registry":
        hint = f"The registry resolves the {noun}. The time includes DNS, the network and its token service."
    return Cause(
        CauseKind.TAG, f"Resolving the {noun} took the most time", [f"Resolving the {noun} took {time}."], hint
    )


def _explain_approval(_context: PullContext, time: str) -> Cause:
    return Cause(
        CauseKind.APPROVAL,
        "The registry's approval took the most time",
        [f"Getting the manifests from the registry took {time}."],
        hint="A working registry sends the manifests of each pull, so that it can refuse the pull.",
    )


def _explain_pauses(context: PullContext, time: str) -> Cause:
    evidence = [f"For {time}, the mirror saw no request of this pull."]
    busy_slots = _explain_busy_slots(context, download_period(context.pull))
    if busy_slots:
        return with_evidence(busy_slots, before=evidence)
    return Cause(CauseKind.PAUSES, "Pauses between containerd's requests took the most time", evidence)


def _explain_busy_slots(context: PullContext, period: Period) -> Cause | None:
    """Return a cause if the node's other pulls had all of containerd's download slots in the middle of the period."""
    pull = context.pull
    if not pull.shares_slots:  # before containerd 2.1, each pull has its own
        return None

    middle_at = pull.began_at + (period.began_s + period.ended_s) / 2
    image_in_each_slot = []
    for other in context.other_pulls_on_node(pull):
        for part in other.parts:
            request = request_period(other, part)
            if part.requested_s and request.began_s < middle_at - other.began_at < request.ended_s:
                image_in_each_slot.append(other.image)
    if len(image_in_each_slot) < DOWNLOAD_SLOTS:
        return None

    images = list(set(image_in_each_slot))
    evidence = [f"Meanwhile, {printable_name(pull.node)} was downloading {join_names(images)}."]
    return Cause(CauseKind.DOWNLOAD_SLOTS, "Other pulls were using all of containerd's download slots", evidence)


def _explain_unread(context: PullContext, time: str) -> Cause:
    node = printable_name(context.pull.node)
    return Cause(
        CauseKind.CONTAINERD,
        f"containerd on {node} stopped reading",
        [f"For {time}, containerd read nothing although the mirror had bytes for it."],
        hint=f"Check containerd and the disk of {node}.",
    )


def _explain_unpacking(_context: PullContext, time: str) -> Cause:
    evidence = [f"Unpacking took {time}, after the last byte had arrived."]
    return Cause(CauseKind.UNPACKING, "Unpacking took the most time", evidence, "See docs/how-to/large-images.md")


# -- waiting for data --


def _explain_waiting(context: PullContext, time: str) -> Cause:
    """Name the part that has waited longest, and the source that it was waiting for."""
    pull = context.pull
    cause = Cause(CauseKind.WAITING, "Waiting for data took the most time", [f"No data arrived for {time}."])
    requested_parts = [part for part in shareable_parts(pull) if part.requested_s is not None] or pull.parts
    part = max(requested_parts, key=lambda each: request_period(pull, each).seconds - receiving_s(each.segments))

    # containerd's own download has stopped, for example because it restarted. The peer that sent the rest afterwards
    # did not cause that pause, so we don't name it.
    if _is_longest_wait_after_registry(part):
        evidence = [f"The longest wait began when containerd's download from the {pull.fallback_name} stopped."]
        return replace(
            with_evidence(cause, after=evidence), hint=f"See containerd's log on {printable_name(pull.node)}."
        )

    if part.source == "registry":
        longest_wait = f"The longest wait was for a {part.kind} that fell back to the {pull.fallback_name}."
        evidence = [longest_wait, *fallback_evidence(part)]
    elif part.segments:
        evidence = [f"The longest wait was for a {part.kind} from {senders_text(pull, part.segments)}."]
    else:
        evidence = [f"The longest wait was for a {part.kind}."]
    cause = with_evidence(cause, after=evidence)

    # If the peers were still downloading the image, the cause is what held them up.
    suppliers_cause = explain_suppliers(context, request_period(pull, part))
    if suppliers_cause:
        return with_evidence(suppliers_cause, before=cause.evidence)
    return cause


def _is_longest_wait_after_registry(part: PartInfo) -> bool:
    """Return whether the part's longest wait, for its first byte or between segments, followed the registry's bytes."""
    waits_after_registry = []
    other_waits = [part.wait_s or 0.0]
    for before, after in pairwise(part.segments):
        wait_s = after.began_s - before.ended_s
        if before.source == "registry":
            waits_after_registry.append(wait_s)
        else:
            other_waits.append(wait_s)
    return bool(waits_after_registry) and max(waits_after_registry) >= max(other_waits)


# -- receiving data --


def _explain_registry(context: PullContext, time: str) -> Cause:
    pull = context.pull
    cause = explain_registry_download(context, segments_from("registry", pull), receivers=[pull.node])
    largest_part = max(shareable_parts(pull) or pull.parts, key=lambda part: part.from_registry)
    took = f"The download from the {pull.fallback_name} took {time}."
    return with_evidence(cause, before=[took], after=fallback_evidence(largest_part))


def _explain_peers(context: PullContext, time: str) -> Cause:
    pull = context.pull

    # If peers have sent layers, only those count. A peer that has sent just a manifest is not one of the causes.
    segments = [segment for segment in layer_segments(pull) if segment.source == "peers"]
    if not segments:
        segments = segments_from("peers", pull)
    senders = senders_text(pull, segments)
    took = f"The download from peers took {time}."
    evidence = [took, f"{printable_name(pull.node)} received {amount_text(segments)} from {senders}."]

    # If the peers were still downloading the image, the cause is what held them up.
    suppliers_cause = explain_suppliers(context, period_of(segments))
    if suppliers_cause:
        return with_evidence(suppliers_cause, before=evidence)

    # After a long stall we leave out the mean speed, since it would make the senders look slow.
    stall_s = stalled_s(segments)
    if stall_s > MIN_CAUSE_SHARE * receiving_s(segments):
        return Cause(
            CauseKind.PEERS,
            "The download from peers stalled",
            [took, f"The download from {senders} stood still for {format_duration(stall_s)}."],
            hint="containerd may have restarted or retried, or either end or the network may have stalled.",
        )

    cause = Cause(CauseKind.PEERS, "The download from peers took the most time", evidence)
    slow_sender = _slow_sender_evidence(segments)
    if slow_sender:
        return with_evidence(cause, after=slow_sender)
    if receiving_s(segments) >= MIN_MEASURABLE_S:
        return replace(cause, hint=EITHER_END_HINT)
    return cause


def _slow_sender_evidence(segments: Sequence[SegmentInfo]) -> list[str]:
    """Return a line if one peer took most of the time, and was much slower than the others."""
    sending_ms: Counter[str] = Counter()
    for segment in segments:
        for peer in dict.fromkeys(segment.peers):
            sending_ms[peer] += round(1000 * (segment.ended_s - segment.began_s))
    if not sending_ms:
        return []

    main_sender, main_sender_ms = sending_ms.most_common(1)[0]
    if main_sender_ms < _MIN_MAIN_SENDER_SHARE * sending_ms.total():
        return []

    # A segment with several senders does not tell the speed of one of them.
    sent_alone = [segment for segment in segments if segment.peers == [main_sender]]
    other_segments = [segment for segment in segments if segment.peers != [main_sender]]
    speed = speed_of(sent_alone)
    if speed and is_much_slower(speed, than=comparable_speed(other_segments)):
        return [f"The slowest sender was {printable_name(main_sender)}, with {amount_text(sent_alone)}."]
    return []
