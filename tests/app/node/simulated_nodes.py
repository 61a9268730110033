"""Runs whole Rykte nodes in the simulation, for tests that need a containerd or a registry.

The simulation (`lab/simulation/pulls`) runs the real node against models of containerd, the registry and the network,
in virtual time. A test describes hosts, images and pulls in a `Scenario`, and gets what has happened as an `Outcome`.
"""

from collections.abc import Callable

from lab.simulation.pulls import Simulator
from lab.simulation.pulls.scenario import Image, Outcome, Scenario

#: The type of the fixture `simulate`.
Simulate = Callable[[Scenario], Outcome]

SMALL_LAYER_BYTES = 1000
SMALL_IMAGE = Image("app", layers=[SMALL_LAYER_BYTES])
#: Lets a node keep layers on any disk. The simulation measures the real one, which may be too full for the default.
ANY_DISK = {"min_free_disk": "0"}


def run_without_errors(simulator: Simulator, scenario: Scenario) -> Outcome:
    outcome = simulator.run(scenario)
    print(*outcome.log, sep="\n")  # pytest shows the log if the test fails
    assert not outcome.errors, outcome.errors
    return outcome
