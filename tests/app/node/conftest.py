"""Fixtures that run whole nodes: on loopback addresses, or in the simulation, where they have a containerd."""

from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from lab.simulation.pulls import Simulator
from tests.app.node.loopback_nodes import LoopbackNodes
from tests.app.node.simulated_nodes import Simulate, run_without_errors


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[LoopbackNodes]:
    with closing(LoopbackNodes(tmp_path)) as nodes:
        yield nodes


@pytest.fixture(scope="session")
def simulate() -> Iterator[Simulate]:
    """A function that runs a scenario in virtual time. It fails if a mirror has had an unexpected exception."""
    with closing(Simulator()) as simulator:
        yield partial(run_without_errors, simulator)
