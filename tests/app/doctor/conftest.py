from pathlib import Path

import pytest

from tests.app.doctor.fake_node import FakeNode


@pytest.fixture
def node(tmp_path: Path) -> FakeNode:
    """A healthy node, in which the test plants a fault."""
    return FakeNode(tmp_path)
