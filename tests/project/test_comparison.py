"""The table of docs/reference/performance.md shows the results of `make bench NAME=peers`.

That benchmark compares Rykte with similar tools. It runs each tool several times in each *case*, a scenario of pulls,
and saves what it has measured. `with_table` returns a page with a new table of such results between two marks.

The README has a shorter table, which is written by hand, and must agree with that page.
"""

import json
import re
from pathlib import Path

import pytest

from bench.peers.table import BEGIN, END, with_table

ROOT = Path(__file__).parents[2]


def draw_table(runs_by_tool: dict[str, list[dict[str, float | str]]], busy_share: float = 0.0) -> str:
    """Return the table for a case of three runs. `busy_share` is the part of the CPUs that other programs have used."""
    case = {
        "title": "A case",
        "figures": ["seconds"],
        "conditions": "Here.",
        "image": "1 MB",
        "busy": [busy_share] * 3,  # one value for each run
        "runs": runs_by_tool,
    }
    empty_page = BEGIN + END
    return with_table(empty_page, {"case": case})


def test_the_page_shows_the_saved_results():
    """Nobody may edit the table by hand; `make bench NAME=peers ARGS=--draw` writes it."""
    page = (ROOT / "docs/reference/performance.md").read_text()
    results = json.loads((ROOT / "bench/peers/results.json").read_text())

    assert with_table(page, results) == page


def test_a_cell_shows_the_median_the_range_and_the_failed_runs():
    failed = {"remark": "fails"}

    table = draw_table({"A": [{"seconds": 1}, failed, {"seconds": 3}], "B": [failed, failed, failed]})

    assert "| seconds | 2.00 (1.00 to 3.00); fails in 1 of 3 runs | fails |" in table


def test_the_table_warns_only_if_other_programs_used_the_cpus():
    runs = {"A": [{"seconds": 1}]}

    assert "busy machine" in draw_table(runs, busy_share=0.9)
    assert "busy machine" not in draw_table(runs, busy_share=0.0)


# -- The README's table --

#: The README's rows, by the start of their first cell, and the case and figure that each one shows.
SOURCE_BY_README_ROW = {
    "A new image of 60 MB": ("new", "seconds"),
    "The same, but each host": ("links", "seconds"),
    "The machine that downloads dies": ("downloader-lost", "seconds"),
    "The registry limits each connection": ("connections", "seconds"),
    "A new image from a registry without a limit": ("fast-registry", "seconds"),
    "A small update": ("update", "seconds of a further node"),
    "A node's first pull by tag in an outage": ("outage", "seconds"),
}
#: The README's words for the page's cells that have no figure.
README_WORDS = {"": "", "the pull fails": "fails", "not done after 30 s": "over 30"}


def read_table(page: str, heading: str) -> list[dict[str, str]]:
    """Return the rows of the first table below this heading, as cells by their column, without bold type."""
    section = (ROOT / page).read_text().partition(f"\n## {heading}\n")[2].replace("**", "")
    table = re.findall(r"(?:^\|.*\n)+", section, re.MULTILINE)[0]
    header, _rule, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
    return [dict(zip(header, row, strict=True)) for row in rows]


def measured_cells(case: str, figure: str) -> dict[str, str]:
    """Return the page's cells by tool. Dragonfly's is that of its better setting, if the page has a figure for that."""
    rows = {}
    row_case = ""
    for row in read_table("docs/reference/performance.md", "Against other mirrors"):
        if row["Case"]:  # only a case's first row names it
            row_case = row["Case"].split("`")[1]
        rows[row_case, row["Figure"]] = row
    cells = rows[case, figure]

    text = " ".join((ROOT / "docs/reference/performance.md").read_text().split())
    (sentence,) = re.findall(r"With `schedulingPolicy: always` .*?\. ", text)
    if better := re.search(rf"([\d.]+) s in `{case}`", sentence):
        cells["Dragonfly"] = better[1]
    return cells


@pytest.mark.parametrize("row", read_table("README.md", "How it compares"), ids=lambda row: row[""][:40])
def test_the_readme_shows_the_figures_of_the_page(row: dict[str, str]):
    (source,) = [source for start, source in SOURCE_BY_README_ROW.items() if row[""].startswith(start)]

    measured = measured_cells(*source)

    for tool in row.keys() - {""}:
        if measured[tool] in README_WORDS:
            assert row[tool] == README_WORDS[measured[tool]], tool
        else:
            median = float(measured[tool].split()[0])
            # The README may round. The factor is a little above a half, so that 3.25 may become 3.2 or 3.3.
            last_digit = 10 ** -len(row[tool].partition(".")[2])
            assert float(row[tool]) == pytest.approx(median, abs=0.501 * last_digit), tool
