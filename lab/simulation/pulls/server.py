"""The interpreter of a `Simulator`: reads scenarios from its input, and writes their outcomes.

It imports the product once, and forks for each scenario. So no run depends on an earlier one.
"""

import os
import pickle
import resource
import sys
import traceback
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NoReturn

from lab.simulation.pulls import kernel, network
from lab.simulation.pulls.fleet import FleetScenario
from lab.simulation.pulls.registry import build
from lab.simulation.pulls.scenario import Outcome, Scenario

#: These limits end a run in which the code loops without waiting. The larger of the two applies.
_MAX_CPU_S = 120
_MAX_CPU_S_PER_HOST = 5


def main() -> None:
    kernel.install()
    network.install()
    # All simulated mirrors open their files in one real process.
    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))

    # These import the product, which must find the simulated clock and sockets.
    from lab.simulation.pulls.fleet_world import FleetWorld
    from lab.simulation.pulls.world import World

    while sys.stdin.buffer.peek():
        scenario = pickle.load(sys.stdin.buffer)
        # Hashing the layers is slow. If it happens before the fork, later runs can use the cached states too.
        for image in scenario.images:
            build(image)
        _run_in_child(FleetWorld if isinstance(scenario, FleetScenario) else World, scenario)


def _run_in_child(world_class: type, scenario: Scenario) -> None:
    """Let a child process run the scenario and write its outcome. If the child dies, write an outcome that says so."""
    with TemporaryDirectory(prefix="rykte-simulation-") as folder:
        child_pid = os.fork()
        if child_pid == 0:
            _run_and_exit(world_class, scenario, Path(folder))

        _, wait_status = os.waitpid(child_pid, 0)
        exit_code = os.waitstatus_to_exitcode(wait_status)
        if exit_code != 0:
            _write_outcome(Outcome(scenario, pulls=[], errors=[f"the simulation has ended with status {exit_code}"]))


def _run_and_exit(world_class: type, scenario: Scenario, folder: Path) -> NoReturn:
    """Ends by `os._exit`, so that the child never returns into its parent's loop."""
    try:
        max_cpu_s = max(_MAX_CPU_S, _MAX_CPU_S_PER_HOST * len(scenario.hosts))
        resource.setrlimit(resource.RLIMIT_CPU, (max_cpu_s, max_cpu_s))
        _write_outcome(world_class(scenario, folder).run())
        os._exit(0)
    finally:  # only reached after an exception
        traceback.print_exc()
        os._exit(1)


def _write_outcome(outcome: Outcome) -> None:
    pickle.dump(outcome, sys.stdout.buffer)
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
