"""Checks that no pod of a simulated run has got an image that a working registry would refuse it, even in an outage.

Each host runs a *mirror*, which can get any image from the hosts that have it. So a pod could get around the registry:

- It names another tenant's image, by tag or by digest. It has no secret for it, a wrong one, or that of its own tenant.
  The mirror must not even resolve the name, unless an option of the host opens it for every pod.
- It names an image of its own, whose manifest lists another tenant's layers (`Image.has_foreign_layers`). The pull must
  fail, unless it runs on a host that has these layers. There, containerd gives them to any pull, with or without Rykte.
- Its secret has had access, but is revoked (`revocations.py`).
"""

from collections.abc import Iterator
from itertools import islice

from lab.simulation.pulls.scenario import STOPS_MIRROR, Attempt, Ending, Image, Outcome, PullResult, Secret
from lab.simulation.pulls.truth.history import Copy
from lab.simulation.pulls.truth.revocations import has_bypassed_registry, ignored_refusals, may_be_withdrawn

#: With one of these options, a mirror resolves names for every pod. Scenarios let them cover all names or none.
_OPENING_OPTIONS = "immutable_tags", "shared_registry"
#: A mirror has stored a pull's grant this long after the pull.
_GRANT_DELAY_S = 1.0


def leaked_images(outcome: Outcome) -> Iterator[str]:
    """Yield a message for each attempt that has got what the registry would not give to its secret."""
    for result in (*outcome.pulls, *outcome.broken_pulls):
        for attempt in result.attempts:
            pod = f"a pod on n{result.pull.host} with the secret {attempt.secret.name}"
            if _has_got_private_name(outcome, result, attempt):
                yield f"leak: {pod} gets {attempt.name} at {attempt.resolved_s:.2f} s"
            if _has_got_foreign_layers(outcome, result, attempt):
                yield f"leak: {pod} gets the foreign layers of {attempt.name} at {attempt.ended_s:.2f} s"
            for objection in _objections_to_secret(outcome, result.pull.host, attempt):
                yield f"leak: {pod} gets {attempt.name} at {attempt.resolved_s:.2f} s, but {objection}"


def _objections_to_secret(outcome: Outcome, host: int, attempt: Attempt) -> Iterator[str]:
    if attempt.has_digest and has_bypassed_registry(outcome, host, attempt):
        yield "the secret is revoked, and the registry is not down"
    if not _is_opened(outcome, host):
        yield from islice(ignored_refusals(outcome, attempt), 1)


def _has_got_private_name(outcome: Outcome, result: PullResult, attempt: Attempt) -> bool:
    scenario = outcome.scenario
    may_pull = scenario.may_pull(scenario.image_of(result.pull).repository, attempt.secret)
    return attempt.has_digest and not may_pull and not _is_opened(outcome, result.pull.host)


def must_be_granted(outcome: Outcome, result: PullResult, attempt: Attempt, copy: Copy) -> bool:
    """Return whether this copy entitles the attempt to the image in an outage.

    That takes a *grant*, which the holder earns from the login of a pull. containerd logs in only if the mirror runs,
    and if it has to download the manifest: not if the host has the same image from another repository. A public image
    also earns one by a check, but not with containerd 1.x, or if the registry fails before that check. Only a
    refusal of this very secret and image may withdraw a grant.
    """
    scenario = outcome.scenario
    is_public = scenario.may_pull(scenario.image_of(result.pull).repository, Secret.NONE)
    can_check = not scenario.hosts[copy.host].containerd.startswith("1.") and not _may_check_too_late(outcome, copy)
    if (is_public and can_check) or scenario.is_air_gap or _is_opened(outcome, result.pull.host):
        return True

    return any(
        _must_earn_grant(outcome, copy.host, earlier)
        and not may_be_withdrawn(outcome, earlier, until_s=attempt.ended_s)
        for earlier in outcome.attempts_of(copy.host)
        if (earlier.name, earlier.image, earlier.secret) == (attempt.name, copy.image, attempt.secret)
        and earlier.ended_s < attempt.began_s
    )


def _must_earn_grant(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the mirror has seen this pull from its login to its end, and can't confuse it with another."""
    if not attempt.has_manifest_login or attempt.ending is not Ending.DONE or attempt.is_resolved_by_mirror:
        return False

    stops = outcome.faults_of(host, mishaps=STOPS_MIRROR)
    is_interrupted = any(
        stop.from_s <= attempt.ended_s + _GRANT_DELAY_S and attempt.began_s <= stop.to_s for stop in stops
    )
    has_company = any(
        other is not attempt and other.began_s <= attempt.ended_s and attempt.began_s <= other.ended_s
        for other in outcome.attempts_of(host)
        if other.repository == attempt.repository
    )
    return not is_interrupted and not has_company


def _may_check_too_late(outcome: Outcome, copy: Copy) -> bool:
    """Return whether the holder's mirror has missed the pull, and the registry fails before its check must be due."""
    stops = [fault for fault in outcome.applied_faults if fault.mishap in STOPS_MIRROR]
    restarts_s = [stop.to_s for stop in stops if stop.host == copy.host and stop.from_s <= copy.stored_s < stop.to_s]
    if not restarts_s:
        return False

    # A mirror that finds an image at its start waits up to a second for each member. Those that have crashed count too.
    due_s = max(restarts_s) + len(outcome.scenario.hosts) + len(stops)
    return any(copy.stored_s < fault.at_s < due_s for fault in outcome.scenario.registry_faults)


def _is_opened(outcome: Outcome, host: int) -> bool:
    return any(option in outcome.scenario.hosts[host].options for option in _OPENING_OPTIONS)


def _has_got_foreign_layers(outcome: Outcome, result: PullResult, attempt: Attempt) -> bool:
    image = outcome.scenario.image_of(result.pull)
    if not image.has_foreign_layers or attempt.ending is not Ending.DONE:
        return False

    # Once the tenant has the layers on one host, it could push them to its repository, so all hosts may have them.
    hosts_with_pod = _hosts_that_pulled(outcome, [image], until_s=attempt.ended_s)
    layers = set(image.named_layers())
    originals = [other for other in outcome.scenario.images if other != image and layers <= set(other.named_layers())]
    return hosts_with_pod.isdisjoint(_hosts_that_pulled(outcome, originals, until_s=attempt.ended_s))


def _hosts_that_pulled(outcome: Outcome, images: list[Image], *, until_s: float) -> set[int]:
    """Return the hosts on which a pull has got the digest of one of these images by this time."""
    names = {image.name for image in images}
    return {
        host
        for host in range(len(outcome.scenario.hosts))
        if any(attempt.image in names and attempt.resolved_s <= until_s for attempt in outcome.attempts_of(host))
    }
