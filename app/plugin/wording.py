"""How the commands write shares, names and findings, and in which colours."""

import re
from collections.abc import Iterable, Iterator, Sequence

from app.admin.documents import FindingInfo, ImageList, NodeList, NodeState, Outage, PullList
from app.doctor.diagnosis import FAULTS, Finding, join_names
from app.plugin.terminal import Block, Bullet, Paragraph

PEERS = "bright_blue"  # the style of bytes from peers
REGISTRY = "yellow"  # the style of bytes from a registry
_SEVERITY_STYLES = {"error": "bold red", "warning": "bold yellow"}
_ORDER = {name: number for number, name in enumerate(FAULTS)}
#: What `parse_typed_name` adds to a name. A first folder with a dot stays, since it would look like a registry.
_DOCKER_HUB = re.compile(r"^docker\.io/(library/(?=[^/]+$)|(?=[^/.]+/))")
_LONG_DIGEST = re.compile(r"(sha\d+:[0-9a-f]{12})[0-9a-f]+")
#: Why the report of a node is missing although it may be healthy, and what to do.
_MISSING_REASONS = {
    NodeState.PENDING: "no report has arrived yet. Try again, or give a longer --timeout.",
    NodeState.LEFT_OUT: "the mirror has no room for more reports. You can still ask each node by --node or --api.",
}


def percent(share: float) -> str:
    """Return a share from 0 to 1, rounded down, so that `100%` means all."""
    return f"{int(min(share, 1) * 100 + 1e-9)}%"


def counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def some(names: Sequence[str], shown: int, total: int = 0) -> str:
    """Return the first names, and the number of the others: `n1,n2,+5`. `total` counts if the list is incomplete."""
    more = max(total, len(names)) - len(names[:shown])
    return ",".join([*names[:shown], *([f"+{more}"] if more else [])])


def short_name(image: str) -> str:
    """Return the name of an image as people type it, with 12 digits of its digest."""
    return _LONG_DIGEST.sub(r"\1", _DOCKER_HUB.sub("", image))


def short_digest(digest: str) -> str:
    return digest.rpartition(":")[2][:12]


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


def missing_reports(answer: ImageList | PullList) -> Iterator[Block]:
    """Yield a warning if the answer lacks the reports of some nodes, with the reasons."""
    if answer.unknown_nodes:
        yield Paragraph(f"This leaves out {counted(answer.unknown_nodes, 'node')}.", "yellow")
        yield from (Bullet(missing_because(state, count)) for state, count in sorted(answer.unknown_states.items()))


def missing_because(state: NodeState, count: int) -> str:
    """Return why the reports of this many nodes are missing, and what to do."""
    reason = _MISSING_REASONS.get(state, "see `rykte status --cluster`.")
    return f"{counted(count, 'node')} {'is' if count == 1 else 'are'} {state}: {reason}"
