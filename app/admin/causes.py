"""Says in one sentence where most of a pull's time has gone. Pure.

The sentence states only what was measured. It names no culprit for a low speed: that can be the sender, the network or
this node's disk.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from app.admin.documents import Failover, PartInfo, PullInfo, StretchInfo
from app.admin.units import duration, rate, size
from app.doctor.diagnosis import join_names

#: A failover is the main cause if it may have cost this share of the download.
_FAILOVER_SHARE = 0.25
#: A sender is the main one if it has sent for this share of the time in which any peer has.
_MAIN_SHARE = 0.6
#: What a peer has done, by the reason of its failover. For other reasons, it has "failed".
_FAILURES = {
    "closed": "broke off",
    "stalled": "stalled",
    "timeout": "timed out",
    "corrupt": "sent wrong bytes",
}


def cause(pull: PullInfo, others: Sequence[PullInfo]) -> str | None:
    """Return the sentence, or None if the mirror has seen too little. `others` are the pulls of all nodes."""
    if pull.took_s is None or not pull.parts:
        return None
    moving_s = _covered_s(_stretches(pull))
    registry_s = _covered_s(_stretches(pull, "registry"))
    steps: list[tuple[float, Callable[[], str]]] = [
        (pull.resolving_s, lambda: "the tag, which the registry resolves"),
        (
            pull.unpacking_s or 0.0,
            lambda: "unpacking, after the last byte had arrived (see docs/how-to/large-images.md)",
        ),
        (pull.seconds - moving_s, lambda: _waiting(pull, others)),
        (registry_s, lambda: _from_registry(pull)),
        (moving_s - registry_s, lambda: _from_peers(pull, others)),
    ]
    failovers = (_failover(pull, part, each) for part in pull.parts for each in part.latest_failovers)
    failover_s, failover = max(failovers, key=lambda each: each[0], default=(0.0, ""))
    if pull.seconds >= max(pull.resolving_s, pull.unpacking_s or 0.0):
        if hand_back := _hand_back(pull, others):
            return hand_back
        if failover_s > _FAILOVER_SHARE * pull.seconds:
            return failover
    seconds, text = max(steps, key=lambda step: step[0])
    return f"{duration(seconds)} of {duration(pull.took_s)} went to {text()}. {failover}".rstrip()


def _stretches(pull: PullInfo, source: str | None = None) -> list[StretchInfo]:
    return [each for part in pull.parts for each in part.stretches if source in (None, each.source)]


def _covered_s(stretches: Iterable[StretchInfo]) -> float:
    """Return for how long at least one of the stretches has run."""
    total, until = 0.0, 0.0
    for each in sorted(stretches, key=lambda each: each.began_s):
        total, until = total + max(0.0, each.ended_s - max(each.began_s, until)), max(until, each.ended_s)
    return total


def _senders(stretches: Iterable[StretchInfo]) -> str:
    names = {name for each in stretches for name in (each.peers if each.source == "peers" else ["the registry"])}
    return join_names(list(names)) or "a peer"


def _amount(stretches: Sequence[StretchInfo]) -> str:
    """Return the bytes of the stretches, and their speed together."""
    count, seconds = sum(each.bytes for each in stretches), _covered_s(stretches)
    return f"{size(count)} at {rate(count / seconds)}" if count and seconds else size(count)


def _hand_back(pull: PullInfo, others: Sequence[PullInfo]) -> str | None:
    rest = [each for part in pull.parts if part.why == "deadline" for each in part.stretches[-1:]]
    if not (rest := [each for each in rest if each.source == "registry"]):
        return None
    at_s, sent = min(each.began_s for each in rest), _stretches(pull, "peers")
    before = f"{_senders(sent)} had sent only {size(sum(it.bytes for it in sent))}" if sent else "no peer had delivered"
    origin = _origin(pull, [name for each in sent for name in each.peers], (0, at_s), others)
    return (
        f"After {duration(at_s)}, {before}{origin}. So the mirror left the rest to the registry, which sent"
        f" {_amount(_stretches(pull, 'registry'))}."
    )


def _failover(pull: PullInfo, part: PartInfo, failover: Failover) -> tuple[float, str]:
    """Return the seconds that a failover may have cost, with a sentence.

    That is the rest of the part's time. If the peer had sent nothing, it is only the wait for that peer.
    """
    before = [each for each in part.stretches if each.ended_s <= failover.at_s]
    rest = part.stretches[len(before) :]
    end_s = part.stretches[-1].ended_s if part.state == "complete" and part.stretches else pull.seconds
    cost_s = end_s - before[-1].ended_s if before else failover.at_s - (part.requested_s or 0.0)
    text = f"{join_names([failover.node])} {_FAILURES.get(failover.reason, 'failed')} after {duration(failover.at_s)}"
    if rest:
        # No speed, since the first bytes after a pause are seen in one piece.
        seconds, count = rest[-1].ended_s - failover.at_s, sum(each.bytes for each in rest)
        pause_s = seconds - _covered_s(rest)
        text += f"; {_senders(rest)} sent the {part.kind}'s {'other ' if before else ''}{size(count)}"
        text += f" in {duration(seconds)}{f', with {duration(pause_s)} of waiting' if pause_s >= 1 else ''}"
    return cost_s, f"{text}."


def _waiting(pull: PullInfo, others: Sequence[PullInfo]) -> str:
    part = max(pull.parts, key=lambda each: each.wait_s or 0.0, default=None)
    if part is None or not part.stretches:
        return "waiting for bytes"
    first = part.stretches[0]
    if first.source == "registry":
        reason = f" ({part.why_text})" if part.why_text else ""
        return f"waiting, longest for a {part.kind} that then came from the registry{reason}"
    origin = _origin(pull, first.peers, (part.requested_s or 0.0, first.began_s), others)
    return f"waiting, longest for a {part.kind} from {_senders([first])}{origin}"


def _from_registry(pull: PullInfo) -> str:
    largest: PartInfo | None = max(pull.parts, key=lambda part: part.from_registry, default=None)
    reason = f" ({largest.why_text})" if largest and largest.why_text else ""
    return f"the download: the registry sent {_amount(_stretches(pull, 'registry'))}{reason}"


def _from_peers(pull: PullInfo, others: Sequence[PullInfo]) -> str:
    stretches = _stretches(pull, "peers")
    seconds: Counter[str] = Counter()
    for each in stretches:
        seconds.update(dict.fromkeys(each.peers, round(1000 * (each.ended_s - each.began_s))))
    span = min((each.began_s for each in stretches), default=0), max((each.ended_s for each in stretches), default=0)
    main = [name for name, ms in seconds.most_common(1) if len(seconds) > 1 and ms >= _MAIN_SHARE * seconds.total()]
    alone = [each for each in stretches if each.peers == main]
    longest = f"; {main[0]} took longest, with {_amount(alone)}" if main and alone else ""
    origin = _origin(pull, list(seconds), span, others)
    return f"the download: {_senders(stretches)} sent {_amount(stretches)}{origin or longest}"


def _origin(pull: PullInfo, senders: Sequence[str], span: tuple[float, float], others: Sequence[PullInfo]) -> str:
    """Return a remark if a sender was pulling the image itself for most of this span of the pull. Else it is empty."""
    begin, end = (pull.began_at + each for each in span)
    meanwhile = [
        each
        for each in others
        if (each.digest, each.node != pull.node) == (pull.digest, True)
        and min(end, each.began_at + each.seconds) - max(begin, each.began_at) > (end - begin) / 2
    ]
    if not any(each.node in senders for each in meanwhile):
        return ""
    root = max(meanwhile, key=lambda each: each.from_registry)
    if not (direct := _stretches(root, "registry")):
        return ", while they were still pulling the image themselves"
    return f". The image was still on its way: the registry sent {root.node} {_amount(direct)}"
