"""Runs the tests of `engine_suite.py` with the default engine.

The *engine* is the part by which mirrors find each other and exchange gossip. The default one is embedded in the
mirror's process, and the alternative is a separate Serf agent. Both must pass the same suite, so the class below
inherits all its tests.
"""

from collections.abc import Iterator

import pytest

from lab.nodes.containerd import DEFAULT_RELEASE
from lab.nodes.lab import Lab
from tests.integration.engine_suite import EngineSuite


@pytest.fixture(scope="module")
def shared_lab() -> Iterator[Lab]:
    """A lab of three nodes, which is not started yet."""
    with Lab(DEFAULT_RELEASE, ("n1", "n2", "n3")) as lab:
        yield lab


class TestEmbeddedEngine(EngineSuite):
    pass
