"""Fixtures for the simulation of pulls. `lab/simulation/pulls/scenario/` describes what goes in and comes out."""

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
def run_allowing_failures(simulator: Simulator) -> Run:
    """Runs a scenario, and asserts that each pull has ended and no mirror has had an error. Attempts may fail."""

    def run_scenario(scenario: Scenario) -> Outcome:
        outcome = simulator.run(scenario)
        print(*outcome.log, sep="\n")  # pytest shows it if the test fails
        assert not outcome.errors
        return outcome

    return run_scenario


@pytest.fixture
def run(run_allowing_failures: Run) -> Run:
    """Runs a scenario, and also asserts that no attempt of any pull has failed."""

    def run_scenario(scenario: Scenario) -> Outcome:
        outcome = run_allowing_failures(scenario)
        assert not any(result.failures for result in outcome.pulls)
        return outcome

    return run_scenario
