"""How `status`, `doctor` and `explain` write the doctor's findings, and the outages of registries.

A *fault* is a kind of problem, such as `mirror-not-asked`, with a fixed meaning and fix. A *finding* is one occurrence
of it. One mistake in a cluster's set-up gives the same finding on thousands of nodes, so we group findings by fault.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from app.admin.documents import DiagnosisInfo, FindingInfo, NodeList, Outage
from app.doctor.diagnosis import FAULTS, Finding, Topic, join_names
from app.plugin.terminal import Block, Paragraph
from app.plugin.wording import counted

_SEVERITY_STYLES = {"error": "bold red", "warning": "bold yellow"}
_SEVERITY_RANKS = {"error": 0, "warning": 1}
_FAULT_RANKS = {name: rank for rank, name in enumerate(FAULTS)}


class NodeFinding(NamedTuple):
    """A finding, and the node whose doctor has made it."""

    node: str
    finding: FindingInfo


@dataclass(frozen=True, slots=True)
class FaultGroup:
    """All findings of one fault. There is at least one."""

    occurrences: list[NodeFinding]

    @property
    def example(self) -> FindingInfo:
        """One of the findings, for what they have in common: the fault's name, severity, meaning and fix."""
        return self.occurrences[0].finding

    def headline(self) -> Paragraph:
        """Return the line that names the fault, and the nodes that have it."""
        # A doctor can also find a fault of other nodes. The finding's `about` then names those.
        faulty_nodes: set[str] = set()
        for node, finding in self.occurrences:
            faulty_nodes.update(finding.about or [node])
        return _finding_headline(self.example, join_names(list(faulty_nodes)))


def group_by_fault(occurrences: Iterable[NodeFinding]) -> list[FaultGroup]:
    """Return the groups with the most serious first, and otherwise in the order of the doctor's list of faults."""
    by_fault: dict[str, list[NodeFinding]] = {}
    for occurrence in sorted(occurrences, key=_display_order):
        by_fault.setdefault(occurrence.finding.name, []).append(occurrence)
    return [FaultGroup(group) for group in by_fault.values()]


def _display_order(occurrence: NodeFinding) -> tuple[int, int]:
    # Notices come last. So does a fault that we don't know, which a mirror of another version may report.
    severity_rank = _SEVERITY_RANKS.get(occurrence.finding.severity, len(_SEVERITY_RANKS))
    fault_rank = _FAULT_RANKS.get(occurrence.finding.name, len(_FAULT_RANKS))
    return severity_rank, fault_rank


def finding_blocks(findings: Sequence[FindingInfo]) -> Iterator[Block]:
    """Yield each finding on its own, with its advice."""
    for finding in findings:
        yield _finding_headline(finding, finding.what)
        yield from advice_blocks(finding)


def each_finding_blocks(findings: Sequence[FindingInfo]) -> Iterator[Block]:
    """Yield each fault once, with all its findings. Unlike those of many nodes, each needs a fix of its own."""
    places = {Topic.AIR_GAP.value: "in the air gap"}
    for fault in group_by_fault(NodeFinding(places.get(each.topic, "in an outage"), each) for each in findings):
        yield fault.headline()
        for _, finding in fault.occurrences:
            yield Paragraph(finding.what, indent=2)
        yield from advice_blocks(fault.example)


def skipped_blocks(diagnosis: DiagnosisInfo) -> Iterator[Block]:
    for skipped in diagnosis.skipped:
        yield Paragraph(f"not inspected: {skipped.topic}: {skipped.reason}")


def _finding_headline(finding: FindingInfo, detail: str) -> Paragraph:
    return Paragraph(f"{finding.severity}: {finding.name}: {detail}", _SEVERITY_STYLES.get(finding.severity, "bold"))


def advice_blocks(finding: FindingInfo) -> Iterator[Block]:
    yield Paragraph(finding.meaning, indent=2)
    yield Paragraph(f"Fix: {finding.fix}", indent=2)


def describe_outage(outage: Outage) -> str:
    return f"outage: {outage.registry} is down for {counted(outage.nodes, 'node')}"


def outage_blocks(outages: Sequence[Outage]) -> Iterator[Block]:
    for outage in outages:
        if outage.has_worked:
            yield Paragraph(describe_outage(outage), "bold yellow")

    # A registry that has never worked may be a typing error. Such names share a line, or they could bury a real outage.
    unproven = [outage.registry for outage in outages if not outage.has_worked]
    if unproven:
        yield Paragraph(f"unreachable: {join_names(unproven)} (down, or a wrong name in a pod's image)", "bold")


def early_pull_blocks(node_list: NodeList) -> Iterator[Block]:
    """Yield a notice if new nodes keep pulling before their mirror runs."""
    if node_list.early_nodes:
        finding = Finding("pulls-before-mirror", join_names(node_list.early_nodes))
        yield from finding_blocks([FindingInfo.of(finding)])
