"""The rules for a tag in an air gap, where the operator's imports decide. `history.py` explains the terms.

An *importer* is a host whose name for the tag was set by an import or by `ctr images tag`, and not by a pull. Only the
builds that run on the pulling host count, and among these:

1. If a running importer has another build than the latest import, the pull must fail. Nobody can tell an update from a
   node that was set up again with an old archive.
2. Otherwise the latest import must win, from its importer or from a host that has pulled it.
3. If no running host has that build, the pull must fail too, unless all holders of an older one missed the broadcast.

For example, n0 and n1 import A, and n2 pulls it. Then n0 imports B, and all pulls fail until n1 has done so too. From
then on they get B. If n0 and n1 go away before any host has pulled B, pulls fail again, although n2 still has A.
"""

from collections.abc import Iterator

from lab.simulation.pulls.scenario import Attempt, Outcome
from lab.simulation.pulls.truth.history import Copy, TagHistory


def objections_to_build(outcome: Outcome, host: int, attempt: Attempt) -> Iterator[str]:
    """Yield a message for each reason why this attempt should not have got its image."""
    history = TagHistory(outcome, host, attempt)
    if not history.is_rival(attempt.image):
        yield "that is for another platform"
        return

    last_imported_s = history.last_confirmed_s(attempt.image)
    for copy in history.copies_in_reach():
        if copy.image == attempt.image or not history.is_kept(copy):
            continue
        if copy.is_import:
            yield f"n{copy.host} has imported {copy.image}"
        elif history.remembered_confirmation_s(copy) > last_imported_s:
            yield f"n{copy.host} has {copy.image}, which was imported later"

    yield from history.news_of_successors(attempt.image)


def copies_that_must_win(history: TagHistory) -> Iterator[Copy]:
    """Yield the copies in reach with which the cluster must resolve the tag."""
    if not history.confirmations:
        return
    latest = history.confirmations[-1].image

    importers = [copy for copy in history.recent_copies() if copy.is_import]
    if any(copy.image != latest and not history.is_away_throughout(copy.host) for copy in importers):
        return

    # A copy from before a rollback has the date of the build's first import, which loses against the build in between.
    rival_imported_s = history.last_rival_s(latest)
    for copy in history.copies_in_reach():
        if (
            copy.image == latest
            and history.is_kept(copy)
            and history.remembered_confirmation_s(copy) > rival_imported_s
        ):
            yield copy
