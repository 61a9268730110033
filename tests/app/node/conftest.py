"""Fixtures for whole nodes."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from lab.simulation.pulls import Simulator
from tests.app.node.scene import Scene


@pytest.fixture(scope="session")
def simulator() -> Iterator[Simulator]:
    with closing(Simulator()) as simulator:
        yield simulator


@pytest.fixture
def scene(tmp_path: Path, simulator: Simulator) -> Iterator[Scene]:
    with closing(Scene(tmp_path, simulator)) as scene:
        yield scene
