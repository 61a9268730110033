"""Turns diagnoses into the text and the exit code of `rykte doctor`.

Both reports have the same order: registries that are down, the faults with their fixes, the topics that could not be
inspected, and a conclusion. They say "healthy" only if nothing was found and nothing was skipped.
"""

from collections.abc import Iterator, Sequence

from app.admin.documents import DiagnosisInfo, NodeState
from app.doctor.diagnosis import Diagnosis, Finding, Severity, join_names
from app.plugin.api import ApiError
from app.plugin.container_faults import CONTAINER_FAULTS
from app.plugin.doctor.outages import outage_report
from app.plugin.findings import (
    NodeFinding,
    advice_blocks,
    each_finding_blocks,
    finding_blocks,
    group_by_fault,
    skipped_blocks,
)
from app.plugin.outcome import ExitCode
from app.plugin.starts.verdicts import StartReport
from app.plugin.terminal import Block, Paragraph
from app.plugin.wording import counted

#: No mirror can find these faults. We derive them from the states that a Node or its pod has given a node.
FAULTS_BY_KUBERNETES_STATE = {
    NodeState.BLOCKED: "node-blocked",
    NodeState.MISSING: "mirror-missing",
    NodeState.STARTING: "mirror-in-transition",
    NodeState.STOPPING: "mirror-in-transition",
}
_MAX_DETAILS_PER_FAULT = 5
#: Pulls can fail for reasons that the doctor does not inspect, such as a wrong tag or a full disk. Only the
#: pod's events show them all, since `rykte pulls` lists a pull only from its first download on.
_SEE_EVENTS = "; if a pull fails, see the pod's events"


def unreachable_diagnosis(error: ApiError, found_without_mirror: Diagnosis) -> DiagnosisInfo:
    """Return the diagnosis of a node whose mirror does not respond."""
    findings = (Finding("node-unreachable", error.message), *found_without_mirror.findings)
    return DiagnosisInfo.of(Diagnosis(findings, found_without_mirror.skipped))


def exit_code(diagnoses: Sequence[DiagnosisInfo]) -> ExitCode:
    severities = {finding.severity for diagnosis in diagnoses for finding in diagnosis.findings}
    has_refused_pulls = any(diagnosis.refused for diagnosis in diagnoses)
    return ExitCode.of(
        has_fault=has_refused_pulls or any(severity != Severity.NOTICE for severity in severities),
        is_incomplete=any(diagnosis.skipped for diagnosis in diagnoses),
    )


def node_report(diagnosis: DiagnosisInfo) -> Iterator[Block]:
    yield from outage_report([diagnosis])
    yield from finding_blocks(diagnosis.findings)
    yield from skipped_blocks(diagnosis)

    if diagnosis.findings or diagnosis.refused:
        return
    if not diagnosis.skipped:
        yield Paragraph(f"the mirror is healthy{_SEE_EVENTS}", "green")
    elif diagnosis.outages or diagnosis.unreachable:
        yield Paragraph("nothing else was found")
    else:
        yield Paragraph("nothing wrong was found")


def cluster_report(
    diagnoses: Sequence[DiagnosisInfo], air_gap: DiagnosisInfo | None = None, workloads: StartReport | None = None
) -> Iterator[Block]:
    yield from cluster_findings(diagnoses)

    of_cluster = [each for each in (air_gap, workloads.diagnosis if workloads else None) if each is not None]
    for diagnosis in of_cluster:
        yield from each_finding_blocks(diagnosis.findings)
        yield from skipped_blocks(diagnosis)
    if workloads is not None:
        yield from _count_workloads(workloads)

    inspected = [diagnosis for diagnosis in diagnoses if not _is_from_kubernetes(diagnosis)]
    conclusion = f"{counted(len(inspected), 'node')} inspected"
    if not any(each.findings or each.skipped or each.refused for each in (*diagnoses, *of_cluster)):
        conclusion += f", the mirrors are healthy{_SEE_EVENTS}"
    yield Paragraph(conclusion)


def _count_workloads(workloads: StartReport) -> Iterator[Block]:
    counts = {"would start": workloads.starting, "would not": workloads.failing, "unknown": workloads.unknown}
    total = sum(map(len, counts.values()))
    if total:
        clauses = [f"{len(names):,} {words}" for words, names in counts.items() if names or words == "would start"]
        yield Paragraph(f"{counted(total, 'workload')}, if the registries failed now: {', '.join(clauses)}")


def cluster_findings(diagnoses: Sequence[DiagnosisInfo]) -> Iterator[Block]:
    """Yield the report without its conclusion. It shows each fault once, with the nodes that have it."""
    yield from outage_report(diagnoses)

    findings = []
    for diagnosis in diagnoses:
        findings += [NodeFinding(str(diagnosis.node), finding) for finding in diagnosis.findings]

    for fault in group_by_fault(findings):
        yield fault.headline()
        for node, finding in fault.occurrences[:_MAX_DETAILS_PER_FAULT]:
            yield Paragraph(f"{node}: {finding.what}", indent=2)
        yield from advice_blocks(fault.example)

    yield from _skipped_topic_blocks(diagnoses)


def _skipped_topic_blocks(diagnoses: Sequence[DiagnosisInfo]) -> Iterator[Block]:
    """Yield each skipped topic once, with its nodes and the first node's reason."""
    nodes_by_topic: dict[str, list[str]] = {}
    first_reasons: dict[str, str] = {}
    for diagnosis in diagnoses:
        for skipped in diagnosis.skipped:
            nodes_by_topic.setdefault(skipped.topic, []).append(str(diagnosis.node))
            first_reasons.setdefault(skipped.topic, skipped.reason)

    for topic, nodes in nodes_by_topic.items():
        yield Paragraph(f"not inspected: {topic}: {join_names(nodes)}: {first_reasons[topic]}")


def _is_from_kubernetes(diagnosis: DiagnosisInfo) -> bool:
    # A mirror's own diagnosis can have findings about its containers too, but it names the mirror as a member.
    if diagnosis.member or not diagnosis.findings:
        return False
    kubernetes_faults = {*FAULTS_BY_KUBERNETES_STATE.values(), *CONTAINER_FAULTS}
    return all(finding.name in kubernetes_faults for finding in diagnosis.findings)
