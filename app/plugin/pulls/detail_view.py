"""Shows where the time went, for one pull or for a rollout: the pulls of one image on several nodes.

Both views have the same order: the figures, the cause that the mirror has found, and a table with a time axis. For a
pull, each row is a part of the image. For a rollout, each row is a pull.
"""

from collections import Counter
from collections.abc import Iterator

from app.admin.analysis.causes import fallback_name_of, registry_or_other_hosts
from app.admin.analysis.rollouts import end_of, start_of
from app.admin.documents import Cause, PartInfo, PullInfo, RolloutInfo
from app.admin.units import format_duration, format_rate, format_size
from app.plugin.pulls.cells import (
    ID_COLUMN,
    NODE_COLUMN,
    duration_cell,
    sources_cell,
    state_cell,
    state_style,
    time_left,
)
from app.plugin.pulls.waterfall import Phase, TimeAxis, legend, part_phases, pull_phases, tag_phase, unpacking_phase
from app.plugin.terminal import BLANK, Block, Bullet, Cell, Column, Fields, Line, Paragraph, Styled, Table
from app.plugin.wording import REGISTRY_STYLE, counted, percent, registry_bytes_text, short_digest, short_name

_MAX_PEERS_PER_PART = 3


def pull_blocks(pull: PullInfo) -> Iterator[Block]:
    # A pull with a `problem` got no manifest for its platform, so it has no layers to show.
    if pull.problem:
        state = Styled(f"failed: {pull.problem}", state_style("failed"))
        yield Fields([("image", pull.image), ("node", pull.node), ("state", state)])
        return

    yield _pull_fields(pull)
    if pull.cause:
        yield from _cause_blocks(pull.cause)

    yield BLANK
    if pull.parts:
        yield _parts_table(pull)
        yield legend([pull])
    else:
        yield Paragraph("The node's report had no room for the parts of this pull.")
    yield from _fallback_blocks(pull)


def rollout_blocks(rollout: RolloutInfo) -> Iterator[Block]:
    # If the pulls name the image differently, `max` chooses one name, whatever their order is.
    image = max(pull.image for pull in rollout.pulls)
    yield Paragraph(f"{counted(len(rollout.pulls), 'pull')} of {short_name(image)}.")
    yield Paragraph(rollout.summary)
    if rollout.cause:
        yield from _cause_blocks(rollout.cause)

    yield BLANK
    yield _rollout_table(rollout)
    yield legend(rollout.pulls)


def _pull_fields(pull: PullInfo) -> Fields:
    received = f"{format_size(pull.received)} of {format_size(pull.size)}"
    if pull.bytes_per_s:
        received += f", at {format_rate(pull.bytes_per_s)}"

    # If hosts.toml has further hosts, such as a cache, the mirror can't see which of them has sent these bytes.
    from_registry = registry_bytes_text(pull.from_registry, pull.approvals)
    if pull.other_hosts:
        from_registry += f", from the {registry_or_other_hosts([pull])}"

    return Fields(
        [
            ("image", pull.image),
            ("digest", pull.digest),
            ("node", pull.node),
            ("state", Styled(_describe_state(pull), state_style(pull.state))),
            ("received", received),
            ("peers", format_size(pull.from_peers)),
            (pull.fallback_name, from_registry if pull.has_fallback else None),
        ]
    )


def _describe_state(pull: PullInfo) -> str:
    """Return the state with its times, such as `done after 30.0s (tag 2.0s, download 18.0s, unpacking 10.0s)`."""
    if pull.state == "running":
        text = f"running for {format_duration(pull.seconds)}"
        if pull.remaining_s is not None:
            text += f", {time_left(pull.remaining_s)} left"
        return text

    if pull.took_s is None:
        return f"{pull.state}, but the mirror has seen only a part of it"

    seconds_by_step = {pull.reference_noun: pull.resolving_s, "download": pull.seconds, "unpacking": pull.unpacking_s}
    breakdown = ", ".join(f"{step} {format_duration(seconds)}" for step, seconds in seconds_by_step.items() if seconds)
    return f"{pull.state} after {format_duration(pull.took_s)} ({breakdown})"


def _cause_blocks(cause: Cause) -> Iterator[Block]:
    yield BLANK
    yield Paragraph(cause.headline, "bold")
    for sentence in cause.evidence:
        yield Bullet(sentence)
    if cause.hint:
        yield Paragraph(f"Hint: {cause.hint}", indent=2)


def _fallback_blocks(pull: PullInfo) -> Iterator[Block]:
    """Yield each reason for which layers came from the registry, with their number."""
    layer_counts = Counter(part.fallback_text for part in pull.parts if part.kind == "layer" and part.fallback_text)
    outcome = f"fell back to the {pull.fallback_name}" if pull.has_fallback else "could not come from peers"
    for reason, count in layer_counts.items():
        yield BLANK
        yield Paragraph(f"{counted(count, 'layer')} {outcome}: {reason}.", REGISTRY_STYLE)


def _parts_table(pull: PullInfo) -> Table:
    axis = TimeAxis(start_of(pull), end_of(pull))
    columns = (
        Column("PART"),
        Column("DIGEST", drop_rank=4),
        Column("SIZE", "number"),
        Column("STATE", drop_rank=3),
        Column("FROM", "name"),
        axis.column,
        Column("WAIT", "number", drop_rank=2),
        Column("RATE", "number", drop_rank=1),
    )

    rows = []
    tag = tag_phase(pull)
    if tag.has_duration:
        rows.append(_phase_row(pull.reference_noun, tag, axis))
    for part in pull.parts:
        rows.append(_part_row(pull, part, timeline=axis.draw(part_phases(pull, part))))
    unpacking = unpacking_phase(pull)
    if unpacking.has_duration:
        rows.append(_phase_row("unpacking", unpacking, axis))
    return Table(columns, rows)


def _phase_row(name: str, phase: Phase, axis: TimeAxis) -> list[Cell]:
    """Return a row that has only a name and a timeline."""
    return [name, None, None, None, None, axis.draw([phase]), None, None]


def _part_row(pull: PullInfo, part: PartInfo, timeline: Line) -> list[Cell]:
    state = state_cell(part.state)
    if part.state == "running" and part.size:
        state = Styled(percent(part.received / part.size), state.style)

    uses_registry = bool(part.from_registry) or part.source == "registry"
    fallback_name = pull.fallback_name if uses_registry else None
    return [
        part.kind,
        short_digest(part.digest),
        format_size(part.size) if part.size else None,
        state,
        sources_cell(part.peers, max_peers=_MAX_PEERS_PER_PART, fallback_name=fallback_name),
        timeline,
        duration_cell(part.wait_s),
        format_rate(part.bytes_per_s) if part.kind == "layer" else None,
    ]


def _rollout_table(rollout: RolloutInfo) -> Table:
    first_start = min(start_of(pull) for pull in rollout.pulls)
    last_end = max(end_of(pull) for pull in rollout.pulls)
    axis = TimeAxis(first_start, last_end)
    fallback_column = Column(fallback_name_of(rollout.pulls).upper(), "number")
    columns = (
        ID_COLUMN,
        NODE_COLUMN,
        axis.column,
        Column("TOOK", "number"),
        fallback_column,
        Column("STATE", drop_rank=1),
    )
    table = Table(columns, [_rollout_row(pull, axis) for pull in rollout.pulls])
    if any(pull.has_fallback for pull in rollout.pulls):
        return table
    return table.without_column(fallback_column)


def _rollout_row(pull: PullInfo, axis: TimeAxis) -> list[Cell]:
    timeline = axis.draw(pull_phases(pull))
    return [
        pull.id,
        pull.node,
        timeline,
        duration_cell(pull.took_s),
        format_size(pull.fallback_bytes),
        state_cell(pull.state),
    ]
