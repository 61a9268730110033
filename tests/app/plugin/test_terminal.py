"""Tests for the layout of tables and sentences, which differs between a pipe and a terminal of limited width."""

from hypothesis import given, settings
from hypothesis import strategies as st

from app.plugin.terminal import Block, Column, Fields, Paragraph, Styled, Table, lay_out, printable

# isort: split
from rich.cells import cell_len  # only `terminal` makes rich available

#: A pipe has no width.
PIPE = None

#: Each kind of column: a name may be shortened, a bar is only for terminals, and a number is aligned to the right.
#: If the terminal is too narrow, the column with the highest `drop_rank` goes first.
NODE_TABLE = Table(
    [
        Column("NODE", "name"),
        Column("", "bar"),
        Column("SIZE", "number"),
        Column("ZONE", drop_rank=2),
        Column("HOST", drop_rank=1),
        Column("EMPTY"),
    ],
    [
        ["gke-production-default-pool-x9zk", "##", "5 B", "a", "10.0.0.1", ""],
        ["n2", "#", "12 MB", None, "::1", None],
    ],
)


def _render_lines(block: Block, width: int | None) -> list[str]:
    return ["".join(piece.text for piece in line) for line in lay_out([block], width)]


def test_a_pipe_gets_all_columns_but_bars_and_a_dash_for_an_empty_cell() -> None:
    assert _render_lines(NODE_TABLE, PIPE) == [
        "NODE                               SIZE  ZONE  HOST      EMPTY",
        "gke-production-default-pool-x9zk    5 B  a     10.0.0.1  -",
        "n2                                12 MB  -     ::1       -",
    ]


def test_a_narrow_terminal_drops_empty_and_optional_columns_and_shortens_names() -> None:
    assert _render_lines(NODE_TABLE, width=45) == [
        "NODE                           SIZE  HOST",
        "gke-product…lt-pool-x9zk  ##    5 B  10.0.0.1",
        "n2                        #   12 MB  ::1",
        "(a wider terminal also shows ZONE)",
    ]


def test_the_name_of_an_image_loses_its_registry_first() -> None:
    table = Table([Column("IMAGE", "name")], [["registry.example/shop/web:2"]])

    _header, row = _render_lines(table, width=12)

    assert row == "…/shop/web:2"


#: 界 takes two columns of a terminal.
ANY_NAME = st.text("aé界/ \x1b\n", max_size=80)


@settings(max_examples=50)
@given(first_name=ANY_NAME, second_name=ANY_NAME, width=st.integers(20, 100))
def test_no_line_of_a_table_is_wider_than_the_terminal(first_name: str, second_name: str, width: int) -> None:
    table = Table([Column("A", "name"), Column("N", "number"), Column("B", "name")], [[first_name, "1", second_name]])

    for line in _render_lines(table, width):
        assert cell_len(line) <= width


def test_in_a_pipe_a_huge_cell_is_complete_but_does_not_pad_the_other_rows() -> None:
    huge_text = "x" * 10_000
    table = Table([Column("A"), Column("B")], [[huge_text, "1"], ["y", "2"]])

    _header, huge_row, other_row = _render_lines(table, PIPE)

    assert huge_row.split() == [huge_text, "1"]
    assert other_row.split() == ["y", "2"]
    assert len(other_row) < 1000


def test_a_field_wraps_only_on_a_terminal_and_between_words() -> None:
    fields = Fields([("state", Styled("run rykte-doctor again", "red")), ("left out", None)])

    assert _render_lines(fields, PIPE) == ["state  run rykte-doctor again"]
    assert _render_lines(fields, width=16) == [
        "state  run",
        "       rykte-doctor",
        "       again",
    ]


def test_a_wrapped_paragraph_keeps_its_indent() -> None:
    assert _render_lines(Paragraph("one two three", indent=2), width=10) == ["  one two", "  three"]


def test_printable_keeps_letters_of_any_script_and_replaces_control_characters() -> None:
    assert printable("né\n\x1b[0m\N{RIGHT-TO-LEFT OVERRIDE}") == "né??[0m?"
