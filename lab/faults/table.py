"""Runs the rows of the fault matrix, checks their results, and prints the table."""

from collections.abc import Iterable
from dataclasses import dataclass

from lab.faults.rows import Row
from lab.faults.scene import Scene
from lab.nodes.lab import Lab

_HEADINGS = f"{'fault':30} {'containerd':16} {'outcome':9} {'seconds':>8} {'upstream kB':>12}  verdict"


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a row. `seconds` includes a second attempt.

    `outcome` is `pulled`, `failed`, or `error` if the row itself did not work.
    """

    row: Row
    containerd: str
    outcome: str
    message: str = ""
    seconds: float = 0.0
    upstream_bytes: int = 0
    whole: bool = False

    @property
    def problem(self) -> str | None:
        """Return why this result is not allowed, or None if it is."""
        if self.outcome != "pulled":
            return self.message
        if not self.whole:
            return "containerd has other bytes"
        if self.upstream_bytes and not self.row.from_upstream:
            return f"{self.upstream_bytes} bytes came from upstream"
        return None

    @property
    def delay(self) -> str | None:
        """Return a text if the pull took too long. This matters only on an idle machine."""
        return f"the pull took longer than {self.row.limit_s} s" if self.seconds > self.row.limit_s else None

    def line(self) -> str:
        """Return the line of the table."""
        kilobytes = self.upstream_bytes / 1000
        told = f"{self.row.name:30} {self.containerd:16} {self.outcome:9} {self.seconds:8.2f} {kilobytes:12.1f}"
        return f"{told}  {self.problem or self.delay or 'ok'}"


def run(lab: Lab, row: Row, *, has_upstream: bool = True) -> Result:
    """Run one row of the fault matrix with three nodes. Raises an error if its `Scene` can't be prepared."""
    scene = Scene(lab, row.name, row.holders, row.layers, retry=row.retry)
    try:
        scene.prepare(row.options, row.registry_megabit_per_s if has_upstream else None)
        before = len(lab.upstream.requests())
        if not has_upstream:
            scene.stop_upstream()
        outcome = row.act(scene)
        lab.start_upstream()
        # the registry logs a size for HEAD too, although it sends no body
        asked = [request for request in lab.upstream.requests()[before:] if request.method != "HEAD"]
        sent = sum(request.sent_bytes for request in asked if request.client == scene.puller.namespace.address)
        told = "pulled" if outcome.ok else "failed"
        whole = outcome.ok and scene.puller.has_whole(scene.image)
        return Result(row, lab.release.label, told, outcome.message, outcome.seconds, sent, whole)
    finally:
        scene.clear()


def table(results: Iterable[Result]) -> str:
    """Return all lines of the table with their headings."""
    return "\n".join([_HEADINGS, *(result.line() for result in results)])
