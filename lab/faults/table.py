"""Runs the rows of the fault matrix, judges their results, and formats the table.

A *row* is one way to break a pull, together with what may then happen (`rows.py`). Its result is good if the pull
succeeds, containerd has the right bytes, and the registry ("upstream") has sent none of them unless the row allows it.
The manifest does not count, since a working registry approves each pull by sending it.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from lab.faults.rows import Row
from lab.faults.trial import Trial
from lab.nodes.lab import Lab
from lab.nodes.node import Node
from lab.nodes.upstream import Request

#: The widths are those of `Result.format_line`.
_HEADINGS = f"{'fault':30} {'containerd':16} {'outcome':9} {'seconds':>8} {'upstream kB':>12}  verdict"


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What happened in one row with one release of containerd."""

    row: Row
    release_label: str
    #: `error` means that the row itself raised an exception, for example while it set up its nodes.
    outcome: Literal["pulled", "failed", "error"]
    error_message: str = ""
    #: The duration of the pull, with its retry if the row allows one.
    seconds: float = 0.0
    bytes_from_registry: int = 0
    is_image_intact: bool = False

    @property
    def problem(self) -> str | None:
        """Why the row does not allow this result, or None if it does."""
        if self.outcome != "pulled":
            return self.error_message
        if not self.is_image_intact:
            return "containerd has other bytes"
        if self.bytes_from_registry and not self.row.may_use_registry:
            return f"{self.bytes_from_registry} bytes came from upstream"
        return None

    @property
    def slowness(self) -> str | None:
        """A message if the pull took too long. It is no `problem`, because it means nothing on a busy machine."""
        return f"the pull took longer than {self.row.limit_s} s" if self.seconds > self.row.limit_s else None

    def format_line(self) -> str:
        kilobytes = self.bytes_from_registry / 1000
        verdict = self.problem or self.slowness or "ok"
        labels = f"{self.row.name:30} {self.release_label:16} {self.outcome:9}"
        return f"{labels} {self.seconds:8.2f} {kilobytes:12.1f}  {verdict}"


def run_row(lab: Lab, row: Row, *, with_registry: bool = True) -> Result:
    """Run one row in a lab of three nodes. Unless `with_registry`, the registry is stopped during the pull."""
    trial = Trial(lab, row.name, holder_count=row.holders, layer_sizes=row.layer_sizes, may_retry=row.may_retry)
    try:
        registry_megabit_per_s = row.registry_megabit_per_s if with_registry else None
        trial.prepare(row.puller_options, registry_megabit_per_s)
        earlier_request_count = len(lab.upstream.requests())
        if not with_registry:
            trial.stop_registry()

        pull_outcome = row.action(trial)

        lab.start_upstream()  # also if the action has stopped it
        new_requests = lab.upstream.requests()[earlier_request_count:]
        return Result(
            row=row,
            release_label=lab.release.label,
            outcome="pulled" if pull_outcome.ok else "failed",
            error_message=pull_outcome.message,
            seconds=pull_outcome.seconds,
            bytes_from_registry=_blob_bytes_sent_to(trial.puller, new_requests),
            is_image_intact=pull_outcome.ok and trial.puller.has_whole(trial.image),
        )
    finally:
        trial.clean_up()


def _blob_bytes_sent_to(node: Node, requests: Iterable[Request]) -> int:
    # The registry logs a size for HEAD too, although it sends no body.
    downloads = [request for request in requests if request.method != "HEAD" and "/blobs/" in request.path]
    return sum(request.sent_bytes for request in downloads if request.client == node.namespace.address)


def format_table(results: Iterable[Result]) -> str:
    """Return all lines of the table with their headings."""
    return "\n".join([_HEADINGS, *(result.format_line() for result in results)])
