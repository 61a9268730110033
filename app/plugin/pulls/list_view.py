"""Shows a list of pulls."""

from collections.abc import Iterator, Sequence

from app.admin.documents import PullInfo, PullList
from app.admin.units import rate, size, span
from app.plugin.pulls.cells import _optional, _result, _sources
from app.plugin.pulls.detail_view import _story
from app.plugin.terminal import (
    BLANK,
    Block,
    Cell,
    Column,
    Line,
    Paragraph,
    Styled,
    Table,
)
from app.plugin.wording import PEERS, REGISTRY, counted, missing_reports, percent, short_name

_BAR_WIDTH = 12

_WHICH = (Column("ID"), Column("NODE", "name"), Column("IMAGE", "name"))
_RUNNING = (
    *_WHICH,
    Column("", "bar"),
    Column("DONE", "number"),
    Column("SIZE", "number", optional=1),
    Column("RATE", "number"),
    Column("FROM", "name"),
    Column("LEFT", "number"),
)
_FINISHED = (
    *_WHICH,
    Column("RESULT"),
    Column("SIZE", "number"),
    Column("TOOK", "number"),
    Column("UNPACKING", "number", optional=3),
    Column("SAVED", "number", optional=1),
    Column("AGO", "number", optional=2),
)


def _text(answer: PullInfo | PullList, *, cluster: bool, latest: int | None) -> Iterator[Block]:
    if isinstance(answer, PullInfo):
        yield from _story(answer)
        return
    where = "in the cluster" if cluster else f"on {answer.node}"
    running = counted(answer.running_total, "pull") if answer.running_total else "No pull"
    shown = ""
    if answer.running_total > len(answer.running):
        shown = f", of which the oldest {len(answer.running)} are shown"
    yield Paragraph(f"{running} running {where}{shown}.{'' if cluster else ' --cluster shows all nodes.'}")
    yield from missing_reports(answer)
    if answer.running:
        yield from (BLANK, _table(_RUNNING, [_running(each) for each in answer.running], cluster))
    if answer.finished:
        yield from (
            BLANK,
            Paragraph("Finished, the latest first. `rykte pulls ID` shows where the time went."),
            BLANK,
        )
        yield _table(_FINISHED, [_finished(each, answer.now_at) for each in answer.finished[:latest]], cluster)
    if problems := dict.fromkeys((each.image, each.problem) for each in answer.finished[:latest] if each.problem):
        yield from (BLANK, *(Paragraph(f"{short_name(image)}: {problem}", REGISTRY) for image, problem in problems))


def _table(columns: Sequence[Column], rows: list[list[Cell]], cluster: bool) -> Table:
    """Return a table of pulls. That of one node has no column for the node."""
    return Table(columns, rows) if cluster else Table([columns[0], *columns[2:]], [[row[0], *row[2:]] for row in rows])


def _running(pull: PullInfo) -> list[Cell]:
    done = percent(pull.received / pull.size) if pull.size else None
    total = size(pull.size) if pull.size else None
    moving = [each for each in pull.parts if each.state == "running"]
    peers = [name for each in moving if each.source == "peers" for name in each.peers[-1:] or ["peers"]]
    source = _sources(peers, registry=any(each.source == "registry" for each in moving), shown=1)
    remaining = None if pull.remaining_s is None else span(pull.remaining_s + 0.999)
    remaining = pull.state if pull.state == "unpacking" else remaining
    return [
        pull.id,
        pull.node,
        short_name(pull.image),
        _bar(pull),
        done,
        total,
        rate(pull.bytes_per_s),
        source,
        remaining,
    ]


def _finished(pull: PullInfo, now_at: float) -> list[Cell]:
    moved = pull.from_peers + pull.from_registry
    style = REGISTRY if pull.from_registry else PEERS
    saved = Styled(percent(pull.from_peers / moved), style) if moved else None
    ago = span(now_at - pull.began_at - pull.seconds)
    times = _optional(pull.took_s), _optional(pull.unpacking_s)
    return [pull.id, pull.node, short_name(pull.image), _result(pull), size(pull.size), *times, saved, ago]


def _bar(pull: PullInfo) -> Line:
    """Return a bar that has the bytes from peers and from the registry in their colours."""
    filled = min(_BAR_WIDTH, _BAR_WIDTH * pull.received // pull.size) if pull.size else 0
    registry = round(filled * pull.from_registry / max(1, pull.from_peers + pull.from_registry))
    rest = Styled("─" * (_BAR_WIDTH - filled), "dim")
    return [Styled("━" * (filled - registry), PEERS), Styled("━" * registry, REGISTRY), rest]
