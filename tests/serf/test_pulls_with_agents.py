"""Runs the tests of `tests/integration/engine_suite.py` with Serf agents, and with both engines in one cluster."""

from collections.abc import Iterator

import pytest

from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.lab import Lab
from tests.integration.engine_suite import EngineSuite


@pytest.fixture(scope="module", params=[pytest.param(("serf",), id="serf"), pytest.param(("swim", "serf"), id="mixed")])
def shared_lab(request: pytest.FixtureRequest) -> Iterator[Lab]:
    """A lab of three nodes that is not started yet. The nodes take the engines of the parameter in turn."""
    with Lab(DEFAULT_RELEASE, ("n1", "n2", "n3"), request.param) as created:
        yield created


class TestSerfAgents(EngineSuite):
    """Inherits all tests, which use the `shared_lab` above."""
