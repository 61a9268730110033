"""Assertions that run the doctor on a `FakeNode`. A *fault* is a kind of problem, and a *finding* reports a fault."""

from collections.abc import Collection

from app.doctor.diagnosis import Diagnosis
from tests.app.doctor.fake_node import FakeNode


def assert_fault(
    node: FakeNode, fault: str, *, text: str, also: Collection[str] = (), about: tuple[str, ...] = ()
) -> None:
    """Assert that the doctor finds `fault` and the faults in `also`, which follow from it, but nothing else.

    The finding must contain `text`, and offer a fix. `about` has the peers that it blames, and is empty if the node
    itself is at fault.
    """
    findings = {finding.name: finding for finding in node.diagnose().findings}
    assert findings.keys() == {fault, *also}, findings

    finding = findings[fault]
    assert text in finding.what, finding
    assert finding.about == about, finding
    assert finding.fault.fix, finding


def assert_healthy(node: FakeNode) -> None:
    """Assert that the doctor finds nothing, and that it skips no topic."""
    diagnosis = node.diagnose()
    assert diagnosis == Diagnosis(), diagnosis
