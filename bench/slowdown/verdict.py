"""Decides whether the mirrors have slowed a case down too much, and formats the case's line of the table.

A case runs without mirrors first, which is its *baseline*, and then with them. A *bar* is a limit for the second run.
For example, a pull that took 4 s in the baseline has a bar of 2 * 4 + 10 = 18 s. If it takes 20 s, its *overtime* is
2 s, and the verdict is SLOW. Other bars limit the registry's traffic and the mirrors' memory.
"""

from dataclasses import dataclass
from math import inf

from bench.slowdown.cases import Case, allowed_s
from bench.slowdown.trial import Result
from lab.nodes.containerd import Release

#: The gRPC status of a pull that the benchmark has ended.
_TIMED_OUT = "DEADLINE_EXCEEDED"


def _format_title_columns(case: str, containerd: str) -> str:
    return f"{case:31}{containerd:11}"


HEADING = _format_title_columns("case", "containerd") + f"{'seconds':>14}  allowed  {'copies':13}{'idle':12}verdict"


def format_title(case_name: str, release: Release) -> str:
    """Return the first two columns of a line."""
    return _format_title_columns(case_name, release.label.removeprefix("containerd-"))


@dataclass(frozen=True, slots=True)
class Baseline:
    """The run without mirrors: the seconds of each judged pull by node, and the idle share of the CPUs."""

    seconds: dict[int, float]
    idle_share: float


@dataclass(frozen=True, slots=True)
class Comparison:
    """The two runs of a case."""

    case: Case
    #: None if the case has no run without mirrors.
    baseline: Baseline | None
    with_mirrors: Result

    def missed_bars(self) -> list[str]:
        """Return the table's word for each bar that the run with mirrors has missed."""
        # Only with `holds` is the bar on time binding. An `exempt` case may be slower.
        is_too_slow = self.case.time_bar == "holds" and self._has_overtime()

        failures = [outcome for outcome in self.with_mirrors.outcomes.values() if not outcome.ok]
        # The benchmark ends a pull soon after its bar. Such a pull counts as slow, and not also as failed.
        if is_too_slow:
            failures = [outcome for outcome in failures if outcome.status != _TIMED_OUT]

        is_missed = {
            "FAILED": bool(failures),
            "SLOW": is_too_slow,
            "TRAFFIC": self.with_mirrors.copies > self.case.max_copies,
            "MEMORY": self.with_mirrors.growth_mb > self.case.max_growth_mb,
        }
        return [bar for bar in is_missed if is_missed[bar]]

    def format_columns(self) -> str:
        """Return the columns from `seconds` on."""
        return self._format_times() + self._format_copies_and_idle() + self._format_verdict() + self._format_remarks()

    def _overtimes_s(self) -> dict[int, float]:
        """Return by how much each node's pull has exceeded its bar; negative if it was in time."""
        if self.baseline is None:
            return {}
        return {
            node: self.with_mirrors.outcomes[node].seconds - allowed_s(without_mirrors_s)
            for node, without_mirrors_s in self.baseline.seconds.items()
        }

    def _has_overtime(self) -> bool:
        return any(overtime_s > 0 for overtime_s in self._overtimes_s().values())

    def _format_times(self) -> str:
        """Return `seconds` and `allowed` for the pull that is nearest to its bar, or without bars for the longest."""
        outcomes = self.with_mirrors.outcomes
        if self.baseline:
            overtimes_s = self._overtimes_s()
            node = max(overtimes_s, key=lambda node: overtimes_s[node])
            without = f"{self.baseline.seconds[node]:.1f}"
            allowed = f"{allowed_s(self.baseline.seconds[node]):.1f}"
        else:
            node = max(outcomes, key=lambda node: outcomes[node].seconds)
            without = allowed = "-"

        unfinished_mark = "+" if outcomes[node].status == _TIMED_OUT else " "
        return f"n{node} {without:>4} >{outcomes[node].seconds:5.1f}{unfinished_mark}{allowed:>8}  "

    def _format_copies_and_idle(self) -> str:
        copies = f"{self.with_mirrors.copies:.2f}"
        if self.case.max_copies < inf:
            copies += f" / {self.case.max_copies:.2f}"
        idle_without = f"{self.baseline.idle_share:.0%}" if self.baseline else "-"
        return f"{copies:13}{idle_without:>3} >{self.with_mirrors.idle_share:4.0%}   "

    def _format_verdict(self) -> str:
        missed_bars = self.missed_bars()
        if missed_bars:
            return " ".join(missed_bars)
        return "exempt" if self._has_overtime() else "ok"

    def _format_remarks(self) -> str:
        """Return the figures that only some cases have, and the errors of failed pulls."""
        text = ""
        if self.case.attempts > 1:
            text += f", attempt {self.with_mirrors.attempts}"
        if self.case.max_growth_mb < inf:
            text += f", a mirror grew by {self.with_mirrors.growth_mb:.0f} MB"
        for node, outcome in self.with_mirrors.outcomes.items():
            if outcome.status not in ("OK", _TIMED_OUT):
                text += f"\n  n{node}: {outcome.status}: {outcome.message}"
        return text
