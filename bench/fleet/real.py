"""Shows how near the simulation is to reality: runs a rollout on real containerds, and then simulates the same one.

It uses the fleet with slow links, without and with zones. All nodes share this machine's CPUs, so faster links would
only measure those. A line has the copies of the image that came from the registry, the copies that crossed a border
between zones, and the seconds of the longest pull. `idle` is the share of the CPU time that nothing used.

Usage: python -m bench.fleet.real; needs root, `make setup` and 4 GB of memory.
"""

import argparse
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace

from bench.fleet.sizes import SIZED_CASES
from bench.herd.cases import Case
from bench.herd.measurement import measure_pulls
from lab.nodes.containerd import RELEASES
from lab.nodes.lab import Lab
from lab.simulation.pulls import Simulator
from lab.simulation.pulls.fleet import Fleet

#: On a small machine, more mirrors at once would miss the lab's time limit for a start.
_MAX_MIRRORS_STARTING = 6
_BYTES_PER_MBIT = 125_000


def _run_real_rollouts(fleet: Fleet, rounds: int) -> None:
    def evenly_spread_start_s(node: int, _image: int) -> float:
        """Let no node start at 0 s, because `Result.longest_late_pull_s` leaves out such pulls."""
        return fleet.spread_s * (node + 1) / fleet.nodes

    case = Case(
        nodes=fleet.nodes,
        images=[fleet.layers_mb],
        registry_mbit=int(fleet.uplink / _BYTES_PER_MBIT),
        node_mbit=int(fleet.send_speed / _BYTES_PER_MBIT),
    )
    with Lab(RELEASES["containerd-2.4"], [f"n{number}" for number in range(fleet.nodes)]) as lab:
        lab.repair_and_start()
        _start_mirrors_in_zones(lab, fleet.zones)
        measure_pulls(lab, replace(case, nodes=1))  # so that the mirrors know the registry's speed

        for _ in range(rounds):
            crossed_before = _cross_zone_bytes(lab)
            result = measure_pulls(lab, replace(case, start_s=evenly_spread_start_s))
            crossed = (_cross_zone_bytes(lab) - crossed_before) / fleet.image_bytes

            _print_rollout(
                "real", fleet, copies=result.registry_copies, crossed=crossed, last_s=result.longest_late_pull_s
            )
            print(f"  idle {result.cpu_idle_share:.0%}, {result.failures} failed", flush=True)


def _start_mirrors_in_zones(lab: Lab, zones: int) -> None:
    for number, node in enumerate(lab.nodes.values()):
        node.rykte.options = ("--zone", f"zone{number % zones}") if zones > 1 else ()

    names = list(lab.nodes)
    for first in range(0, len(names), _MAX_MIRRORS_STARTING):
        lab.start_mirrors(*names[first : first + _MAX_MIRRORS_STARTING])


def _cross_zone_bytes(lab: Lab) -> float:
    with ThreadPoolExecutor(len(lab.nodes)) as threads:  # each sample takes a second
        return sum(threads.map(lambda node: node.rykte.read_metric("rykte_cross_zone_bytes_total"), lab.nodes.values()))


def _simulate_rollouts(simulator: Simulator, fleet: Fleet, rounds: int) -> None:
    for seed in range(rounds):
        seeded_fleet = replace(fleet, seed=seed)
        (rollout,) = seeded_fleet.measured(simulator.run(seeded_fleet.scenario()))
        _print_rollout("simulated", fleet, copies=rollout.copies, crossed=rollout.zone_crossings, last_s=rollout.last_s)


def _print_rollout(kind: str, fleet: Fleet, *, copies: float, crossed: float, last_s: float) -> None:
    print(f"{kind}, zones={fleet.zones}: {copies=:.2f} {crossed=:.2f} {last_s=:.1f}", flush=True)


def main() -> None:
    """Print a line for each rollout."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=24)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()

    fleets = [replace(SIZED_CASES["slow"].fleet, nodes=options.nodes, zones=zones) for zones in (1, 3)]
    for fleet in fleets:
        _run_real_rollouts(fleet, options.rounds)
    with closing(Simulator()) as simulator:
        for fleet in fleets:
            _simulate_rollouts(simulator, fleet, options.rounds)


if __name__ == "__main__":
    main()
