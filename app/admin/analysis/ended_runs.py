"""Finds out what ended mirrors have counted, and on which nodes no mirror has counted.

A *run* is the time from a mirror's start to its end. When a run ends, other nodes keep its pull history, and report its
sums (`reporting/pull_history.py`). But containerd goes on pulling while a node has no mirror. The API must then say
that its sums are incomplete, or the registry would seem to have sent less than it has.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from math import inf
from typing import NamedTuple

from app.admin.documents import NodeState
from app.admin.reporting.collector import ReportEntry
from app.admin.reporting.pull_history import Totals
from app.admin.reporting.reports import StateReport
from app.background import in_turns

#: Sums that we saw longer ago than this are dropped, since they may have bytes that are too old to count by now.
_LAST_SEEN_TTL_S = 600


class LastSeenTotals:
    """Remembers the sums in each mirror's latest report.

    Other nodes report the sums of a killed mirror only when the gossip has lost it, and only as it has saved them last.
    Without this memory, the cluster's total would drop in the meantime.
    """

    def __init__(self) -> None:
        self._by_member: dict[str, Totals] = {}

    def update(self, entries: Sequence[ReportEntry[StateReport]], now: float) -> list[Totals]:
        """Note the sums of all nodes of the cluster. Return the earlier sums of those that don't respond now."""
        by_member = {}
        of_silent_nodes = []
        for entry in in_turns(entries):
            member = entry.member.name
            report = entry.report
            known = self._by_member.get(member)
            if report is not None:
                by_member[member] = Totals(
                    member=member,
                    node=entry.node,
                    started_at=report.started_at,
                    saved_at=now,
                    was_pulling=bool(report.running),
                    traffic=report.traffic,
                )
            elif known is not None and now - known.saved_at < _LAST_SEEN_TTL_S:
                by_member[member] = known
                if entry.state.is_silent or entry.state is NodeState.PENDING:
                    of_silent_nodes.append(known)
        self._by_member = by_member
        return of_silent_nodes


def ended_runs(entries: Sequence[ReportEntry[StateReport]], last_seen: Iterable[Totals] = ()) -> list[Totals]:
    """Return the sums of each ended run that any node reports, or that is among the `last_seen`."""
    reporting_members = {entry.member.name for entry in entries if entry.report}
    reported_runs = (run for entry in entries if entry.report for run in entry.report.ended_runs)

    latest_by_member: dict[str, Totals] = {}
    for run in in_turns(chain(reported_runs, last_seen), size=1000):
        # Another node may take a mirror for ended that still reports to us. Its bytes must not count twice.
        if run.member in reporting_members:
            continue

        # Several nodes keep each history, and not all may have its last version.
        known = latest_by_member.get(run.member)
        if known is None or known.saved_at < run.saved_at:
            latest_by_member[run.member] = run
    return list(latest_by_member.values())


class RecordGap(NamedTuple):
    """A time in which containerd may have pulled on a node, while no mirror that we hear from counted the bytes."""

    node: str
    began_at: float
    ended_at: float


def incomplete_nodes(entries: Sequence[ReportEntry[StateReport]], ended: Iterable[Totals]) -> set[str]:
    """Return the nodes whose records have a gap at any time."""
    return {gap.node for gap in record_gaps(entries, ended)}


def record_gaps(entries: Sequence[ReportEntry[StateReport]], ended: Iterable[Totals]) -> Iterator[RecordGap]:
    report_by_node = {entry.node: entry.report for entry in entries}
    yield from (RecordGap(node, -inf, inf) for node, report in report_by_node.items() if report is None)

    runs_by_node: defaultdict[str, list[Totals]] = defaultdict(list)
    for run in sorted(ended, key=lambda each: each.started_at):
        runs_by_node[run.node].append(run)

    for node, runs in runs_by_node.items():
        successors = [*runs[1:], report_by_node.get(node)]
        for run, successor in zip(runs, successors, strict=True):
            # A node whose mirror is gone may still pull. Once the gossip forgets it, it is not part of the cluster.
            has_no_mirror = run.is_in_gossip and node not in report_by_node

            # A restarted mirror may find a pull that came after its predecessor last saved its history.
            has_missed_pull = successor is not None and successor.previous_pull_at > run.saved_at

            # A history does not say when the pull began that was still running.
            ended_at = inf if successor is None else successor.started_at
            if run.was_pulling:
                yield RecordGap(node, run.started_at, ended_at)
            elif has_no_mirror or has_missed_pull:
                yield RecordGap(node, run.saved_at, ended_at)
