"""The command: runs the cases, saves the results, and writes the tables and the plot."""

import json
from contextlib import closing
from dataclasses import asdict, replace
from itertools import product
from pathlib import Path
from typing import Any

import click

from bench.fleet import plot
from bench.fleet.cases import CASES, fleet_rows, with_table
from bench.fleet.clouds import CLOUDS, cloud_rows, measure
from bench.fleet.large import LARGE, large_rows
from bench.fleet.outages import OUTAGES, outage_rows
from lab.simulation.pulls import Simulator
from lab.simulation.pulls.fleet import Fleet
from lab.simulation.pulls.moved_tag import MovedTag

_FOLDER = Path(__file__).parent
_DOCS = Path(__file__).parents[2] / "docs"


@click.command()
@click.argument("cases", nargs=-1, type=click.Choice([*CASES, *CLOUDS, *LARGE, *OUTAGES]))
@click.option("--nodes", multiple=True, type=click.IntRange(2), default=(24, 60, 300), show_default=True)
@click.option("--seeds", type=click.IntRange(1), default=3, show_default=True, help="Runs of each case and size.")
@click.option("--draw", is_flag=True, help="Only write the table and the plot from the saved results.")
@click.option("--save/--no-save", default=True, help="Write the results, the table and the plot, or only print.")
def main(cases: tuple[str, ...], nodes: tuple[int, ...], seeds: int, draw: bool, save: bool) -> None:
    """Simulate rollouts of these cases, or of all. A run with 1,000 whole nodes needs many minutes and several GB.

    The rollouts in a cloud or an outage, and those of thousands of nodes have their own sizes and seeds.
    """

    def record(file: str, figures: Any, *keys: str) -> None:
        """Print the figures, and save them under these keys. Another run may have changed the file meanwhile."""
        print(*keys, figures, flush=True)
        if save:
            table = results = _load(file)
            for key in keys[:-1]:
                table = table.setdefault(key, {})
            table[keys[-1]] = figures
            (_FOLDER / file).write_text(json.dumps(results, indent=1) + "\n")

    chosen = () if draw else cases or (*CASES, *CLOUDS, *LARGE, *OUTAGES)
    with closing(Simulator()) as simulator:
        for case in filter(CLOUDS.__contains__, chosen):
            record("clouds.json", measure(simulator, case), case)
        for count, case in product(nodes, filter(CASES.__contains__, chosen)):
            record("results.json", _run(simulator, replace(CASES[case][1], nodes=count), seeds), case, str(count))
        for case in filter(LARGE.__contains__, chosen):
            record("large.json", _run(simulator, *LARGE[case][1:]), case)
        for case in filter(OUTAGES.__contains__, chosen):
            record("outages.json", _run(simulator, OUTAGES[case], seeds=1), case)
    if save:
        _write_page()


def _run(simulator: Simulator, fleet: Fleet | MovedTag, seeds: int) -> list[dict[str, float]]:
    """Return the figures of the last rollout for each seed."""
    fleets = [replace(fleet, seed=seed) for seed in range(seeds)]
    rollouts = (each.measured(simulator.run(each.scenario()))[-1] for each in fleets)
    return [{name: round(value, 2) for name, value in asdict(each).items()} for each in rollouts]


def _load(file: str) -> Any:
    return json.loads((_FOLDER / file).read_text())


def _write_page() -> None:
    page = _DOCS / "explanation/fleets.md"
    text = with_table(page.read_text(), "fleets", fleet_rows(_load("results.json")))
    text = with_table(text, "large", large_rows(_load("large.json")))
    text = with_table(text, "outages", outage_rows(_load("outages.json")))
    page.write_text(with_table(text, "clouds", cloud_rows(_load("clouds.json"))))
    plot.draw(_load("results.json"), _DOCS / "images/fleets.svg")


main()
