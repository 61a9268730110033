"""Prints the output of the commands: fitted and in colour on a terminal, plain and complete in a pipe.

A command describes its output as *blocks*: tables, fields, paragraphs and bullets. `lay_out` turns these into lines for
a given width, and `Terminal` writes the lines with the library rich. We lay out the columns ourselves, because rich's
own tables take seconds for 5,000 rows.

Many texts come from other machines, and a terminal would obey an escape sequence in them. So each text passes
`printable`, and reaches rich as a segment, in which rich looks for neither markup nor emoji codes.
"""

import io
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Literal, NamedTuple

# `app/__init__.py` blocks the import of rich, so that a mirror does not load it. Only this module needs it.
if "rich" in sys.modules and sys.modules["rich"] is None:
    del sys.modules["rich"]

from rich.cells import cell_len, set_cell_size
from rich.console import Console
from rich.live import Live
from rich.segment import Segment, SegmentLines
from rich.style import Style

_COLUMN_GAP = 2
#: To make room for an optional column, names may be cut down to this width, but no further.
_MIN_READABLE_NAME_WIDTH = 22
#: However narrow the terminal is, a name or a wrapped text keeps this width.
_MIN_WIDTH = 6
#: In a pipe, a longer text does not widen its column. Otherwise one node could blow up the lines of all others.
_MAX_PIPE_COLUMN_WIDTH = 300
#: rich keeps all lines of one call in memory, so long output is printed in batches.
_MAX_LINES_PER_PRINT = 1000


# -- What a command prints --


class Styled(NamedTuple):
    """A text with a style of rich, such as `bold red`."""

    text: str
    style: str = ""


type Line = list[Styled]
type Cell = str | Styled | Line | None
#: An empty cell is shown as a dash, so that each line has something in each column.
_EMPTY_CELL = Styled("-", "dim")


@dataclass(frozen=True, slots=True)
class Column:
    title: str
    #: A `name` may be shortened, and a `number` is aligned right. A `bar` is shown only on a terminal.
    kind: Literal["word", "name", "number", "bar"] = "word"
    #: Above 0, the column is optional. From the lowest rank up, each is shown if it still fits into the terminal.
    drop_rank: int = 0


@dataclass(frozen=True, slots=True)
class Table:
    columns: Sequence[Column]
    rows: Sequence[Sequence[Cell]]

    def without_column(self, column: Column) -> Table:
        index = self.columns.index(column)
        columns = [*self.columns[:index], *self.columns[index + 1 :]]
        return Table(columns, [[*row[:index], *row[index + 1 :]] for row in self.rows])


#: A label and its value.
type Field = tuple[str, str | Styled | None]


@dataclass(frozen=True, slots=True)
class Fields:
    """Labels with their values, one on each line. Those without a value are left out."""

    rows: Sequence[Field]


@dataclass(frozen=True, slots=True)
class Paragraph:
    text: str
    style: str = ""
    indent: int = 0


@dataclass(frozen=True, slots=True)
class Bullet:
    """An item of a list. If it is wrapped, the further lines are indented."""

    text: str


type Block = Table | Fields | Paragraph | Bullet
BLANK = Paragraph("")
#: Shows blocks in the place of those that it has shown before.
type Redraw = Callable[[Iterable[Block]], None]


def printable(value: object) -> str:
    """Return the value as a text in which each control character is replaced by `?`."""
    text = str(value)
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else "?" for character in text)


# -- Writing lines --


class Terminal:
    """The standard output. rich decides whether it is a terminal, and obeys `NO_COLOR` and `COLUMNS`."""

    def __init__(self) -> None:
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(errors="replace")  # the locale may lack a character
        self._console = Console()
        self.is_interactive = self._console.is_terminal and not self._console.is_dumb_terminal

    def show(self, blocks: Iterable[Block]) -> None:
        if self.is_interactive:
            lines = lay_out(blocks, self._console.width)
            while batch := list(islice(lines, _MAX_LINES_PER_PRINT)):
                self._console.print(_to_segments(batch), crop=False)
        else:
            sys.stdout.writelines(_plain_text(line) + "\n" for line in lay_out(blocks, width=None))
            sys.stdout.flush()

    @contextmanager
    def live(self) -> Iterator[Redraw]:
        """Yield a function for output that is updated in place."""
        with Live(console=self._console, auto_refresh=False) as live:
            yield partial(self._redraw, live)

    def _redraw(self, live: Live, blocks: Iterable[Block]) -> None:
        lines = list(lay_out(blocks, self._console.width))

        # Lines that have scrolled off the screen could not be replaced by the next update.
        max_lines = max(1, self._console.height - 2)
        if len(lines) > max_lines:
            shown = lines[: max_lines - 1]
            lines = [*shown, [Styled(f"and {len(lines) - len(shown)} more lines", "dim")]]
        live.update(_to_segments(lines), refresh=True)


def _to_segments(lines: Iterable[Line]) -> SegmentLines:
    segment_lines = []
    for line in lines:
        segment_lines.append([Segment(text, Style.parse(style) if style else None) for text, style in line])
    return SegmentLines(segment_lines, new_lines=True)


def _plain_text(line: Line) -> str:
    return "".join(piece.text for piece in line)


# -- From blocks to lines --


def lay_out(blocks: Iterable[Block], width: int | None) -> Iterator[Line]:
    """Yield the lines for a terminal of this width. A pipe has no width, and gets nothing cut or wrapped."""
    for block in blocks:
        match block:
            case Table() if width is None:
                yield from _table_lines_for_pipe(block)
            case Table() if width is not None:
                yield from _table_lines_for_terminal(block, width)
            case Paragraph(text, style, indent):
                yield from _wrap_text(" " * indent, Styled(text, style), width)
            case Bullet(text):
                yield from _wrap_text("  - ", Styled(text), width)
            case Fields():
                yield from _field_lines(block, width)


def _field_lines(fields: Fields, width: int | None) -> Iterator[Line]:
    shown = [(printable(label), value) for label, value in fields.rows if value]
    label_width = max(len(label) for label, _ in shown) + _COLUMN_GAP
    for label, value in shown:
        (styled_value,) = _cell_to_line(value)
        yield from _wrap_text(label.ljust(label_width), styled_value, width)


def _wrap_text(prefix: str, content: Styled, width: int | None) -> Iterator[Line]:
    """Yield a text after its prefix. Further lines are indented as far as the prefix is long."""
    text = printable(content.text)
    text_lines = [text]
    if width is not None and text:
        # Words stay whole, so that a name or digest can be copied.
        text_width = max(_MIN_WIDTH, width - len(prefix))
        text_lines = textwrap.wrap(text, text_width, break_long_words=False, break_on_hyphens=False)

    margin = Styled(prefix, "dim")
    for text_line in text_lines:
        yield [margin, Styled(text_line, content.style)]
        margin = Styled(" " * len(prefix))


def _cell_to_line(cell: Cell) -> Line:
    """Return any kind of cell as a printable line that is not empty."""
    if isinstance(cell, list):
        pieces = cell
    elif isinstance(cell, Styled):
        pieces = [cell]
    else:
        pieces = [Styled(cell or "")]

    line = [Styled(printable(text), style) for text, style in pieces if text]
    return line or [_EMPTY_CELL]


def _display_width(line: Line) -> int:
    """Return how many columns of a terminal the line takes. A Chinese character takes two, for example."""
    return sum(len(text) if text.isascii() else cell_len(text) for text, _ in line)


# -- Tables --


@dataclass(slots=True)
class _SizedColumn:
    """A column during its table's layout. `width` begins as that of its widest text, and may then shrink."""

    #: The place of its cell in each row.
    index: int
    column: Column
    width: int
    has_content: bool = False


def _table_lines_for_pipe(table: Table) -> Iterator[Line]:
    shown = [sized for sized in _measure_columns(table) if sized.column.kind != "bar"]
    for sized in shown:
        sized.width = min(sized.width, _MAX_PIPE_COLUMN_WIDTH)

    for row in _rows_with_header(table):
        yield _align_cells([row[sized.index] for sized in shown], shown)


def _table_lines_for_terminal(table: Table, width: int) -> Iterator[Line]:
    filled = [sized for sized in _measure_columns(table) if sized.has_content]
    shown = _choose_columns(filled, width)
    _shrink_columns(shown, width)

    for row in _rows_with_header(table):
        yield _align_cells([_shorten_cell(row[sized.index], sized.width) for sized in shown], shown)

    dropped_titles = [sized.column.title for sized in filled if sized not in shown and sized.column.title]
    if dropped_titles:
        yield from _wrap_text("", Styled(f"(a wider terminal also shows {', '.join(dropped_titles)})", "dim"), width)


def _measure_columns(table: Table) -> list[_SizedColumn]:
    sized_columns = [_SizedColumn(index, column, len(column.title)) for index, column in enumerate(table.columns)]

    # We convert each cell here and again for printing, because the lines of 100,000 rows would take 150 MB.
    for row in table.rows:
        for sized, cell in zip(sized_columns, row, strict=False):
            line = _cell_to_line(cell)
            sized.width = max(sized.width, _display_width(line))
            if line != [_EMPTY_CELL]:
                sized.has_content = True
    return sized_columns


def _choose_columns(sized_columns: Sequence[_SizedColumn], width: int) -> list[_SizedColumn]:
    """Return all required columns, and the optional ones that still fit if long names are shortened."""
    chosen = []
    free_width = width + _COLUMN_GAP  # the last column needs no gap
    for sized in sorted(sized_columns, key=lambda sized: sized.column.drop_rank):
        needed_width = sized.width
        if sized.column.kind == "name":
            needed_width = min(needed_width, _MIN_READABLE_NAME_WIDTH)

        is_required = sized.column.drop_rank == 0
        if is_required or needed_width + _COLUMN_GAP <= free_width:
            chosen.append(sized)
            free_width -= needed_width + _COLUMN_GAP
    return sorted(chosen, key=lambda sized: sized.index)


def _shrink_columns(sized_columns: Sequence[_SizedColumn], width: int) -> None:
    """Take one character after another from the widest column of names, until the table fits or none can shrink."""
    for sized in sized_columns:
        sized.width = min(sized.width, width)

    name_columns = [sized for sized in sized_columns if sized.column.kind == "name"]
    if not name_columns:
        return

    table_width = sum(sized.width for sized in sized_columns) + _COLUMN_GAP * (len(sized_columns) - 1)
    for _ in range(table_width - width):
        widest = max(name_columns, key=lambda sized: sized.width)
        if widest.width <= _MIN_WIDTH:
            return
        widest.width -= 1


def _rows_with_header(table: Table) -> Iterator[list[Line]]:
    yield [[Styled(column.title, "bold")] for column in table.columns]
    for row in table.rows:
        yield [_cell_to_line(cell) for cell in row]


def _align_cells(cells: Sequence[Line], sized_columns: Sequence[_SizedColumn]) -> Line:
    """Return one line of a table, without spaces at its end."""
    line: Line = []
    for cell, sized in zip(cells, sized_columns, strict=True):
        padding = Styled(" " * (sized.width - _display_width(cell)))
        if sized.column.kind == "number":
            line += [padding, *cell]
        else:
            line += [*cell, padding]
        line.append(Styled(" " * _COLUMN_GAP))

    while line and not line[-1].text.strip():
        line.pop()
    return line


def _shorten_cell(cell: Line, width: int) -> Line:
    if _display_width(cell) <= width:
        return cell

    # A text with a slash is an image's name, which loses its beginning: `…/shop/web:2`. Any other text loses its
    # middle: `gke-product…lt-pool-x9zk`.
    text = _plain_text(cell)
    kept_width = width - 1  # the ellipsis takes one column
    head_width = 0 if "/" in text else kept_width // 2
    head = set_cell_size(text, head_width)
    tail = set_cell_size(text[::-1], kept_width - head_width)[::-1]  # rich can only cut off a text's end
    return [Styled(f"{head}…{tail}", cell[0].style)]
