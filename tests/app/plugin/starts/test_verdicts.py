"""Tests for the findings that the verdicts about workloads give."""

import pytest

from app.admin.documents import StartProblem, StartVerdict
from app.plugin.starts.verdicts import StartReport, WorkloadVerdict
from app.plugin.workloads import ObjectName


@pytest.mark.parametrize(
    ("problem", "fault"),
    [
        pytest.param(StartProblem("image", "why"), "image-absent", id="no node has the image"),
        pytest.param(StartProblem("layers", "why"), "image-absent", id="no node has a layer"),
        pytest.param(StartProblem("excluded", "why"), "image-excluded", id="an import would not help"),
    ],
)
def test_in_an_air_gap_an_image_is_called_absent_only_if_content_is_missing(problem: StartProblem, fault: str) -> None:
    verdict = StartVerdict("reg.test/web:1", [problem], is_air_gap=True)

    report = StartReport.of([WorkloadVerdict(ObjectName("pod", "shop", "web"), verdict, pulls_always=False)], gap="")

    assert [finding.name for finding in report.diagnosis.findings] == [fault]


@pytest.mark.parametrize("pulls_always", [True, False])
def test_a_finding_says_if_even_a_restart_needs_the_image(pulls_always: bool) -> None:
    verdict = StartVerdict("reg.test/web:1", [StartProblem("pool", "why")])

    report = StartReport.of([WorkloadVerdict(ObjectName("pod", "shop", "web"), verdict, pulls_always)], gap="")

    (finding,) = report.diagnosis.findings
    assert ("imagePullPolicy: Always" in finding.what) is pulls_always
