"""The tables of docs/explanation/fleets.md show the results of `make bench NAME=fleet`."""

import json
from pathlib import Path

from bench.fleet.cases import fleet_rows, with_table
from bench.fleet.clouds import cloud_rows
from bench.fleet.large import large_rows
from bench.fleet.outages import outage_rows

ROOT = Path(__file__).parents[2]


def test_the_tables_show_the_saved_results() -> None:
    """Nobody has edited the tables by hand; `make bench NAME=fleet ARGS=--draw` writes them."""
    page = (ROOT / "docs/explanation/fleets.md").read_text()
    tables = (
        ("fleets", fleet_rows, "results.json"),
        ("large", large_rows, "large.json"),
        ("outages", outage_rows, "outages.json"),
        ("clouds", cloud_rows, "clouds.json"),
    )
    for name, rows_of, file in tables:
        results = json.loads((ROOT / "bench/fleet" / file).read_text())
        assert with_table(page, name, rows_of(results)) == page != with_table(page, name, ())
