"""Runs random scenarios from the command line: `python -m lab.simulation.pulls --help`.

A *seed* is a number that chooses a cluster, its pulls and its faults, and always gives the same run. So a long run can
search for a defect, and the seed that has found one repeats it:

    python -m lab.simulation.pulls --count 1000
    python -m lab.simulation.pulls 4711 --log

Each seed prints a line with its slowest pull, and its *copies*: how often the registry has sent the images. `judge.py`
explains the lines that may follow it, MISSED and FAILED.
"""

import random
import sys
from contextlib import closing
from dataclasses import replace
from pprint import pformat

import click

from lab.simulation.pulls import Simulator
from lab.simulation.pulls.judge import Judgement, SeedRun
from lab.simulation.pulls.scenario import MB, Outcome, scenario_of

#: A run without a first seed starts below this number, so that two runs almost never share a seed.
_MAX_RANDOM_SEED = 1_000_000_000


@click.command()
@click.argument("first", type=click.IntRange(0), default=lambda: random.randrange(_MAX_RANDOM_SEED))
@click.option("--count", type=click.IntRange(1, 100_000), default=1, help="Run this many seeds.")
@click.option("--log", is_flag=True, help="Print the scenario, the log of all mirrors, and each pull's time and bytes.")
@click.option("--mirrors/--no-mirrors", default=True, help="Without mirrors, the same pulls go to the registry.")
@click.option(
    "--set",
    "options",
    type=(str, str),
    multiple=True,
    metavar="OPTION VALUE",
    help="Change an option of all mirrors, but keep the limits: `--set max_slowdown off` or `--set herd false`.",
)
def main(first: int, count: int, log: bool, mirrors: bool, options: tuple[tuple[str, str], ...]) -> None:
    """Simulate the pulls and faults that the seed FIRST chooses. Without FIRST, start at a random seed.

    The run stops as soon as a seed fails, or too many seeds have missed a limit.
    """
    print(f"starting at seed {first}", flush=True)
    run = SeedRun(count)
    with closing(Simulator()) as simulator:
        for seed in range(first, first + count):
            scenario = replace(scenario_of(seed), has_mirrors=mirrors)
            outcome = simulator.run_with_options(scenario, dict(options))
            if log:
                print(pformat(scenario, width=120), *outcome.log, *outcome.pulls, sep="\n")

            # The judge compares with a run without mirrors. Such a run itself can only fail by an error.
            judgement = simulator.judge(outcome) if mirrors else Judgement(failures=outcome.errors)
            _print_seed(outcome, judgement)
            run.record(seed, judgement)
            if not run.can_pass:
                break

    print(*run.summary(), sep="\n", flush=True)
    if not run.can_pass:
        sys.exit(f"the run from seed {first} has failed; run one of the listed seeds with --log")
    print(f"the run from seed {first} has passed")


def _print_seed(outcome: Outcome, judgement: Judgement) -> None:
    scenario = outcome.scenario
    cluster = f"{len(scenario.hosts)} hosts, {scenario.size / MB:.0f} MB"
    if scenario.broken_pulls:
        cluster += f", {len(scenario.broken_pulls)} broken pods"
    faults = ", ".join(scenario.troubles) or "no fault"
    figures = f"{max(outcome.seconds, default=0):.1f} s, {outcome.copies:.2f} copies"

    misses = [f"  MISSED: {text}" for _, text in judgement.misses]
    failures = [f"  FAILED: {text}" for text in judgement.failures]
    print(f"seed {scenario.seed}: {cluster}, {faults}: {figures}", *misses, *failures, sep="\n", flush=True)


main()
