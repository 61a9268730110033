"""Explains a pull that reached its deadline (`--max-slowdown`), and got the rest from the registry. Pure.

The fallback is only a symptom: the operator wants to know why the peers were too slow. So the evidence tells the pull
in order: what the peers had sent until the deadline, what held up those that were still downloading the image
themselves, and how the registry did afterwards.
"""

from msgspec.structs import replace

from app.admin.analysis.causes.context import PullContext
from app.admin.analysis.causes.evidence import EITHER_END_HINT, printable_name, senders_text, with_evidence
from app.admin.analysis.causes.registry import explain_registry_download
from app.admin.analysis.causes.suppliers import explain_suppliers
from app.admin.analysis.causes.timeline import MIN_CAUSE_SHARE, Period, bytes_of, segments_from
from app.admin.documents import Cause, CauseKind, PullInfo
from app.admin.units import format_duration, format_size


def explain_deadline(context: PullContext) -> Cause | None:
    """Return a cause if the pull reached its deadline, and the registry has sent bytes since."""
    pull = context.pull
    deadline_s = _deadline_s(pull)
    if deadline_s is None:
        return None

    # Before the deadline.
    fell_back = f"fell back to the {pull.fallback_name}"
    evidence = [f"{printable_name(pull.node)} {fell_back} after {format_duration(deadline_s)} (--max-slowdown)."]
    suppliers_cause = explain_suppliers(context, Period(0, deadline_s))
    from_peers = [segment for segment in segments_from("peers", pull) if segment.began_s < deadline_s]
    if from_peers:
        senders = senders_text(pull, from_peers)
        evidence.append(f"Until then, it had received {format_size(bytes_of(from_peers))} from {senders}.")
        silent_s = deadline_s - max(segment.ended_s for segment in from_peers)
        if suppliers_cause is None and silent_s > MIN_CAUSE_SHARE * deadline_s:
            evidence.append(f"No data had arrived for the last {format_duration(silent_s)}.")
    else:
        evidence.append("Until then, it had received nothing from its peers.")
    if suppliers_cause:
        evidence += suppliers_cause.evidence

    # After the deadline.
    from_registry = [segment for segment in segments_from("registry", pull) if segment.ended_s >= deadline_s]
    registry_cause = explain_registry_download(context, from_registry, receivers=[pull.node])
    cause = Cause(CauseKind.DEADLINE, f"The pull reached its deadline and {fell_back}", evidence)
    cause = with_evidence(cause, after=registry_cause.evidence)

    if suppliers_cause is None:
        return replace(cause, hint=EITHER_END_HINT)

    # If the registry was slow for the peers and then for this node too, the peers were not what made the pull late.
    if suppliers_cause.kind is CauseKind.SLOW_REGISTRY and registry_cause.kind is CauseKind.SLOW_REGISTRY:
        return replace(registry_cause, evidence=cause.evidence)
    return replace(cause, hint=suppliers_cause.hint)


def _deadline_s(pull: PullInfo) -> float | None:
    """Return when the pull reached its deadline. None if it did not, or if the registry sent none of the late parts."""
    late_parts = [part for part in pull.parts if part.fallback_reason == "deadline"]
    last_segments = [part.segments[-1] for part in late_parts if part.segments]
    registry_downloads = [segment for segment in last_segments if segment.source == "registry"]
    if not registry_downloads:
        return None

    fallback_times = [part.fell_back_s for part in late_parts if part.fell_back_s is not None]
    if fallback_times:
        return min(fallback_times)
    return min(download.began_s for download in registry_downloads)
