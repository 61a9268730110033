"""Runs the tests of `tests/integration/engine_suite.py` with Serf agents, and with both engines in one cluster."""

from collections.abc import Iterator

import pytest

from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.lab import Lab
from tests.integration.engine_suite import EngineSuite


@pytest.fixture(scope="module", params=[("serf",), ("swim", "serf")], ids=["serf", "mixed"])
def shared_lab(request: pytest.FixtureRequest) -> Iterator[Lab]:
    """A lab of three nodes with these engines, which is not started yet."""
    with Lab(DEFAULT_RELEASE, ("n1", "n2", "n3"), request.param) as created:
        yield created


class TestSerfAgents(EngineSuite):
    pass
