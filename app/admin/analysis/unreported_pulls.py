"""Remembers the pulls of mirrors that no longer report to us.

Only its own node reports a pull. If one of two nodes dies at 45 %, the rollout would therefore shrink to the other
node, and look complete. So when the collector loses a report, we keep its pulls as we saw them last.

A finished pull can't change, and counts like any other. A pull that was still running is *lost*: containerd may have
gone on without its mirror, so we know neither that it has failed nor that it has succeeded.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from app.admin.documents import PullInfo, to_json
from app.admin.reporting.absent_mirrors import ABSENT_TTL_S
from app.admin.reporting.collector import ReportEntry
from app.admin.reporting.reports import StateReport

#: Limits all kept pulls together, as JSON. That is about 400 pulls. Those of the earliest loss go first.
_MAX_UNREPORTED_BYTES = 2_000_000


class _LastReport(NamedTuple):
    pulls: list[PullInfo]
    json_bytes: int
    lost_at: float


@dataclass(eq=False)
class UnreportedPulls:
    clock: Callable[[], float]
    #: By the member's name, the earliest loss first.
    _reports: dict[str, _LastReport] = field(default_factory=dict, init=False)

    def keep(self, entry: ReportEntry[StateReport]) -> None:
        """Keep the pulls of an entry that is about to lose its report."""
        self._reports.pop(entry.member.name, None)
        pulls = [replace(pull, node=entry.node) for pull in entry.report.pulls] if entry.report else []
        if pulls:
            self._reports[entry.member.name] = _LastReport(pulls, len(to_json(pulls)), self.clock())
        while sum(report.json_bytes for report in self._reports.values()) > _MAX_UNREPORTED_BYTES:
            del self._reports[next(iter(self._reports))]

    def update(self, entries: Sequence[ReportEntry[StateReport]]) -> list[PullInfo]:
        """Forget the mirrors that report again, and those lost long ago. Return the pulls of the others."""
        since = self.clock() - ABSENT_TTL_S
        reporting = {entry.member.name for entry in entries if entry.report}
        self._reports = {
            member: report
            for member, report in self._reports.items()
            if member not in reporting and report.lost_at > since
        }
        return [pull for report in self._reports.values() for pull in report.pulls]
