"""Draws the steps of a pull, or the pulls of a rollout, on a time axis."""

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby
from math import ceil

from app.admin.analysis.rollouts import end_of, start_of
from app.admin.documents import PartInfo, PullInfo
from app.admin.units import duration
from app.plugin.terminal import Column, Line, Paragraph, Styled
from app.plugin.wording import PEERS, REGISTRY

#: Width of the axis. With the other columns, it fits into 80 characters.
_WIDTH = 30
#: Each kind of step has its own character, so that it needs no colour.
_MARKS = {
    "waiting": Styled("·", "dim"),
    "peers": Styled("█", PEERS),
    "registry": Styled("▒", REGISTRY),
    "unpacking": Styled("░"),
    "failover": Styled("x", "bold red"),
}

#: A key of `_MARKS`, and the Unix times of a beginning and an end.
Step = tuple[str, float, float]


def legend(pulls: Iterable[PullInfo]) -> Paragraph:
    """Return what the characters mean. The failover is left out if there is none, since it would look like a result."""
    has_failover = any(part.latest_failovers for pull in pulls for part in pull.parts)
    kinds = (kind for kind in _MARKS if has_failover or kind != "failover")
    return Paragraph("   ".join(f"{_MARKS[kind].text} {kind}" for kind in kinds), "dim")


def tag_step(pull: PullInfo) -> Step:
    return "registry" if pull.resolver == "registry" else "peers", start_of(pull), pull.began_at


def unpacking_step(pull: PullInfo) -> Step:
    return "unpacking", pull.began_at + pull.seconds, end_of(pull)


def part_steps(pull: PullInfo, part: PartInfo) -> list[Step]:
    if part.requested_s is None:
        return []
    end_s = part.segments[-1].ended_s if part.segments and part.state == "complete" else pull.seconds
    steps = [("waiting", part.requested_s, end_s), *((it.source, it.began_s, it.ended_s) for it in part.segments)]
    steps += [("failover", each.at_s, each.at_s) for each in part.latest_failovers]
    return [] if part.state == "present" else [(kind, pull.began_at + a, pull.began_at + b) for kind, a, b in steps]


def pull_steps(pull: PullInfo) -> list[Step]:
    """Return the steps of a whole pull, in the order in which they cover each other."""
    layers = [step for part in pull.parts if part.kind == "layer" for step in part_steps(pull, part)]
    steps = [("waiting", start_of(pull), pull.began_at + pull.seconds), *layers]
    if pull.unpacking_s:
        steps.append(unpacking_step(pull))
    return sorted(steps, key=lambda it: list(_MARKS).index(it[0]))


@dataclass(frozen=True, slots=True)
class Axis:
    """The time between two Unix times."""

    start: float
    end: float

    @property
    def column(self) -> Column:
        return Column("0s" + duration(self.end - self.start).rjust(_WIDTH - 2))

    def draw(self, steps: Iterable[Step]) -> Line:
        """Return the steps as a line. Each takes at least one character, and covers those before it."""
        cells, scale = [Styled(" ")] * _WIDTH, _WIDTH / max(self.end - self.start, 1e-3)
        for kind, begin, end in steps:
            first = min(max(0, round((begin - self.start) * scale)), _WIDTH - 1)
            last = min(max(first + 1, ceil((end - self.start) * scale - 0.5)), _WIDTH)
            cells[first:last] = [_MARKS[kind]] * (last - first)
        return [Styled(mark.text * len(list(same)), mark.style) for mark, same in groupby(cells)]
