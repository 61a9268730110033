"""The wording that the causes of pulls share. Pure."""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from app.admin.analysis.causes.timeline import bytes_of, speed_of
from app.admin.documents import MAX_OTHER_HOSTS, Cause, PartInfo, PullInfo, SegmentInfo
from app.admin.units import format_rate, format_size
from app.doctor.diagnosis import join_names

#: The hint for a slow transfer between two nodes if the records don't show which of them is at fault.
EITHER_END_HINT = "The limit can be at either end, or in the network."


def with_evidence(cause: Cause, *, before: Iterable[str] = (), after: Iterable[str] = ()) -> Cause:
    """Return the cause with more lines of evidence, before and after its own."""
    # Two steps of a pull can go back to the same download on another node, which should be told only once.
    lines = [*before, *cause.evidence, *after]
    return replace(cause, evidence=list(dict.fromkeys(lines)))


def fallback_evidence(part: PartInfo) -> list[str]:
    """Return the line that says why the part fell back to the registry, or no line if it did not."""
    if part.is_approval or not part.fallback_text:
        return []
    return [f"Reason for the fallback: {part.fallback_text}."]


def amount_text(segments: Sequence[SegmentInfo]) -> str:
    """Return the bytes of the segments, and their speed if they have one: `8.0 MB at 2.0 MB/s`."""
    size_text = format_size(bytes_of(segments))
    speed_text = format_rate(speed_of(segments))
    return f"{size_text} at {speed_text}" if speed_text else size_text


def senders_text(pull: PullInfo, segments: Iterable[SegmentInfo]) -> str:
    """Return who has sent these segments of the pull's image: `node-2, node-3, the registry`."""
    senders = set()
    for segment in segments:
        if segment.source == "peers":
            senders.update(segment.peers)
        else:
            senders.add(f"the {pull.fallback_name}")
    return join_names(list(senders)) or "a peer"


def registry_or_other_hosts(pulls: Sequence[PullInfo]) -> str:
    """Return who may have sent the bytes that these pulls count as the registry's: `registry or cache.example`.

    hosts.toml can name further hosts, such as a cache, and the mirror can't see which of them containerd has used.
    In an air gap, only those can have sent them: `cache cache.example`.
    """
    hosts = [host for pull in pulls for host in pull.other_hosts]
    named_hosts = [printable_name(host) for host in dict.fromkeys(hosts)][:MAX_OTHER_HOSTS]
    name = fallback_name_of(pulls)
    if name == "cache":
        return f"cache {' or '.join(named_hosts)}"
    return " or ".join([name, *named_hosts])


def fallback_name_of(pulls: Sequence[PullInfo]) -> str:
    """Return `PullInfo.fallback_name` for several pulls. It is `registry` unless all of them are in an air gap."""
    if not pulls or not all(pull.is_air_gap for pull in pulls):
        return "registry"
    return max(pulls, key=lambda pull: len(pull.other_hosts)).fallback_name


def printable_name(name: str) -> str:
    """Return a name that may come from another machine without control characters, and cut if it is too long."""
    return join_names([name])
