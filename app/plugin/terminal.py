"""Prints the tables and sentences of the commands: fitted and in colour on a terminal, plain and complete in a pipe.

Texts come from other machines. So each one passes `printable`, and reaches rich as a segment, in which rich looks for
neither markup nor emoji codes. The columns are laid out here, because rich's own tables take seconds for 5,000 rows.
"""

import io
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain, islice
from typing import Literal, NamedTuple, TypeAlias

if sys.modules.get("rich", sys) is None:  # see app/__init__.py
    del sys.modules["rich"]

from rich.cells import cell_len, set_cell_size
from rich.console import Console
from rich.live import Live
from rich.segment import Segment, SegmentLines
from rich.style import Style

_GAP = 2
#: A table rather leaves out an optional column than cuts a name to fewer characters than this.
_READABLE = 22
#: No column is cut to fewer characters than this, however narrow the terminal is.
_NARROWEST = 6
#: In a pipe, a longer text does not widen its column. Otherwise one node could blow up the lines of all others.
_WIDEST = 300


class Styled(NamedTuple):
    """A text with a style of rich, such as `bold red`."""

    text: str
    style: str = ""


Line: TypeAlias = list[Styled]
#: An empty cell is shown as a dash, so that each line has all fields.
Cell: TypeAlias = str | Styled | Line | None


@dataclass(frozen=True, slots=True)
class Column:
    """A `name` may be shortened, and a `number` is aligned right. A `bar` is shown only on a terminal.

    A narrow terminal leaves out the columns that are `optional`, the one with the highest number first.
    """

    title: str
    kind: Literal["word", "name", "number", "bar"] = "word"
    optional: int = 0


@dataclass(frozen=True, slots=True)
class Table:
    columns: Sequence[Column]
    rows: Sequence[Sequence[Cell]]


@dataclass(frozen=True, slots=True)
class Fields:
    """Labels with their texts. Those without a text are left out."""

    rows: Sequence[tuple[str, str | Styled | None]]


@dataclass(frozen=True, slots=True)
class Paragraph:
    text: str
    style: str = ""
    indent: int = 0


@dataclass(frozen=True, slots=True)
class Bullet:
    """An item of a list. If it is wrapped, the further lines are indented."""

    text: str


Block: TypeAlias = Table | Fields | Paragraph | Bullet
BLANK = Paragraph("")


def printable(text: object) -> str:
    """Replace control characters in text from other machines, since a terminal would obey them."""
    text = str(text)
    return text if text.isprintable() else "".join(each if each.isprintable() else "?" for each in text)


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
            while some := list(islice(lines, 1000)):  # rich keeps all that it gets in memory
                self._console.print(_renderable(some), crop=False)
        else:
            sys.stdout.writelines("".join(each.text for each in line) + "\n" for line in lay_out(blocks, None))
            sys.stdout.flush()

    @contextmanager
    def live(self) -> Iterator[Callable[[Iterable[Block]], None]]:
        """Yield a function that replaces what it has shown before. It shows as many lines as the terminal has."""
        with Live(console=self._console, auto_refresh=False) as live:

            def replace(blocks: Iterable[Block]) -> None:
                lines, room = list(lay_out(blocks, self._console.width)), max(1, self._console.height - 2)
                if len(lines) > room:
                    lines[room - 1 :] = [[Styled(f"and {len(lines) - room + 1} more lines", "dim")]]
                live.update(_renderable(lines), refresh=True)

            yield replace


def _renderable(lines: Iterable[Line]) -> SegmentLines:
    segments = ([Segment(text, Style.parse(style) if style else None) for text, style in line] for line in lines)
    return SegmentLines(segments, new_lines=True)


def lay_out(blocks: Iterable[Block], width: int | None) -> Iterator[Line]:
    """Yield the lines for a terminal of this width. Without a width, nothing is cut or wrapped."""
    for block in blocks:
        match block:
            case Table():
                yield from _table(block, width)
            case Paragraph(text, style, indent):
                yield from _wrapped(" " * indent, Styled(text, style), width)
            case Bullet(text):
                yield from _wrapped("  - ", Styled(text), width)
            case Fields(rows):
                shown = [(printable(label), value) for label, value in rows if value]
                indent = max(len(label) for label, _ in shown) + _GAP
                for label, value in shown:
                    yield from _wrapped(label.ljust(indent), _line(value)[0], width)


def _wrapped(label: str, value: Styled, width: int | None) -> Iterator[Line]:
    """Yield a label with its text. Words stay whole, so that a name or digest can be copied."""
    texts = [printable(value.text)]
    if width is not None and texts[0]:
        room = max(_NARROWEST, width - len(label))
        texts = textwrap.wrap(texts[0], room, break_long_words=False, break_on_hyphens=False)
    for number, text in enumerate(texts):
        yield [Styled(" " * len(label)) if number else Styled(label, "dim"), Styled(text, value.style)]


def _line(cell: Cell) -> Line:
    spans = cell if isinstance(cell, list) else [cell if isinstance(cell, Styled) else Styled(cell or "")]
    return [Styled(printable(text), style) for text, style in spans if text] or [_DASH]


_DASH = Styled("-", "dim")


def _length(line: Line) -> int:
    return sum(len(text) if text.isascii() else cell_len(text) for text, _ in line)


def _widths(table: Table, width: int | None) -> tuple[dict[int, int], list[str]]:
    """Return the widths of the columns to show, by index, and the titles of those that have no room."""
    columns = table.columns
    widths, filled = {index: len(each.title) for index, each in enumerate(columns)}, set()
    for cells in table.rows:  # the lines are made twice, since those of 100,000 rows would take 150 MB
        for index, content in zip(widths, map(_line, cells), strict=False):
            widths[index] = max(widths[index], _length(content))
            if content != [_DASH]:
                filled.add(index)
    left_out = []
    if width is None:
        widths = {index: min(each, _WIDEST) for index, each in widths.items() if columns[index].kind != "bar"}
    else:
        used = {index: each for index, each in widths.items() if index in filled}
        widths = _fit(columns, used, width)
        left_out = [columns[index].title for index in used if index not in widths and columns[index].title]
    return widths, left_out


def _table(table: Table, width: int | None) -> Iterator[Line]:
    columns, (widths, left_out) = table.columns, _widths(table, width)
    titles = [[Styled(each.title, "bold")] for each in columns]
    for row in chain([titles], ([_line(cell) for cell in cells] for cells in table.rows)):
        line: Line = []
        for index, room in widths.items():
            cell = row[index] if width is None else _cut(row[index], room)
            padding = Styled(" " * (room - _length(cell)))
            line += [padding, *cell] if columns[index].kind == "number" else [*cell, padding]
            line.append(Styled(" " * _GAP))
        while line and not line[-1].text.strip():
            line.pop()
        yield line
    if left_out:
        yield from _wrapped("", Styled(f"(a wider terminal also shows {', '.join(left_out)})", "dim"), width)


def _fit(columns: Sequence[Column], needed: dict[int, int], width: int) -> dict[int, int]:
    """Return the columns that fit, by index, with their widths. `needed` has the widths of the uncut columns."""
    chosen, free = set(), width + _GAP
    for index in sorted(needed, key=lambda index: columns[index].optional):
        minimum = (min(needed[index], _READABLE) if columns[index].kind == "name" else needed[index]) + _GAP
        if minimum <= free or not columns[index].optional:
            chosen.add(index)
            free -= minimum
    widths = {index: min(each, width) for index, each in needed.items() if index in chosen}
    names = [index for index in widths if columns[index].kind == "name"]
    while names and sum(widths.values()) + _GAP * (len(widths) - 1) > width:
        widest = max(names, key=widths.__getitem__)
        if widths[widest] <= _NARROWEST:
            break
        widths[widest] -= 1
    return widths


def _cut(cell: Line, room: int) -> Line:
    """Shorten a text that is too long. An image's name loses its beginning, and any other text its middle."""
    if _length(cell) <= room:
        return cell
    text = "".join(each.text for each in cell)
    head = 0 if "/" in text else (room - 1) // 2
    tail = set_cell_size(text[::-1], room - 1 - head)[::-1]
    return [Styled(f"{set_cell_size(text, head)}…{tail}", cell[0].style)]
