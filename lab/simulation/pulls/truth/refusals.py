"""Checks that the cluster has refused no name for which it had the right image. `history.py` explains the terms.

An error is right if a tag's latest image is gone. But a mirror that refused all tags would never give an old image
either, and in an outage or an air gap, the run without mirrors can't expose it: all pulls fail there. So an attempt
must work if the mirror has to resolve its tag, and a holder in reach has the image that must win.

For example, n0 pulls A, the tag moves, and n1 pulls B and deletes it. In an outage, pulls of the tag now rightly fail.
If the tag moves back before the outage, and a running host has pulled A again, they must get A.
"""

from collections.abc import Iterator
from functools import partial
from math import inf

from lab.simulation.pulls.scenario import Attempt, Ending, Outcome
from lab.simulation.pulls.truth import air_gaps
from lab.simulation.pulls.truth.access import must_be_granted
from lab.simulation.pulls.truth.history import ABSENCES, BROADCAST_S, Copy, TagHistory
from lab.simulation.pulls.truth.images import accepts_old_images, is_outage_for


def needless_refusals(outcome: Outcome) -> Iterator[str]:
    """Yield a message for each attempt that has failed, although the cluster had to give it an image."""
    for result in outcome.pulls:
        host = result.pull.host
        for attempt in result.attempts:
            is_refused = attempt.ending is Ending.FAILED and not attempt.is_rejected
            if not is_refused or not _must_cluster_resolve(outcome, host, attempt) or _is_disturbed(outcome, attempt):
                continue

            history = TagHistory(outcome, host, attempt)
            is_granted = partial(must_be_granted, outcome, result, attempt)
            for copy in _copies_that_must_win(outcome, host, history):
                if is_granted(copy) and all(map(is_granted, _later_copies(history, copy))):
                    problem = f"needless refusal: n{host} fails to pull {attempt.name} at {attempt.began_s:.2f} s"
                    yield f"{problem}, but n{copy.host} has {copy.image}"
                    break


def _must_cluster_resolve(outcome: Outcome, host: int, attempt: Attempt) -> bool:
    """Return whether this is an air gap, or the plainest kind of outage. Other kinds may cost a pod an attempt."""
    scenario = outcome.scenario
    if scenario.is_air_gap:
        return True

    settings = scenario.hosts[host]
    if settings.has_single_entry:
        return False

    for fault in scenario.registry_faults:
        lasts_throughout = fault.at_s < attempt.began_s and attempt.ended_s < fault.at_s + fault.for_s
        is_plain = not fault.hangs and not fault.path and not fault.is_behind_login
        if lasts_throughout and is_plain and is_outage_for(attempt, fault, scenario):
            return True
    return False


def _is_disturbed(outcome: Outcome, attempt: Attempt) -> bool:
    """Return whether the cluster has changed under the attempt, which may have chosen a holder that then went away."""
    changes_s = [change.at_s for change in outcome.name_changes if change.name == attempt.name]
    for fault in outcome.applied_faults:
        # Other faults than absences can spoil a holder's bytes or delete its layers, and so excuse all that follows.
        if fault.mishap not in ABSENCES and fault.from_s <= attempt.ended_s:
            return True
        changes_s += [fault.from_s, fault.to_s]
    return any(attempt.began_s - BROADCAST_S <= at_s <= attempt.ended_s for at_s in changes_s)


def _copies_that_must_win(outcome: Outcome, host: int, history: TagHistory) -> list[Copy]:
    if history.is_away_throughout(host):
        return []
    if outcome.scenario.is_air_gap:
        return list(air_gaps.copies_that_must_win(history))

    # A pull gets only its own platform of an index, so the winner may be of no use to this host.
    hosts = outcome.scenario.hosts
    if any(hosts[copy.host].platform != hosts[host].platform for copy in history.recent_copies()):
        return []

    copies = [copy for copy in history.copies_in_reach() if history.is_kept(copy)]
    if accepts_old_images(hosts[host]):
        return copies
    if _have_all_heard_of_return(history):
        return copies
    return [copy for copy in copies if _has_latest_confirmation(history, copy)]


def _later_copies(history: TagHistory, copy: Copy) -> list[Copy]:
    """Even with `--stale-tags`, one of these wins if it is in reach, and is refused if it lacks a grant."""
    confirmed_s = history.last_confirmed_s(copy.image)
    running = [other for other in history.recent_copies() if not history.is_away_throughout(other.host)]
    return [other for other in running if history.last_confirmed_s(other.image) > confirmed_s]


def _has_latest_confirmation(history: TagHistory, copy: Copy) -> bool:
    """Return whether the holder's date for this image is later than that of any other image."""
    rival_confirmed_s = history.last_rival_s(copy.image)
    has_never_moved = rival_confirmed_s == -inf
    return has_never_moved or history.remembered_confirmation_s(copy) > rival_confirmed_s


def _have_all_heard_of_return(history: TagHistory) -> bool:
    """Return whether the tag has moved back to the image of all running holders, and each has got that broadcast.

    A broadcast only deletes their marks, and gives the image no later date. So if one of them has the image in between,
    or has kept its mark, the cluster may refuse the tag.
    """
    running = [copy for copy in history.recent_copies() if not history.is_away_throughout(copy.host)]
    return all(
        any(move.earliest_s > history.last_rival_s(copy.image) for move in history.moves_heard_by(copy))
        for copy in running
    )
