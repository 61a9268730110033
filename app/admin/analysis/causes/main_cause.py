"""Chooses the one cause that an operator sees as the headline of a pull. Pure.

Several things can go wrong in one pull, and the most striking need not be the one that cost the time. Suppose that a
peer stalls, another one finishes the download after 4 s, and containerd then unpacks for 40 s. The cause of this slow
pull is the unpacking, and the failover is only further evidence.

Each `explain_…` function that we call returns a `Cause`, or None if it does not apply to the pull.
"""

from collections.abc import Sequence

from app.admin.analysis.causes.busy_mirror import explain_busy_mirror
from app.admin.analysis.causes.context import PullContext
from app.admin.analysis.causes.deadline import explain_deadline
from app.admin.analysis.causes.evidence import with_evidence
from app.admin.analysis.causes.failovers import worst_failover
from app.admin.analysis.causes.failures import explain_failure, explain_unknown_failure
from app.admin.analysis.causes.slow_node import explain_slow_node
from app.admin.analysis.causes.steps import explain_longest_step
from app.admin.analysis.causes.timeline import MIN_CAUSE_SHARE, SHORT_PULL_S, registry_of
from app.admin.documents import Cause, CauseKind, PullInfo
from app.admin.units import format_span

#: Why the cluster has resolved a name in the registry's place, by `PullInfo.resolver`.
_RESOLVER_TEXTS = {
    "outage": "{registry} was down for this node, so the cluster resolved the {noun}.",
    "stale": "{registry} gave no digest, so the cluster resolved the {noun} (--stale-tags).",
}


def cause_of(pull: PullInfo, all_pulls: Sequence[PullInfo]) -> Cause | None:
    """Return why the pull failed or where its time went, or None if the mirror has seen too little of it.

    `all_pulls` are the known pulls of all nodes, and may include this one.
    """
    if pull.problem:
        return Cause(CauseKind.NO_MANIFEST, "The pull failed before its first layer", [f"The pull {pull.problem}."])

    # The mirror has missed the pull's beginning, or its report had no room for the parts.
    if pull.took_s is None or not pull.parts:
        return None

    if pull.state == "done" and all(part.requested_s is None for part in pull.parts):
        evidence = ["The mirror saw no request of this pull.", "The bytes count for the other pulls."]
        return Cause(CauseKind.OTHER_PULLS, "Other pulls on this node downloaded the image's parts", evidence)

    context = PullContext(pull, all_pulls)
    if pull.state != "failed":
        return with_evidence(_explain_delay(context), after=_resolver_evidence(pull))

    # A pull may have failed because it was slow, so its delay is evidence too. But the speeds of a pull that failed
    # within seconds would only distract from the failure.
    if pull.took_s >= SHORT_PULL_S:
        delay_evidence = _explain_delay(context).evidence
    else:
        failover = worst_failover(context)
        delay_evidence = failover.cause.evidence if failover else []
    failure = explain_failure(pull) or explain_unknown_failure(pull)
    return with_evidence(failure, after=[*delay_evidence, *_resolver_evidence(pull)])


def _explain_delay(context: PullContext) -> Cause:
    """Return what has cost the pull the most time."""
    pull = context.pull

    # A mirror that lacks CPU time sees every peer as slow, so any other cause could blame a healthy node.
    busy_mirror = explain_busy_mirror(pull)
    if busy_mirror:
        return busy_mirror

    # A failover that is not the cause is still told as evidence, unless the cause is a slow node.
    failover = worst_failover(context)
    failover_evidence = failover.cause.evidence if failover else []

    if _is_download_longest_phase(pull):
        slow_node = explain_slow_node(context)
        if slow_node:
            return slow_node

        # The failover is told before the deadline, since it usually is what made the pull late.
        deadline = explain_deadline(context)
        if deadline:
            return with_evidence(deadline, before=failover_evidence)

        if failover and failover.cost_s > MIN_CAUSE_SHARE * pull.seconds:
            return failover.cause

    return with_evidence(explain_longest_step(context), after=failover_evidence)


def _is_download_longest_phase(pull: PullInfo) -> bool:
    """Return whether neither the tag, nor unpacking, nor containerd's failure to read took longer than the download."""
    download_s = pull.seconds - pull.unread_s
    return download_s >= max(pull.resolving_s, pull.unpacking_s or 0.0, pull.unread_s)


def _resolver_evidence(pull: PullInfo) -> list[str]:
    """Return evidence if the cluster has stepped in for the registry. For a tag, that may have given an old image."""
    if pull.resolver not in _RESOLVER_TEXTS:
        return []

    reason = _RESOLVER_TEXTS[pull.resolver].format(registry=registry_of(pull), noun=pull.reference_noun)
    if pull.reference_noun == "digest":
        return [reason]
    if pull.digest_age_s is None:
        return [reason, "No node knew when the registry had last confirmed the digest."]
    return [reason, f"The registry had last confirmed the digest {format_span(pull.digest_age_s)} earlier."]
