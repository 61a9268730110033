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

from lab.simulation.pulls import kernel, network
from lab.simulation.pulls.fleet import FleetScenario
from lab.simulation.pulls.registry import build
from lab.simulation.pulls.scenario import Outcome, Scenario

#: Ends a run in which the code loops without waiting. A large fleet gets `_HOST_CPU_S` for each host.
_MAX_CPU_S, _HOST_CPU_S = 120, 5


def main() -> None:
    kernel.install()
    network.install()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    from lab.simulation.pulls.fleet_world import FleetWorld
    from lab.simulation.pulls.world import World

    def run(scenario: Scenario, folder: Path) -> None:
        try:
            resource.setrlimit(resource.RLIMIT_CPU, (max(_MAX_CPU_S, _HOST_CPU_S * len(scenario.hosts)),) * 2)
            write((FleetWorld if isinstance(scenario, FleetScenario) else World)(scenario, folder).run())
            os._exit(0)
        finally:
            traceback.print_exc()
            os._exit(1)

    while sys.stdin.buffer.peek():
        scenario = pickle.load(sys.stdin.buffer)
        for image in scenario.images:
            build(image)  # here, so that later runs need not hash the zeros again
        with TemporaryDirectory(prefix="rykte-simulation-") as folder:
            if not (child := os.fork()):
                run(scenario, Path(folder))
            if status := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]):
                write(Outcome(scenario, [], [f"the simulation has ended with status {status}"]))


def write(outcome: Outcome) -> None:
    pickle.dump(outcome, sys.stdout.buffer)
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
