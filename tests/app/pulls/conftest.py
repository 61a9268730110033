import pytest

from tests.app.pulls.pulling_node import PullingNode


@pytest.fixture
def node() -> PullingNode:
    return PullingNode()
