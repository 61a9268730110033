"""Merges the nodes' reports into the list of nodes, with their health and traffic, and into the list of diagnoses."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from app.admin.analysis.ended_runs import ended_runs, incomplete_nodes
from app.admin.documents import (
    MAX_NUMBER,
    DiagnosisInfo,
    DiagnosisList,
    FindingInfo,
    NodeInfo,
    NodeList,
    NodeState,
    Outage,
    Sample,
    SkippedTopic,
    Traffic,
)
from app.admin.reporting.collector import ReportEntry
from app.admin.reporting.new_nodes import early_nodes
from app.admin.reporting.own_copies import DoctorReport
from app.admin.reporting.own_traffic import TRAFFIC_INTERVAL_S, TRAFFIC_TTL_S
from app.admin.reporting.pull_history import Totals, counted_since
from app.admin.reporting.reports import StateReport
from app.background import in_turns
from app.doctor.diagnosis import Finding, Severity, Topic
from app.peers.tags import zone

#: Sorts the states from the worst to the best.
_STATE_RANKS = {state: rank for rank, state in enumerate(NodeState)}
#: Maximum number of findings that one report can add to other nodes. Each is copied, so a forged report could otherwise
#: fill the memory. A real doctor inspects only 16 peers.
_MAX_BLAMES = 100

_StateEntry = ReportEntry[StateReport]


def list_nodes(
    entries: Sequence[_StateEntry], now: float, *, is_cluster: bool, last_seen: Sequence[Totals] = ()
) -> NodeList:
    """Return the list of nodes. With `is_cluster`, its sums include the nodes that are gone, and the `last_seen`."""
    own_node = entries[0].node
    reports = [entry.report for entry in entries if entry.report is not None]

    # This node also reports ended runs of other nodes, which don't belong into a response about this node alone.
    ended = ended_runs(entries, last_seen)
    if not is_cluster:
        ended = [run for run in ended if run.node == own_node]
    all_runs: list[StateReport | Totals] = [*reports, *ended]
    first_start_at = min(run.started_at for run in all_runs)

    earlier_traffic: defaultdict[str, list[Traffic]] = defaultdict(list)
    for run in ended:
        earlier_traffic[run.node].append(run.traffic)
    findings = _assign_findings(entries)
    nodes = [_describe_node(entry, findings[entry], earlier_traffic[entry.node]) for entry in entries]

    arrivals = {entry.node: entry.report.arrival for entry in entries if entry.report and entry.report.arrival}
    return NodeList(
        node=own_node,
        now_at=round(now, 3),
        nodes=sorted(nodes, key=lambda node: (_STATE_RANKS[node.state], node.node, node.host)),
        traffic=Traffic.sum(run.traffic for run in all_runs),
        outages=list_outages(entries),
        history=_sum_samples(reports, now),
        history_s=TRAFFIC_TTL_S,
        step_s=TRAFFIC_INTERVAL_S,
        since_at=max(counted_since(now), first_start_at),
        incomplete_nodes=len(incomplete_nodes(entries, ended)),
        early_nodes=early_nodes(arrivals, installed_at=first_start_at),
    )


def list_outages(entries: Sequence[_StateEntry]) -> list[Outage]:
    """Return the registries that any node finds down."""
    return Outage.merge((entry.report.outages, entry.report.unreachable) for entry in entries if entry.report)


def _assign_findings(entries: Sequence[_StateEntry]) -> defaultdict[_StateEntry, list[FindingInfo]]:
    """Give each finding to the nodes that it is about.

    Each node's doctor also inspects some peers. If a finding stayed with its reporter, a healthy node would be shown as
    unhealthy because it has found a broken peer.

    In the result, a finding with an empty `about` is a fault of the node that has it. Only those affect its state. A
    node without a report gets findings too, but `_describe_node` does not show them.
    """
    entry_by_node = {entry.node: entry for entry in entries}
    reported = [(entry, finding) for entry in entries if entry.report for finding in entry.report.findings]
    about_reporter = [(reporter, finding) for reporter, finding in reported if not finding.about]
    about_others = [(reporter, finding) for reporter, finding in reported if finding.about]

    findings: defaultdict[_StateEntry, list[FindingInfo]] = defaultdict(list)
    for reporter, finding in in_turns(about_reporter):
        findings[reporter].append(finding)

    blame_counts: Counter[_StateEntry] = Counter()
    for reporter, finding in in_turns(about_others):
        # A mere notice about other nodes is dropped: their own state says the same, and is more recent.
        if finding.severity == Severity.NOTICE:
            continue

        listed = [entry_by_node[node] for node in finding.about if node in entry_by_node]
        blamed = listed[: _MAX_BLAMES - blame_counts[reporter]]
        blame_counts[reporter] += len(blamed)

        # A finding that no listed node gets stays with its reporter. Its `about` still says that others are at fault.
        if not blamed:
            findings[reporter].append(finding)

        # The copy becomes the node's own fault. It gets that once, however many others report it.
        for entry in blamed:
            has_fault = any(known.name == finding.name and not known.about for known in findings[entry])
            if not has_fault:
                findings[entry].append(replace(finding, what=f"{reporter.node} reports: {finding.what}", about=[]))
    return findings


def _describe_node(entry: _StateEntry, findings: list[FindingInfo], earlier_traffic: list[Traffic]) -> NodeInfo:
    member = entry.member
    report = entry.report
    if report is None:
        traffic = Traffic.sum(earlier_traffic) if earlier_traffic else None
        return NodeInfo(
            node=entry.node,
            host=member.host,
            zone=zone(member),
            state=entry.state,
            problem=entry.problem,
            traffic=traffic,
            problem_finding=_finding_about_silence(entry),
        )

    own_severities = {finding.severity for finding in findings if not finding.about}
    if report.not_ready or Severity.ERROR in own_severities:
        state = NodeState.UNHEALTHY
    elif Severity.WARNING in own_severities:
        state = NodeState.WARNING
    else:
        state = NodeState.HEALTHY

    return NodeInfo(
        node=entry.node,
        host=member.host,
        zone=zone(member),
        state=state,
        problem=report.not_ready and f"not ready: {report.not_ready}",
        version=report.version,
        started_at=report.started_at,
        traffic=Traffic.sum([report.traffic, *earlier_traffic]),
        pulling=len(report.running),
        findings=findings,
        pool=report.pool,
        platform=report.platform,
    )


def _finding_about_silence(entry: ReportEntry[Any]) -> FindingInfo | None:
    """Return the finding for a node whose mirror does not respond, and so can't report its own fault."""
    if not entry.state.is_silent:
        return None
    name = "mirror-stopped" if entry.state is NodeState.STOPPED else "node-unreachable"
    return FindingInfo.of(Finding(name, entry.problem or ""))


def _sum_samples(reports: Sequence[StateReport], now: float) -> list[Sample]:
    """Add up the nodes' recent samples of their traffic, interval by interval."""
    from_peers: Counter[int] = Counter()
    from_registries: Counter[int] = Counter()
    for report in in_turns(reports):
        for sample in report.samples:
            # A peer can send any times. We keep only the intervals that the response covers.
            if now - TRAFFIC_TTL_S < sample.at <= now + TRAFFIC_INTERVAL_S:
                at = sample.at - sample.at % TRAFFIC_INTERVAL_S
                from_peers[at] += sample.from_peers
                from_registries[at] += sample.from_registries

    times = sorted(from_peers)
    return [Sample(at, min(from_peers[at], MAX_NUMBER), min(from_registries[at], MAX_NUMBER)) for at in times]


def list_diagnoses(entries: Sequence[ReportEntry[DoctorReport]]) -> DiagnosisList:
    """Return a diagnosis for each node. If a node has sent none, its diagnosis says why."""
    diagnoses = [replace(_diagnosis_of(entry), node=entry.node, member=entry.member.name) for entry in entries]
    return DiagnosisList(sorted(diagnoses, key=lambda diagnosis: diagnosis.node or ""))


def _diagnosis_of(entry: ReportEntry[DoctorReport]) -> DiagnosisInfo:
    if entry.report is not None:
        return entry.report.diagnosis()

    # A node that does not respond has a fault. In the other cases, we only don't know how it is.
    if finding := _finding_about_silence(entry):
        return DiagnosisInfo(findings=[finding], skipped=[])

    reason = entry.problem or (
        "its response has not arrived yet: raise the --timeout of `rykte doctor`, or the parameter `wait` of the API"
    )
    return DiagnosisInfo(findings=[], skipped=[SkippedTopic(Topic.NODE, reason)])
