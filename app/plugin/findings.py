"""How the commands write findings."""

from collections.abc import Iterable, Iterator, Sequence

from app.admin.documents import FindingInfo, NodeList, Outage
from app.doctor.diagnosis import FAULTS, Finding, join_names
from app.plugin.terminal import Block, Paragraph
from app.plugin.wording import counted

_SEVERITY_STYLES = {"error": "bold red", "warning": "bold yellow"}
_ORDER = {name: number for number, name in enumerate(FAULTS)}


def by_name(findings: Iterable[tuple[str, FindingInfo]]) -> list[list[tuple[str, FindingInfo]]]:
    """Group pairs of a node and its finding by the fault, the most serious first, then in the doctor's order."""
    groups: dict[str, list[tuple[str, FindingInfo]]] = {}
    for node, each in sorted(findings, key=lambda pair: _rank(pair[1])):
        groups.setdefault(each.name, []).append((node, each))
    return list(groups.values())


def at_fault(found: Iterable[tuple[str, FindingInfo]]) -> str:
    """Return the nodes that have a fault, from pairs of a node and its finding."""
    return join_names(list({name for node, each in found for name in each.about or [node]}))


def _rank(finding: FindingInfo) -> tuple[bool, bool, int]:
    return finding.severity != "error", finding.severity != "warning", _ORDER.get(finding.name, len(_ORDER))


def headline(finding: FindingInfo, text: str) -> Paragraph:
    return Paragraph(f"{finding.severity}: {finding.name}: {text}", _SEVERITY_STYLES.get(finding.severity, "bold"))


def advice(finding: FindingInfo) -> Iterator[Block]:
    yield Paragraph(finding.meaning, indent=2)
    yield Paragraph(f"Fix: {finding.fix}", indent=2)


def with_advice(findings: Sequence[FindingInfo]) -> Iterator[Block]:
    for each in findings:
        yield headline(each, each.what)
        yield from advice(each)


def outage_lines(outages: Sequence[Outage]) -> Iterator[Block]:
    """Yield a line for each registry that is down, and one for all that may not exist."""
    for each in outages:
        if each.has_worked:
            yield Paragraph(f"outage: {each.registry} is down for {counted(each.nodes, 'node')}", "bold yellow")
    if names := [each.registry for each in outages if not each.has_worked]:
        yield Paragraph(f"unreachable: {join_names(names)} (down, or a wrong name in a pod's image)", "bold")


def early_pull_lines(nodes: NodeList) -> Iterator[Block]:
    """Yield a notice if new nodes keep pulling before their mirror runs."""
    if nodes.early_nodes:
        yield from with_advice([FindingInfo.of(Finding("pulls-before-mirror", join_names(nodes.early_nodes)))])
