"""Describes a download from the registry, and finds out whether the registry was slower than usual. Pure.

A slow download does not prove a slow registry. Suppose that earlier pulls got 8 MB/s, and this one gets 2 MB/s.

- If another node gets 8 MB/s at the same time, the problem is between the registry and this node.
- If four nodes get 2 MB/s each, they share an uplink that is as fast as ever.

We say that the registry has become slower only if neither is the case.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from app.admin.analysis.causes.context import PullContext
from app.admin.analysis.causes.evidence import amount_text, printable, registry_or_other_hosts, with_evidence
from app.admin.analysis.causes.timeline import (
    MAX_SLOW_SHARE,
    MIN_MEASURABLE_S,
    NodeSpeed,
    Period,
    bytes_of,
    comparable_speed,
    download_period,
    is_much_slower,
    longest_gap,
    overlap_s,
    period_of,
    receiving_s,
    speed_during,
    speed_of,
    stalled_s,
)
from app.admin.documents import Cause, CauseKind, SegmentInfo
from app.admin.units import duration, rate
from app.doctor.diagnosis import join_names

#: A smaller layer has too few chunks to gain much from containerd's parallel download.
_MIN_LARGE_LAYER_BYTES = 50_000_000


def explain_registry_download(context: PullContext, segments: Sequence[SegmentInfo], receivers: Sequence[str]) -> Cause:
    """Describe these segments, which the registry has sent to the nodes `receivers`.

    The cause's kind is `SLOW_REGISTRY` if the registry was slower than in earlier pulls, and otherwise `REGISTRY`.
    """
    sender = registry_or_other_hosts(pull for pull in context.pull_and_herd() if pull.node in receivers)
    evidence = [f"The {sender} sent {amount_text(segments)} to {join_names(receivers)}."]
    cause = Cause(CauseKind.REGISTRY, "The download from the registry took the most time", evidence)

    # The speed of a small or short download shows only the round trips, and how often the mirror polls.
    if not comparable_speed(segments) or receiving_s(segments) < MIN_MEASURABLE_S:
        return cause
    cause = replace(cause, hint=_large_layer_hint(segments))

    # A node that was fast only before or after a stall does not show that the registry worked during it.
    whole_period = period_of(segments)
    stall_s = stalled_s(segments)
    if stall_s:
        cause = with_evidence(cause, after=[f"That download stalled for {duration(stall_s)}."])
        fastest = _fastest_receiver(context, longest_gap(segments))
    else:
        fastest = _fastest_receiver(context, whole_period)

    # The registry has served another node well, so the problem is on the way to these nodes.
    speed = speed_of(segments)
    usual_speed = context.usual_registry_speed
    is_fastest_as_usual = fastest.bytes_per_s >= MAX_SLOW_SHARE * usual_speed
    if is_much_slower(speed, than=fastest.bytes_per_s) and is_fastest_as_usual:
        line = f"Meanwhile, the {sender} sent {rate(fastest.bytes_per_s)} to {printable(fastest.node)}."
        hint = f"Check the network between the {sender} and {join_names(receivers)}."
        return replace(with_evidence(cause, after=[line]), hint=hint)

    if not is_much_slower(speed, than=usual_speed):
        return cause

    # Nodes that download at the same time share the uplink. Each is then slow, although the registry is not.
    segments_by_node = context.registry_segments_during(whole_period)
    total_speed = speed_during(whole_period, [segment for sent in segments_by_node.values() for segment in sent])
    if not is_much_slower(total_speed, than=usual_speed):
        line = f"Meanwhile, it sent {rate(total_speed)} to {len(segments_by_node)} nodes together."
        return with_evidence(cause, after=[line])

    # Downloads of other images may have filled the uplink. We can't tell whether they share it, so we only name them.
    evidence = [*cause.evidence, f"In earlier pulls, the {sender} sent {rate(usual_speed)}."]
    competing_images = _competing_images(context, own_bytes=bytes_of(segments))
    if competing_images:
        evidence.append(f"Meanwhile, nodes also downloaded {join_names(competing_images)} from a registry.")
    hint = f"Check the {sender}, and the network between it and the nodes."
    if cause.hint:
        hint += f" {cause.hint}"
    headline = "The download from the registry was slower than in earlier pulls"
    return Cause(CauseKind.SLOW_REGISTRY, headline, evidence, hint)


def _fastest_receiver(context: PullContext, period: Period) -> NodeSpeed:
    """Return the node to which the registry was sending this image fastest. Its speed is 0 if there is none."""
    segments_by_node = context.registry_segments_during(period)
    speeds = [NodeSpeed(comparable_speed(segments), node) for node, segments in segments_by_node.items()]
    return max(speeds, default=NodeSpeed(0.0, node=""))


def _competing_images(context: PullContext, own_bytes: int) -> list[str]:
    """Return the other images of which a pull got over half of `own_bytes` from a registry during our pull."""
    pull = context.pull
    images = set()
    for other in context.all_pulls:
        # The other pull got about `from_registry * shared_s / seconds` meanwhile. Its `seconds` may be 0, so we
        # multiply both sides by it.
        shared_s = overlap_s(pull, other, download_period(pull))
        is_large = other.from_registry * shared_s > other.seconds * own_bytes / 2
        if other.digest != pull.digest and is_large:
            images.add(other.image)
    return list(images)


def _large_layer_hint(segments: Sequence[SegmentInfo]) -> str | None:
    """Return a hint if one large layer was the only download from the registry for at least half of the time."""
    largest = max(segments, key=lambda segment: segment.bytes)
    total_s = receiving_s(segments)
    alone_s = total_s - receiving_s(segment for segment in segments if segment is not largest)
    if largest.bytes < _MIN_LARGE_LAYER_BYTES or alone_s < total_s / 2 or stalled_s(segments):
        return None

    # The mirror sees neither the registry's limits nor containerd's connections, so the hint only names a possibility.
    return (
        "One layer took most of the download. If the registry limits each connection, parallel chunks may help:"
        " see docs/how-to/large-images.md#download-a-large-layer-in-chunks"
    )
