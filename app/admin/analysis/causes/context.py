"""Puts one pull beside the pulls of all nodes, on a common time axis. Pure.

The record of a pull counts its times from its own beginning, so those of other pulls must be shifted before we compare.

The records also need a correction. containerd downloads from the registry by itself, and the mirror sees only the whole
pieces that it writes. So a very slow registry looks like a long silence and then a fast download: if a layer of 1 MB
falls back at second 3, and shows up between seconds 9 and 10, the registry seems to send 1 MB/s. The silence would then
be blamed on a healthy node. We let that download begin at the fallback, which gives 143 kB/s.
Case: `test_a_slower_registry_is_not_blamed_on_a_root`.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property
from statistics import median

from msgspec.structs import replace

from app.admin.analysis.causes.timeline import (
    Period,
    comparable_speed,
    download_period,
    overlap_s,
    registry_of,
    segments_from,
)
from app.admin.documents import PartInfo, PullInfo, SegmentInfo


class PullContext:
    """The pull that we explain, and the other pulls. Each `Period` counts from the beginning of `pull`."""

    def __init__(self, pull: PullInfo, all_pulls: Sequence[PullInfo]) -> None:
        #: The known pulls of all nodes, as they were reported.
        self.all_pulls = all_pulls
        self._pulls_by_node: defaultdict[str, list[PullInfo]] = defaultdict(list)
        for other in all_pulls:
            self._pulls_by_node[other.node].append(other)

        #: The pull that we explain, with corrected times.
        self.pull = self.with_corrected_times(pull)

        #: The pulls of other nodes that downloaded the same image at the same time, also with corrected times.
        self.concurrent_pulls_by_node: dict[str, list[PullInfo]] = {}
        for other in all_pulls:
            if other.digest == pull.digest and other.node != pull.node and _overlaps(pull, other):
                self.concurrent_pulls_by_node.setdefault(other.node, []).append(self.with_corrected_times(other))

    def concurrent_pulls(self) -> list[PullInfo]:
        return [other for pulls in self.concurrent_pulls_by_node.values() for other in pulls]

    def other_pulls_on_node(self, pull: PullInfo) -> list[PullInfo]:
        """Return the other pulls of this pull's node, of any image and at any time."""
        return [other for other in self._pulls_by_node[pull.node] if other.id != pull.id]

    def with_corrected_times(self, pull: PullInfo) -> PullInfo:
        """Return the pull, in which downloads from the registry begin at their fallback instead of their first byte."""
        # Another pull may have had containerd's download slots. The registry then had no request yet, and we can't tell
        # when it got one.
        if pull.shares_slots and any(_overlaps(pull, other) for other in self.other_pulls_on_node(pull)):
            return pull

        peer_segments = segments_from("peers", pull)
        return replace(pull, parts=[_begin_at_fallback(part, peer_segments) for part in pull.parts])

    def segments_during(self, period: Period, other: PullInfo, segments: Iterable[SegmentInfo]) -> list[SegmentInfo]:
        """Return those segments of the other pull that overlap the period, with their times counted from our pull."""
        shift_s = other.began_at - self.pull.began_at
        shifted = [replace(each, began_s=each.began_s + shift_s, ended_s=each.ended_s + shift_s) for each in segments]
        return [each for each in shifted if each.began_s < period.ended_s and each.ended_s > period.began_s]

    def registry_segments_during(self, period: Period) -> dict[str, list[SegmentInfo]]:
        """Return by node what the registry was sending of this image. Nodes that received nothing are left out."""
        segments_by_node: dict[str, list[SegmentInfo]] = {}
        for pull in (self.pull, *self.concurrent_pulls()):
            for segment in self.segments_during(period, pull, segments_from("registry", pull)):
                segments_by_node.setdefault(pull.node, []).append(segment)
        return segments_by_node

    @cached_property
    def usual_registry_speed(self) -> float:
        """The median speed at which the same registry has sent earlier pulls of any image, or 0 if there are none."""
        speeds = []
        for other in self.all_pulls:
            is_earlier = other.began_at + other.seconds < self.pull.began_at
            is_fully_recorded = other.took_s and other.parts
            if is_earlier and is_fully_recorded and registry_of(other) == registry_of(self.pull):
                speed = comparable_speed(segments_from("registry", self.with_corrected_times(other)))
                if speed:
                    speeds.append(speed)
        return median(speeds) if speeds else 0.0


def _overlaps(pull: PullInfo, other: PullInfo) -> bool:
    return overlap_s(pull, other, download_period(pull)) > 0


def _begin_at_fallback(part: PartInfo, peer_segments: Sequence[SegmentInfo]) -> PartInfo:
    """Return the part with its last segment extended back towards the fallback, if the registry has sent that."""
    if part.fell_back_s is None or not part.segments:
        return part
    *earlier_segments, download = part.segments
    if download.source != "registry":
        return part

    # We estimate when containerd asked the registry. That was not before the part's own earlier segments had ended. And
    # while the pull was receiving from peers, this part may have waited for a download slot.
    asked_registry_s = part.fell_back_s
    for segment in (*peer_segments, *earlier_segments):
        if segment.began_s < download.began_s:
            asked_registry_s = max(asked_registry_s, segment.ended_s)
    began_s = min(download.began_s, asked_registry_s)

    # The gap counts from the segment's beginning, and must stay where it was.
    gap_s, gap_after_s = download.gap
    gap = (gap_s, gap_after_s + download.began_s - began_s)
    return replace(part, segments=[*earlier_segments, replace(download, began_s=began_s, gap=gap)])
