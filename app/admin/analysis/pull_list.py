"""Answers questions about pulls from the nodes' reports: which there are, and how one pull or one rollout went.

A *rollout* is the pulls of one image at about the same time (rollouts.py). The `unreported` pulls are those that we saw
last on mirrors that have ended or don't respond, and those of them that were running are *lost* (unreported_pulls.py).
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from app.admin.analysis.causes import cause_of, explain_failure
from app.admin.analysis.ended_runs import ended_runs, record_gaps
from app.admin.analysis.name_search import NameSearch
from app.admin.analysis.rollouts import (
    MAX_ROLLOUT_GAP_S,
    describe_rollout,
    end_of,
    group_rollouts,
    rollout_of,
    start_of,
)
from app.admin.documents import PullInfo, PullList, RolloutInfo
from app.admin.reporting.collector import ReportEntry, count_missing_reports
from app.admin.reporting.reports import StateReport
from app.doctor.diagnosis import join_names

#: Maximum number of reasons that `recent_failures` tells. Other nodes write them, and could make the answer huge.
_MAX_FAILURE_REASONS = 8


class _KnownPulls(NamedTuple):
    #: Those whose state we know: they are reported, or had finished when we saw them last.
    certain: list[PullInfo]
    #: By their node and id, since another node could report the same id.
    lost: dict[tuple[str, str], PullInfo]

    def for_grouping(self) -> list[PullInfo]:
        """Return all. A lost pull passes for a failed one, so that its node's next attempt joins the same rollout."""
        return [*self.certain, *(replace(pull, state="failed") for pull in self.lost.values())]


def _known_pulls(entries: Sequence[ReportEntry[StateReport]], unreported: Sequence[PullInfo]) -> _KnownPulls:
    reported = _all_pulls(entries)

    # A restarted mirror gets its finished pulls back from other nodes, and then reports them again.
    reported_ids = {(pull.node, pull.id) for pull in reported}
    others = {(pull.node, pull.id): pull for pull in unreported if (pull.node, pull.id) not in reported_ids}
    finished = [pull for pull in others.values() if pull.is_over]
    return _KnownPulls([*reported, *finished], {key: pull for key, pull in others.items() if not pull.is_over})


def list_pulls(
    entries: Sequence[ReportEntry[StateReport]],
    now: float,
    limit: int,
    search: str = "",
    unreported: Sequence[PullInfo] = (),
) -> PullList:
    """Return up to `limit` running pulls, and as many finished and lost ones, each with the id of its rollout.

    `search` is the text of a `NameSearch` for their images, the id of a pull, or the name of a node.
    """
    # We group the pulls beyond the limit too. Otherwise the list could split what `find_rollout` finds as one rollout.
    known = _known_pulls(entries, unreported)
    pulls = known.for_grouping()
    rollout_ids = _rollout_ids(pulls)

    # A search finds whole rollouts. A mirror that has missed the tag names only the repository, so a search for the tag
    # would otherwise show the rollout without that node.
    name_search = NameSearch(search)
    matching = [
        pull
        for pull in pulls
        if name_search.matches_any([pull.image, pull.digest or ""]) or search.strip().lower() in _own_names_of(pull)
    ]
    found_rollouts = {rollout_ids[pull.node, pull.id] for pull in matching}

    def first_found(candidates: Iterable[PullInfo]) -> list[PullInfo]:
        found = (pull for pull in candidates if rollout_ids[pull.node, pull.id] in found_rollouts)
        return [replace(pull, rollout=rollout_ids[pull.node, pull.id]) for pull in islice(found, limit)]

    running = sorted((pull for pull in known.certain if not pull.is_over), key=lambda pull: pull.began_at)
    finished = sorted((pull for pull in known.certain if pull.is_over), key=_download_ended_at, reverse=True)
    missing = count_missing_reports(entries)
    return PullList(
        node=entries[0].node,
        now_at=round(now, 3),
        running=first_found(running),
        running_total=sum(rollout_ids[pull.node, pull.id] in found_rollouts for pull in running),
        finished=first_found(finished),
        unknown_nodes=missing.total(),
        unknown_states=dict(missing),
        lost=first_found(known.lost.values()),
    )


def _own_names_of(pull: PullInfo) -> tuple[str, ...]:
    """Return the pull's id, and its node's name with and without the domain.

    A search must name one of them in full. Otherwise `16` would find all images of node-16, and `node-1` node-10.
    """
    node = pull.node.lower()
    return pull.id, node, node.partition(".")[0]


def find_pull(
    entries: Sequence[ReportEntry[StateReport]], pull_id: str, unreported: Sequence[PullInfo] = ()
) -> PullInfo | None:
    """Return a pull with its cause and the id of its rollout, or None if it is unknown or lost."""
    known = _known_pulls(entries, unreported)
    for pull in known.certain:
        if pull.id == pull_id:
            rollout_id = _rollout_ids(known.for_grouping())[pull.node, pull.id]
            return replace(pull, cause=cause_of(pull, known.certain), rollout=rollout_id)
    return None


def find_rollout(
    entries: Sequence[ReportEntry[StateReport]], pull_id: str, unreported: Sequence[PullInfo] = ()
) -> RolloutInfo | None:
    """Return the rollout that a pull belongs to, or None if that pull is unknown, or all of the rollout is lost."""
    known = _known_pulls(entries, unreported)
    attempts = rollout_of(pull_id, known.for_grouping())
    lost = [known.lost[pull.node, pull.id] for pull in attempts if (pull.node, pull.id) in known.lost]
    rollout = [pull for pull in attempts if (pull.node, pull.id) not in known.lost]
    if not rollout:
        return None

    # The rollout says how many copies the registry has sent, so it must name the nodes whose pulls we may lack.
    unknown_nodes = _unwatched_nodes(entries, attempts) | _senders_with_cut_off_pulls(entries, attempts, known.certain)
    return describe_rollout(rollout, known.certain, unknown_nodes, lost)


def _unwatched_nodes(entries: Sequence[ReportEntry[StateReport]], rollout: Sequence[PullInfo]) -> set[str]:
    """Return the nodes whose records have a gap at the time of the rollout. A restart at another time hides nothing."""
    began_at = min(map(start_of, rollout))
    open_until = max(map(end_of, rollout)) + MAX_ROLLOUT_GAP_S
    gaps = record_gaps(entries, ended_runs(entries))
    return {gap.node for gap in gaps if gap.began_at <= open_until and gap.ended_at >= began_at}


def _senders_with_cut_off_pulls(
    entries: Sequence[ReportEntry[StateReport]], rollout: Sequence[PullInfo], all_pulls: Sequence[PullInfo]
) -> set[str]:
    """Return the nodes that have sent the image, and whose own pull of it may be too old for their report.

    A report has only a node's latest pulls. The missing one may have been the one download from the registry, and the
    rollout would seem to have needed none.
    """
    senders = {peer for pull in rollout for part in pull.parts for peer in part.peers}
    senders_outside_rollout = senders - {pull.node for pull in rollout}

    # A report that reaches back to before the rollout can't have lost a pull of it. Nor can one without any pulls.
    began_at = min(map(start_of, rollout))
    nodes_with_pulls = {pull.node for pull in all_pulls}
    nodes_with_earlier_pulls = {pull.node for pull in all_pulls if pull.began_at < began_at}
    nodes_with_all_pulls = {
        entry.node
        for entry in entries
        if entry.report and entry.report.has_all_pulls and entry.report.started_at < began_at
    }
    return (senders_outside_rollout & nodes_with_pulls) - nodes_with_earlier_pulls - nodes_with_all_pulls


def recent_failures(entries: Sequence[ReportEntry[StateReport]], image: str, since_at: float) -> Iterator[str]:
    """Yield a text for each reason why a node's last pull of this image has failed, if that ended since `since_at`."""
    pulls = [pull for pull in _all_pulls(entries) if pull.image == image and _download_ended_at(pull) >= since_at]
    last_pull_by_node = {pull.node: pull for pull in sorted(pulls, key=lambda pull: pull.began_at)}

    nodes_by_reason: defaultdict[str, list[str]] = defaultdict(list)
    for node, pull in last_pull_by_node.items():
        if pull.state == "failed":
            nodes_by_reason[_failure_reason(pull)].append(node)

    for reason in sorted(nodes_by_reason)[:_MAX_FAILURE_REASONS]:
        yield f"The last pull on {join_names(nodes_by_reason[reason])} failed. {reason}"


def _failure_reason(pull: PullInfo) -> str:
    if pull.problem:
        return f"It {pull.problem}."
    cause = explain_failure(pull)
    if cause is None:
        return "It broke off or was cancelled, see `rykte pulls`."
    return " ".join([*cause.evidence, cause.hint or ""])


def _all_pulls(entries: Sequence[ReportEntry[StateReport]]) -> list[PullInfo]:
    pulls = []
    for entry in entries:
        if entry.report is None:
            continue
        # A pull belongs to the node that reports it, whatever name is in it. Otherwise a node could forge another's.
        node = entry.node
        for pull in entry.report.pulls:
            pulls.append(pull if pull.node == node else replace(pull, node=node))
    return pulls


def _rollout_ids(pulls: Sequence[PullInfo]) -> dict[tuple[str, str], str]:
    """Return the id of each pull's rollout, by the pull's node and id, since another node could report the same id."""
    return {(pull.node, pull.id): rollout[0].id for rollout in group_rollouts(pulls) for pull in rollout}


def _download_ended_at(pull: PullInfo) -> float:
    return pull.began_at + pull.seconds
