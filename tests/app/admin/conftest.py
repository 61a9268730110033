"""The fixture for tests of the JSON API. fleet.py explains what a fleet is."""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from lab.fakes.admin import FakeFleet, fake_cluster
from tests.app.admin.fleet import FleetOf


@pytest.fixture
def fleet_of() -> Iterator[FleetOf]:
    """A function that returns a fleet of this many healthy nodes, whose API is stopped after the test."""
    with ExitStack() as cleanup:

        def create_fleet(nodes: int, **options: Any) -> FakeFleet:
            fleet = fake_cluster(nodes, **options)
            cleanup.callback(fleet.api.stop)
            return fleet

        yield create_fleet
