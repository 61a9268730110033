"""The command that simulates rollouts, in which all nodes of a large cluster pull the same image.

A *case* is one such cluster with its image. There are four groups of cases, and each group has a JSON file with its
results. The command updates the cases that it has run there, and then writes the tables and the plot of
docs/explanation/fleets.md from those files.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from itertools import product
from pathlib import Path
from typing import Any

import click

from bench.fleet import plot
from bench.fleet.cases import CASES, fleet_rows, with_table
from bench.fleet.clouds import CLOUDS, cloud_rows
from bench.fleet.large import LARGE, large_rows
from bench.fleet.outages import OUTAGES, outage_rows
from lab.simulation.pulls import Simulator
from lab.simulation.pulls.cloud import CloudRollout
from lab.simulation.pulls.fleet import Fleet
from lab.simulation.pulls.moved_tag import MovedTag

_FOLDER = Path(__file__).parent
#: The JSON files have shorter names for these fields of a `Rollout`.
_SAVED_NAMES = {"zone_crossings": "crossed", "single_download_s": "alone_s"}
_DOCS = Path(__file__).parents[2] / "docs"
_ALL_CASES = (*CASES, *CLOUDS, *LARGE, *OUTAGES)


@dataclass(frozen=True)
class _CaseResult:
    """The figures of one case, and where they are saved."""

    file_name: str
    #: The nested keys in that JSON file: the case's name, and in results.json also the number of nodes.
    keys: list[str]
    figures: Any


@click.command()
@click.argument("cases", nargs=-1, type=click.Choice(_ALL_CASES))
@click.option("--nodes", multiple=True, type=click.IntRange(2), default=(24, 60, 300), show_default=True)
@click.option("--seeds", type=click.IntRange(1), default=3, show_default=True, help="Runs of each case and size.")
@click.option("--draw", is_flag=True, help="Only write the table and the plot from the saved results.")
@click.option("--save/--no-save", default=True, help="Write the results, the table and the plot, or only print.")
def main(cases: tuple[str, ...], nodes: tuple[int, ...], seeds: int, draw: bool, save: bool) -> None:
    """Simulate rollouts of these cases, or of all. A run with 1,000 whole nodes needs many minutes and several GB.

    The rollouts in a cloud or an outage, and those of thousands of nodes have their own sizes and seeds.
    """

    if not draw:
        with closing(Simulator()) as simulator:
            for result in _simulate_cases(simulator, cases or _ALL_CASES, nodes, seeds):
                print(*result.keys, result.figures, flush=True)
                if save:
                    _save_result(result)

    if save:
        _write_tables_and_plot()


def _simulate_cases(
    simulator: Simulator, names: Sequence[str], node_counts: Sequence[int], seeds: int
) -> Iterator[_CaseResult]:
    """Simulate the named cases. Each result is yielded at once, so that it can be saved before the next case."""
    for name in names:
        if name in CLOUDS:
            both_figures = _simulate_with_and_without_mirrors(simulator, CLOUDS[name].rollout)
            yield _CaseResult("clouds.json", [name], both_figures)

    for node_count, name in product(node_counts, names):
        if name in CASES:
            fleet = replace(CASES[name].fleet, nodes=node_count)
            figures = _simulate_seeds(simulator, fleet, seeds)
            yield _CaseResult("results.json", [name, str(node_count)], figures)

    for name in names:
        if name in LARGE:
            figures = _simulate_seeds(simulator, LARGE[name].fleet, LARGE[name].seeds)
            yield _CaseResult("large.json", [name], figures)

    for name in names:
        if name in OUTAGES:
            figures = _simulate_seeds(simulator, OUTAGES[name], seed_count=1)
            yield _CaseResult("outages.json", [name], figures)


def _simulate_seeds(simulator: Simulator, fleet: Fleet | MovedTag, seed_count: int) -> list[dict[str, float]]:
    """Return the figures of the fleet's last rollout for each seed."""
    figures = []
    for seed in range(seed_count):
        seeded_fleet = replace(fleet, seed=seed)
        outcome = simulator.run(seeded_fleet.scenario())
        last_rollout = seeded_fleet.measured(outcome)[-1]
        saved_figures = {_SAVED_NAMES.get(name, name): value for name, value in asdict(last_rollout).items()}
        figures.append(_rounded(saved_figures))
    return figures


def _simulate_with_and_without_mirrors(simulator: Simulator, rollout: CloudRollout) -> dict[str, dict[str, float]]:
    figures = {}
    for key, has_mirrors in ("with", True), ("without", False):
        outcome = simulator.run(replace(rollout.scenario(), has_mirrors=has_mirrors))
        figures[key] = _rounded(asdict(rollout.measured(outcome)))
    return figures


def _rounded(figures: dict[str, float]) -> dict[str, float]:
    return {name: round(value, 2) for name, value in figures.items()}


def _load_results(file_name: str) -> Any:
    return json.loads((_FOLDER / file_name).read_text())


def _save_result(result: _CaseResult) -> None:
    """Replace the figures of one case in its file, and keep those of the others."""
    results = _load_results(result.file_name)  # only now, because another run may have changed the file meanwhile

    *outer_keys, last_key = result.keys
    section = results
    for key in outer_keys:
        section = section.setdefault(key, {})
    section[last_key] = result.figures

    (_FOLDER / result.file_name).write_text(json.dumps(results, indent=1) + "\n")


def _write_tables_and_plot() -> None:
    page = _DOCS / "explanation/fleets.md"
    text = page.read_text()
    text = with_table(text, "fleets", fleet_rows(_load_results("results.json")))
    text = with_table(text, "large", large_rows(_load_results("large.json")))
    text = with_table(text, "outages", outage_rows(_load_results("outages.json")))
    text = with_table(text, "clouds", cloud_rows(_load_results("clouds.json")))
    page.write_text(text)

    plot.draw(_load_results("results.json"), _DOCS / "images/fleets.svg")


if __name__ == "__main__":
    main()
