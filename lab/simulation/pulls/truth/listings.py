"""Checks that each mirror's list of pulls agrees with the pulls that its host has really made.

Each host runs a *mirror*, through which its containerd pulls. `rykte pulls` shows an operator the mirror's list, in
which each *entry* is one pull: the image's name, its digest, and a state such as "done" or "failed". The simulation
reads that list during a run and at its end (`Listing`), and keeps its own record of what happened (`Attempt`).

The two can't match exactly, because containerd does not report its pulls. The mirror infers them from the requests that
it gets, and from containerd's *leases*, which protect the blobs of a running pull but don't name the image. If two pods
pull app:v1 at the same moment, for example, the mirror may see one pull or two. So the rules leave some room:

1. The list never shows more failures than there were, since a false alarm sends an operator on a search.
2. In the end, no entry is still running, and each entry that is "done" names an image that the host has pulled.
3. Each successful pull that had something to download has an entry, though pulls that overlap may share one. There are
   never more entries that are "done" than successful pulls.
4. Each failed download has an entry, unless the mirror could confuse it with another pull.

A mirror that was stopped or frozen has missed or forgotten some pulls, so only rule 1 applies to it.
"""

from collections.abc import Iterator, Sequence
from math import inf
from typing import Any

from lab.simulation.pulls.scenario import STOPS_MIRROR, Attempt, Ending, Listing, Outcome

#: If a pull from the same repository begins this soon after a failed one, the mirror may take the two for one pull.
#: This is less than the kubelet's back-off of 10 s, so an ordinary retry is no excuse for a missing failure.
_CONFUSABLE_WITHIN_S = 8.0


def wrong_listings(outcome: Outcome) -> Iterator[str]:
    """Yield a message for each violation of the four rules."""
    for host, listing in outcome.listings.items():
        attempts = outcome.attempts_of(host)
        problems = list(_invented_failures(listing, attempts))

        has_run_throughout = not outcome.faults_of(host, mishaps=STOPS_MIRROR)
        if has_run_throughout:
            problems += _wrong_final_entries(listing, attempts)
            for name in listing.ids_by_name:  # each name that the host has pulled
                problems += _miscounted_successes(listing, attempts, name)
                problems += _missing_failures(listing, attempts, name)

        for problem in problems:
            yield f"wrong listing: n{host} {problem}"


# -- Rule 1: no more failures than there were --


def _invented_failures(listing: Listing, attempts: Sequence[Attempt]) -> Iterator[str]:
    """Yield a message if the metric, the entries of one image, or all entries together show too many failures."""
    real_failures = [attempt for attempt in attempts if _may_be_listed_as_failed(attempt)]
    if listing.counted_failures > len(real_failures):
        yield f"counts {listing.counted_failures:g} failed pulls, but there were {len(real_failures)}"

    failed_entries = list(listing.ever_failed.values())
    for name in sorted({entry["image"] for entry in failed_entries}):
        entries_of_name = [entry for entry in failed_entries if entry["image"] == name]
        real_count = sum(name in _acceptable_names(failure) for failure in real_failures)
        if len(entries_of_name) > real_count:
            reasons = [entry["problem"] for entry in entries_of_name]
            yield f"has shown {len(entries_of_name)} failed pulls of {name}, but there were {real_count}: {reasons}"

    # A failure has several acceptable names, so the loop above would let it excuse one entry under each of them.
    if len(failed_entries) > len(real_failures):
        yield f"has shown {len(failed_entries)} failed pulls, but there were {len(real_failures)}"


def _may_be_listed_as_failed(attempt: Attempt) -> bool:
    # The kubelet tries a pod's pull secrets in turn. If one is refused at once and the next works, the pod has had no
    # trouble. An attempt that had its digest already was a real pull, though.
    if attempt.ending is Ending.NEXT_SECRET:
        return attempt.has_digest
    return attempt.ending is not Ending.DONE


def _acceptable_names(attempt: Attempt) -> set[str]:
    """Return the names under which an attempt may be found: "r/app:v1", "r/app" or "r/app@sha256:…".

    containerd stores an image's name only after a success, so the mirror may never learn the tag of a failure.
    """
    names_with_digest = [f"{attempt.repository}@{digest}" for digest in attempt.manifests]
    return {attempt.name, attempt.repository, *names_with_digest}


# -- Rule 2: the final entries are finished and true --


def _wrong_final_entries(listing: Listing, attempts: Sequence[Attempt]) -> Iterator[str]:
    for entry in listing.entries:
        if entry["state"] not in ("done", "failed"):
            yield f"still lists {entry['image']} as {entry['state']}"
        elif entry["state"] == "done" and not _was_really_pulled(entry, attempts):
            yield f"lists {entry['image']} with the digest {entry['digest']}, but has not pulled that"


def _was_really_pulled(entry: dict[str, Any], attempts: Sequence[Attempt]) -> bool:
    """Return whether a successful attempt has the entry's name, and also its digest if the entry shows one."""
    successes = _successes(attempts, entry["image"])
    return any(entry["digest"] is None or entry["digest"] in success.manifests for success in successes)


def _successes(attempts: Sequence[Attempt], name: str) -> list[Attempt]:
    return [attempt for attempt in attempts if attempt.name == name and attempt.ending is Ending.DONE]


# -- Rule 3: each successful download has an entry --


def _miscounted_successes(listing: Listing, attempts: Sequence[Attempt], name: str) -> Iterator[str]:
    """Yield a message if this name has too few or too many entries that are "done".

    For example, two pods pull a new image together, and a third pod pulls it a minute later. The first two may share an
    entry, and the third downloads nothing, so one to three entries are right.
    """
    successes = _successes(attempts, name)
    downloads = [success for success in successes if success.is_needed]
    min_entries = _count_overlapping_as_one(downloads)
    # A digest also finds the pulls of its image by tag.
    all_successes = [attempt for attempt in attempts if attempt.ending is Ending.DONE]
    max_entries = sum(name in _acceptable_names(success) for success in all_successes)

    listed = _count_entries(listing, name, state="done")
    if not min_entries <= listed <= max_entries:
        yield f"lists {listed} successful pulls of {name}, instead of {min_entries} to {max_entries}"


def _count_overlapping_as_one(attempts: Sequence[Attempt]) -> int:
    count = 0
    busy_until_s = -inf
    for attempt in sorted(attempts, key=lambda attempt: attempt.began_s):
        if attempt.began_s > busy_until_s:
            count += 1
        busy_until_s = max(busy_until_s, attempt.ended_s)
    return count


def _count_entries(listing: Listing, name: str, *, state: str) -> int:
    """Return how many entries in this state an operator finds with `rykte pulls NAME`."""
    found_ids = listing.ids_by_name[name]
    return sum(entry["id"] in found_ids and entry["state"] == state for entry in listing.entries)


# -- Rule 4: each failed download has an entry --


def _missing_failures(listing: Listing, attempts: Sequence[Attempt], name: str) -> Iterator[str]:
    """Yield a message if this name has too few entries that are "failed".

    A cancelled pull has failed too. Its entry must remain even if a retry succeeds.
    """
    failures = [attempt for attempt in attempts if attempt.name == name and attempt.ending is not Ending.DONE]
    failed_downloads = [failure for failure in failures if failure.has_layer_bytes]
    unmistakable = [failure for failure in failed_downloads if not _is_confusable(failure, attempts)]

    listed = _count_entries(listing, name, state="failed")
    if listed < len(unmistakable):
        yield f"lists {listed} failed pulls of {name}, instead of at least {len(unmistakable)}"


def _is_confusable(failure: Attempt, attempts: Sequence[Attempt]) -> bool:
    """Return whether another attempt from the same repository ran during this failed one, or began soon after it."""
    others = [other for other in attempts if other is not failure and other.repository == failure.repository]
    until_s = failure.ended_s + _CONFUSABLE_WITHIN_S
    return any(other.began_s < until_s and failure.began_s < other.ended_s for other in others)
