"""Turns the record of a pull into its document. Pure."""

from typing import Literal

from app.admin import documents
from app.oci.key import Digest
from app.pulls.record import FallbackReason, Origin, Part, Pull, PullState

_FALLBACK_TEXTS = {
    FallbackReason.NO_HOLDER: "no other node offered it",
    FallbackReason.FIRST: "no other node offered it, so this node was chosen to download it",
    FallbackReason.PEERS_FAILED: "this node could not get it from its peers",
    FallbackReason.BUSY: "the nodes that had it were at their upload limit",
    FallbackReason.DEADLINE: "the pull had waited too long for its peers (--max-slowdown)",
    FallbackReason.NOT_SHARED: "it is not shared (--strict-registry, --mirrored-registry or --registry-filter)",
    FallbackReason.UNSEEN: "the mirror saw no request for it",
    FallbackReason.SNAPSHOTTER: "the snapshotter gets it without the mirror; a lazy one may read only a part of it",
}
_SOURCES: dict[Origin | None, Literal["peers", "registry"]] = {Origin.PEERS: "peers", Origin.REGISTRY: "registry"}
#: Speeds are computed over at least this time. Otherwise a tiny blob would show an absurd speed.
_MIN_DURATION_S = 0.01


def describe(pull: Pull, node: str, now: float, epoch: float) -> documents.PullInfo:
    """Return the document of a pull. `now` is of the record's clock, which showed 0 at the Unix time `epoch`."""
    seconds = max(0.0, pull.seconds(now))
    parts = [_describe_part(pull, digest, part, pull.began_at + seconds) for digest, part in pull.parts.items()]
    wanted = [part for part in parts if part.state != "present"]
    size = sum(part.size for part in wanted)
    received = sum(part.received for part in wanted)
    speed = _speed(pull, seconds)
    unpacked_at = _unpacked_at(pull, now)
    unpacking_s = None if unpacked_at is None else round(max(0.0, unpacked_at - pull.began_at - seconds), 3)
    # A mirror that started during the pull has missed its beginning, and so can't tell how long it took.
    is_seen = pull.manifest is not None and (_is_timed(pull) or not pull.received)
    is_unpacking = pull.is_whole and not pull.state.is_over
    return documents.PullInfo(
        id=pull.id,
        node=node,
        image=pull.name,
        digest=None if pull.manifest is None else str(pull.manifest),
        state="unpacking" if is_unpacking else pull.state.value,
        began_at=round(epoch + pull.began_at, 3),
        seconds=round(seconds, 3),
        size=_count(size),
        received=_count(received),
        from_peers=_count(pull.from_peers),
        from_registry=_count(pull.from_registry),
        bytes_per_s=_count(speed),
        remaining_s=_remaining_s(pull, parts, size - received, speed),
        fell_back=pull.has_fallen_back,
        slowest_peer=pull.slowest_peer,
        parts=parts,
        resolving_s=round(pull.resolve_s, 3),
        unpacking_s=unpacking_s,
        took_s=round(pull.resolve_s + seconds + (unpacking_s or 0), 3) if is_seen else None,
        unread_s=round(min(pull.unread_s, seconds), 3),
        starved_s=round(min(pull.starved_s, seconds), 3),
        shares_slots=pull.shares_slots,
        problem=pull.problem,
        resolver=pull.resolution.resolver,
        digest_age_s=None if pull.resolution.age_s is None else _count(pull.resolution.age_s),
    )


def _unpacked_at(pull: Pull, now: float) -> float | None:
    """Return until when containerd has been unpacking, or None if the mirror has not seen it unpack."""
    if pull.ready_at is not None:
        return pull.ready_at
    if not pull.is_whole or pull.state is PullState.DONE:
        return None
    return now if pull.state is PullState.RUNNING else pull.seen_at


def _is_timed(pull: Pull) -> bool:
    """Return whether the mirror has seen a request of the pull. If not, it knows only when the downloads ended."""
    return any(part.requested_at is not None for part in pull.parts.values())


def _speed(pull: Pull, seconds: float) -> float:
    """Return the mean speed since the first layer. Before that, the time goes to round trips."""
    moving_s = seconds if pull.layers_at is None else pull.began_at + seconds - pull.layers_at
    return pull.received / max(moving_s, _MIN_DURATION_S) if _is_timed(pull) else 0


def _remaining_s(pull: Pull, parts: list[documents.PartInfo], missing: int, speed: float) -> float | None:
    has_speed = speed and any(part.kind == "layer" and part.bytes_per_s for part in parts)
    if not has_speed or pull.is_whole or pull.state.is_over:
        return None
    return min(round(missing / speed, 1), documents.MAX_NUMBER)


def _describe_part(pull: Pull, digest: Digest, part: Part, until: float) -> documents.PartInfo:
    size = _count(max(part.size, part.offset))
    moved = part.from_peers + part.from_registry
    wait_s = speed = None
    if part.requested_at is not None:
        wait_s = round(max(0.0, (part.first_byte_at or part.complete_at or until) - part.requested_at), 3)
        # The speed counts from the request, not from the first byte. The mirror sees the first bytes in one piece of up
        # to 4 MiB, so a speed that counted from then would be too high.
        speed = _count(moved / max((part.complete_at or until) - part.requested_at, _MIN_DURATION_S)) or None
    return documents.PartInfo(
        digest=documents.cut_digests(str(digest)),
        kind=_kind(pull, digest, part),
        size=size,
        received=size if part.is_complete else min(part.offset, size),
        state=_state(pull, part),
        source=_SOURCES.get(part.origin),
        from_peers=_count(part.from_peers),
        from_registry=_count(part.from_registry),
        peers=list(part.peers),
        failovers=part.failovers,
        fallback_reason=None if part.fallback_reason is None else part.fallback_reason.value,
        fallback_text=_fallback_text(part),
        wait_s=wait_s,
        bytes_per_s=speed,
        requested_s=None if part.requested_at is None else _since(pull, part.requested_at),
        fell_back_s=_since(pull, part.left_at) if part.origin is Origin.REGISTRY else None,
        segments=[
            documents.SegmentInfo(
                source=_SOURCES[each.origin],
                began_s=_since(pull, each.began_at),
                ended_s=_since(pull, each.ended_at),
                bytes=_count(each.received),
                peers=sorted(each.peers),
                gap=(round(each.gap[0], 1), round(each.gap[1], 1)),
            )
            for each in part.segments
        ],
        latest_failovers=[documents.Failover(it.node, _since(pull, it.at), it.reason) for it in part.losses],
    )


def _kind(pull: Pull, digest: Digest, part: Part) -> Literal["manifest", "config", "layer"]:
    if part.is_layer:
        return "layer"
    return "config" if digest == pull.config else "manifest"


def _fallback_text(part: Part) -> str | None:
    if part.fallback_reason in (FallbackReason.NO_HOLDER, FallbackReason.FIRST) and part.from_peers:
        return "peers had sent only the beginning"
    return None if part.fallback_reason is None else _FALLBACK_TEXTS[part.fallback_reason]


def _since(pull: Pull, at: float) -> float:
    return round(max(0.0, at - pull.began_at), 3)


def _count(number: float) -> int:
    """Return a number that readers of the document accept. Manifests and clients can claim any size."""
    return round(min(number, documents.MAX_NUMBER))


def _state(pull: Pull, part: Part) -> Literal["waiting", "running", "complete", "present", "failed"]:
    has_moved = part.from_peers + part.from_registry > 0
    if part.is_complete:
        return "complete" if has_moved else "present"
    if part.is_skipped or pull.state is PullState.DONE:
        return "present" if part.origin is None else "complete"
    if pull.state is PullState.FAILED:
        return "failed"
    return "running" if has_moved else "waiting"
