"""Runs seeds of the simulation: `python -m lab.simulation.pulls --help`."""

import random
import sys
from contextlib import closing
from dataclasses import replace
from pprint import pformat

import click

from lab.simulation.pulls import Simulator
from lab.simulation.pulls.scenario import scenario_of

#: A run without a first seed starts below this number, so that two runs almost never share a seed.
_SEEDS = 1_000_000_000


@click.command()
@click.argument("first", type=click.IntRange(0), default=lambda: random.randrange(_SEEDS))
@click.option("--count", default=1, help="Run this many seeds.")
@click.option("--log", is_flag=True, help="Print the scenario, the log of all mirrors, and each pull's time and bytes.")
@click.option("--mirrors/--no-mirrors", default=True, help="Without mirrors, the same pulls go to the registry.")
def main(first: int, count: int, log: bool, mirrors: bool) -> None:
    """Simulate the pulls and faults that the seed FIRST chooses. Without FIRST, start at a random seed."""
    print(f"starting at seed {first}", flush=True)
    failed = []
    with closing(Simulator()) as simulator:
        for seed in range(first, first + count):
            scenario = replace(scenario_of(seed), has_mirrors=mirrors)
            outcome = simulator.run(scenario)
            if log:
                print(pformat(scenario, width=120), *outcome.log, *outcome.pulls, sep="\n")
            faults = ", ".join(scenario.troubles)
            figures = f"{max(outcome.seconds, default=0):.1f} s, {outcome.copies:.2f} copies"
            cluster = f"{len(scenario.hosts)} hosts, {scenario.size / 1e6:.0f} MB"
            problems = simulator.problems(outcome) if mirrors else outcome.errors
            print(
                f"seed {seed}: {cluster}, {faults or 'no fault'}: {figures}", *problems, sep="\n  FAILED: ", flush=True
            )
            failed += [seed] if problems else []
    print(f"{count - len(failed)} of {count} seeds have passed, starting at {first}")
    sys.exit(f"these seeds have failed: {failed}; run one of them with --log" if failed else 0)


main()
