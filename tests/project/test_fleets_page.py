"""The table of docs/explanation/fleets.md shows the results of `make bench-fleet`."""

import json
from pathlib import Path

from bench.fleet.cases import BEGIN, with_table

ROOT = Path(__file__).parents[2]


def test_the_table_shows_the_saved_results() -> None:
    """Nobody has edited the table by hand; `make bench-fleet ARGS=--draw` writes it."""
    page = (ROOT / "docs/explanation/fleets.md").read_text()
    assert BEGIN in page
    assert with_table(page, json.loads((ROOT / "bench/fleet/results.json").read_text())) == page
