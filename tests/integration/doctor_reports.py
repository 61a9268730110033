"""Reads the JSON reports of `rykte doctor`, which checks a node and names each fault that it finds."""

from collections.abc import Callable
from typing import Any

from lab.waiting import wait_until


def faults_of(report: Any) -> set[str]:
    """Return the names of the faults, and the topics that could not be checked."""
    return {each["name"] for each in report["findings"]} | {each["topic"] for each in report["skipped"]}


def descriptions_of(report: Any, fault: str) -> list[str]:
    """Return what the doctor says about each finding of this name."""
    return [each["what"] for each in report["findings"] if each["name"] == fault]


def wait_for_faults(diagnose: Callable[[], Any], *faults: str) -> Any:
    """Call `diagnose` until its report has exactly these faults, and return that report.

    A single report is not enough: on a busy machine, a response can come too late for one of the doctor's checks, which
    then finds a further fault.
    """
    return wait_until(
        f"the doctor finds {faults or 'nothing'}",
        diagnose,
        satisfies=lambda report: faults_of(report) == set(faults),
        timeout_s=60,
    )


def wait_until_healthy(diagnose: Callable[[], Any]) -> None:
    """Call `diagnose` until the doctor has checked every topic, and has found no fault."""
    wait_for_faults(diagnose)
