"""Shows one pull."""

from collections import Counter
from collections.abc import Iterator

from app.admin.analysis.causes import registry_or_other_hosts
from app.admin.analysis.rollouts import end_of, start_of
from app.admin.documents import Cause, PartInfo, PullInfo
from app.admin.units import duration, rate, size, span
from app.plugin.pulls.cells import _STATE_STYLES, _optional, _result, _sources
from app.plugin.pulls.waterfall import Axis, Step, legend, part_steps, tag_step, unpacking_step
from app.plugin.terminal import (
    BLANK,
    Block,
    Bullet,
    Cell,
    Column,
    Fields,
    Line,
    Paragraph,
    Styled,
    Table,
)
from app.plugin.wording import REGISTRY, counted, percent, short_digest


def _story(pull: PullInfo) -> Iterator[Block]:
    if pull.problem:
        failed = Styled(f"failed: {pull.problem}", _STATE_STYLES["failed"])
        yield Fields([("image", pull.image), ("node", pull.node), ("state", failed)])
        return
    state = f"{pull.state}, but the mirror has seen only a part of it"
    if pull.took_s is not None:
        steps = {"tag": pull.resolving_s, "download": pull.seconds, "unpacking": pull.unpacking_s}
        shares = ", ".join(f"{name} {duration(seconds)}" for name, seconds in steps.items() if seconds)
        state = f"{pull.state} after {duration(pull.took_s)} ({shares})"
    if pull.state == "running":
        remaining = "" if pull.remaining_s is None else f", {span(pull.remaining_s + 0.999)} left"
        state = f"running for {duration(pull.seconds)}{remaining}"
    speed = f", at {rate(pull.bytes_per_s)}" if pull.bytes_per_s else ""
    from_registry = size(pull.from_registry)
    if pull.other_hosts:
        from_registry += f", from the {registry_or_other_hosts([pull])}"
    yield Fields(
        [
            ("image", pull.image),
            ("digest", pull.digest),
            ("node", pull.node),
            ("state", Styled(state, _result(pull).style)),
            ("received", f"{size(pull.received)} of {size(pull.size)}{speed}"),
            ("peers", size(pull.from_peers)),
            ("registry", from_registry),
        ]
    )
    if pull.cause:
        yield from _cause(pull.cause)
    if pull.parts:
        yield from (BLANK, _waterfall(pull), legend([pull]))
    else:
        yield from (BLANK, Paragraph("The node's report had no room for the parts of this pull."))
    yield from _reasons(pull)


def _cause(cause: Cause) -> Iterator[Block]:
    yield from (BLANK, Paragraph(cause.headline, "bold"))
    yield from map(Bullet, cause.evidence)
    if cause.hint:
        yield Paragraph(f"Hint: {cause.hint}", indent=2)


def _reasons(pull: PullInfo) -> Iterator[Block]:
    reasons = Counter(each.fallback_text for each in pull.parts if each.kind == "layer" and each.fallback_text)
    for why, layers in reasons.items():
        yield from (BLANK, Paragraph(f"{counted(layers, 'layer')} fell back to the registry: {why}.", REGISTRY))


def _waterfall(pull: PullInfo) -> Table:
    axis = Axis(start_of(pull), end_of(pull))
    columns = (
        Column("PART"),
        Column("DIGEST", optional=4),
        Column("SIZE", "number"),
        Column("STATE", optional=3),
        Column("FROM", "name"),
        axis.column,
        Column("WAIT", "number", optional=2),
        Column("RATE", "number", optional=1),
    )

    def row(name: str, step: Step) -> list[list[Cell]]:
        return [[name, *[None] * 4, axis.draw([step]), None, None]] if step[2] > step[1] else []

    parts = [_part(each, axis.draw(part_steps(pull, each))) for each in pull.parts]
    return Table(columns, [*row("tag", tag_step(pull)), *parts, *row("unpacking", unpacking_step(pull))])


def _part(part: PartInfo, timeline: Line) -> list[Cell]:
    state = percent(part.received / part.size) if part.state == "running" and part.size else part.state
    return [
        part.kind,
        short_digest(part.digest),
        size(part.size) if part.size else None,
        Styled(state, _STATE_STYLES.get(part.state, "")),
        _sources(part.peers, registry=bool(part.from_registry) or part.source == "registry", shown=3),
        timeline,
        _optional(part.wait_s),
        rate(part.bytes_per_s) if part.kind == "layer" else None,
    ]
