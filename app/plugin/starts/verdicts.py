"""Puts the verdicts about workloads into findings, the same for `doctor` and for `explain`. It does no I/O."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple, Self

from app.admin.documents import DiagnosisInfo, StartProblem, StartVerdict
from app.doctor.diagnosis import Diagnosis, Finding, Skipped, Topic, join_names
from app.plugin.workloads import ObjectName

_FAULTS_BY_CAUSE = {
    "secret": "secret-without-grant",
    "pool": "pool-without-grant",
    "layers": "layers-on-no-node",
    "image": "image-on-no-node",
    "excluded": "image-excluded",
}
#: This gets a notice, unlike other unknowns. A pool that is scaled to zero must not fail each run of the doctor.
NO_FITTING_NODE = StartProblem("unknown", "no node with a mirror fits its pods now")


class WorkloadVerdict(NamedTuple):
    """A mirror's verdict about one image of a workload."""

    workload: ObjectName
    verdict: StartVerdict
    pulls_always: bool


@dataclass(frozen=True, slots=True)
class StartReport:
    """Which workloads would start in an outage, by names such as `deployment/shop/web`. Each is in one list."""

    starting: list[str]
    failing: list[str]
    unknown: list[str]
    diagnosis: DiagnosisInfo

    @classmethod
    def of(cls, verdicts: Iterable[WorkloadVerdict], gap: str) -> Self:
        """`gap` says why workloads may be missing, or is empty."""
        workloads = set()
        failing = set()
        unplaced = set()
        findings = set()
        unknown_by_reason: defaultdict[str, set[str]] = defaultdict(set)
        for each in verdicts:
            name = each.workload.with_namespace
            workloads.add(name)
            for problem in each.verdict.problems:
                if problem == NO_FITTING_NODE:
                    unplaced.add(name)
                    findings.add(Finding("workload-without-node", f"{name}: {problem.text}"))
                elif problem.cause == "unknown":
                    unknown_by_reason[problem.text].add(name)
                else:
                    failing.add(name)
                    findings.add(_finding_of(each, problem))

        reasons = [f"{join_names(list(names))}: unknown: {text}" for text, names in sorted(unknown_by_reason.items())]
        if gap:
            reasons.append(f"some are unknown: {gap}")
        diagnosis = Diagnosis(
            tuple(sorted(findings, key=lambda finding: finding.what)),
            tuple(Skipped(Topic.WORKLOADS, reason) for reason in reasons),
        )

        unknown = unplaced.union(*unknown_by_reason.values()) - failing
        return cls(sorted(workloads - failing - unknown), sorted(failing), sorted(unknown), DiagnosisInfo.of(diagnosis))


def _finding_of(each: WorkloadVerdict, problem: StartProblem) -> Finding:
    what = f"{each.workload.with_namespace} needs {each.verdict.image}: {problem.text}"

    # In an air gap, this is no prediction: the pull fails now, and only an import helps.
    if each.verdict.is_air_gap and problem.cause in ("image", "layers"):
        return Finding("image-absent", what)

    if each.pulls_always:
        what += "; with `imagePullPolicy: Always`, even a restart in place must pull"
    return Finding(_FAULTS_BY_CAUSE[problem.cause], what)
