"""Reads times and speeds from the record of a pull. Pure.

A *segment* is a stretch of time in which a part of the image, such as a layer, came from peers or from the registry.
containerd downloads several parts at once, so we can't add up the times of their segments. If one layer arrives from
second 0 to 4 and another from 2 to 6, the node was receiving for 6 s. With 12 MB each, its speed was 4 MB/s.

The record is also coarse. The mirror polls containerd's progress, and containerd writes only whole pieces. So a short
gap may not be real, and the speed of a small download says little. The limits below keep such noise out of the causes.
"""

from collections.abc import Iterable, Sequence
from math import inf
from typing import Literal, NamedTuple

from app.admin.documents import PartInfo, PullInfo, SegmentInfo
from app.limits import PIECE_BYTES

#: Shorter gaps and transfers are ignored, since they may only show how often the mirror polls.
MIN_MEASURABLE_S = 1.0
#: If a pull fails within this time, we don't judge its speeds, and allow for downloads that the mirror has missed.
SHORT_PULL_S = 5.0
#: A speed counts as much slower than another if it is at most this share of it.
MAX_SLOW_SHARE = 0.5
#: A failover, stall or silence explains a download if it may have cost more than this share of its time.
MIN_CAUSE_SHARE = 0.25
#: The speed of a smaller download depends on the round trips rather than on the sender, so it is not compared.
_MIN_COMPARED_BYTES = 4_000_000
#: A download that takes this long is compared even if it is smaller.
_MIN_COMPARED_S = 5.0


class Period(NamedTuple):
    """A stretch of time, in seconds since the `began_at` of a pull."""

    began_s: float
    ended_s: float

    @property
    def seconds(self) -> float:
        return self.ended_s - self.began_s


class NodeSpeed(NamedTuple):
    """How fast a node has received bytes. These sort by speed."""

    bytes_per_s: float
    node: str


# -- pulls and parts --


def registry_of(pull: PullInfo) -> str:
    return pull.image.partition("/")[0]


def shareable_parts(pull: PullInfo) -> list[PartInfo]:
    """Return the parts without the approvals. Those would make the registry a sender of each pull from peers."""
    return [part for part in pull.parts if not part.is_approval]


def segments_of(pull: PullInfo) -> list[SegmentInfo]:
    return [segment for part in shareable_parts(pull) for segment in part.segments]


def segments_from(source: Literal["peers", "registry"], pull: PullInfo) -> list[SegmentInfo]:
    return [segment for segment in segments_of(pull) if segment.source == source]


def layer_segments(pull: PullInfo) -> list[SegmentInfo]:
    return [segment for part in pull.parts if part.kind == "layer" for segment in part.segments]


def download_period(pull: PullInfo) -> Period:
    """Return the time from the first request for a part to the last byte, without the tag and the unpacking."""
    return Period(0, pull.seconds)


def request_period(pull: PullInfo, part: PartInfo) -> Period:
    """Return the time from containerd's request until the part was complete, or the pull ended without it."""
    requested_s = part.requested_s or 0.0
    if not is_complete(part):
        return Period(requested_s, pull.seconds)
    if not part.segments:
        return Period(requested_s, requested_s)
    return Period(requested_s, part.segments[-1].ended_s)


def is_complete(part: PartInfo) -> bool:
    """Return whether containerd has the part, from this pull or from before."""
    return part.state in ("complete", "present")


def overlap_s(pull: PullInfo, other: PullInfo, period: Period) -> float:
    """Return for how long the other pull was downloading during a period of `pull`. It is 0 or less if it was not."""
    other_began_s = other.began_at - pull.began_at
    return min(period.ended_s, other_began_s + other.seconds) - max(period.began_s, other_began_s)


# -- times --


def covered_s(periods: Iterable[Period]) -> float:
    """Return the time that the periods cover together. Where they overlap, it counts once."""
    total_s = 0.0
    counted_until_s = -inf
    for period in sorted(periods):
        total_s += max(0.0, period.ended_s - max(period.began_s, counted_until_s))
        counted_until_s = max(counted_until_s, period.ended_s)
    return total_s


def receiving_s(segments: Iterable[SegmentInfo]) -> float:
    """Return for how long at least one of the segments was running. Gaps inside a segment count too."""
    return covered_s(Period(segment.began_s, segment.ended_s) for segment in segments)


def period_of(segments: Sequence[SegmentInfo]) -> Period:
    """Return the period from the first byte of the segments to the last."""
    if not segments:
        return Period(0, 0)
    return Period(min(segment.began_s for segment in segments), max(segment.ended_s for segment in segments))


def stalled_s(segments: Sequence[SegmentInfo]) -> float:
    """Return for how long all running segments stood still at once, or 0 if that may not have been a real stall."""
    flowing_periods = []
    segments_with_gap = 0
    for segment in segments:
        gap_s, gap_after_s = segment.gap
        flowing_periods.append(Period(segment.began_s, segment.began_s + gap_after_s))
        flowing_periods.append(Period(segment.began_s + (gap_s + gap_after_s), segment.ended_s))
        if gap_s > 0:
            segments_with_gap += 1

    silent_s = receiving_s(segments) - covered_s(flowing_periods)
    if silent_s < MIN_MEASURABLE_S:
        return 0.0

    # containerd writes whole pieces, so a slow download has gaps although its bytes keep arriving: each segment may
    # have received a piece unseen. It is a stall only if even that would be much slower than the download's mean. With
    # pieces of 1 MiB, a gap of 10 s within 15 s is a stall in a layer of 20 MB, but not in one of 2 MB.
    unseen_bytes = PIECE_BYTES * segments_with_gap
    expected_bytes = silent_s * speed_of(segments)
    if unseen_bytes >= MAX_SLOW_SHARE * expected_bytes:
        return 0.0
    return silent_s


def longest_gap(segments: Iterable[SegmentInfo]) -> Period:
    """Return the longest time without new bytes in one of the segments, without its inexact ends."""
    segment = max(segments, key=lambda each: each.gap)
    gap_s, gap_after_s = segment.gap
    began_s = segment.began_s + gap_after_s
    return Period(began_s + MIN_MEASURABLE_S, began_s + gap_s - MIN_MEASURABLE_S)


# -- speeds, in bytes per second --


def bytes_of(segments: Iterable[SegmentInfo]) -> int:
    return sum(segment.bytes for segment in segments)


def speed_of(segments: Sequence[SegmentInfo]) -> float:
    """Return the mean speed of the segments together, while at least one of them was running."""
    seconds = receiving_s(segments)
    return bytes_of(segments) / seconds if seconds else 0.0


def comparable_speed(segments: Sequence[SegmentInfo]) -> float:
    """Return `speed_of` the segments, or 0 if they are too small and short for it to mean anything."""
    if bytes_of(segments) < _MIN_COMPARED_BYTES and receiving_s(segments) < _MIN_COMPARED_S:
        return 0.0
    return speed_of(segments)


def speed_during(period: Period, segments: Iterable[SegmentInfo]) -> float:
    """Return the speed of the segments together during a period, which must not be empty.

    We don't know how the bytes were spread within a segment, so we assume that they arrived evenly.
    """
    bytes_in_period = []
    for segment in segments:
        shared_s = min(period.ended_s, segment.ended_s) - max(period.began_s, segment.began_s)
        bytes_in_period.append(speed_of([segment]) * max(0.0, shared_s))
    return sum(bytes_in_period) / period.seconds


def is_much_slower(speed: float, *, than: float) -> bool:
    return speed <= MAX_SLOW_SHARE * than
