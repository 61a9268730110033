"""The layout of tables and sentences."""

from hypothesis import given, settings
from hypothesis import strategies as st

from app.plugin.terminal import Block, Column, Fields, Paragraph, Styled, Table, lay_out, printable

# isort: split
from rich.cells import cell_len  # only `terminal` makes rich available

_TABLE = Table(
    [
        Column("NODE", "name"),
        Column("", "bar"),
        Column("SIZE", "number"),
        Column("ZONE", drop_rank=2),
        Column("HOST", drop_rank=1),
        Column("EMPTY"),
    ],
    [["gke-production-default-pool-x9zk", "##", "5 B", "a", "10.0.0.1", ""], ["n2", "#", "12 MB", None, "::1", None]],
)


def _lines(block: Block, width: int | None) -> list[str]:
    return ["".join(each.text for each in line) for line in lay_out([block], width)]


def test_table_in_a_pipe() -> None:
    """A pipe gets all columns except bars. Empty cells have a dash, and no line ends in spaces."""
    assert _lines(_TABLE, None) == [
        "NODE                               SIZE  ZONE  HOST      EMPTY",
        "gke-production-default-pool-x9zk    5 B  a     10.0.0.1  -",
        "n2                                12 MB  -     ::1       -",
    ]


def test_table_on_a_narrow_terminal() -> None:
    """A narrow terminal leaves out empty and optional columns, says so, and shortens names."""
    assert _lines(_TABLE, 45) == [
        "NODE                           SIZE  HOST",
        "gke-product…lt-pool-x9zk  ##    5 B  10.0.0.1",
        "n2                        #   12 MB  ::1",
        "(a wider terminal also shows ZONE)",
    ]


def test_an_image_keeps_its_end() -> None:
    """The name of an image loses its registry first."""
    assert _lines(Table([Column("IMAGE", "name")], [["registry.example/shop/web:2"]]), 12)[1] == "…/shop/web:2"


@settings(max_examples=50)
@given(st.lists(st.text("aé界/ \x1b\n", max_size=80), min_size=2, max_size=2), st.integers(20, 100))
def test_tables_fit(names: list[str], width: int) -> None:
    """No line is wider than the terminal, also with wide characters."""
    table = Table([Column("A", "name"), Column("N", "number"), Column("B", "name")], [[names[0], "1", names[1]]])
    assert max(map(cell_len, _lines(table, width))) <= width


def test_sentences_wrap_only_on_a_terminal() -> None:
    """On a terminal, a text continues below its beginning, and words stay whole. A pipe gets one line."""
    fields = Fields([("state", Styled("run rykte-doctor again", "red")), ("left out", None)])
    assert _lines(fields, 16) == ["state  run", "       rykte-doctor", "       again"]
    assert _lines(fields, None) == ["state  run rykte-doctor again"]
    assert _lines(Paragraph("one two three", indent=2), 10) == ["  one two", "  three"]


def test_printable() -> None:
    """`printable` keeps letters of any script, and replaces control characters."""
    assert printable("né\n\x1b[0m\u202e") == "né??[0m?"


def test_a_huge_text_in_a_pipe() -> None:
    """A huge text is printed completely, but does not pad all other lines to its length."""
    table = Table([Column("A"), Column("B")], [["x" * 10_000, "1"], ["y", "2"]])
    _, huge, other = ("".join(each.text for each in line) for line in lay_out([table], None))
    assert (huge.split(), other.split(), len(other) < 1000) == (["x" * 10_000, "1"], ["y", "2"], True)
