"""The table of docs/explanation/comparison.md shows the results of `make bench NAME=peers`."""

import json
from pathlib import Path

from bench.peers.table import BEGIN, END, with_table

ROOT = Path(__file__).parents[2]


def table(runs: dict[str, list[dict[str, float | str]]], busy: float = 0.0) -> str:
    record = {"title": "A case", "figures": ["seconds"], "conditions": "Here.", "image": "1 MB"}
    record |= {"busy": [busy] * 3, "runs": runs}
    return with_table(BEGIN + END, {"case": record})


def test_page_has_the_saved_results():
    """Nobody has edited the table by hand; `make bench NAME=peers ARGS=--draw` writes it."""
    page = (ROOT / "docs/explanation/comparison.md").read_text()
    assert with_table(page, json.loads((ROOT / "bench/peers/results.json").read_text())) == page


def test_failed_pulls_are_shown():
    """A cell has the median and the range of the runs that worked, and says how many failed."""
    runs = {"A": [{"seconds": 1}, {"remark": "fails"}, {"seconds": 3}], "B": [{"remark": "fails"}] * 3}
    assert "| seconds | 2.00 (1.00 to 3.00); fails in 1 of 3 runs | fails |" in table(runs)


def test_busy_machine_is_named():
    """The table warns if other programs used the CPUs."""
    assert "busy machine" in table({"A": [{"seconds": 1}]}, busy=0.9)
    assert "busy machine" not in table({"A": [{"seconds": 1}]})
