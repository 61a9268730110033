"""Shows a list of pulls: a table of the running ones with their progress, and below it one of the finished ones."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from app.admin.documents import PullInfo, PullList
from app.admin.units import format_rate, format_size, format_span
from app.doctor.diagnosis import join_names
from app.plugin.pulls.cells import ID_COLUMN, NODE_COLUMN, duration_cell, sources_cell, state_cell, time_left
from app.plugin.pulls.detail_view import pull_blocks
from app.plugin.terminal import BLANK, Block, Cell, Column, Line, Paragraph, Styled, Table
from app.plugin.wording import PEERS_STYLE, REGISTRY_STYLE, counted, missing_reports_warning, percent, short_name

#: The mirror's response to `rykte pulls`: one pull if the user gave an ID, and otherwise a list.
type PullsDocument = PullInfo | PullList

_BAR_WIDTH = 12
_RUNNING_COLUMNS = (
    ID_COLUMN,
    NODE_COLUMN,
    Column("IMAGE", "name"),
    Column("", "bar"),
    Column("DONE", "number"),
    Column("SIZE", "number", drop_rank=1),
    Column("RATE", "number"),
    Column("FROM", "name"),
    Column("LEFT", "number"),
)
_FINISHED_COLUMNS = (
    ID_COLUMN,
    NODE_COLUMN,
    Column("IMAGE", "name"),
    Column("RESULT"),
    Column("SIZE", "number"),
    Column("TOOK", "number"),
    Column("UNPACKING", "number", drop_rank=3),
    Column("SAVED", "number", drop_rank=1),
    Column("AGO", "number", drop_rank=2),
)


@dataclass(frozen=True, slots=True)
class PullsView:
    """Turns the mirror's response into blocks. It passes a single pull on to `detail_view.py`."""

    #: Whether a list has the pulls of all nodes.
    cluster: bool
    #: How many finished pulls to show, or None for all.
    max_finished: int | None
    #: Whether a list has only the pulls of some images.
    is_search: bool = False

    def blocks(self, document: PullsDocument) -> Iterator[Block]:
        if isinstance(document, PullInfo):
            return pull_blocks(document)
        return self._list_blocks(document)

    def _list_blocks(self, pull_list: PullList) -> Iterator[Block]:
        yield Paragraph(self._list_headline(pull_list))
        yield from missing_reports_warning(pull_list)
        yield from _lost_pulls_warning(pull_list)

        if pull_list.running:
            yield BLANK
            yield self._pull_table(_RUNNING_COLUMNS, [_running_row(pull) for pull in pull_list.running])

        finished = pull_list.finished[: self.max_finished]
        if finished:
            yield BLANK
            yield Paragraph("Finished, the latest first. `rykte pulls ID` shows where the time went.")
            yield BLANK
            yield self._pull_table(_FINISHED_COLUMNS, [_finished_row(pull, pull_list.now_at) for pull in finished])
            yield from _problem_blocks(finished)

    def _list_headline(self, pull_list: PullList) -> str:
        noun = "matching pull" if self.is_search else "pull"
        count = counted(pull_list.running_total, noun) if pull_list.running_total else f"No {noun}"
        where = "in the cluster" if self.cluster else f"on {pull_list.node}"

        headline = f"{count} running {where}"
        if pull_list.running_total > len(pull_list.running):
            headline += f", of which the oldest {len(pull_list.running)} are shown"
        if self.cluster:
            return f"{headline}."
        return f"{headline}. --cluster shows all nodes."

    def _pull_table(self, columns: Sequence[Column], rows: list[list[Cell]]) -> Table:
        table = Table(columns, rows)
        if self.cluster:
            return table
        return table.without_column(NODE_COLUMN)


def _lost_pulls_warning(pull_list: PullList) -> Iterator[Block]:
    # The node's next mirror may have seen the rest of the pull, or the kubelet's next attempt.
    seen = {(pull.node, pull.rollout) for pull in (*pull_list.running, *pull_list.finished) if pull.state != "failed"}
    lost = [pull for pull in pull_list.lost if (pull.node, pull.rollout) not in seen]
    if lost:
        nodes = join_names(sorted({pull.node for pull in lost}))
        yield Paragraph(f"It is unknown how {counted(len(lost), 'pull')} on {nodes} ended.", "yellow")


def _running_row(pull: PullInfo) -> list[Cell]:
    # The size is 0 while the mirror does not know it.
    return [
        pull.id,
        pull.node,
        short_name(pull.image),
        _progress_bar(pull),
        percent(pull.received / pull.size) if pull.size else None,
        format_size(pull.size) if pull.size else None,
        format_rate(pull.bytes_per_s),
        _current_sources_cell(pull),
        _time_left_cell(pull),
    ]


def _progress_bar(pull: PullInfo) -> Line:
    """Return a bar whose filled part is divided between the colours of peers and registry, by their bytes."""
    filled_width = 0
    if pull.size:
        filled_width = min(_BAR_WIDTH, _BAR_WIDTH * pull.received // pull.size)

    downloaded_bytes = pull.from_peers + pull.fallback_bytes
    registry_width = round(filled_width * pull.fallback_bytes / max(1, downloaded_bytes))
    return [
        Styled("━" * (filled_width - registry_width), PEERS_STYLE),
        Styled("━" * registry_width, REGISTRY_STYLE),
        Styled("─" * (_BAR_WIDTH - filled_width), "dim"),
    ]


def _current_sources_cell(pull: PullInfo) -> Line:
    """Return who is sending the parts that are downloading now."""
    running_parts = [part for part in pull.parts if part.state == "running"]

    peers = []
    for part in running_parts:
        if part.source == "peers":
            latest_sender = part.peers[-1] if part.peers else "peers"
            peers.append(latest_sender)

    uses_registry = any(part.source == "registry" for part in running_parts)
    return sources_cell(peers, max_peers=1, fallback_name=pull.fallback_name if uses_registry else None)


def _time_left_cell(pull: PullInfo) -> Cell:
    if pull.state == "unpacking":
        return "unpacking"
    if pull.remaining_s is None:
        return None
    return time_left(pull.remaining_s)


def _finished_row(pull: PullInfo, now_at: float) -> list[Cell]:
    # `seconds` is the time of the download alone, and `took_s` that of the whole pull.
    download_ended_at = pull.began_at + pull.seconds
    return [
        pull.id,
        pull.node,
        short_name(pull.image),
        state_cell(pull.state),
        format_size(pull.size),
        duration_cell(pull.took_s),
        duration_cell(pull.unpacking_s),
        _saved_share_cell(pull),
        format_span(now_at - download_ended_at),
    ]


def _saved_share_cell(pull: PullInfo) -> Cell:
    """Return the share of the bytes that came from peers. It has the registry's colour after a fallback."""
    downloaded_bytes = pull.from_peers + pull.fallback_bytes
    if not downloaded_bytes:
        return None
    style = REGISTRY_STYLE if pull.fallback_bytes else PEERS_STYLE
    return Styled(percent(pull.from_peers / downloaded_bytes), style)


def _problem_blocks(finished: Sequence[PullInfo]) -> Iterator[Block]:
    """Yield why pulls got no manifest. Many pulls may fail in the same way, so an image has each problem once."""
    problems = dict.fromkeys((pull.image, pull.problem) for pull in finished if pull.problem)
    if problems:
        yield BLANK
    for image, problem in problems:
        yield Paragraph(f"{short_name(image)}: {problem}", REGISTRY_STYLE)
