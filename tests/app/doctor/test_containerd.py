"""Tests for the notice about a containerd that is newer than all tested ones. A *series* is a version such as 2.2."""

import pytest

from app.doctor.containerd import NEWEST_TESTED_SERIES, parse_version
from app.doctor.diagnosis import Severity
from lab.nodes.containerd import RELEASES
from tests.app.doctor.assertions import assert_fault
from tests.app.doctor.fake_node import (
    FakeNode,
)

MAJOR = NEWEST_TESTED_SERIES.major
MINOR = NEWEST_TESTED_SERIES.minor


def test_the_newest_tested_series_is_that_of_the_lab() -> None:
    """If they differed, the doctor would call a tested containerd untested, or say nothing about an untested one."""
    assert max(map(parse_version, RELEASES)) == NEWEST_TESTED_SERIES


def test_the_finding_names_the_untested_series(node: FakeNode) -> None:
    node.containerd.version_text = "v9.0.1"

    assert_fault(node, "containerd-untested", text="containerd 9.0")


@pytest.mark.parametrize(
    "version",
    [
        pytest.param(f"v{MAJOR}.{MINOR + 1}.0-rc.1", id="next minor version"),
        pytest.param(f"{MAJOR}.100.0~ds1", id="minor version with three digits"),
        pytest.param(f"{MAJOR + 1}.0.0", id="next major version"),
    ],
)
def test_a_newer_series_of_containerd_is_only_a_notice(node: FakeNode, version: str) -> None:
    """A newer containerd probably works, so `rykte doctor` must not fail."""
    node.containerd.version_text = version

    diagnosis = node.diagnose()

    (finding,) = diagnosis.findings
    assert finding.name == "containerd-untested"
    assert finding.fault.severity == Severity.NOTICE
    assert diagnosis.skipped == ()


@pytest.mark.parametrize(
    "version",
    [
        pytest.param(f"v{MAJOR}.{MINOR}.99-k3s1", id="later patch"),
        pytest.param("v2.0.15", id="older series"),
        pytest.param("dev", id="no version number"),
    ],
)
def test_no_notice_unless_containerd_is_of_a_newer_series(node: FakeNode, version: str) -> None:
    node.containerd.version_text = version

    assert "containerd-untested" not in node.find_faults()
