"""Checks that a secret stops working when the registry takes its rights away (`Revocation`).

A secret earns a *grant* when it pulls an image, and with that grant it gets the image from other hosts in an outage.
The mirrors don't learn of a revocation by themselves, but they see a pod fail at the registry. For example:

     0 s  n0 pulls the image with a secret, which earns a grant.
     5 s  The secret is revoked.
     6 s  A pod with that secret fails on n1. This *refusal* must make n0 withdraw the grant.
    15 s  The registry goes down. No pod with that secret may get the image now.

If no pod had tried at 6 s, or if n0's mirror had been away then, the grant could still count in the outage. It never
counts while the registry works. A revocation can be a mistake: once it is undone, a pull on a host that lacks the image
earns the grant again.
"""

from collections.abc import Iterator
from math import inf

from lab.simulation.pulls.scenario import Attempt, Ending, Mishap, Outcome, Pull, RegistryFault
from lab.simulation.pulls.truth.history import ABSENCES, BROADCAST_S, TagHistory
from lab.simulation.pulls.truth.images import is_during_outage, is_repeated_failure

#: The statuses that refuse a secret. The others refuse a name, and `--stale-tags` is meant to bridge those.
_DENIALS = 401, 403
_REFUSALS = (*_DENIALS, 404, 412, 451)


# -- A revoked secret gets nothing while the registry works --


def has_bypassed_registry(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the attempt has got a digest, although a working registry was there to refuse its secret."""
    revocation = outcome.scenario.revocation_during(attempt.path, attempt.secret, attempt.began_s, attempt.resolved_s)
    options = outcome.scenario.hosts[host].options
    if revocation is None or "immutable_tags" in options or is_during_outage(outcome, host, attempt):
        return False

    is_denied = revocation.status in _DENIALS and not _has_met_fault(outcome, host, attempt)
    is_stale_retry = "stale_tags" in options and is_repeated_failure(outcome, host, attempt)
    return is_denied or not is_stale_retry


def _has_met_fault(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether a fault may have hidden the registry's refusal from this attempt, or from its mirror's check."""
    until_s = min(attempt.resolved_s, attempt.ended_s)
    cuts = outcome.faults_of(host, mishaps=[Mishap.NO_REGISTRY, Mishap.NO_NETWORK])
    is_cut_off = any(cut.from_s <= until_s and attempt.began_s <= cut.to_s for cut in cuts)

    faults = [fault for fault in outcome.scenario.registry_faults if not fault.is_behind_login]
    return is_cut_off or any(_overlaps(fault, attempt.began_s, until_s) for fault in faults)


def _overlaps(fault: RegistryFault, from_s: float, to_s: float) -> bool:
    return fault.at_s <= to_s and from_s <= fault.at_s + fault.for_s


# -- A refusal withdraws the grant --


def ignored_refusals(outcome: Outcome, attempt: Attempt) -> Iterator[str]:
    """Yield a message for each refusal after which the cluster should not have given this attempt its image."""
    if not attempt.is_resolved_by_mirror:
        return

    for pull, refusal in _attempts_like(outcome, attempt):
        is_known_to_all = refusal.ended_s + BROADCAST_S < attempt.resolved_s
        if not is_known_to_all or not _must_be_seen(outcome, pull.host, refusal):
            continue
        if attempt.image not in _images_that_are_surely_meant(outcome, pull, refusal):
            continue
        if not _may_be_missed(outcome, pull.host, refusal, attempt) and not _is_earned_again(outcome, refusal, attempt):
            yield f"n{pull.host} has seen it refused at {refusal.ended_s:.2f} s"


def _attempts_like(outcome: Outcome, attempt: Attempt) -> Iterator[tuple[Pull, Attempt]]:
    """Yield all attempts with the same secret and repository, each with its pod."""
    for result in (*outcome.pulls, *outcome.broken_pulls):
        for other in result.attempts:
            if (other.repository, other.secret) == (attempt.repository, attempt.secret):
                yield result.pull, other


def _must_be_seen(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the registry has refused this attempt's secret in a way that its mirror must recognise."""
    revocation = outcome.scenario.revocation_during(attempt.path, attempt.secret, attempt.began_s, attempt.ended_s)
    is_refused = revocation is not None and attempt.ending is Ending.FAILED and not attempt.has_digest
    if not is_refused or _has_met_fault(outcome, host, attempt):
        return False

    # A mirror checks a pod's secret only if containerd comes back to it, and never for an immutable name.
    settings = outcome.scenario.hosts[host]
    if settings.has_single_entry or "immutable_tags" in settings.options:
        return False

    # containerd 1.x can only check a random name, for which any registry responds 404.
    can_see_missing_name = settings.release >= (2, 0) and "stale_tags" not in settings.options
    return revocation.status in _DENIALS or can_see_missing_name


def _images_that_are_surely_meant(outcome: Outcome, pull: Pull, refusal: Attempt) -> set[str]:
    """A refusal names no digest, so a mirror knows a tag's image only from the hosts that have pulled that tag."""
    if not pull.by_tag:
        return {outcome.scenario.image_of(pull).original}
    return {copy.image for copy in TagHistory(outcome, pull.host, refusal).copies_in_reach()}


def _may_be_missed(outcome: Outcome, host: int, refusal: Attempt, attempt: Attempt) -> bool:
    """Return whether the mirror that has seen the refusal, or that of a holder, was down or cut off at that time."""
    from_s = refusal.began_s - BROADCAST_S
    to_s = refusal.ended_s + BROADCAST_S
    holders = {
        pull.host
        for pull, other in _attempts_like(outcome, attempt)
        if other.image == attempt.image and other.resolved_s <= to_s
    }

    absences = [absence for each in holders | {host} for absence in outcome.faults_of(each, mishaps=ABSENCES)]
    return any(absence.from_s <= to_s and from_s <= absence.to_s for absence in absences)


def _is_earned_again(outcome: Outcome, refusal: Attempt, attempt: Attempt) -> bool:
    """Return whether the registry has given the image to this secret after the refusal, on a host that lacked it."""
    return any(
        other.image == attempt.image and other.is_needed and not other.is_resolved_by_mirror
        for _pull, other in _attempts_like(outcome, attempt)
        if refusal.began_s < other.resolved_s < attempt.resolved_s
    )


# -- Nothing else withdraws it --


def may_be_withdrawn(outcome: Outcome, earning: Attempt, *, until_s: float) -> bool:
    """Return whether the registry may have refused the secret and the image of this attempt since it earned a grant.

    Refusals of other secrets and of other images don't count. Otherwise any tenant could take the owner's grants away.
    """
    scenario = outcome.scenario
    refusing_faults = [fault for fault in scenario.registry_faults if fault.status in _REFUSALS]
    revocations = [each for each in scenario.revocations if each.covers(earning.path, earning.secret)]
    periods_s = [(each.at_s, each.at_s + each.for_s) for each in (*refusing_faults, *revocations)]

    for pull, other in _attempts_like(outcome, earning):
        has_failed_since = other.refused_s <= until_s and earning.began_s <= other.ended_s
        was_refusing = any(from_s <= other.ended_s and other.began_s <= to_s for from_s, to_s in periods_s)
        meant_images = {image.original for image in scenario.tagged(pull, from_s=-inf, to_s=other.ended_s)}
        if has_failed_since and was_refusing and earning.image in meant_images:
            return True
    return False
