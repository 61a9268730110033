"""The doctor's report."""

from collections.abc import Iterator, Sequence

from app.admin.documents import DiagnosisInfo, NodeState, Outage
from app.doctor.diagnosis import Diagnosis, Finding, Severity, join_names
from app.plugin.api import ApiError
from app.plugin.findings import advice, at_fault, by_name, headline, outage_lines, with_advice
from app.plugin.outcome import Exit
from app.plugin.terminal import Block, Paragraph
from app.plugin.wording import counted

#: Maximum number of nodes whose details are shown for one fault.
_SHOWN = 5
#: The finding for each state that follows from a Node or its pod.
_POD_FAULTS = {
    NodeState.BLOCKED: "node-blocked",
    NodeState.MISSING: "mirror-missing",
    NodeState.STARTING: "mirror-in-transition",
    NodeState.STOPPING: "mirror-in-transition",
}
#: Pulls can fail for reasons that the doctor does not inspect, such as a wrong tag or a full disk. Only the
#: pod's events show them all, since `rykte pulls` lists a pull only from its first download on.
_SEE_EVENTS = "; if a pull fails, see the pod's events"


def _exit_code(all_seen: Sequence[DiagnosisInfo]) -> Exit:
    return Exit.of(
        has_fault=any(each.severity != Severity.NOTICE for seen in all_seen for each in seen.findings),
        is_incomplete=any(seen.skipped for seen in all_seen),
    )


def _unreachable(error: ApiError, found: Diagnosis) -> DiagnosisInfo:
    """Return the result for a node that does not respond, with what was found without it."""
    diagnosis = Diagnosis((Finding("node-unreachable", error.message), *found.findings), found.skipped)
    return DiagnosisInfo.of(diagnosis)


def _outages(nodes: Sequence[DiagnosisInfo]) -> Iterator[Block]:
    return outage_lines(Outage.merge((each.outages, each.unreachable) for each in nodes))


def _text(seen: DiagnosisInfo) -> Iterator[Block]:
    yield from (outages := list(_outages([seen])))
    yield from with_advice(seen.findings)
    yield from (Paragraph(f"not inspected: {each.topic}: {each.reason}") for each in seen.skipped)
    if not seen.findings:
        healthy = Paragraph(f"the mirror is healthy{_SEE_EVENTS}", "green")
        yield Paragraph(f"nothing {'else' if outages else 'wrong'} was found") if seen.skipped else healthy


def _text_of_all(nodes: Sequence[DiagnosisInfo]) -> Iterator[Block]:
    """Yield the report. It shows each fault once, with the nodes that have it."""
    yield from _outages(nodes)
    for found in by_name((str(seen.node), each) for seen in nodes for each in seen.findings):
        first = found[0][1]
        yield headline(first, at_fault(found))
        yield from (Paragraph(f"{node}: {each.what}", indent=2) for node, each in found[:_SHOWN])
        yield from advice(first)
    yield from _skipped_topics(nodes)
    is_healthy = not any(seen.findings or seen.skipped for seen in nodes)
    healthy = f", the mirrors are healthy{_SEE_EVENTS}"
    inspected = sum(all(each.name not in _POD_FAULTS.values() for each in seen.findings) for seen in nodes)
    yield Paragraph(f"{counted(inspected, 'node')} inspected{healthy if is_healthy else ''}")


def _skipped_topics(nodes: Sequence[DiagnosisInfo]) -> Iterator[Block]:
    """Yield each skipped topic once, with its nodes and the first node's reason."""
    skipped = [(str(seen.node), each) for seen in nodes for each in seen.skipped]
    for topic in dict.fromkeys(each.topic for _, each in skipped):
        blind = [(node, each.reason) for node, each in skipped if each.topic == topic]
        yield Paragraph(f"not inspected: {topic}: {join_names([node for node, _ in blind])}: {blind[0][1]}")
