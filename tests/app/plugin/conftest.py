"""Fixtures for the tests of the operator's client."""

from collections.abc import Iterator

import pytest

from lab.fakes.admin import FakeFleet, fake_cluster
from tests.app.plugin.fake_mirror import Registry
from tests.app.plugin.node_api import NodeApi, serving


@pytest.fixture
def node() -> Iterator[NodeApi]:
    """A metrics port whose responses the test sets."""
    node = NodeApi()
    yield node
    node.stop()


@pytest.fixture
def fleet() -> FakeFleet:
    """Three nodes that are healthy. Change them before the first request, since reports are cached."""
    return fake_cluster(3, clock=float)


@pytest.fixture
def api(fleet: FakeFleet) -> Iterator[str]:
    """The address of the real API of the first of these nodes."""
    with serving(fleet) as address:
        yield address


@pytest.fixture
def registry() -> Iterator[Registry]:
    """A mirror with one image for two platforms. The image is complete only for this machine's platform."""
    registry = Registry()
    yield registry
    registry.stop()
