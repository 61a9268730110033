"""Two properties of every run: each pull gets the right image, and the mirrors tell the truth about the pulls.

Both compare with the model's own record of each attempt. They know nothing of how a mirror follows a pull.

**The right image.** Normally the registry resolves a tag. In an outage the mirrors do, although their nodes may have
different images for it. Each time that the registry has returned an image for the tag is a *confirmation*, and the
image with the latest one must win. A *holder* is a host that has pulled the tag.

**The true list.** Each mirror lists the pulls of its node (`Listing`). It only sees requests and leases, so some
mistakes can't be avoided. The functions below `wrong_listings` say which of them are allowed.
"""

import re
from collections.abc import Iterator, Sequence
from math import inf
from typing import Any

from lab.simulation.pulls.scenario import (
    TINY_SAMPLE,
    AppliedFault,
    Attempt,
    Ending,
    Layout,
    Listing,
    Mishap,
    Outcome,
    Pull,
    RegistryFault,
    Secret,
)

#: With these, a host can't reach the registry.
_CUTS_OFF_REGISTRY = Mishap.CUT, Mishap.BLOCK, Mishap.REBOOT
#: With these, a mirror misses requests and events, or forgets them.
_STOPS_MIRROR = Mishap.RESTART, Mishap.CRASH, Mishap.FREEZE, Mishap.REBOOT
#: A mirror may miss a failure if another attempt runs within this time. The kubelet's retry comes later.
_DOUBT_S = 8.0
#: A registry that has failed for less than this is not down.
_MIN_OUTAGE_S = 10.0
#: A stale tag needs a failure that is at least this old. Younger ones may be those of the pod's other secrets.
_MIN_FAILURE_AGE_S = 5.0
#: The gossip has announced a new image after this time.
_GOSSIP_S = 3.0
#: Anti-entropy has spread what no broadcast has after this time, as for a mirror that was away.
_CATCH_UP_S = 25.0


def wrong_digests(outcome: Outcome) -> Iterator[str]:
    """Yield the attempts that have got another image than docs/explanation/tags.md promises.

    That is the registry's image, and if a tag moves while it is resolved, both images are right. Where the cluster may
    resolve the tag, it is the image with the latest confirmation among the holders that can respond.
    """
    for result in outcome.broken_pulls:
        if any(attempt.image for attempt in result.attempts):
            yield f"wrong image: the broken {result.pull} has got an image"

    for result in outcome.pulls:
        for attempt in result.attempts:
            if attempt.image:
                yield from _problems_with_image(outcome, result.pull, attempt)


def _problems_with_image(outcome: Outcome, pull: Pull, attempt: Attempt) -> Iterator[str]:
    host = pull.host
    problem = f"wrong image: n{host} gets {attempt.image} in {_describe(attempt)}"
    is_resolved_by_cluster = pull.by_tag and attempt.is_resolved_by_mirror

    has_failed_at_registry = attempt.refused_s < inf
    if is_resolved_by_cluster and not has_failed_at_registry and not _may_skip_registry(outcome, host, attempt):
        yield f"{problem} from the cluster, although this request has not failed at the registry"

    if is_resolved_by_cluster and _may_be_stale(outcome, host, attempt):
        for objection in _holders_of_later_images(outcome, host, attempt):
            yield f"{problem}, but {objection}"
    else:
        registry_images = outcome.scenario.tagged(pull, attempt.began_s, attempt.resolved_s)
        if not any(attempt.image in (image.name, image.copy_of) for image in registry_images):
            yield problem


def _holders_of_later_images(outcome: Outcome, host: int, attempt: Attempt) -> Iterator[str]:
    """Yield a sentence for each holder that could respond to this attempt, and had an image that should have won."""
    confirmations = _confirmations(outcome, attempt)
    if not confirmations:
        yield "the registry has never returned that for this tag"
        return

    confirmed_s = max(confirmation.resolved_s for _, confirmation in confirmations)
    doubt_from_s = attempt.began_s - _CATCH_UP_S
    for holder in range(len(outcome.scenario.hosts)):
        held = _latest_announced_pull(outcome, holder, attempt)
        if held is None or held.image == attempt.image:
            continue

        # If either mirror has been away lately, the two may not know of each other's images.
        was_away = any(_is_away(outcome, either, doubt_from_s, attempt.resolved_s) for either in (host, holder))
        can_respond = holder == host or not was_away
        if can_respond and _earliest_claimed_confirmation_s(outcome, holder, held) > confirmed_s:
            yield f"n{holder} has {held.image}, which the registry has confirmed later"


def _latest_announced_pull(outcome: Outcome, holder: int, attempt: Attempt) -> Attempt | None:
    """Return the holder's last successful pull of the same name that its peers knew of when `attempt` began."""
    announced = [
        other
        for other in _attempts_of_host(outcome, holder)
        if other.name == attempt.name and other.ending is Ending.DONE and _announced_s(outcome, other) < attempt.began_s
    ]
    return max(announced, key=lambda other: other.ended_s, default=None)


def _confirmations(outcome: Outcome, attempt: Attempt) -> list[tuple[int, Attempt]]:
    """Return the earlier attempts in which the registry resolved this name to this image, each with its host."""
    return [
        (result.pull.host, other)
        for result in outcome.pulls
        for other in result.attempts
        if other.name == attempt.name and other.image == attempt.image
        if not other.is_resolved_by_mirror and other.resolved_s <= attempt.resolved_s
    ]


def _announced_s(outcome: Outcome, attempt: Attempt) -> float:
    """Return when the peers know of this pull. No broadcast tells them if many nodes have the same image already."""
    is_common = outcome.scenario.has_tiny_samples and len(_confirmations(outcome, attempt)) > TINY_SAMPLE
    return attempt.ended_s + (_CATCH_UP_S if is_common or attempt.is_resolved_by_mirror else _GOSSIP_S)


def _earliest_claimed_confirmation_s(outcome: Outcome, host: int, attempt: Attempt) -> float:
    """Return the earliest time that the host's mirror may give for the confirmation of this attempt's image."""
    # A mirror that has missed the pull only guesses.
    if _is_away(outcome, host, attempt.began_s - _GOSSIP_S, attempt.ended_s + _GOSSIP_S):
        return -inf

    # If the cluster has resolved the tag, the mirror has copied the time from any of the holders.
    if attempt.is_resolved_by_mirror:
        holders_times_s = [
            _earliest_claimed_confirmation_s(outcome, holder, confirmation)
            for holder, confirmation in _confirmations(outcome, attempt)
        ]
        return min(holders_times_s, default=-inf)
    return attempt.began_s


def _is_away(outcome: Outcome, host: int, from_s: float, to_s: float) -> bool:
    """Return whether the host's mirror was stopped, frozen or cut off at some time between these two."""
    absences = _faults_of_host(outcome, host, mishaps=(*_STOPS_MIRROR, Mishap.CUT))
    return any(absence.from_s <= to_s and from_s <= absence.to_s for absence in absences)


def _may_skip_registry(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the tag is immutable, the mirror has a single entry, or the registry has hung for this host."""
    hang_starts_s = [fault.from_s for fault in _faults_of_host(outcome, host, mishaps=_CUTS_OFF_REGISTRY)]
    hang_starts_s += [fault.at_s for fault in outcome.scenario.registry_faults if fault.status is None]
    has_hung = min(hang_starts_s, default=inf) <= attempt.resolved_s - _MIN_OUTAGE_S

    settings = outcome.scenario.hosts[host]
    return "immutable_tags" in settings.options or settings.layout is Layout.SINGLE or has_hung


def _may_be_stale(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether this attempt may get the cluster's image, even if the registry's tag has moved on."""
    options = outcome.scenario.hosts[host].options
    is_retry = "stale_tags" in options and _fails_again(outcome, host, attempt)
    return "immutable_tags" in options or is_retry or _meets_outage(outcome, host, attempt)


def _fails_again(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the registry has failed this attempt and an earlier one, and has given no digest since."""
    others = [
        other for other in _attempts_of_host(outcome, host) if other.name == attempt.name and other is not attempt
    ]
    successes = [other for other in others if other.resolved_s < attempt.resolved_s and not other.is_resolved_by_mirror]
    last_success_s = max((success.resolved_s for success in successes), default=-inf)

    old_enough_s = attempt.resolved_s - _MIN_FAILURE_AGE_S
    has_failed_before = any(last_success_s < other.refused_s <= old_enough_s for other in others)
    return has_failed_before and attempt.refused_s <= attempt.resolved_s


def _meets_outage(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the registry was down for this host while the attempt was resolving its name.

    A mirror sees only samples, so several short faults may count as one long one.
    """
    outages = [(fault.from_s, fault.to_s) for fault in _faults_of_host(outcome, host, mishaps=_CUTS_OFF_REGISTRY)]
    for fault in outcome.scenario.registry_faults:
        if _is_outage(fault, attempt):
            outages.append((fault.at_s, fault.at_s + fault.for_s))

    began_long_ago = any(from_s <= attempt.resolved_s - _MIN_OUTAGE_S for from_s, _ in outages)
    overlaps_attempt = any(from_s <= attempt.resolved_s and attempt.began_s <= to_s for from_s, to_s in outages)
    return began_long_ago and overlaps_attempt


def _is_outage(fault: RegistryFault, attempt: Attempt) -> bool:
    """Return whether each request for this name gets a server error or no response. A refusal is no outage."""
    if fault.is_behind_login and attempt.secret is not Secret.RIGHT:
        return False
    repository, _, tag = attempt.name.partition("/")[2].partition(":")
    is_hit = fault.every == 1 and bool(re.search(fault.path, f"/v2/{repository}/manifests/{tag}"))
    return is_hit and (fault.status is None or fault.status >= 500)


def wrong_listings(outcome: Outcome) -> Iterator[str]:
    """Yield what is wrong in the mirrors' lists of pulls, and in their metric.

    No mirror may ever show a success as a failure. The other rules hold only for mirrors that have run all the time.
    """
    for host, listing in outcome.listings.items():
        attempts = _attempts_of_host(outcome, host)
        problems = list(_false_failures(listing, attempts))
        if not _faults_of_host(outcome, host, mishaps=_STOPS_MIRROR):
            problems += _false_entries(listing, attempts)
            for name in listing.found:
                problems += _miscounted_successes(listing, attempts, name)
                problems += _missing_failures(listing, attempts, name)
        yield from (f"wrong listing: n{host} {problem}" for problem in problems)


def _false_failures(listing: Listing, attempts: Sequence[Attempt]) -> Iterator[str]:
    """Each entry that was ever shown as failed needs an attempt of its own that has failed or was cancelled."""
    real_failures = [attempt for attempt in attempts if _may_be_listed_as_failed(attempt)]
    if listing.counted_failures > len(real_failures):
        yield f"counts {listing.counted_failures:g} failed pulls, but there were {len(real_failures)}"

    shown = list(listing.ever_failed.values())
    for name in sorted({entry["image"] for entry in shown}):
        entries = [entry for entry in shown if entry["image"] == name]
        possible = [attempt for attempt in real_failures if name in _true_names(attempt)]
        if len(entries) > len(possible):
            problems = [entry["problem"] for entry in entries]
            yield f"has shown {len(entries)} failed pulls of {name}, but there were {len(possible)}: {problems}"

    if len(shown) > len(real_failures):
        yield f"has shown {len(shown)} failed pulls, but there were {len(real_failures)}"


def _may_be_listed_as_failed(attempt: Attempt) -> bool:
    """A secret that gets no digest is no failed pull if the pod has another secret."""
    if attempt.ending is Ending.NEXT_SECRET:
        return bool(attempt.image)
    return attempt.ending is not Ending.DONE


def _true_names(attempt: Attempt) -> set[str]:
    """Return what a failed attempt may be called. containerd names no image then, so the tag may be unknown."""
    return {attempt.name, attempt.repository, *(f"{attempt.repository}@{digest}" for digest in attempt.manifests)}


def _false_entries(listing: Listing, attempts: Sequence[Attempt]) -> Iterator[str]:
    """In the end, nothing is running, and each success has the name and the digest of a real one."""
    for entry in listing.entries:
        if entry["state"] == "done":
            successes = _successes(attempts, entry["image"])
            if not any(entry["digest"] in (None, *success.manifests) for success in successes):
                yield f"lists {entry['image']} with the digest {entry['digest']}, but has not pulled that"
        elif entry["state"] != "failed":
            yield f"still lists {entry['image']} as {entry['state']}"


def _miscounted_successes(listing: Listing, attempts: Sequence[Attempt], name: str) -> Iterator[str]:
    """Each success is listed once. Concurrent pulls may share an entry, and a pull without a download needs none."""
    successes = _successes(attempts, name)
    at_least = _count_without_overlaps([success for success in successes if success.is_needed])
    listed = len(_entries_found_for(listing, name, state="done"))
    if not at_least <= listed <= len(successes):
        yield f"lists {listed} successful pulls of {name}, instead of {at_least} to {len(successes)}"


def _count_without_overlaps(attempts: Sequence[Attempt]) -> int:
    """Return the number of these attempts, if those that overlap in time count as one."""
    count = 0
    busy_until_s = -inf
    for attempt in sorted(attempts, key=lambda attempt: attempt.began_s):
        if attempt.began_s > busy_until_s:
            count += 1
        busy_until_s = max(busy_until_s, attempt.ended_s)
    return count


def _missing_failures(listing: Listing, attempts: Sequence[Attempt], name: str) -> Iterator[str]:
    """An attempt that has failed during the download of its layers keeps its own entry beside that of the retry."""
    failures = [attempt for attempt in attempts if attempt.name == name and attempt.ending is not Ending.DONE]
    evident = [failure for failure in failures if failure.has_layer_bytes and _is_alone(failure, attempts)]
    entries = _entries_found_for(listing, name, state="failed")
    if len(entries) < len(evident):
        yield f"lists {len(entries)} failed pulls of {name}, instead of at least {len(evident)}"


def _is_alone(attempt: Attempt, attempts: Sequence[Attempt]) -> bool:
    """Return whether no other attempt of its repository can be taken for this one. A lease has no name."""
    others = [other for other in attempts if other is not attempt and other.repository == attempt.repository]
    return not any(other.began_s < attempt.ended_s + _DOUBT_S and attempt.began_s < other.ended_s for other in others)


def _successes(attempts: Sequence[Attempt], name: str) -> list[Attempt]:
    return [attempt for attempt in attempts if attempt.name == name and attempt.ending is Ending.DONE]


def _entries_found_for(listing: Listing, name: str, *, state: str) -> list[dict[str, Any]]:
    return [entry for entry in listing.entries if entry["id"] in listing.found[name] and entry["state"] == state]


def _attempts_of_host(outcome: Outcome, host: int) -> list[Attempt]:
    results = (*outcome.pulls, *outcome.broken_pulls)
    return [attempt for result in results if result.pull.host == host for attempt in result.attempts]


def _faults_of_host(outcome: Outcome, host: int, *, mishaps: Sequence[Mishap]) -> list[AppliedFault]:
    return [fault for fault in outcome.applied_faults if fault.host == host and fault.mishap in mishaps]


def _describe(attempt: Attempt) -> str:
    return f"the pull of {attempt.name} at {attempt.began_s:.2f} s"
