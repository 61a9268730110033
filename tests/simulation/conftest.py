"""Fixtures for the simulation of pulls."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from lab.simulation.pulls import Run, Simulator
from lab.simulation.pulls.scenario import Outcome, Scenario


@pytest.fixture(scope="module")
def simulator() -> Iterator[Simulator]:
    with closing(Simulator()) as simulator:
        yield simulator


@pytest.fixture
def run(simulator: Simulator) -> Run:
    def run(scenario: Scenario) -> Outcome:
        outcome = simulator.run(scenario)
        print(*outcome.log, sep="\n")  # pytest shows it if the test fails
        assert not outcome.errors
        assert not any(each.failures for each in outcome.pulls)
        return outcome

    return run
