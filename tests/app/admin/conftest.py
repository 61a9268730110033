"""Clusters of made-up nodes, which are stopped after the test."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from lab.fakes.admin import FakeFleet, fake_cluster


@pytest.fixture
def fleet_of() -> Iterator[Callable[..., FakeFleet]]:
    """`fake_cluster`."""
    with ExitStack() as ending:

        def make(*numbers: int, **more: Any) -> FakeFleet:
            fleet = fake_cluster(*numbers, **more)
            ending.callback(fleet.api.stop)
            return fleet

        yield make
