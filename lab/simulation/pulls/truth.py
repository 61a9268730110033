"""Two properties of every run: each pull gets the right image, and the mirrors tell the truth about the pulls.

Both compare with the model's own record of each attempt. They know nothing of how a mirror follows a pull.
"""

import re
from collections.abc import Iterator, Sequence
from math import inf
from typing import Any

from lab.simulation.pulls.scenario import (
    TINY_SAMPLE,
    Attempt,
    Ending,
    Layout,
    Listing,
    Mishap,
    Outcome,
    RegistryFault,
    Secret,
)

#: With these, a host can't reach the registry.
_OUTAGES = Mishap.CUT, Mishap.BLOCK, Mishap.REBOOT
#: With these, a mirror misses requests and events, or forgets them.
_ABSENCES = Mishap.RESTART, Mishap.CRASH, Mishap.FREEZE, Mishap.REBOOT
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
        host = result.pull.host
        for attempt in filter(lambda each: each.image, result.attempts):
            problem = f"wrong image: n{host} gets {attempt.image} in {_describe(attempt)}"
            is_cluster_tag = result.pull.by_tag and attempt.is_resolved_by_mirror
            if is_cluster_tag and attempt.refused_s == inf and not _may_skip_registry(outcome, host, attempt):
                yield f"{problem} from the cluster, although this request has not failed at the registry"
            if is_cluster_tag and _may_be_stale(outcome, host, attempt):
                yield from (f"{problem}, but {each}" for each in _later_images(outcome, host, attempt))
                continue
            right = outcome.scenario.tagged(result.pull, attempt.began_s, attempt.resolved_s)
            if attempt.image not in {name for each in right for name in (each.name, each.copy_of)}:
                yield problem


def _later_images(outcome: Outcome, host: int, attempt: Attempt) -> Iterator[str]:
    """Yield the holders that could respond to this attempt, and had an image with a later confirmation."""
    confirmations = _confirmations(outcome, attempt)
    if not confirmations:
        yield "the registry has never returned that for this tag"
        return
    confirmed_s = max(each.resolved_s for _, each in confirmations)
    for holder in range(len(outcome.scenario.hosts)):
        done = [it for it in _attempts(outcome, holder) if it.name == attempt.name and it.ending is Ending.DONE]
        announced = [it for it in done if _announced_s(outcome, it) < attempt.began_s]
        held = max(announced, key=lambda it: it.ended_s, default=None)
        is_away = any(
            _is_away(outcome, each, attempt.began_s - _CATCH_UP_S, attempt.resolved_s) for each in (host, holder)
        )
        can_respond = holder == host or not is_away
        if held and can_respond and held.image != attempt.image and _dated_s(outcome, holder, held) > confirmed_s:
            yield f"n{holder} has {held.image}, which the registry has confirmed later"


def _confirmations(outcome: Outcome, attempt: Attempt) -> list[tuple[int, Attempt]]:
    """Return the earlier attempts in which the registry resolved this name to this image, each with its host."""
    return [
        (result.pull.host, it)
        for result in outcome.pulls
        for it in result.attempts
        if (it.name, it.image) == (attempt.name, attempt.image)
        if not it.is_resolved_by_mirror and it.resolved_s <= attempt.resolved_s
    ]


def _announced_s(outcome: Outcome, attempt: Attempt) -> float:
    """Return when the peers know of this pull. No broadcast tells them if many nodes have the same image already."""
    is_common = outcome.scenario.has_tiny_samples and len(_confirmations(outcome, attempt)) > TINY_SAMPLE
    return attempt.ended_s + (_CATCH_UP_S if is_common or attempt.is_resolved_by_mirror else _GOSSIP_S)


def _dated_s(outcome: Outcome, host: int, attempt: Attempt) -> float:
    """Return the earliest time that the host's mirror may give for the confirmation of this attempt's image.

    If the cluster has resolved the tag, the time may be any holder's. A mirror that has missed the pull only guesses.
    """
    if _is_away(outcome, host, attempt.began_s - _GOSSIP_S, attempt.ended_s + _GOSSIP_S):
        return -inf
    if attempt.is_resolved_by_mirror:
        return min((_dated_s(outcome, *each) for each in _confirmations(outcome, attempt)), default=-inf)
    return attempt.began_s


def _is_away(outcome: Outcome, host: int, from_s: float, to_s: float) -> bool:
    """Return whether the host's mirror was stopped, frozen or cut off at some time between these two."""
    away = (it for it in outcome.sufferings if it.host == host and it.mishap in (*_ABSENCES, Mishap.CUT))
    return any(it.from_s <= to_s and from_s <= it.to_s for it in away)


def _may_skip_registry(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the tag is immutable, the mirror has a single entry, or the registry has hung for this host."""
    settings = outcome.scenario.hosts[host]
    hangs_s = [it.from_s for it in outcome.sufferings if it.host == host and it.mishap in _OUTAGES]
    hangs_s += [it.at_s for it in outcome.scenario.registry_faults if it.status is None]
    has_hung = min(hangs_s, default=inf) <= attempt.resolved_s - _MIN_OUTAGE_S
    return "immutable_tags" in settings.options or settings.layout is Layout.SINGLE or has_hung


def _may_be_stale(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the cluster may resolve this attempt's tag."""
    options = outcome.scenario.hosts[host].options
    is_retry = "stale_tags" in options and _fails_again(outcome, host, attempt)
    return "immutable_tags" in options or is_retry or _meets_outage(outcome, host, attempt)


def _fails_again(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the registry has failed this attempt and an earlier one, and has given no digest since."""
    others = [each for each in _attempts(outcome, host) if each.name == attempt.name and each is not attempt]
    digests_s = [it.resolved_s for it in others if it.resolved_s < attempt.resolved_s and not it.is_resolved_by_mirror]
    worked_s = max(digests_s, default=-inf)
    has_failed_before = any(worked_s < it.refused_s <= attempt.resolved_s - _MIN_FAILURE_AGE_S for it in others)
    return has_failed_before and attempt.refused_s <= attempt.resolved_s


def _meets_outage(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether the registry was down for this host while the attempt was resolving its name.

    A mirror sees only samples, so several short faults may count as one long one.
    """
    times = [(it.from_s, it.to_s) for it in outcome.sufferings if it.host == host and it.mishap in _OUTAGES]
    times += [(it.at_s, it.at_s + it.for_s) for it in outcome.scenario.registry_faults if _is_outage(it, attempt)]
    is_long = any(from_s <= attempt.resolved_s - _MIN_OUTAGE_S for from_s, _ in times)
    return is_long and any(from_s <= attempt.resolved_s and attempt.began_s <= to_s for from_s, to_s in times)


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
    absent = {each.host for each in outcome.sufferings if each.mishap in _ABSENCES}
    for host, listing in outcome.listings.items():
        attempts = _attempts(outcome, host)
        problems = list(_false_failures(listing, attempts))
        if host not in absent:
            problems += _false_entries(listing, attempts)
            for name in listing.found:
                problems += _miscounted_successes(listing, attempts, name)
                problems += _missing_failures(listing, attempts, name)
        yield from (f"wrong listing: n{host} {each}" for each in problems)


def _false_failures(listing: Listing, attempts: Sequence[Attempt]) -> Iterator[str]:
    """Each entry that was ever shown as failed needs an attempt of its own that has failed or was cancelled.

    A secret that gets no digest is no failed pull if the pod has another one.
    """
    lost = [it for it in attempts if it.ending is not Ending.DONE and (it.image or it.ending is not Ending.NEXT_SECRET)]
    if listing.counted_failures > len(lost):
        yield f"counts {listing.counted_failures:g} failed pulls, but there were {len(lost)}"
    shown = list(listing.ever_failed.values())
    for name in sorted({each["image"] for each in shown}):
        entries = [each for each in shown if each["image"] == name]
        possible = [each for each in lost if name in _true_names(each)]
        if len(entries) > len(possible):
            problems = [each["problem"] for each in entries]
            yield f"has shown {len(entries)} failed pulls of {name}, but there were {len(possible)}: {problems}"
    if len(lost) < len(shown):
        yield f"has shown {len(shown)} failed pulls, but there were {len(lost)}"


def _true_names(attempt: Attempt) -> set[str]:
    """Return what a failed attempt may be called. containerd names no image then, so the tag may be unknown."""
    return {attempt.name, attempt.repository, *(f"{attempt.repository}@{each}" for each in attempt.manifests)}


def _false_entries(listing: Listing, attempts: Sequence[Attempt]) -> Iterator[str]:
    """In the end, nothing is running, and each success has the name and the digest of a real one."""
    done = [each for each in attempts if each.ending is Ending.DONE]
    for entry in listing.entries:
        if entry["state"] == "done":
            named = [each for each in done if entry["image"] == each.name]
            if not any(entry["digest"] in (None, *each.manifests) for each in named):
                yield f"lists {entry['image']} with the digest {entry['digest']}, but has not pulled that"
        elif entry["state"] != "failed":
            yield f"still lists {entry['image']} as {entry['state']}"


def _miscounted_successes(listing: Listing, attempts: Sequence[Attempt], name: str) -> Iterator[str]:
    """Each success is listed once. Concurrent pulls may share an entry. One without a download may have none."""
    done = [each for each in attempts if each.name == name and each.ending is Ending.DONE]
    at_least = _count_apart([each for each in done if each.is_needed])
    if not at_least <= (listed := len(_found(listing, name, "done"))) <= len(done):
        yield f"lists {listed} successful pulls of {name}, instead of {at_least} to {len(done)}"


def _count_apart(attempts: Sequence[Attempt]) -> int:
    """Return the number of these attempts, if those that overlap in time count as one."""
    count, busy_until_s = 0, -inf
    for attempt in sorted(attempts, key=lambda each: each.began_s):
        count += attempt.began_s > busy_until_s
        busy_until_s = max(busy_until_s, attempt.ended_s)
    return count


def _missing_failures(listing: Listing, attempts: Sequence[Attempt], name: str) -> Iterator[str]:
    """A failed attempt keeps its own entry beside that of the retry."""
    lost = [it for it in attempts if it.name == name and it.ending is not Ending.DONE and _is_alone(it, attempts)]
    at_least = sum(each.has_layer_bytes for each in lost)
    entries = _found(listing, name, "failed")
    if len(entries) < at_least:
        yield f"lists {len(entries)} failed pulls of {name}, instead of at least {at_least}"


def _is_alone(attempt: Attempt, attempts: Sequence[Attempt]) -> bool:
    """Return whether no other attempt of its repository can be taken for this one. A lease has no name."""
    rivals = [it for it in attempts if it is not attempt and it.repository == attempt.repository]
    return not any(it.began_s < attempt.ended_s + _DOUBT_S and attempt.began_s < it.ended_s for it in rivals)


def _found(listing: Listing, name: str, state: str) -> list[dict[str, Any]]:
    return [each for each in listing.entries if each["id"] in listing.found[name] and each["state"] == state]


def _attempts(outcome: Outcome, host: int) -> list[Attempt]:
    results = (*outcome.pulls, *outcome.broken_pulls)
    return [attempt for result in results if result.pull.host == host for attempt in result.attempts]


def _describe(attempt: Attempt) -> str:
    return f"the pull of {attempt.name} at {attempt.began_s:.2f} s"
