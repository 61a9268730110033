"""The command: runs the cases, saves the results, and writes the table and the plot."""

import json
from contextlib import closing
from dataclasses import asdict, replace
from itertools import product
from pathlib import Path

import click

from bench.fleet import plot
from bench.fleet.cases import CASES, with_table
from tests.clusters.pulls import Simulator

_RESULTS = Path(__file__).with_name("results.json")
_DOCS = Path(__file__).parents[2] / "docs"


@click.command()
@click.argument("cases", nargs=-1, type=click.Choice(list(CASES)))
@click.option("--nodes", multiple=True, type=click.IntRange(2), default=(24, 60, 300, 1000), show_default=True)
@click.option("--seeds", type=click.IntRange(1), default=3, show_default=True, help="Runs of each case and size.")
@click.option("--draw", is_flag=True, help="Only write the table and the plot from the saved results.")
def main(cases: tuple[str, ...], nodes: tuple[int, ...], seeds: int, draw: bool) -> None:
    """Simulate rollouts of these cases, or of all. A run with 1,000 nodes needs many minutes and several GB."""
    results = json.loads(_RESULTS.read_text())
    with closing(Simulator()) as simulator:
        for count, case in product(() if draw else nodes, cases or CASES):
            runs = []
            for seed in range(seeds):
                fleet = replace(CASES[case][1], nodes=count, seed=seed)
                rollout = fleet.measured(simulator.run(fleet.scenario()))[-1]
                runs.append({name: round(value, 2) for name, value in asdict(rollout).items()})
                print(f"{case}, {count} nodes, seed {seed}:", *(f"{k}={v}" for k, v in runs[-1].items()), flush=True)
            results.setdefault(case, {})[str(count)] = runs
            _RESULTS.write_text(json.dumps(results, indent=1) + "\n")
    page = _DOCS / "explanation/fleets.md"
    page.write_text(with_table(page.read_text(), results))
    plot.draw(results, _DOCS / "images/fleets.svg")


main()
