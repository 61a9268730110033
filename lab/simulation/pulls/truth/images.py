"""Checks that each pull of a simulated run has got the image that docs/explanation/tags.md promises.

Each host runs a *mirror*, through which its containerd pulls. Normally the registry resolves a tag, and the only right
image is the one that the tag points to. While the registry is down, the host's mirror resolves the tag instead: it asks
the *holders*, which are the hosts that have pulled this tag before.

Holders disagree if the tag has moved. So each one remembers when the registry last returned its image for the tag. That
is a *confirmation*, and the image with the latest confirmation must win. For example, with the hosts n0, n1 and n2:

     0 s  n0 pulls app:v1, and the registry returns image A.
    20 s  The tag moves to image B.
    25 s  n1 pulls app:v1, and the registry returns B.
    35 s  The tag moves to image C, which nobody pulls.
    40 s  The registry goes down.
    55 s  n2 pulls app:v1, and its mirror resolves the tag.

n2 must get B. That image is *stale*, since the tag has moved on, but no host has C. Image A is wrong even if n1 has
deleted B, or if its mirror is *away*: stopped, frozen or without a network. For n1 has broadcast the move at 25 s, and
n0 must remember that. The pull then has to fail. It may get A only if n0's mirror was away at 25 s and so has missed
the broadcast, or if n2 has `--stale-tags` or `--immutable-tags`. The same holds if n1's pull has broken off, once it
has requested B's manifest.

So there are three questions about a tag that a mirror has resolved, and this file has a section for each:

1. Was the mirror allowed to respond, or should containerd have asked the registry first?
2. Was a stale image allowed?
3. If so, has the latest confirmation won?

The first question also applies to a pull by digest. An air gap has rules of its own, which are in `air_gaps.py`.

All times are seconds on the scenario's clock. The time of an event that has never happened is `inf`.
"""

import re
from collections.abc import Iterator
from math import inf

from lab.simulation.pulls.scenario import (
    Attempt,
    Host,
    Mishap,
    Outcome,
    Pull,
    RegistryFault,
    Scenario,
)
from lab.simulation.pulls.truth.air_gaps import objections_to_build
from lab.simulation.pulls.truth.history import TagHistory

#: The faults during which a host's requests to the registry get no response.
_CUTS_OFF_REGISTRY = Mishap.NO_NETWORK, Mishap.NO_REGISTRY, Mishap.REBOOT
#: A registry that fails briefly may just be restarting. A mirror must wait this long before it calls that an outage.
_MIN_OUTAGE_S = 10.0
#: A failure must be this old before the next attempt counts as the kubelet's retry, which comes after 10 s. A younger
#: failure may belong to the same try, since the kubelet goes through a pod's pull secrets without a pause.
_MIN_FAILURE_AGE_S = 5.0


def wrong_digests(outcome: Outcome) -> Iterator[str]:
    """Yield a message for each attempt whose name was resolved to an image that it should not have got."""
    # Any image is wrong for a pull whose name does not exist. `access.py` judges the other broken pulls.
    for result in outcome.broken_pulls:
        is_missing = outcome.scenario.image_of(result.pull).pushed_at_s == inf
        if is_missing and any(attempt.has_digest for attempt in result.attempts):
            yield f"wrong image: the broken {result.pull} has got an image"

    for result in outcome.pulls:
        for attempt in result.attempts:
            if attempt.has_digest:
                yield from _problems_with_image(outcome, result.pull, attempt)


def _problems_with_image(outcome: Outcome, pull: Pull, attempt: Attempt) -> Iterator[str]:
    host = pull.host
    problem = f"wrong image: n{host} gets {attempt.image} in the pull of {attempt.name} at {attempt.began_s:.2f} s"
    is_tag_from_mirror = pull.by_tag and attempt.is_resolved_by_mirror
    is_air_gap = outcome.scenario.is_air_gap

    if is_tag_from_mirror and is_air_gap:
        for objection in objections_to_build(outcome, host, attempt):
            yield f"{problem}, but {objection}"
        return

    if attempt.is_resolved_by_mirror and not is_air_gap and not _may_mirror_respond(outcome, host, attempt):
        yield f"{problem} from the cluster, although this request has not failed at the registry"

    if is_tag_from_mirror and _may_be_stale(outcome, host, attempt):
        for objection in _objections_to_stale_image(outcome, host, attempt):
            yield f"{problem}, but {objection}"
    elif not _has_current_image(outcome, pull, attempt):
        yield problem


def _has_current_image(outcome: Outcome, pull: Pull, attempt: Attempt) -> bool:
    """Return whether the attempt has got the registry's image. If the tag has moved meanwhile, both images count."""
    current_images = outcome.scenario.tagged(pull, from_s=attempt.began_s, to_s=attempt.resolved_s)
    # A copy has the same digest as its original, so the attempt may have recorded the original's name.
    return any(attempt.image in (image.name, image.copy_of) for image in current_images)


# -- 1. Was the mirror allowed to respond? --


def _may_mirror_respond(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether this attempt has failed at the registry first, or had a reason to skip the registry."""
    has_failed_at_registry = attempt.refused_s < inf

    settings = outcome.scenario.hosts[host]
    has_immutable_tags = "immutable_tags" in settings.options
    # Usually a hosts.toml lists the mirror again after the registry. With a single entry, it gets no second chance.
    is_asked_only_once = settings.has_single_entry
    # If the registry is known to hang, a request to it would only make the pod wait.
    has_registry_hung = _first_hang_s(outcome, host) <= attempt.resolved_s - _MIN_OUTAGE_S

    return has_failed_at_registry or has_immutable_tags or is_asked_only_once or has_registry_hung


def _first_hang_s(outcome: Outcome, host: int) -> float:
    """Return when the registry has first stopped responding to this host."""
    cut_off_at_s = [fault.from_s for fault in outcome.faults_of(host, mishaps=_CUTS_OFF_REGISTRY)]
    hung_at_s = [fault.at_s for fault in outcome.scenario.registry_faults if fault.hangs]
    return min([*cut_off_at_s, *hung_at_s], default=inf)


# -- 2. Was a stale image allowed? --


def _may_be_stale(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the attempt may get a holder's image, even if the registry's tag has moved on.

    By default that needs an outage. The option `stale_tags` also allows it after repeated errors of any kind, such as a
    rate limit, and `immutable_tags` always does.
    """
    options = outcome.scenario.hosts[host].options
    if "immutable_tags" in options:
        return True
    if "stale_tags" in options and is_repeated_failure(outcome, host, attempt):
        return True
    return is_during_outage(outcome, host, attempt)


def is_repeated_failure(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the registry has failed this attempt and an earlier one, with no success between the two."""
    others = [other for other in outcome.attempts_of(host) if other.name == attempt.name and other is not attempt]
    resolved_earlier = [other for other in others if other.resolved_s < attempt.resolved_s]
    last_success_s = max(
        (other.resolved_s for other in resolved_earlier if not other.is_resolved_by_mirror), default=-inf
    )

    latest_failure_s = attempt.resolved_s - _MIN_FAILURE_AGE_S
    has_failed_before = any(last_success_s < other.refused_s <= latest_failure_s for other in others)
    has_failed_now = attempt.refused_s <= attempt.resolved_s
    return has_failed_before and has_failed_now


def is_during_outage(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the registry was down for this host while the attempt was resolving its name."""
    outages = [(fault.from_s, fault.to_s) for fault in outcome.faults_of(host, mishaps=_CUTS_OFF_REGISTRY)]
    for fault in outcome.scenario.registry_faults:
        if is_outage_for(attempt, fault, outcome.scenario):
            outages.append((fault.at_s, fault.at_s + fault.for_s))

    # Two different faults may meet these two conditions. A mirror checks the registry only now and then, so it can't
    # tell several short faults from a single long one.
    began_long_ago = any(from_s <= attempt.resolved_s - _MIN_OUTAGE_S for from_s, _ in outages)
    overlaps_attempt = any(from_s <= attempt.resolved_s and attempt.began_s <= to_s for from_s, to_s in outages)
    return began_long_ago and overlaps_attempt


def is_outage_for(attempt: Attempt, fault: RegistryFault, scenario: Scenario) -> bool:
    """Return whether this fault gives each request for the attempt's name a 5xx, or no response."""
    # With a wrong or a revoked secret, a request ends at the login, and never reaches such a fault.
    until_s = min(attempt.resolved_s, attempt.ended_s)
    is_revoked = scenario.revocation_during(attempt.path, attempt.secret, attempt.began_s, until_s) is not None
    if fault.is_behind_login and (is_revoked or not scenario.may_pull(attempt.path, attempt.secret)):
        return False

    tag_or_digest = attempt.name.removeprefix(attempt.repository)[1:]
    matches_name = re.search(fault.path, f"/v2/{attempt.path}/manifests/{tag_or_digest}") is not None
    hits_each_request = fault.every == 1
    return matches_name and hits_each_request and (fault.hangs or fault.status >= 500)


# -- 3. Has the latest confirmation won? --


def _objections_to_stale_image(outcome: Outcome, host: int, attempt: Attempt) -> Iterator[str]:
    """Yield a message for each holder that should have kept this attempt from getting its image."""
    history = TagHistory(outcome, host, attempt)
    last_confirmed_s = history.last_confirmed_s(attempt.image)
    if last_confirmed_s == -inf:
        yield "the registry has never returned that for this tag"
        return

    for copy in history.copies_in_reach():
        if copy.image != attempt.image and history.remembered_confirmation_s(copy) > last_confirmed_s:
            yield f"n{copy.host} has {copy.image}, which the registry has confirmed later"

    if not accepts_old_images(outcome.scenario.hosts[host]):
        yield from history.news_of_successors(attempt.image)


def accepts_old_images(host: Host) -> bool:
    """Return whether this host takes the latest image that is left, even if the tag is known to have moved on."""
    return "stale_tags" in host.options or "immutable_tags" in host.options
