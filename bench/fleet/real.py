"""Runs the fleet with slow links on real containerds, without and with zones, and then simulates it.

All nodes share this machine's CPUs, so faster links would only measure those. `idle` is the share of the CPU time that
nothing used. Usage: python -m bench.fleet.real; needs root, `make setup` and 4 GB of memory.
"""

import argparse
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

from bench.fleet.cases import CASES
from bench.herd import Case, pull_all
from lab.nodes.containerd import RELEASES
from lab.nodes.lab import Lab
from lab.simulation.pulls import Simulator
from lab.simulation.pulls.fleet import Fleet

#: On a small machine, more mirrors at once would miss the lab's time limit for a start.
_STARTED_AT_ONCE = 6
_MBIT = 125_000


def _run_real(fleet: Fleet, rounds: int) -> None:
    names = [f"n{number}" for number in range(fleet.nodes)]
    case = Case(fleet.nodes, [fleet.layers_mb], uplink=int(fleet.uplink / _MBIT), links=int(fleet.sends / _MBIT))
    with Lab(RELEASES["containerd-2.4"], names) as lab:
        lab.heal()
        for number, node in enumerate(lab.nodes.values()):
            node.rykte.options = ("--zone", f"zone{number % fleet.zones}") if fleet.zones > 1 else ()
        for first in range(0, fleet.nodes, _STARTED_AT_ONCE):
            lab.start_mirrors(*names[first : first + _STARTED_AT_ONCE])
        pull_all(lab, replace(case, nodes=1))  # so that the mirrors know the registry's speed
        for _ in range(rounds):
            before = _crossed_bytes(lab)
            result = pull_all(lab, replace(case, start_s=lambda node, _: fleet.spread_s * (node + 1) / fleet.nodes))
            _show("real", fleet, result.uplink, (_crossed_bytes(lab) - before) / fleet.size, result.late_s)
            print(f"  idle {result.idle:.0%}, {result.failed} failed", flush=True)


def _crossed_bytes(lab: Lab) -> float:
    with ThreadPoolExecutor(len(lab.nodes)) as threads:  # each sample takes a second
        return sum(threads.map(lambda node: node.rykte.sample("rykte_cross_zone_bytes_total"), lab.nodes.values()))


def _show(kind: str, fleet: Fleet, copies: float, crossed: float, last_s: float) -> None:
    print(f"{kind}, zones={fleet.zones}: {copies=:.2f} {crossed=:.2f} {last_s=:.1f}", flush=True)


def main() -> None:
    """Print a line for each rollout."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=24)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    fleets = [replace(CASES["slow"][1], nodes=options.nodes, zones=zones) for zones in (1, 3)]
    for fleet in fleets:
        _run_real(fleet, options.rounds)
    with closing(Simulator()) as simulator:
        for fleet in (replace(each, seed=seed) for each in fleets for seed in range(options.rounds)):
            (rollout,) = fleet.measured(simulator.run(fleet.scenario()))
            _show("simulated", fleet, rollout.copies, rollout.crossed, rollout.last_s)


if __name__ == "__main__":
    main()
