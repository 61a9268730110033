"""Says in a few sentences where most of a pull's time has gone. Pure.

The sentences state only what was seen:

- A transfer that stalls or is slow is named by both its ends. The cause can be either of them, or the network.
- A mirror that stands still measures only itself. So its speeds and failovers say nothing about its peers.
- A peer can't send what it still lacks. So the sentence follows such *suppliers* back to where their bytes came from.
- The registry is compared with earlier pulls, and never with the deadline's estimate.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, pairwise
from statistics import median

from msgspec.structs import replace

from app.admin.documents import Failover, PartInfo, PullInfo, SegmentInfo
from app.admin.units import duration, rate, size, span
from app.doctor.diagnosis import join_names
from app.source import DOWNLOAD_SLOTS, PIECE_BYTES

#: A failover or a stall is the main cause if it may have cost this share of the download.
_MIN_CAUSE_SHARE = 0.25
#: A mirror is starved if its timers were late by this share of a pull. They show only a part of its waits.
_MIN_STARVED_SHARE = 0.2
#: The second longest step is named too if it has taken this share of the longest.
_MIN_SECOND_SHARE = 0.5
#: A sender is the main one if it has sent for this share of the time in which any peer has.
_MAIN_SHARE = 0.6
#: The speed of a smaller download shows the round trips rather than the sender.
_MIN_COMPARED_BYTES = 4_000_000
#: A download that takes this long is compared even if it is smaller.
_MIN_COMPARED_S = 5.0
#: A new root that is replaced within this time has had no chance to send bytes.
_MAX_TAKEOVER_S = 2.0
#: Two speeds are compared only if one is at most this share of the other.
_MAX_SLOW_SHARE = 0.5
#: A shorter gap, or a shorter transfer from one sender, may only show how the mirror samples the bytes.
_MIN_SAMPLE_S = 1.0
#: What a node has seen of a peer, by the reason of the failover. For other reasons, the peer has "failed".
_FAILURES = {
    "closed": "The transfer from {peer} broke off",
    "corrupt": "{peer} sent wrong bytes",
    "denied": "{node} and {peer} could not authenticate each other",
    "refused": "{node} could not connect to {peer}",
    "replaced": "{node} stopped waiting for {peer} to download the image",
    "stalled": "The transfer from {peer} to {node} stalled",
    "timeout": "{node} got no response from {peer}",
}
_EITHER_END = " (the limit can be at either end, or in the network)"
#: Why the cluster has resolved a tag that may move, by `PullInfo.resolver`.
_NO_DIGEST = {"outage": "was down for this node", "fallback": "gave no digest (--fallback-tags)"}

#: A beginning and an end, in seconds from the beginning of the pull that is explained.
_Period = tuple[float, float]


def cause(pull: PullInfo, others: Sequence[PullInfo]) -> str | None:
    """Return the sentences, or None if the mirror has seen too little. `others` are the pulls of all nodes."""
    if pull.problem:
        return f"The name was {pull.problem}."
    if pull.took_s is None or not pull.parts:
        return None
    if pull.state == "done" and all(part.requested_s is None for part in pull.parts):
        return "Other pulls on this node have downloaded its parts, so the bytes count for them."
    why = failure(pull) or (
        f"containerd stopped at {size(pull.received)} of {size(pull.size)}, as after a broken transfer, a timeout"
        " or a restart, or with a full disk"
    )
    failed = f"The pull failed or was cancelled: {why}. See the pod's events."
    is_brief = pull.state == "failed" and pull.took_s < _MIN_COMPARED_S
    inquiry = _Inquiry(pull, others)
    times = [inquiry.failover()[1]] if is_brief else inquiry.sentences()  # speeds would distract from a brief failure
    said = [_outage(pull), failed * (pull.state == "failed"), *times]
    # Two steps can have the same origin.
    return " ".join(dict.fromkeys(re.split(r"(?<=\.) ", " ".join(filter(None, said)))))


def failure(pull: PullInfo) -> str:
    """Return at which step a failed pull has ended, and the possible reasons. Or nothing."""
    if pull.unpacking_s is not None:
        return (
            "all bytes arrived, but containerd did not finish unpacking; the node's disk may lack space or inodes,"
            " or a layer may be invalid"
        )
    if _starved(pull):
        return ""
    if any(each.state == "failed" and 0 < each.size == each.received for each in pull.parts):
        return "containerd got all bytes of a blob, but did not store it; they may be wrong, or the node's disk full"
    blobs = [each for each in pull.parts if each.kind != "manifest" and each.source == "registry"]
    # A request that waits for peers until the pull is cancelled also ends as one for the registry.
    late_s = pull.seconds - _MIN_SAMPLE_S
    asked = [it for it in blobs if (it.left_s or 0) < max(late_s, (it.requested_s or 0) + _MIN_SAMPLE_S)]
    kinds = [each.kind for each in asked if each.state == "failed" and not each.from_registry]
    if not kinds or sum(each.state == "failed" and each.received > 0 for each in pull.parts) >= DOWNLOAD_SLOTS:
        return ""  # the others have only waited for a download slot
    why = "the registry may lack it, or its storage may be down or blocked by a firewall"
    if any(each.from_registry for each in blobs):
        why = "the registry sent other blobs, and may lack or refuse that, or the network may drop it (firewall, MTU)"
    if pull.seconds >= _MIN_COMPARED_S:
        return f"a {kinds[-1]} did not arrive; {why}"
    # containerd may have written and deleted a download between two looks of the mirror.
    return f"a {kinds[-1]} was not stored; {why}. Or containerd rejected it (wrong bytes, full disk)"


def _starved(pull: PullInfo) -> str:
    if pull.starved_s < max(_MIN_SAMPLE_S, _MIN_STARVED_SHARE * (pull.took_s or pull.seconds)):
        return ""
    return (
        f"The mirror on {join_names([pull.node])} was too busy or stood still for at least {duration(pull.starved_s)}:"
        " check its CPU limit, and the load of that node."
    )


def _outage(pull: PullInfo) -> str:
    if pull.resolver not in _NO_DIGEST:
        return ""
    age = "No node knew when the registry had last confirmed this digest"
    if pull.digest_age_s is not None:
        age = f"The registry had last confirmed this digest {span(pull.digest_age_s)} earlier"
    return f"{_registry(pull)} {_NO_DIGEST[pull.resolver]}, so the cluster resolved the tag. {age}."


class _Inquiry:
    """Explains the time of one pull, with the help of the others."""

    def __init__(self, pull: PullInfo, others: Sequence[PullInfo]) -> None:
        self._pull, self._others = pull, others
        #: The pulls of the same image that ran at the same time, by node.
        self._herd: defaultdict[str, list[PullInfo]] = defaultdict(list)
        for each in others:
            if each.digest == pull.digest and each.node != pull.node and self._overlap_s(each, (0, pull.seconds)) > 0:
                self._herd[each.node].append(each)

    def sentences(self) -> list[str]:
        pull = self._pull
        if starved := _starved(pull):
            return [starved]
        failover_s, failover = self.failover()
        if pull.seconds - pull.unread_s >= max(pull.resolving_s, pull.unpacking_s or 0.0, pull.unread_s):
            if receiver := self._slow_receiver():
                return [receiver]
            if fallback := self._fallback():
                return [failover, fallback]
            if failover_s > _MIN_CAUSE_SHARE * pull.seconds:
                return [failover]
        open_s = _covered_s((it.requested_s, _end_s(pull, it)) for it in pull.parts if it.requested_s is not None)
        moving_s, registry_s = _moving_s(_segments(pull)), _moving_s(_segments(pull, "registry"))
        by_registry = ", which the registry resolves (including DNS, the network and its token service)"
        tag = "the tag" + by_registry * (pull.resolver == "registry")
        pauses = "pauses in which the mirror saw no request of this pull"
        steps: list[tuple[float, Callable[[], str]]] = [
            (pull.resolving_s, lambda: self._queued((-pull.resolving_s, 0), "the tag") or tag),
            (
                pull.unpacking_s or 0.0,
                lambda: "unpacking, after the last byte had arrived (see docs/how-to/large-images.md)",
            ),
            (pull.seconds - max(open_s, moving_s), lambda: self._queued((0, pull.seconds), "pauses") or pauses),
            (open_s - moving_s, self._waiting),
            (registry_s, self._from_registry),
            (moving_s - registry_s - pull.unread_s, self._from_peers),
            (
                pull.unread_s,
                lambda: f"containerd on {join_names([pull.node])}, which read nothing: check it, and the node's disk",
            ),
        ]
        (seconds, text), (more_s, more) = sorted(steps, key=lambda step: -step[0])[:2]
        said = [f"{duration(seconds)} of {duration(pull.took_s or 0)} went to {text()}."]
        if more_s >= max(_MIN_SAMPLE_S, _MIN_SECOND_SHARE * seconds):
            said.append(f"Another {duration(more_s)} went to {more()}.")
        return [*said, failover]

    # -- the steps --

    def _queued(self, period: _Period, step: str) -> str:
        """Name the node's other pulls if they had all download slots. The mirror can't see the wait for a slot."""
        pull, at = self._pull, self._pull.began_at + sum(period) / 2
        parts = ((it, part) for it in self._others if it.node == pull.node and it.id != pull.id for part in it.parts)
        busy = [it.image for it, part in parts if 0 < (part.requested_s or 0) < at - it.began_at < _end_s(it, part)]
        slots = f"containerd's download slots, which were busy with {join_names(list(set(busy)))}"
        return f"{step}, or to the wait for {slots}" if pull.shares_slots and len(busy) >= DOWNLOAD_SLOTS else ""

    def _slow_receiver(self) -> str:
        """Return a sentence if several senders had the image, and all were much slower than for other nodes."""
        pull, segments = self._pull, _layer_segments(self._pull)
        by_sender: defaultdict[str, list[SegmentInfo]] = defaultdict(list)
        for each in segments:
            if each.source == "registry" or len(each.peers) == 1:
                by_sender[_senders([each])].append(each)
        sampled = [its for its in by_sender.values() if _moving_s(its) >= _MIN_SAMPLE_S]
        if len(sampled) < 2 or _stalled_s(segments) or self._suppliers((0, pull.seconds), 0.5):
            return ""
        # A node that pulls alone is compared with other times, but only if it has tried the registry too.
        more = [it for it in self._others if it.digest == pull.digest] if pull.fell_back and not self._herd else []
        if any(_total_speed(segments, it) > _MAX_SLOW_SHARE * self._fastest(it[0].source, more)[0] for it in sampled):
            return ""
        (best, other), node = self._fastest(None, more), join_names([pull.node])
        return (
            f"{node} got only {rate(_speed(segments))} from all its senders ({_senders(segments)}), while"
            f" {join_names([other])} got {rate(best)}: check the network and the load of {node}."
        )

    def _fallback(self) -> str:
        parts = [part for part in self._pull.parts if part.fallback_reason == "deadline"]
        if not (rest := [each for part in parts for each in part.segments[-1:] if each.source == "registry"]):
            return ""
        first_s = min(each.began_s for each in rest)
        at_s = min((part.left_s for part in parts if part.left_s is not None), default=first_s)
        waiting = f", after {duration(first_s - at_s)} of waiting" if first_s - at_s >= _MIN_SAMPLE_S else ""
        rest = [each for each in _segments(self._pull, "registry") if each.ended_s >= at_s]
        sent = [each for each in _segments(self._pull, "peers") if each.began_s < at_s]
        got = f"only {size(_bytes(sent))} from {_senders(sent)}" if sent else "nothing from its peers"
        if (silent_s := at_s - max((each.ended_s for each in sent), default=at_s)) > _MIN_CAUSE_SHARE * at_s:
            got += f", and nothing in the last {duration(silent_s)}"
        why = self._origin((0, at_s)) or _EITHER_END
        return (
            f"After {duration(at_s)}, {join_names([self._pull.node])} had got {got}{why}."
            f" So the mirror left the rest to the registry, which sent {self._amount(rest)}{waiting}."
        )

    def _waiting(self) -> str:
        pull = self._pull
        requested = [each for each in pull.parts if each.requested_s is not None] or pull.parts
        part = max(requested, key=lambda it: _end_s(pull, it) - (it.requested_s or 0.0) - _moving_s(it.segments))
        gaps = [(after.began_s - before.ended_s, before.source) for before, after in pairwise(part.segments)]
        if max([(part.wait_s or 0.0, ""), *gaps])[1] == "registry":
            return f"waiting, after containerd's own download had broken off: see its log on {join_names([pull.node])}"
        source = f" from {_senders(part.segments)}" if part.segments else ""
        if part.source == "registry":
            source = f" that was left to the registry{_reason(part)}"
        origin = self._origin((part.requested_s or 0.0, _end_s(pull, part)))
        return f"waiting, longest for a {part.kind}{source}{origin}"

    def _from_registry(self) -> str:
        largest = max(self._pull.parts, key=lambda part: part.from_registry)
        return f"the download: the registry sent {self._amount(_segments(self._pull, 'registry'))}{_reason(largest)}"

    def _from_peers(self) -> str:
        segments = _segments(self._pull, "peers")
        # The sender of a manifest or config would look like one of the causes.
        segments = [each for each in _layer_segments(self._pull) if each.source == "peers"] or segments
        times: Counter[str] = Counter()
        for each in segments:
            times.update(dict.fromkeys(each.peers, round(1000 * (each.ended_s - each.began_s))))
        main = [name for name, ms in times.most_common(1) if ms >= _MAIN_SHARE * times.total()]
        alone, rest = [it for it in segments if it.peers == main], [it for it in segments if it.peers != main]
        is_slow = main and 0 < _speed(alone) <= _MAX_SLOW_SHARE * _solid_speed(rest)
        longest = f"; {main[0]} took longest, with {self._amount(alone)}" if is_slow else ""
        period = min((it.began_s for it in segments), default=0), max((it.ended_s for it in segments), default=0)
        origin, stalled_s = self._origin(period), _stalled_s(segments)
        if not origin and stalled_s > _MIN_CAUSE_SHARE * _moving_s(segments):
            return (
                f"the download from {_senders(segments)}, which stood still for {duration(stalled_s)}:"
                " containerd may have restarted or retried, or either end or the network may have stalled"
            )
        ends = _EITHER_END * (_moving_s(segments) >= _MIN_SAMPLE_S)
        return f"the download: {_senders(segments)} sent {self._amount(segments)}{origin or longest or ends}"

    def _amount(self, segments: Sequence[SegmentInfo]) -> str:
        """Return the bytes of the segments, and their speed together. A slow registry is compared with other pulls."""
        count, speed = _bytes(segments), _speed(segments)
        text = f"{size(count)} at {rate(speed)}" if speed else size(count)
        is_measured = _solid_speed(segments) and _moving_s(segments) >= _MIN_SAMPLE_S
        if not is_measured or any(each.source == "peers" for each in segments):
            return text
        (best, node), usual = self._fastest("registry"), self._usual_speed()
        if stalled_s := _stalled_s(segments):  # another node may have been fast only before or after it
            text = f"{text} (it stalled for {duration(stalled_s)})"
        elif max(speed / _MAX_SLOW_SHARE, usual * _MAX_SLOW_SHARE) <= best:
            return f"{text}, although {join_names([node])} got {rate(best)} from it"
        if speed > _MAX_SLOW_SHARE * usual:
            return text
        why = self._rivals(count) or "; it, or the way from it, has become slower"
        return f"{text}, down from {rate(usual)} in earlier pulls{why}"

    def _rivals(self, count: int) -> str:
        """Name the other images that got over half as many bytes from registries meanwhile. They may share a link."""
        whole, others = (0, self._pull.seconds), (each for each in self._others if each.digest != self._pull.digest)
        images = {it.image for it in others if it.from_registry * self._overlap_s(it, whole) > it.seconds * count / 2}
        return f", during the download of {join_names(list(images))}" if images else ""

    def _fastest(self, source: str | None, more: Sequence[PullInfo] = ()) -> tuple[float, str]:
        """Return the highest speed at which a node has got the image from this source, and that node."""
        herd = chain([self._pull], more, *self._herd.values())
        return max((_solid_speed(_segments(each, source)), each.node) for each in herd)

    def _usual_speed(self) -> float:
        """Return the median of what earlier pulls have got from the same registry, or 0."""
        earlier = (each for each in self._others if each.began_at + each.seconds < self._pull.began_at)
        timed = (each for each in earlier if each.took_s and _registry(each) == _registry(self._pull))
        return median([speed for each in timed if (speed := _solid_speed(_segments(each, "registry")))] or [0.0])

    # -- the suppliers --

    def _overlap_s(self, other: PullInfo, period: _Period) -> float:
        began_s = other.began_at - self._pull.began_at
        return min(period[1], began_s + other.seconds) - max(period[0], began_s)

    def _suppliers(self, period: _Period, min_share: float) -> list[PullInfo]:
        """Return the pulls that this one depends on, also through others, and that ran for this share of the period.

        A root counts even if it has sent nothing, since the others wait for it.
        """
        min_s, found = min_share * (period[1] - period[0]), []
        left = {node: [it for it in its if self._overlap_s(it, period) > min_s] for node, its in self._herd.items()}
        wanted = {part.digest for part in self._pull.parts if not _is_root(part) and part.state != "present"}
        parts = ((node, part) for node, its in left.items() for each in its for part in each.parts)
        names = [*_peers(self._pull), *(node for node, part in parts if _is_root(part) and part.digest in wanted)]
        while names:
            for each in left.pop(names.pop(), ()):
                found.append(each)
                names += _peers(each)
        return found

    def _origin(self, period: _Period) -> str:
        """Return how the image reached the suppliers that were pulling for most of the period. Empty without any."""
        if not (suppliers := self._suppliers(period, 0.5)):
            return ""
        if starved := max(map(_starved, suppliers)):
            return f". {starved.removesuffix('.')}"
        nodes = {each.node for each in suppliers}
        inside = nodes | {self._pull.node}
        inflows = {each.node: list(self._inflow(each, period, inside)) for each in suppliers}
        min_s = max(map(_moving_s, inflows.values())) / 2  # a node that has only taken over at the end is no cause
        receivers = [node for node, its in inflows.items() if _moving_s(its) > min_s]
        if inflow := [each for node in receivers for each in inflows[node]]:
            sent = f"{_senders(inflow)} sent {join_names(receivers)} {self._amount(inflow)}"
            return f". The image was still on its way: {sent}"
        roots = {each.node for each in suppliers if any(_is_root(part) for part in each.parts)}
        return (
            f". Meanwhile, no layer{' from the registry' * bool(roots)} arrived on {join_names(list(roots or nodes))}"
        )

    def _inflow(self, supplier: PullInfo, period: _Period, inside: set[str]) -> Iterator[SegmentInfo]:
        """Yield what a supplier was getting in the period, but not from the nodes `inside`."""
        shift_s = supplier.began_at - self._pull.began_at
        for each in _layer_segments(supplier):
            peers, began_s, ended_s = sorted(set(each.peers) - inside), each.began_s + shift_s, each.ended_s + shift_s
            if (peers or each.source == "registry") and began_s < period[1] and ended_s > period[0]:
                yield replace(each, peers=peers, began_s=began_s, ended_s=ended_s)

    # -- failovers --

    def failover(self) -> tuple[float, str]:
        """Return the seconds that the worst failover may have cost, and its sentence. It may be that of a supplier."""
        pull = self._pull
        if own := list(self._failovers(pull)):
            cost_s, peer = max((_cost_s(pull, part, each), each.node) for part, each in own)
            its = [(part, each) for part, each in own if each.node == peer]
            # The first one is the cause. Of several layers at that time, the slowest one is told.
            part, first = min(its, key=lambda it: (round(it[1].at_s, 1), -_cost_s(pull, *it)))
            return cost_s, f"{_seen(pull, first)} after {duration(first.at_s)}{_sequel(part, first)}."
        theirs = (
            (other.began_at + each.at_s - pull.began_at, _seen(other, each), other.node)
            for other in self._suppliers((0, pull.seconds), 0)
            for _, each in self._failovers(other)
        )
        if earliest := min((each for each in theirs if 0 <= each[0] <= pull.seconds), default=None):
            at_s, seen, node = earliest
            return 0.0, f"{seen} after {duration(at_s)}; this pull depended on {join_names([node])}."
        return 0.0, ""

    def _failovers(self, pull: PullInfo) -> Iterator[tuple[PartInfo, Failover]]:
        """Yield the failovers of a pull, except where its own mirror or the peer was held up."""
        for part in () if _starved(pull) else pull.parts:
            for each in part.latest_failovers:
                theirs = [self._pull] if each.node == self._pull.node else self._herd.get(each.node, [])
                at = pull.began_at + each.at_s
                if not any(_was_held_up(other, part.digest, each.reason, at - other.began_at) for other in theirs):
                    yield part, each


def _was_held_up(pull: PullInfo, digest: str, reason: str, at_s: float) -> bool:
    """Return whether a peer's own pull explains its failover: it was still downloading, or had just taken over."""
    if reason == "replaced":
        losses = (each for part in pull.parts for each in part.latest_failovers)
        is_new = any(each.reason == reason and abs(each.at_s - at_s) < _MAX_TAKEOVER_S for each in losses)
        return is_new or any(each.began_s < at_s < each.ended_s for each in _segments(pull, "registry"))
    lacked = any(part.digest == digest and 0 < at_s < _end_s(pull, part) for part in pull.parts)
    return lacked and pull.took_s is not None and reason in ("stalled", "closed")


def _seen(pull: PullInfo, failover: Failover) -> str:
    text = _FAILURES.get(failover.reason, "{peer} failed")
    return text.format(peer=join_names([failover.node]), node=join_names([pull.node]))


def _cost_s(pull: PullInfo, part: PartInfo, failover: Failover) -> float:
    """Return the rest of the part's time. If the peer had sent nothing, return only the wait for that peer."""
    before = [each for each in part.segments if each.ended_s <= failover.at_s]
    return _end_s(pull, part) - before[-1].ended_s if before else failover.at_s - (part.requested_s or 0.0)


def _sequel(part: PartInfo, failover: Failover) -> str:
    """Return who has sent the rest. It has no speed, since the first bytes after a pause are seen in one piece."""
    if not (rest := [each for each in part.segments if each.ended_s > failover.at_s]):
        return ""
    seconds, other = rest[-1].ended_s - failover.at_s, "other " * (len(rest) < len(part.segments))
    which = f"the {part.kind}'s {other}" if part.state == "complete" else "another "
    pause_s = seconds - _moving_s(rest)
    waiting = f", with {duration(pause_s)} of waiting" if pause_s >= 1 else ""
    return f"; {_senders(rest)} sent {which}{size(_bytes(rest))} in {duration(seconds)}{waiting}"


def _registry(pull: PullInfo) -> str:
    return pull.image.partition("/")[0]


def _is_root(part: PartInfo) -> bool:
    return part.fallback_reason == "first"


def _reason(part: PartInfo) -> str:
    return f" ({part.fallback_text})" if part.fallback_text else ""


def _end_s(pull: PullInfo, part: PartInfo) -> float:
    if part.state not in ("complete", "present"):
        return pull.seconds
    return part.segments[-1].ended_s if part.segments else part.requested_s or 0.0


def _segments(pull: PullInfo, source: str | None = None) -> list[SegmentInfo]:
    return [each for part in pull.parts for each in part.segments if source in (None, each.source)]


def _layer_segments(pull: PullInfo) -> list[SegmentInfo]:
    return [each for part in pull.parts if part.kind == "layer" for each in part.segments]


def _peers(pull: PullInfo) -> list[str]:
    return [name for each in _layer_segments(pull) for name in each.peers]


def _senders(segments: Iterable[SegmentInfo]) -> str:
    names = {name for each in segments for name in (each.peers if each.source == "peers" else ["the registry"])}
    return join_names(list(names)) or "a peer"


def _bytes(segments: Iterable[SegmentInfo]) -> int:
    return sum(each.bytes for each in segments)


def _speed(segments: Sequence[SegmentInfo]) -> float:
    seconds = _moving_s(segments)
    return _bytes(segments) / seconds if seconds else 0.0


def _solid_speed(segments: Sequence[SegmentInfo]) -> float:
    """Return the speed, or 0 if the segments are too small to compare it."""
    is_solid = _bytes(segments) >= _MIN_COMPARED_BYTES or _moving_s(segments) >= _MIN_COMPARED_S
    return _speed(segments) if is_solid else 0.0


def _total_speed(segments: Sequence[SegmentInfo], during: Sequence[SegmentInfo]) -> float:
    """Return the speed of all segments together, from the first to the last byte of those in `during`."""
    began_s, ended_s = min(each.began_s for each in during), max(each.ended_s for each in during)
    shares = (_speed([it]) * max(0.0, min(ended_s, it.ended_s) - max(began_s, it.began_s)) for it in segments)
    return sum(shares) / (ended_s - began_s)


def _stalled_s(segments: Sequence[SegmentInfo]) -> float:
    """Return for how long all segments stood still at once. 0 if that may only be because bytes are seen in pieces."""
    before = ((each.began_s, each.began_s + each.gap[1]) for each in segments)
    after = ((each.began_s + sum(each.gap), each.ended_s) for each in segments)
    seconds = _moving_s(segments) - _covered_s(chain(before, after))
    unseen = PIECE_BYTES * sum(each.gap[0] > 0 for each in segments)
    return seconds if seconds >= _MIN_SAMPLE_S and unseen < _MAX_SLOW_SHARE * seconds * _speed(segments) else 0.0


def _moving_s(segments: Iterable[SegmentInfo]) -> float:
    return _covered_s((each.began_s, each.ended_s) for each in segments)


def _covered_s(periods: Iterable[_Period]) -> float:
    """Return for how long at least one of the periods has run."""
    total, until = 0.0, float("-inf")
    for began_s, ended_s in sorted(periods):
        total, until = total + max(0.0, ended_s - max(began_s, until)), max(until, ended_s)
    return total
