"""The command: runs the cases, saves the results, and writes the tables and the plot."""

import json
from contextlib import closing
from dataclasses import asdict, replace
from itertools import product
from pathlib import Path

import click

from bench.fleet import plot
from bench.fleet.cases import CASES, fleet_rows, with_table
from bench.fleet.clouds import CLOUDS, cloud_rows, measure
from lab.simulation.pulls import Simulator

_RESULTS = Path(__file__).with_name("results.json")
_CLOUD_RESULTS = Path(__file__).with_name("clouds.json")
_DOCS = Path(__file__).parents[2] / "docs"


@click.command()
@click.argument("cases", nargs=-1, type=click.Choice([*CASES, *CLOUDS]))
@click.option("--nodes", multiple=True, type=click.IntRange(2), default=(24, 60, 300, 1000), show_default=True)
@click.option("--seeds", type=click.IntRange(1), default=3, show_default=True, help="Runs of each case and size.")
@click.option("--draw", is_flag=True, help="Only write the table and the plot from the saved results.")
@click.option("--save/--no-save", default=True, help="Write the results, the table and the plot, or only print.")
def main(cases: tuple[str, ...], nodes: tuple[int, ...], seeds: int, draw: bool, save: bool) -> None:
    """Simulate rollouts of these cases, or of all. A run with 1,000 nodes needs many minutes and several GB.

    The rollouts in a cloud have their own sizes, and run once with and once without mirrors.
    """
    results, clouds = (json.loads(each.read_text()) for each in (_RESULTS, _CLOUD_RESULTS))
    chosen = () if draw else cases or (*CASES, *CLOUDS)
    with closing(Simulator()) as simulator:
        for case in filter(CLOUDS.__contains__, chosen):
            clouds[case] = measure(simulator, case)
            print(f"{case}: {clouds[case]}", flush=True)
            if save:
                _CLOUD_RESULTS.write_text(json.dumps(clouds, indent=1) + "\n")
        for count, case in product(nodes, filter(CASES.__contains__, chosen)):
            runs = []
            for seed in range(seeds):
                fleet = replace(CASES[case][1], nodes=count, seed=seed)
                rollout = fleet.measured(simulator.run(fleet.scenario()))[-1]
                runs.append({name: round(value, 2) for name, value in asdict(rollout).items()})
                print(f"{case}, {count} nodes, seed {seed}:", *(f"{k}={v}" for k, v in runs[-1].items()), flush=True)
            results.setdefault(case, {})[str(count)] = runs
            if save:
                _RESULTS.write_text(json.dumps(results, indent=1) + "\n")
    if not save:
        return
    page = _DOCS / "explanation/fleets.md"
    text = with_table(page.read_text(), "fleets", fleet_rows(results))
    page.write_text(with_table(text, "clouds", cloud_rows(clouds)))
    plot.draw(results, _DOCS / "images/fleets.svg")


main()
