"""Finds the cause of a slow or failed pull, as a headline with evidence. Pure.

Each line of evidence is a whole sentence about something that a mirror has recorded. Guesses and advice go into the
hint. These rules keep a healthy node from being blamed:

- A slow or stalled transfer is named by both its ends. The limit can be at either of them, or in the network.
- A mirror that lacks CPU time sees every peer as slow. So its speeds and failovers say nothing about its peers.
- A peer can't send what it has not received yet. Such peers are the pull's *suppliers*, and the cause is found by
  following them back to where their bytes came from.
- The mirror sees containerd's downloads from the registry only in whole pieces. So their time counts from the request.
- The registry is compared with earlier pulls. The deadline's expected rate is only an estimate, and so no evidence.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain, pairwise
from math import inf
from statistics import median

from msgspec.structs import replace

from app.admin.documents import MAX_OTHER_HOSTS, Cause, CauseKind, Failover, PartInfo, PullInfo, SegmentInfo
from app.admin.units import duration, rate, size, span
from app.doctor.diagnosis import join_names
from app.source import DOWNLOAD_SLOTS, PIECE_BYTES

#: A failover or a stall is the main cause if it may have cost this share of the download.
_MIN_CAUSE_SHARE = 0.25
#: A mirror lacks CPU time if its timers were late by this share of a pull. The share is low, because late timers show
#: only a part of the time that the mirror has waited for a CPU.
_MIN_STARVED_SHARE = 0.2
#: The second longest step is explained too if it took this share of the longest.
_MIN_SECOND_SHARE = 0.5
#: A peer is the main sender if it accounts for this share of the time that all peers spent sending.
_MAIN_SHARE = 0.6
#: A supplier explains a period only if it was pulling for this share of it.
_MIN_SUPPLIER_SHARE = 0.5
#: The speed of a smaller download depends on the round trips rather than on the sender, so it is not compared.
_MIN_COMPARED_BYTES = 4_000_000
#: A download that takes this long is compared even if it is smaller.
_MIN_COMPARED_S = 5.0
#: A speed counts as slower than another if it is at most this share of it.
_MAX_SLOW_SHARE = 0.5
#: A smaller layer has too few chunks to gain much from containerd's parallel download.
_MIN_LARGE_LAYER_BYTES = 50_000_000
#: Shorter gaps and transfers are ignored. The mirror polls containerd's progress, so they may not be real.
_MIN_SAMPLE_S = 1.0

#: The evidence for a failover, by its reason.
_FAILOVERS = {
    "closed": "The transfer from {peer} to {node} broke off after {time}.",
    "corrupt": "{node} received wrong bytes from {peer} after {time}.",
    "denied": "{node} and {peer} could not authenticate each other after {time}.",
    "refused": "{node} could not connect to {peer} after {time}.",
    "replaced": "After {time}, {node} stopped waiting for the download from the registry to {peer}.",
    "stalled": "The transfer from {peer} to {node} stalled after {time}.",
    "timeout": "{node} received no response from {peer} after {time}.",
}
_OTHER_FAILOVER = "The request from {node} to {peer} failed after {time}."
#: Why the cluster has resolved a tag that may move, by `PullInfo.resolver`.
_RESOLVERS = {
    "outage": "{registry} was down for this node, so the cluster resolved the tag.",
    "stale": "{registry} gave no digest, so the cluster resolved the tag (--stale-tags).",
}
_FAILED = "The pull failed or was cancelled"
_EITHER_END = "The limit can be at either end, or in the network."

#: A beginning and an end, in seconds from the beginning of the pull that is explained.
_Period = tuple[float, float]


def cause(pull: PullInfo, others: Sequence[PullInfo]) -> Cause | None:
    """Return the cause, or None if the mirror has seen too little. `others` are the pulls of all nodes."""
    if pull.problem:
        return Cause(CauseKind.NO_MANIFEST, "The pull failed before its first layer", [f"The pull {pull.problem}."])
    if pull.took_s is None or not pull.parts:
        return None
    if pull.state == "done" and all(part.requested_s is None for part in pull.parts):
        evidence = ["The mirror saw no request of this pull.", "The bytes count for the other pulls."]
        return Cause(CauseKind.OTHER_PULLS, "Other pulls on this node downloaded the image's parts", evidence)
    inquiry = _Inquiry(pull, others)
    if pull.state != "failed":
        return _extended(inquiry.delay(), _resolution(pull))
    # The speeds of a pull that failed within seconds would only distract from the failure.
    delay = inquiry.failover()[1] if pull.took_s < _MIN_COMPARED_S else inquiry.delay()
    return _extended(failure(pull) or _stopped(pull), [*_evidence(delay), *_resolution(pull)])


def failure(pull: PullInfo) -> Cause | None:
    """Return the step at which a failed pull ended, or None if its record does not show one."""
    if pull.unpacking_s is not None:
        hint = "The node's disk may lack space or inodes, or a layer may be invalid."
        return _failed("All bytes arrived, but containerd did not finish unpacking.", hint)
    if _starved(pull):
        return None
    if pull.parts and all(each.kind == "manifest" and each.state == "complete" for each in pull.parts):
        # containerd 1.7 at once deletes an index that lacks its platform, so the mirror can't read it to be sure.
        hint = "The image may lack this node's platform."
        return _failed("containerd received an index or manifest, but the mirror saw no request for a layer.", hint)
    if any(each.state == "failed" and 0 < each.size == each.received for each in pull.parts):
        hint = "The bytes may be wrong, or the node's disk may be full."
        return _failed("containerd received all bytes of a blob, but did not store it.", hint)
    return _registry_failure(pull)


def registry_or_other_hosts(pulls: Iterable[PullInfo]) -> str:
    """Return who may have sent the bytes that these pulls count as the registry's: `registry or cache.example`."""
    hosts = list(dict.fromkeys(host for pull in pulls for host in pull.other_hosts))
    return " or ".join(["registry", *map(_name, hosts[:MAX_OTHER_HOSTS])])


def _registry_failure(pull: PullInfo) -> Cause | None:
    """Return the cause of a failed pull if the registry has sent nothing of a blob that containerd asked it for."""
    blobs = [each for each in pull.parts if each.kind != "manifest" and each.source == "registry"]
    missing = [each for each in blobs if each.state == "failed" and not each.from_registry and _was_asked(pull, each)]
    # If all download slots were taken, containerd has not asked the registry for the missing blobs yet.
    used_slots = sum(each.state == "failed" and each.received > 0 for each in pull.parts)
    if not missing or used_slots >= DOWNLOAD_SLOTS:
        return None
    evidence = f"The mirror saw no byte of a {missing[-1].kind} that fell back to the registry."
    hint = "The registry may lack the blob, or its storage may be down or blocked by a firewall."
    if any(each.from_registry for each in blobs):
        evidence += " The registry sent other blobs."
        hint = "The registry may lack or refuse the blob, or the network may drop it (firewall, MTU)."
    if pull.seconds < _MIN_COMPARED_S:
        # containerd may have written and deleted a short download between two polls of the mirror.
        hint += " Or containerd rejected it (wrong bytes, full disk)."
    return _failed(evidence, hint)


def _was_asked(pull: PullInfo, part: PartInfo) -> bool:
    """Return whether the registry had time to send a part that fell back to it.

    If a pull is cancelled while a request waits for peers, that request is recorded as a fallback too. Without this
    test, the registry would be blamed for a request that it never received.
    """
    fell_back_s = part.fell_back_s or 0
    is_at_once = fell_back_s < (part.requested_s or 0) + _MIN_SAMPLE_S
    return is_at_once or fell_back_s < pull.seconds - _MIN_SAMPLE_S


def _stopped(pull: PullInfo) -> Cause:
    hint = "Possible reasons are a broken transfer, a timeout, a restart or a full disk."
    return _failed(f"containerd stopped at {size(pull.received)} of {size(pull.size)}.", hint)


def _failed(evidence: str, hint: str) -> Cause:
    return Cause(CauseKind.FAILED, _FAILED, [evidence], f"{hint} See the pod's events.")


def _starved(pull: PullInfo) -> Cause | None:
    """Return a cause if the pull's mirror lacked CPU time, or was frozen."""
    if pull.starved_s < max(_MIN_SAMPLE_S, _MIN_STARVED_SHARE * (pull.took_s or pull.seconds)):
        return None
    node = _name(pull.node)
    return Cause(
        CauseKind.BUSY_MIRROR,
        f"The mirror on {node} was too busy or stood still",
        [f"The mirror on {node} could not run for at least {duration(pull.starved_s)}."],
        f"Check the mirror's CPU limit, and the load of {node}.",
    )


def _resolution(pull: PullInfo) -> list[str]:
    """Return evidence if the cluster has resolved a tag that may have moved."""
    if pull.resolver not in _RESOLVERS:
        return []
    age = "No node knew when the registry had last confirmed the digest."
    if pull.digest_age_s is not None:
        age = f"The registry had last confirmed the digest {span(pull.digest_age_s)} earlier."
    return [_RESOLVERS[pull.resolver].format(registry=_registry(pull)), age]


class _Inquiry:
    """Explains the time of one pull, with the help of the others."""

    def __init__(self, pull: PullInfo, others: Sequence[PullInfo]) -> None:
        self._others = others
        self._by_node: defaultdict[str, list[PullInfo]] = defaultdict(list)
        for each in others:
            self._by_node[each.node].append(each)
        self._pull = self._from_request(pull)
        self._node = _name(pull.node)
        self._whole: _Period = (0, pull.seconds)
        #: The pulls of the same image that ran at the same time, by node.
        self._herd: defaultdict[str, list[PullInfo]] = defaultdict(list)
        for each in others:
            if each.digest == pull.digest and each.node != pull.node and _overlap_s(self._pull, each, self._whole) > 0:
                self._herd[each.node].append(self._from_request(each))

    def _from_request(self, pull: PullInfo) -> PullInfo:
        """Return the pull, in which each download from the registry begins at its fallback, and not at its first byte.

        containerd writes 1 MiB at once. So a very slow registry looks like a long silence, and then a fast download.
        Without this correction, the registry would seem fast, and a healthy root would be blamed for the silence.
        Case: `test_a_slower_registry_is_not_blamed_on_a_root`.

        Time in which containerd may have waited for a download slot does not count, since the registry had no request
        yet. That is while peers were sending, or while the node had another pull that shares the slots.
        """
        neighbours = (each for each in self._by_node[pull.node] if each.id != pull.id)
        if pull.shares_slots and any(_overlap_s(pull, each, (0, pull.seconds)) > 0 for each in neighbours):
            return pull
        from_peers = _segments(pull, "peers")
        parts = []
        for part in pull.parts:
            segments = list(part.segments)
            if segments and segments[-1].source == "registry" and part.fell_back_s is not None:
                last = segments[-1]
                busy_until = [each.ended_s for each in (*from_peers, *segments[:-1]) if each.began_s < last.began_s]
                began_s = min(last.began_s, max([part.fell_back_s, *busy_until]))
                gap_s, gap_after_s = last.gap
                segments[-1] = replace(last, began_s=began_s, gap=(gap_s, gap_after_s + last.began_s - began_s))
            parts.append(replace(part, segments=segments))
        return replace(pull, parts=parts)

    def delay(self) -> Cause:
        """Return what cost the pull most time."""
        pull = self._pull
        if starved := _starved(pull):
            return starved
        failover_s, failover = self.failover()
        # Trouble during the download is the cause only if the download was the longest phase.
        if pull.seconds - pull.unread_s >= max(pull.resolving_s, pull.unpacking_s or 0.0, pull.unread_s):
            if slow_node := self._slow_node():
                return slow_node
            if fallback := self._fallback():
                # The failover comes first, since it usually is what made the pull late.
                return _extended(fallback, before=_evidence(failover))
            if failover and failover_s > _MIN_CAUSE_SHARE * pull.seconds:
                return failover
        return _extended(self._longest_step(), _evidence(failover))

    # -- the steps of a pull. Each method gets the step's time as a text: "9.0s of 13.0s" --

    def _longest_step(self) -> Cause:
        pull = self._pull
        open_s = _covered_s((it.requested_s, _end_s(pull, it)) for it in pull.parts if it.requested_s is not None)
        moving_s = _moving_s(_segments(pull))
        registry_s = _moving_s(_segments(pull, "registry"))
        steps: list[tuple[float, Callable[[str], Cause]]] = [
            (pull.resolving_s, self._tag),
            (pull.unpacking_s or 0.0, self._unpacking),
            (pull.seconds - max(open_s, moving_s), self._pauses),
            (open_s - moving_s, self._waiting),
            (registry_s, self._from_registry),
            (moving_s - registry_s - pull.unread_s, self._from_peers),
            (pull.unread_s, self._unread),
        ]
        (longest_s, explain_longest), (second_s, explain_second) = sorted(steps, key=lambda step: -step[0])[:2]
        total = duration(pull.took_s or 0)
        found = explain_longest(f"{duration(longest_s)} of {total}")
        if second_s >= max(_MIN_SAMPLE_S, _MIN_SECOND_SHARE * longest_s):
            return _extended(found, explain_second(f"{duration(second_s)} of {total}").evidence)
        return found

    def _tag(self, time: str) -> Cause:
        if queued := self._queued((-self._pull.resolving_s, 0)):
            return _extended(queued, before=[f"{time} passed before containerd requested the manifest."])
        hint = None
        if self._pull.resolver == "registry":
            hint = "The registry resolves the tag. The time includes DNS, the network and its token service."
        return Cause(CauseKind.TAG, "Resolving the tag took the most time", [f"Resolving the tag took {time}."], hint)

    def _unpacking(self, time: str) -> Cause:
        evidence = [f"Unpacking took {time}, after the last byte had arrived."]
        return Cause(CauseKind.UNPACKING, "Unpacking took the most time", evidence, "See docs/how-to/large-images.md")

    def _pauses(self, time: str) -> Cause:
        evidence = [f"For {time}, the mirror saw no request of this pull."]
        if queued := self._queued(self._whole):
            return _extended(queued, before=evidence)
        return Cause(CauseKind.PAUSES, "Pauses between containerd's requests took the most time", evidence)

    def _queued(self, period: _Period) -> Cause | None:
        """Return a cause if the node's other pulls had all download slots in the middle of the period.

        The mirror can't see containerd's wait for a slot. Without this test, the registry would be blamed for it.
        """
        pull = self._pull
        middle_at = pull.began_at + sum(period) / 2
        busy = [
            other.image
            for other in self._by_node[pull.node]
            if other.id != pull.id
            for part in other.parts
            if 0 < (part.requested_s or 0) < middle_at - other.began_at < _end_s(other, part)
        ]
        if not pull.shares_slots or len(busy) < DOWNLOAD_SLOTS:
            return None
        evidence = [f"Meanwhile, {self._node} was downloading {join_names(list(set(busy)))}."]
        return Cause(CauseKind.DOWNLOAD_SLOTS, "Other pulls were using all of containerd's download slots", evidence)

    def _unread(self, time: str) -> Cause:
        return Cause(
            CauseKind.CONTAINERD,
            f"containerd on {self._node} stopped reading",
            [f"For {time}, containerd read nothing although the mirror had bytes for it."],
            f"Check containerd and the disk of {self._node}.",
        )

    def _waiting(self, time: str) -> Cause:
        pull = self._pull
        requested = [each for each in pull.parts if each.requested_s is not None] or pull.parts
        part = max(requested, key=lambda it: _end_s(pull, it) - (it.requested_s or 0.0) - _moving_s(it.segments))
        found = Cause(CauseKind.WAITING, "Waiting for data took the most time", [f"No data arrived for {time}."])
        # Each wait of the part, with the source that had been sending before it.
        waits = [(after.began_s - before.ended_s, before.source) for before, after in pairwise(part.segments)]
        _, source_before = max([(part.wait_s or 0.0, ""), *waits])
        if source_before == "registry":
            found = _extended(found, ["The longest wait began when containerd's download from the registry stopped."])
            return replace(found, hint=f"See containerd's log on {self._node}.")
        if part.source == "registry":
            evidence = [f"The longest wait was for a {part.kind} that fell back to the registry.", *_reason(part)]
        elif part.segments:
            evidence = [f"The longest wait was for a {part.kind} from {_senders(part.segments)}."]
        else:
            evidence = [f"The longest wait was for a {part.kind}."]
        found = _extended(found, evidence)
        origin = self._origin((part.requested_s or 0.0, _end_s(pull, part)))
        return found if origin is None else _extended(origin, before=found.evidence)

    def _from_registry(self, time: str) -> Cause:
        largest = max(self._pull.parts, key=lambda part: part.from_registry)
        found = self._registry_download(_segments(self._pull, "registry"), [self._pull.node])
        return _extended(found, _reason(largest), before=[f"The download from the registry took {time}."])

    def _from_peers(self, time: str) -> Cause:
        # Only layers count. Otherwise a peer that has sent only a manifest would look like one of the causes.
        segments = [each for each in _layer_segments(self._pull) if each.source == "peers"]
        segments = segments or _segments(self._pull, "peers")
        took = f"The download from peers took {time}."
        senders = _senders(segments)
        evidence = [took, f"{self._node} received {_amount(segments)} from {senders}."]
        found = Cause(CauseKind.PEERS, "The download from peers took the most time", evidence)
        if origin := self._origin(_period_of(segments)):
            return _extended(origin, before=evidence)
        if (stalled_s := _stalled_s(segments)) > _MIN_CAUSE_SHARE * _moving_s(segments):
            # The mean speed is left out, since it would make the senders look slow.
            return Cause(
                CauseKind.PEERS,
                "The download from peers stalled",
                [took, f"The download from {senders} stood still for {duration(stalled_s)}."],
                "containerd may have restarted or retried, or either end or the network may have stalled.",
            )
        if slow_sender := _slow_sender(segments):
            return _extended(found, [slow_sender])
        return replace(found, hint=_EITHER_END) if _moving_s(segments) >= _MIN_SAMPLE_S else found

    # -- causes that explain the whole download --

    def _slow_node(self) -> Cause | None:
        """Return a cause if several senders had the image, and each was much slower for this node than for others."""
        pull = self._pull
        segments = _layer_segments(pull)
        by_sender: defaultdict[str, list[SegmentInfo]] = defaultdict(list)
        for each in segments:
            if each.source == "registry" or len(each.peers) == 1:
                by_sender[_senders([each])].append(each)
        sampled = [its for its in by_sender.values() if _moving_s(its) >= _MIN_SAMPLE_S]
        if len(sampled) < 2 or _stalled_s(segments) or self._suppliers(self._whole, _MIN_SUPPLIER_SHARE):
            return None
        compared = list(chain([pull], *self._herd.values()))
        # This node's speed is compared with that of nodes that pulled the image at the same time. If there are none,
        # use pulls of the image from other times, but only if this pull fell back to the registry. The registry is then
        # one of the senders that must have been slow for this node. Without that condition, peers that were only busy
        # for a moment would make this node look slow.
        if pull.fell_back and not self._herd:
            compared += [self._from_request(each) for each in self._others if each.digest == pull.digest]
        for its in sampled:
            best, _ = _fastest(compared, its[0].source)
            if _total_speed(segments, _period_of(its)) > _MAX_SLOW_SHARE * best:
                return None
        best, other = _fastest(compared, None)
        evidence = [
            f"{self._node} received {_amount(segments)} from {_senders(segments)}.",
            f"{_name(other)} received the same image at {rate(best)}.",
        ]
        hint = f"Check the network and the load of {self._node}."
        return Cause(CauseKind.SLOW_NODE, f"All senders were slow for {self._node}", evidence, hint)

    def _fallback(self) -> Cause | None:
        """Return a cause if the pull reached its deadline, and the registry sent the rest."""
        pull = self._pull
        parts = [part for part in pull.parts if part.fallback_reason == "deadline"]
        last_segments = [each for part in parts for each in part.segments[-1:] if each.source == "registry"]
        if not last_segments:
            return None
        first_byte_s = min(each.began_s for each in last_segments)
        at_s = min((part.fell_back_s for part in parts if part.fell_back_s is not None), default=first_byte_s)
        origin = self._origin((0, at_s))
        before = [each for each in _segments(pull, "peers") if each.began_s < at_s]
        evidence = [f"{self._node} fell back to the registry after {duration(at_s)} (--max-slowdown)."]
        if before:
            evidence.append(f"Until then, it had received {size(_bytes(before))} from {_senders(before)}.")
            silent_s = at_s - max(each.ended_s for each in before)
            if origin is None and silent_s > _MIN_CAUSE_SHARE * at_s:
                evidence.append(f"No data had arrived for the last {duration(silent_s)}.")
        else:
            evidence.append("Until then, it had received nothing from its peers.")
        found = Cause(CauseKind.DEADLINE, "The pull reached its deadline and fell back to the registry", evidence)
        found = _extended(found, _evidence(origin))
        after = [each for each in _segments(pull, "registry") if each.ended_s >= at_s]
        rest = self._registry_download(after, [pull.node])
        found = _extended(found, rest.evidence)
        if origin is None:
            return replace(found, hint=_EITHER_END)
        # If the registry was slow for the suppliers and then for this node too, the peers were not what made it late.
        if origin.kind is rest.kind is CauseKind.SLOW_REGISTRY:
            return replace(rest, evidence=found.evidence)
        return replace(found, hint=origin.hint)

    # -- the registry --

    def _registry_download(self, segments: Sequence[SegmentInfo], nodes: Sequence[str]) -> Cause:
        """Describe what the registry sent to these nodes, and compare its speed with that of other downloads."""
        pulls = chain([self._pull], *self._herd.values())
        sender = registry_or_other_hosts(each for each in pulls if each.node in nodes)
        evidence = [f"The {sender} sent {_amount(segments)} to {join_names(nodes)}."]
        found = Cause(CauseKind.REGISTRY, "The download from the registry took the most time", evidence)
        if not _solid_speed(segments) or _moving_s(segments) < _MIN_SAMPLE_S:
            return found
        found = replace(found, hint=_large_layer_hint(segments))
        speed = _speed(segments)
        usual = self._usual_speed
        period = _period_of(segments)
        if stalled_s := _stalled_s(segments):
            found = _extended(found, [f"That download stalled for {duration(stalled_s)}."])
            # A node that was fast only before or after the stall does not show that the registry worked.
            period = _longest_gap(segments)
        speeds = ((_solid_speed(its), node) for node, its in self._registry_segments(period).items())
        best, fastest = max(speeds, default=(0.0, ""))
        if speed <= _MAX_SLOW_SHARE * best and best >= _MAX_SLOW_SHARE * usual:
            found = _extended(found, [f"Meanwhile, the {sender} sent {rate(best)} to {_name(fastest)}."])
            return replace(found, hint=f"Check the network between the {sender} and {join_names(nodes)}.")
        if speed > _MAX_SLOW_SHARE * usual:
            return found
        # Nodes that download at the same time share the uplink. Each is then slow, although the registry is not.
        meanwhile = self._registry_segments(_period_of(segments))
        total = _total_speed(list(chain(*meanwhile.values())), _period_of(segments))
        if total > _MAX_SLOW_SHARE * usual:
            return _extended(found, [f"Meanwhile, it sent {rate(total)} to {len(meanwhile)} nodes together."])
        evidence = [*found.evidence, f"In earlier pulls, the {sender} sent {rate(usual)}."]
        if rivals := self._rivals(_bytes(segments)):
            evidence.append(f"Meanwhile, nodes also downloaded {join_names(rivals)} from a registry.")
        return Cause(
            CauseKind.SLOW_REGISTRY,
            "The download from the registry was slower than in earlier pulls",
            evidence,
            f"Check the {sender}, and the network between it and the nodes. {found.hint or ''}".rstrip(),
        )

    def _registry_segments(self, period: _Period) -> dict[str, list[SegmentInfo]]:
        """Return by node what the registry was sending of this image during the period."""
        found: defaultdict[str, list[SegmentInfo]] = defaultdict(list)
        for pull in chain([self._pull], *self._herd.values()):
            for each in self._during(pull, _segments(pull, "registry"), period):
                found[pull.node].append(each)
        return found

    def _rivals(self, count: int) -> list[str]:
        """Return the other images of which registries sent over half as many bytes meanwhile. They may share a link."""
        images = set()
        for other in self._others:
            overlap_s = _overlap_s(self._pull, other, self._whole)
            if other.digest != self._pull.digest and other.from_registry * overlap_s > other.seconds * count / 2:
                images.add(other.image)
        return list(images)

    @cached_property
    def _usual_speed(self) -> float:
        """The median speed at which the same registry sent earlier pulls, or 0."""
        earlier = (each for each in self._others if each.began_at + each.seconds < self._pull.began_at)
        same = (each for each in earlier if each.took_s and _registry(each) == _registry(self._pull))
        timed = (self._from_request(each) for each in same if each.parts)
        return median([speed for each in timed if (speed := _solid_speed(_segments(each, "registry")))] or [0.0])

    # -- the suppliers --

    def _during(self, other: PullInfo, segments: Iterable[SegmentInfo], period: _Period) -> Iterator[SegmentInfo]:
        """Yield those segments of another pull that overlap the period, with their times counted from this pull."""
        shift_s = other.began_at - self._pull.began_at
        for each in segments:
            shifted = replace(each, began_s=each.began_s + shift_s, ended_s=each.ended_s + shift_s)
            if shifted.began_s < period[1] and shifted.ended_s > period[0]:
                yield shifted

    def _suppliers(self, period: _Period, min_share: float) -> list[PullInfo]:
        """Return the pulls that this one depends on, also through others, and that ran for this share of the period.

        A root counts even if it has sent nothing, since the others wait for it.
        """
        min_s = min_share * (period[1] - period[0])
        unseen = {
            node: [it for it in its if _overlap_s(self._pull, it, period) > min_s] for node, its in self._herd.items()
        }
        wanted = {part.digest for part in self._pull.parts if not _is_root(part) and part.state != "present"}
        parts = ((node, part) for node, its in unseen.items() for each in its for part in each.parts)
        roots = [node for node, part in parts if _is_root(part) and part.digest in wanted]
        names = [*_peers(self._pull), *roots]
        found = []
        while names:
            for each in unseen.pop(names.pop(), ()):
                found.append(each)
                names += _peers(each)
        return found

    def _origin(self, period: _Period) -> Cause | None:
        """Return how the image reached the suppliers that were pulling for most of the period. None without any."""
        suppliers = self._suppliers(period, _MIN_SUPPLIER_SHARE)
        if not suppliers:
            return None
        if starved := next(filter(None, map(_starved, suppliers)), None):
            return starved
        nodes = {each.node for each in suppliers}
        inflows = {each.node: list(self._inflow(each, period, nodes | {self._pull.node})) for each in suppliers}
        # A node that took over only at the end of the period does not explain it.
        min_s = max(map(_moving_s, inflows.values())) / 2
        receivers = [node for node, its in inflows.items() if _moving_s(its) > min_s]
        inflow = [each for node in receivers for each in inflows[node]]
        waited = Cause(CauseKind.SHARED_DOWNLOAD, "The pull waited for peers that were still downloading the image", [])
        if not inflow:
            if roots := {each.node for each in suppliers if any(_is_root(part) for part in each.parts)}:
                return _extended(waited, [f"Meanwhile, the registry sent no layer to {join_names(list(roots))}."])
            return _extended(waited, [f"Meanwhile, no layer arrived on {join_names(list(nodes))}."])
        if any(each.source == "peers" for each in inflow):
            return _extended(waited, [f"{join_names(receivers)} received {_amount(inflow)} from {_senders(inflow)}."])
        download = self._registry_download(inflow, receivers)
        if download.kind is CauseKind.SLOW_REGISTRY:
            return download
        return replace(download, kind=waited.kind, headline="The pull waited for a shared download from the registry")

    def _inflow(self, supplier: PullInfo, period: _Period, inside: set[str]) -> Iterator[SegmentInfo]:
        """Yield what a supplier was receiving during the period, but not from the nodes `inside`."""
        for each in self._during(supplier, _layer_segments(supplier), period):
            peers = sorted(set(each.peers) - inside)
            if peers or each.source == "registry":
                yield replace(each, peers=peers)

    # -- failovers --

    def failover(self) -> tuple[float, Cause | None]:
        """Return the seconds that the worst failover may have cost, and its cause. It may be that of a supplier."""
        pull = self._pull
        if own := list(self._failovers(pull)):
            cost_s, peer = max((_cost_s(pull, part, each), each.node) for part, each in own)
            its = [(part, each) for part, each in own if each.node == peer]
            # Later failovers from this peer follow from the first. If several layers failed at once, take the slowest.
            part, first = min(its, key=lambda it: (round(it[1].at_s, 1), -_cost_s(pull, *it)))
            return cost_s, _extended(_failover(pull, first, first.at_s), _sequel(part, first))
        theirs = [
            (other.began_at + each.at_s - pull.began_at, other, each)
            for other in self._suppliers(self._whole, 0)
            for _, each in self._failovers(other)
        ]
        theirs = [each for each in theirs if 0 <= each[0] <= pull.seconds]
        if not theirs:
            return 0.0, None
        at_s, other, first = min(theirs, key=lambda each: (each[0], each[1].node))
        return 0.0, _extended(_failover(other, first, at_s), [f"This pull depended on {_name(other.node)}."])

    def _failovers(self, pull: PullInfo) -> Iterator[tuple[PartInfo, Failover]]:
        """Yield the failovers of a pull, except those that are not the peer's fault."""
        if _starved(pull):
            return
        for part in pull.parts:
            for each in part.latest_failovers:
                theirs = [self._pull] if each.node == self._pull.node else self._herd.get(each.node, [])
                at = pull.began_at + each.at_s
                if any(_was_delayed(other, part.digest, each.reason, at - other.began_at) for other in theirs):
                    continue
                # A root that still waits for its first piece is at fault only if the registry works for another node.
                is_waiting = any(_awaits_registry(other, at - other.began_at) for other in theirs)
                if each.reason == "replaced" and is_waiting and not self._has_served(at - self._pull.began_at):
                    continue
                yield part, each

    def _has_served(self, since_s: float) -> bool:
        """Return whether the registry has sent the image to any node at about its usual speed since this time."""
        by_node = self._registry_segments((since_s, inf))
        return any(_solid_speed(its) > _MAX_SLOW_SHARE * self._usual_speed for its in by_node.values())


def _awaits_registry(pull: PullInfo, since_s: float) -> bool:
    """Return whether a part that fell back to the registry before this time was still incomplete then."""
    incomplete = (it for it in pull.parts if it.state not in ("complete", "present") or since_s < _end_s(pull, it))
    return any(part.fell_back_s is not None and part.fell_back_s < since_s for part in incomplete)


def _was_delayed(pull: PullInfo, digest: str, reason: str, at_s: float) -> bool:
    """Return whether a peer's own pull explains its failover: it was still downloading."""
    if reason == "replaced":
        return any(each.began_s < at_s < each.ended_s for each in _segments(pull, "registry"))
    lacked = any(part.digest == digest and 0 < at_s < _end_s(pull, part) for part in pull.parts)
    return lacked and pull.took_s is not None and reason in ("stalled", "closed")


def _failover(pull: PullInfo, failover: Failover, at_s: float) -> Cause:
    node = _name(pull.node)
    peer = _name(failover.node)
    seen = _FAILOVERS.get(failover.reason, _OTHER_FAILOVER).format(node=node, peer=peer, time=duration(at_s))
    return Cause(CauseKind.FAILOVER, f"{node} had to fail over from {peer}", [seen])


def _cost_s(pull: PullInfo, part: PartInfo, failover: Failover) -> float:
    """Return the rest of the part's time. If the peer had sent nothing, return only the wait for that peer."""
    before = [each for each in part.segments if each.ended_s <= failover.at_s]
    return _end_s(pull, part) - before[-1].ended_s if before else failover.at_s - (part.requested_s or 0.0)


def _sequel(part: PartInfo, failover: Failover) -> list[str]:
    """Return evidence of who sent the part after a failover.

    It names no speed. The mirror sees the first bytes after a pause in one piece, so the speed would be too high.
    """
    rest = [each for each in part.segments if each.ended_s > failover.at_s]
    if not rest:
        return []
    seconds = rest[-1].ended_s - failover.at_s
    evidence = [f"Then {_senders(rest)} sent {size(_bytes(rest))} of that {part.kind} in {duration(seconds)}."]
    if (pause_s := seconds - _moving_s(rest)) >= _MIN_SAMPLE_S:
        evidence.append(f"For {duration(pause_s)} of that time, no data arrived.")
    return evidence


def _large_layer_hint(segments: Sequence[SegmentInfo]) -> str | None:
    """Return a hint if one large layer was the only download from the registry for most of the time.

    The mirror sees neither the registry's limits nor containerd's connections, so the hint only names a possibility.
    """
    largest = max(segments, key=lambda each: each.bytes)
    alone_s = _moving_s(segments) - _moving_s(each for each in segments if each is not largest)
    if largest.bytes < _MIN_LARGE_LAYER_BYTES or alone_s < _moving_s(segments) / 2 or _stalled_s(segments):
        return None
    return (
        "One layer took most of the download. If the registry limits each connection, parallel chunks may help:"
        " see docs/how-to/large-images.md#download-a-large-layer-in-chunks"
    )


def _slow_sender(segments: Sequence[SegmentInfo]) -> str | None:
    """Return evidence if one peer took most of the time, and was much slower than the others."""
    sending_ms: Counter[str] = Counter()
    for each in segments:
        sending_ms.update(dict.fromkeys(each.peers, round(1000 * (each.ended_s - each.began_s))))
    for name, ms in sending_ms.most_common(1):
        alone = [each for each in segments if each.peers == [name]]
        rest = [each for each in segments if each.peers != [name]]
        if ms >= _MAIN_SHARE * sending_ms.total() and 0 < _speed(alone) <= _MAX_SLOW_SHARE * _solid_speed(rest):
            return f"The slowest sender was {_name(name)}, with {_amount(alone)}."
    return None


def _fastest(pulls: Iterable[PullInfo], source: str | None) -> tuple[float, str]:
    """Return the highest speed at which one of the pulls received bytes from this source, and its node."""
    return max((_solid_speed(_segments(each, source)), each.node) for each in pulls)


# -- evidence --


def _extended(found: Cause, after: Iterable[str] = (), *, before: Iterable[str] = ()) -> Cause:
    """Return the cause with more evidence. No line is repeated, although two steps can have the same origin."""
    return replace(found, evidence=list(dict.fromkeys([*before, *found.evidence, *after])))


def _evidence(found: Cause | None) -> list[str]:
    return [] if found is None else found.evidence


def _reason(part: PartInfo) -> list[str]:
    return [f"Reason for the fallback: {part.fallback_text}."] if part.fallback_text else []


def _amount(segments: Sequence[SegmentInfo]) -> str:
    """Return the bytes of the segments and their speed together: `8.0 MB at 2.0 MB/s`."""
    count = size(_bytes(segments))
    speed = rate(_speed(segments))
    return f"{count} at {speed}" if speed else count


def _name(node: str) -> str:
    """Return a node's name without control characters, and cut if it is too long."""
    return join_names([node])


# -- reading the record --


def _registry(pull: PullInfo) -> str:
    return pull.image.partition("/")[0]


def _is_root(part: PartInfo) -> bool:
    return part.fallback_reason == "first"


def _overlap_s(pull: PullInfo, other: PullInfo, period: _Period) -> float:
    """Return for how long the other pull ran during a period of `pull`. Negative if it did not."""
    began_s = other.began_at - pull.began_at
    return min(period[1], began_s + other.seconds) - max(period[0], began_s)


def _end_s(pull: PullInfo, part: PartInfo) -> float:
    """Return when the part was complete, or the end of the pull if it never was."""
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


def _period_of(segments: Sequence[SegmentInfo]) -> _Period:
    """Return the period from the first byte of the segments to the last."""
    return min((each.began_s for each in segments), default=0), max((each.ended_s for each in segments), default=0)


def _total_speed(segments: Sequence[SegmentInfo], period: _Period) -> float:
    """Return the speed of all segments together during a period that is not empty."""
    began_s, ended_s = period
    shares = (_speed([it]) * max(0.0, min(ended_s, it.ended_s) - max(began_s, it.began_s)) for it in segments)
    return sum(shares) / (ended_s - began_s)


def _stalled_s(segments: Sequence[SegmentInfo]) -> float:
    """Return for how long all segments stood still at once, or 0.

    containerd writes whole pieces, so a slow download has gaps although its bytes keep arriving. A gap counts only if
    far more than these pieces should have arrived in it.
    """
    before_gap = ((each.began_s, each.began_s + each.gap[1]) for each in segments)
    after_gap = ((each.began_s + sum(each.gap), each.ended_s) for each in segments)
    seconds = _moving_s(segments) - _covered_s(chain(before_gap, after_gap))
    unseen_bytes = PIECE_BYTES * sum(each.gap[0] > 0 for each in segments)
    is_real = seconds >= _MIN_SAMPLE_S and unseen_bytes < _MAX_SLOW_SHARE * seconds * _speed(segments)
    return seconds if is_real else 0.0


def _longest_gap(segments: Iterable[SegmentInfo]) -> _Period:
    """Return the longest time without new bytes in one of the segments, without its inexact ends."""
    longest = max(segments, key=lambda each: each.gap)
    gap_s, after_s = longest.gap
    began_s = longest.began_s + after_s
    return began_s + _MIN_SAMPLE_S, began_s + gap_s - _MIN_SAMPLE_S


def _moving_s(segments: Iterable[SegmentInfo]) -> float:
    """Return for how long at least one of the segments was receiving bytes."""
    return _covered_s((each.began_s, each.ended_s) for each in segments)


def _covered_s(periods: Iterable[_Period]) -> float:
    """Return for how long at least one of the periods has run."""
    total_s = 0.0
    until_s = float("-inf")
    for began_s, ended_s in sorted(periods):
        total_s += max(0.0, ended_s - max(began_s, until_s))
        until_s = max(until_s, ended_s)
    return total_s
